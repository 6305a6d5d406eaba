//! Applies the home's compactions to the replica.
//!
//! etcd does not announce a compaction. To detect one, the gateway reads a key from the home at the
//! oldest revision that the replica still serves. This check runs once a second, and with every
//! linearizable read of an explicit revision. If the home requires authentication, the periodic check
//! runs only when a client asks for history, with that client's credentials.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, future::join};
use meridian_engine::{Admission, Level, auth::Credential};
use meridian_etcd_api::{
    EtcdError, Method,
    etcdserverpb::{CompactionRequest, RangeRequest, WatchRequest, watch_request::RequestUnion},
    fields::header_revision,
};
use meridian_home::{Call as HomeCall, CallError, WatchError};
use meridian_keyspace::{KeySpan, Revision};
use meridian_runtime::{limits::Resource, tick};
use prost::Message;
use tokio::time::{Instant, sleep, timeout};
use tonic::metadata::MetadataMap;

use crate::{
    admission::{ReadRequest, admit},
    body::Requests,
    call::{Call, Frontend, UnaryResult},
    failure::Failure,
    forward,
};

const INTERVAL: Duration = Duration::from_secs(1);

/// The pause after the home rejected an anonymous check; etcd logs each rejection.
const REJECTED_INTERVAL: Duration = Duration::from_secs(60);

/// Enough for two round trips, and for the 100 ms that etcd takes to cancel a compacted watch.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

const LOWEST_KEY: Bytes = Bytes::from_static(&[0]);

/// Forwards `Compact` and applies it to the replica, even if the client disconnects first.
pub(crate) async fn compact(call: &Call<'_>, message: Bytes) -> UnaryResult {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let engine = call.engine().clone();
    let tasks = call.frontend().server.tasks();
    // The task can outlive the request, so it counts separately against the client's limits.
    let account = &call.connection.account;
    let charges = (
        account.charge(Resource::HomeStreams, 1)?,
        account.charge(Resource::RequestBytes, message.len())?,
    );
    let home_call = forward::home_call(call, message.clone());
    tasks.spawn("compact", async move {
        let _charges = charges;
        let result = engine.home().unary(home_call).await;
        if result.as_ref().err().is_none_or(is_compacted)
            && let Ok(request) = CompactionRequest::decode(message)
        {
            engine.note_compaction(Revision::new(request.revision));
        }
        let _ = sender.send(result);
    });
    let result = call.with_deadline(receiver).await?;
    Ok(forward::finish(call, result.or(Err(EtcdError::STOPPED))??).await)
}

fn is_compacted(error: &CallError) -> bool {
    error.message == EtcdError::COMPACTED.message()
}

/// Returns true, at most once per interval, if the caller must run the check with its client's credentials.
fn claim_periodic_check(frontend: &Frontend) -> bool {
    let checks = &frontend.compaction;
    if !checks.needs_credentials.load(Ordering::Relaxed) || !frontend.engine.home_responds() {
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
            let checks = &frontend.compaction;
            checks.needs_credentials.store(rejected, Ordering::Relaxed);
            if rejected {
                sleep(REJECTED_INTERVAL).await
            } else {
                tick(INTERVAL).await
            }
        }
    };
    let draining = frontend.server.draining();
    draining.run_until_cancelled(polling).await;
}

/// Admits a read of an explicit revision of `key`, and concurrently checks for a compaction.
///
/// Also returns the newest revision that a local response may report as current, if there is such a limit. A
/// compaction may have preceded any later one, and would then have made the read fail.
pub(crate) async fn admit_historical(
    call: &Call<'_>,
    request: &impl ReadRequest,
    key: &Bytes,
) -> Result<(Admission, Option<Revision>), Failure> {
    let (level, _) = call
        .options
        .read_level(request.is_serializable(), Revision::ZERO);
    let is_linearizable = level == Level::Linearizable;
    if !is_linearizable && !claim_periodic_check(call.frontend()) {
        return Ok((admit(call, request).await?, None));
    }
    let checking = call.with_deadline(async {
        let _slot = call.throttle().await;
        let run = || check(call.frontend(), key, call.home_metadata(), !is_linearizable);
        match run().await {
            // etcd's error has no revision.
            Ok(None) if is_linearizable => run().await,
            result => result,
        }
    });
    let engine = &call.frontend().engine;
    let before = engine.replica();
    let (checked, admission) = join(checking, admit(call, request)).await;
    let admission = admission?;
    // A check of a rebuilt replica says nothing about the older revisions that the previous one has.
    let is_same_replica = before
        .zip(engine.replica())
        .is_some_and(|(before, after)| Arc::ptr_eq(&before, &after));
    let has_only_certificate = matches!(call.credential(), Some(Credential::CommonName(_)));
    Ok(match checked {
        _ if !is_linearizable => (admission, None),
        _ if !is_same_replica => (Admission::Forward, None),
        Ok(Ok(Some(confirmed))) => (admission, Some(confirmed)),
        // A gateway that may not act for a certificate's user can forward neither the check nor the read.
        Ok(Err(error)) if has_only_certificate && error.is_auth_required() => (admission, None),
        Ok(Ok(None) | Err(_)) | Err(_) => (Admission::Forward, None),
    })
}

/// Runs the periodic check, if it is due, before each watch that starts in the past.
pub(crate) fn before_watches(call: &Call<'_>, requests: Requests) -> Requests {
    let client = Arc::new((call.frontend().clone(), call.home_metadata()));
    let checked = requests.and_then(move |message| {
        let client = Arc::clone(&client);
        async move {
            let (frontend, metadata) = &*client;
            if let Ok(request) = WatchRequest::decode(message.clone())
                && let Some(RequestUnion::CreateRequest(create)) = request.request_union
                && (1..frontend.engine.revision().get()).contains(&create.start_revision)
                && claim_periodic_check(frontend)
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

/// Compacts the replica up to the home's compacted revision. If there was nothing to remove, returns the home's
/// revision at that time.
async fn check(
    frontend: &Frontend,
    key: &Bytes,
    metadata: MetadataMap,
    serializable: bool,
) -> Result<Option<Revision>, CallError> {
    let engine = &frontend.engine;
    let Some((replica, oldest)) = engine.replica().zip(engine.oldest_revision()) else {
        return Ok(None);
    };
    let history_id = || (engine.epoch(), *engine.home_replaced().borrow());
    let before = history_id();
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
        match engine.home().unary(read).await {
            Err(error) if is_compacted(&error) => {}
            result => return Ok(header_revision(&result?.message)),
        }
        lookup = Some(frontend.compaction.lookup.lock().await);
        let compacted = replica.read(|keyspace| keyspace.compacted());
        if compacted > oldest {
            return Err(WatchError::Compacted { compacted });
        }
        // etcd names the compacted revision only when it cancels a watch.
        let range = KeySpan::single(key).to_owned();
        let mut changes = engine.home().watch_range(range, oldest).await?;
        while changes.try_next().await?.is_some() {}
        Ok(None)
    };
    let checked = match timeout(CHECK_TIMEOUT, checking).await {
        Ok(Err(WatchError::Compacted { compacted })) if history_id() == before => {
            engine.note_compaction(compacted);
            Ok(None)
        }
        Ok(Ok(confirmed)) => Ok(confirmed),
        // The home has compacted, and only the revision is unknown. A linearizable read must not use the replica then.
        Ok(Err(WatchError::Call(_))) if lookup.is_some() && !serializable => Ok(None),
        Ok(Err(WatchError::Call(error))) => Err(error),
        Ok(Err(WatchError::Compacted { .. })) | Err(_) => Ok(None),
    };
    drop(lookup);
    checked
}
