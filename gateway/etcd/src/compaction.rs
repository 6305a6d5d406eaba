//! Follows compactions that did not pass through this gateway.
//!
//! etcd does not announce a compaction. The gateway finds one by reading a key from the home at the
//! oldest revision that the replica still serves: once a second, and with every linearizable read of
//! an explicit revision. If the home requires authentication, the periodic check runs only when a
//! client asks for history, with that client's credentials.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, future::join};
use meridian_engine::Level;
use meridian_etcd_api::{
    EtcdError, Method,
    etcdserverpb::{RangeRequest, WatchRequest, watch_request::RequestUnion},
};
use meridian_home::{Call as HomeCall, CallError, WatchError};
use meridian_keyspace::KeySpan;
use parking_lot::Mutex;
use prost::Message;
use tokio::time::{sleep, timeout};
use tonic::metadata::MetadataMap;

use crate::{
    call::{ForwardedReply, Call, Frontend, ServedBy},
    failure::Failure,
    metadata,
    stream::Requests,
};

const INTERVAL: Duration = Duration::from_secs(1);

/// The pause after the home rejected an anonymous check; etcd logs each rejection.
const REJECTED_INTERVAL: Duration = Duration::from_secs(60);

/// Enough for two round trips, and for the 100 ms that etcd takes to cancel a compacted watch.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

const LOWEST_KEY: Bytes = Bytes::from_static(&[0]);

/// The state of the periodic check.
#[derive(Default)]
pub(crate) struct CompactionChecks {
    needs_credentials: AtomicBool,
    last_by_client: Mutex<Option<Instant>>,
    /// Held while the compacted revision is looked up, which takes a new connection to etcd.
    lookup: tokio::sync::Mutex<()>,
}

/// Whether the calling client has to run the periodic check now.
fn take_turn(frontend: &Frontend) -> bool {
    let checks = &frontend.compaction;
    if !checks.needs_credentials.load(Ordering::Relaxed) || !frontend.engine.has_leader() {
        return false;
    }
    let mut last = checks.last_by_client.lock();
    let due = last.is_none_or(|at| at.elapsed() >= INTERVAL);
    if due {
        *last = Some(Instant::now());
    }
    due
}

/// Runs the periodic check until the port drains.
pub(crate) async fn poll(frontend: Arc<Frontend>) {
    let polling = async {
        loop {
            let checked = check(&frontend, &LOWEST_KEY, MetadataMap::new(), true).await;
            let rejected = checked.is_err_and(|error| error.is_auth_required());
            frontend.compaction
                .needs_credentials
                .store(rejected, Ordering::Relaxed);
            sleep(if rejected {
                REJECTED_INTERVAL
            } else {
                INTERVAL
            })
            .await;
        }
    };
    frontend.draining.run_until_cancelled(polling).await;
}

/// Runs a read of an explicit revision concurrently with [`refresh`]. Repeats the read if the replica
/// served it and was then compacted.
pub(crate) async fn checked<F>(
    call: &Call<'_>,
    key: &Bytes,
    serializable: bool,
    read: impl Fn() -> F,
) -> Result<ForwardedReply, Failure>
where
    F: Future<Output = Result<ForwardedReply, Failure>>,
{
    let (compacted, response) = join(refresh(call, key, serializable), read()).await;
    match response? {
        ForwardedReply {
            served_by: ServedBy::Local { .. },
            ..
        } if compacted => read().await,
        response => Ok(response),
    }
}

/// Checks for a compaction if the read's level requires it. Returns whether there was a new one.
pub(crate) async fn refresh(call: &Call<'_>, key: &Bytes, serializable: bool) -> bool {
    let linearizable = call.read_options(serializable).level == Level::Linearizable;
    if !linearizable && !take_turn(&call.connection.frontend) {
        return false;
    }
    let checking = check(
        &call.connection.frontend,
        key,
        metadata::to_home(call.headers),
        !linearizable,
    );
    let checked = call.with_deadline(async {
        let _slot = crate::auth::throttle(call).await;
        Ok(checking.await?)
    });
    checked.await.unwrap_or(false)
}

/// Runs the periodic check, if it is this client's turn, before each watch that starts in the past.
pub(crate) fn before_watches(call: &Call<'_>, requests: Requests) -> Requests {
    let client = Arc::new((
        Arc::clone(&call.connection.frontend),
        metadata::to_home(call.headers),
    ));
    let checked = requests.and_then(move |message| {
        let client = Arc::clone(&client);
        async move {
            let (frontend, metadata) = &*client;
            if let Ok(request) = WatchRequest::decode(message.clone())
                && let Some(RequestUnion::CreateRequest(create)) = request.request_union
                && (1..frontend.engine.revision().get()).contains(&create.start_revision)
                && take_turn(frontend)
            {
                let key = create.key.max(LOWEST_KEY);
                // If the check fails, the watch still gets complete history.
                let _ = Box::pin(check(frontend, &key, metadata.clone(), true)).await;
            }
            Ok(message)
        }
    });
    checked.boxed()
}

/// Compacts the replica as far as the home is compacted. Returns whether that removed any history.
async fn check(
    frontend: &Frontend,
    key: &Bytes,
    metadata: MetadataMap,
    serializable: bool,
) -> Result<bool, CallError> {
    let engine = &frontend.engine;
    let Some(replica) = engine.replica() else {
        return Ok(false);
    };
    let oldest = replica.read(|keyspace| keyspace.floor());
    let home = || (engine.epoch(), *engine.home_replaced().borrow());
    let before = home();
    let read = RangeRequest {
        key: key.clone(),
        revision: oldest.get(),
        count_only: true,
        serializable,
        ..Default::default()
    };
    let read = HomeCall {
        metadata,
        ..HomeCall::new(Method::KvRange, read.encode_to_vec().into())
    };
    let mut lookup = None;
    let checking = async {
        match engine.forward(read).await {
            Err(error) if error.message == EtcdError::COMPACTED.message() => {}
            result => return result.map(drop).map_err(WatchError::Call),
        }
        lookup = Some(frontend.compaction.lookup.lock().await);
        let compacted = replica.read(|keyspace| keyspace.compacted());
        if compacted > oldest {
            return Err(WatchError::Compacted { compacted });
        }
        // etcd names the compacted revision only when it cancels a watch.
        let mut changes = engine
            .home()
            .watch_range(KeySpan::single(key).to_owned(), oldest)
            .await?;
        while changes.try_next().await?.is_some() {}
        Ok(())
    };
    let checked = match timeout(CHECK_TIMEOUT, checking).await {
        Ok(Err(WatchError::Compacted { compacted })) if home() == before => {
            engine.note_compaction(compacted);
            Ok(true)
        }
        Ok(Err(WatchError::Call(error))) => Err(error),
        Ok(_) | Err(_) => Ok(false),
    };
    drop(lookup);
    checked
}
