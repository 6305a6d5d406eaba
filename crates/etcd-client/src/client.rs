//! This node's own calls to etcd: read indexes, snapshots and the check for a restored cluster.
//!
//! Only [`NodeClient`] and the requests for a member's status use the node's token. Clients' calls carry it only after the checks in `impersonation`, and
//! the calls that test whether authentication is enabled never do.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::StreamExt;
use meridian_etcd_api::{
    Method,
    etcdserverpb::{
        RangeRequest, {self as pb},
    },
};
use meridian_home::{
    Call, CallError, Outcome, ResponseHeader,
    cluster::{Credentials, Login, RangePage, RangeRead, is_compacted, is_future_revision},
    paging::PageCursor,
};
use meridian_keyspace::{Fingerprint, KeySpan, Revision};
use meridian_revlog::{LogError, LogSnapshot};
use meridian_runtime::TaskGroup;
use prost::Message;
use tokio::{
    sync::mpsc,
    time::{Instant, timeout_at},
};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::DropGuard;
use tonic::{
    Code,
    metadata::{MetadataMap, MetadataValue},
};

use super::{
    calls::{
        eject_if_unhealthy, {self},
    },
    decode, metrics,
    pool::{Endpoint, Pool, Route, Target},
};
use crate::transport::{
    grpc,
    timeouts::{EJECTION_TIMEOUT, PAGE_TIMEOUT, READ_INDEX_ATTEMPT_TIMEOUT, READ_INDEX_TIMEOUT},
};

/// How long a revision must stay missing before it counts as lost. A member that was paused may
/// serve an old revision for up to an election timeout (etcd issue 20418).
const MISSING_REVISION_DELAY: Duration = Duration::from_secs(2);

/// The lowest key. As a range end, it means no end.
pub(super) const LOWEST_KEY: &[u8] = &[0];

/// Prevents a busy loop if the endpoints fail immediately.
const READ_INDEX_RETRY_DELAY: Duration = Duration::from_millis(30);

/// Target size of a snapshot page.
const PAGE_BYTES: usize = 4 << 20;
const PAGE_KEYS_MAX: i64 = 50_000;

/// Makes calls with this node's login. Clones share the token.
#[derive(Clone)]
pub(super) struct NodeClient {
    pub(super) pool: Arc<Pool>,
    pub(super) call_timeout: Duration,
    pub(super) history_bytes_max: usize,
    pub(super) login: Option<Arc<Login>>,
    requires_leader: bool,
    /// Stops the pool's tasks, which would otherwise keep their connections and health checks forever.
    _tasks: Arc<DropGuard>,
}

impl NodeClient {
    pub(super) fn new(
        pool: Arc<Pool>,
        call_timeout: Duration,
        history_bytes_max: usize,
        credentials: Option<Credentials>,
        tasks: DropGuard,
    ) -> Self {
        let login = credentials.map(|credentials| Arc::new(Login::new(credentials)));
        Self {
            pool,
            call_timeout,
            history_bytes_max,
            login,
            requires_leader: true,
            _tasks: Arc::new(tasks),
        }
    }

    /// A copy whose calls are also served by a member that has no leader.
    pub(super) fn allowing_no_leader(&self) -> Self {
        Self {
            requires_leader: false,
            ..self.clone()
        }
    }

    pub(super) async fn metadata(&self) -> Result<MetadataMap, CallError> {
        let mut metadata = if self.requires_leader {
            require_leader_metadata()
        } else {
            MetadataMap::new()
        };
        if let Some(login) = &self.login {
            add_token(&self.pool, login, self.call_timeout, &mut metadata).await?;
        }
        Ok(metadata)
    }

    /// Returns true if `error` rejects the token, so that a retry will log in again.
    pub(super) fn discard_rejected_token(&self, error: &CallError) -> bool {
        self.login
            .as_ref()
            .is_some_and(|login| login.discard_rejected_token(error))
    }

    async fn range(&self, request: &RangeRequest, limit: Duration) -> Result<RangePage, CallError> {
        let deadline = Some(Instant::now() + limit);
        let send = || async {
            let call = Call {
                metadata: self.metadata().await?,
                deadline,
                ..Call::encode(Method::KvRange, request)
            };
            calls::unary(&self.pool, call, self.call_timeout).await
        };
        let reply = match send().await {
            Err(error) if self.discard_rejected_token(&error) => send().await?,
            reply => reply?,
        };
        decode::range_page(&reply.message).map_err(malformed)
    }

    pub(super) async fn has_lost(&self, write: &Fingerprint) -> Result<bool, CallError> {
        let request = RangeRequest {
            key: write.key.clone().into(),
            revision: write.revision.get(),
            ..Default::default()
        };
        let read = || self.range(&request, READ_INDEX_TIMEOUT);
        let mut response = read().await;
        if response.as_ref().is_err_and(is_future_revision) {
            tokio::time::sleep(MISSING_REVISION_DELAY).await;
            response = read().await;
        }
        match response {
            Ok(page) => Ok(!write.matches(page.records.first())),
            Err(error) if is_future_revision(&error) => Ok(true),
            Err(error) if is_compacted(&error) => Ok(false),
            Err(error) => Err(error),
        }
    }

    pub(super) async fn read_index(&self) -> Result<ResponseHeader, CallError> {
        if self.login.as_ref().is_none_or(|login| !login.is_in_use()) {
            match read_index(&self.pool).await {
                Err(error) if self.discard_rejected_token(&error) => {}
                result => return result,
            }
        }
        Ok(self
            .range(&read_index_request(), READ_INDEX_TIMEOUT)
            .await?
            .header)
    }
}

/// Adds the token of `login` to `metadata`, and logs in at any member if necessary.
pub(super) async fn add_token(
    pool: &Arc<Pool>,
    login: &Login,
    call_timeout: Duration,
    metadata: &mut MetadataMap,
) -> Result<(), CallError> {
    let observed = pool.clone();
    let generation = move || observed.generation();
    let pool = pool.clone();
    let unary = move |call| {
        let pool = pool.clone();
        async move { calls::unary(&pool, call, call_timeout).await }
    };
    login.add_to(metadata, generation, unary).await
}

/// Makes a member without a leader fail at once instead of waiting.
pub(super) fn require_leader_metadata() -> MetadataMap {
    let mut metadata = MetadataMap::with_capacity(1);
    metadata.insert("hasleader", MetadataValue::from_static("true"));
    metadata
}

/// Requests a read index without credentials, trying the endpoints in turn.
pub(super) async fn read_index(pool: &Pool) -> Result<ResponseHeader, CallError> {
    let started = Instant::now();
    let result = try_read_index(pool, started + READ_INDEX_TIMEOUT).await;
    metrics::read_index_ended(&result, started.elapsed());
    result
}

async fn try_read_index(pool: &Pool, deadline: Instant) -> Result<ResponseHeader, CallError> {
    let call = Call {
        metadata: require_leader_metadata(),
        ..Call::encode(Method::KvRange, &read_index_request())
    };
    let mut failed: Option<(Arc<Endpoint>, CallError)> = None;
    loop {
        let avoid = failed.as_ref().map(|(endpoint, _)| endpoint);
        let Some(target) = pool.choose(Route::RoundRobin, avoid, deadline).await else {
            return Err(failed.map_or_else(CallError::no_connection, |(_, error)| error));
        };
        let response = read_index_at(&target, call.clone(), deadline);
        match calls::unless_frozen(pool, &target, &call, response).await {
            Ok(header) => return Ok(header),
            Err(error) if error.is_auth_required() || Instant::now() >= deadline => {
                return Err(error);
            }
            Err(error) => failed = Some((target.endpoint, error)),
        }
        tokio::time::sleep(READ_INDEX_RETRY_DELAY.mul_f64(0.5 + fastrand::f64() / 2.0)).await;
    }
}

/// The cheapest linearizable request.
pub(super) fn read_index_request() -> pb::RangeRequest {
    pb::RangeRequest {
        key: Bytes::from_static(LOWEST_KEY),
        limit: 1,
        count_only: true,
        ..Default::default()
    }
}

async fn read_index_at(
    target: &Target,
    call: Call,
    deadline: Instant,
) -> Result<ResponseHeader, CallError> {
    let slow_at = Instant::now() + READ_INDEX_ATTEMPT_TIMEOUT;

    let Ok(result) = timeout_at(
        deadline.min(slow_at),
        grpc::unary(&target.connection.client, call),
    )
    .await
    else {
        // An attempt that the caller's deadline cut short does not show that the member is slow.
        if slow_at <= deadline {
            target
                .endpoint
                .eject(EJECTION_TIMEOUT, "a read index timed out");
        }
        return Err(grpc::timed_out());
    };
    let reply = result.map_err(|failure| eject_if_unhealthy(&target.endpoint, failure))?;
    Ok(decode::range_page(&reply.message)
        .map_err(malformed)?
        .header)
}

/// Calls AuthStatus. etcd 3.4 lacks that method, so the fallback tests whether an anonymous read succeeds.
pub(super) async fn auth_enabled(pool: &Pool, call_timeout: Duration) -> Result<bool, CallError> {
    let call = Call {
        metadata: require_leader_metadata(),
        ..Call::encode(Method::AuthStatus, &pb::AuthStatusRequest {})
    };
    let enabled = match calls::unary(pool, call, call_timeout).await {
        Ok(reply) => Ok(pb::AuthStatusResponse::decode(reply.message)
            .map_err(malformed)?
            .enabled),
        Err(error) if error.code == Code::Unimplemented => read_index(pool).await.map(|_| false),
        Err(error) => Err(error),
    };
    enabled.or_else(|error| {
        if error.is_auth_required() {
            Ok(true)
        } else {
            Err(error)
        }
    })
}

pub(super) fn malformed(what: impl ToString) -> CallError {
    CallError::new(Code::Internal, what.to_string(), Outcome::Rejected)
}

/// Reads all keys at the revision of the first page. A task fetches one page ahead of the reader.
pub(super) async fn snapshot(
    client: &NodeClient,
    tasks: &TaskGroup,
) -> Result<LogSnapshot, LogError> {
    client.read_index().await?;
    let mut cursor = PageCursor::new(KeySpan::ALL, PAGE_BYTES, PAGE_KEYS_MAX);
    let first = next_page(client, &mut cursor, None)
        .await
        .expect("a scan of all keys has a page")?;
    // The first page's range is the whole keyspace.
    let revision = first.header.revision;
    let keys_total = u64::try_from(first.count).unwrap_or(0);
    let client = client.clone();
    let (sender, pages) = mpsc::channel(1);
    tasks.spawn("home-snapshot", async move {
        let mut next = Some(Ok(first));
        while let Some(page) = next {
            let failed = page.is_err();
            let records = page.map(|page| page.records).map_err(LogError::from);
            if !records.as_ref().is_ok_and(Vec::is_empty)
                && (sender.send(records).await.is_err() || failed)
            {
                return;
            }
            next = tokio::select! {
                page = next_page(&client, &mut cursor, Some(revision)) => page,
                () = sender.closed() => None,
            };
        }
    });
    Ok(LogSnapshot {
        provenance: None,
        revision,
        keys_total,
        pages: ReceiverStream::new(pages).boxed(),
    })
}

async fn next_page(
    client: &NodeClient,
    cursor: &mut PageCursor,
    at: Option<Revision>,
) -> Option<Result<RangePage, CallError>> {
    let (range, limit) = cursor.next_page()?;
    let request = RangeRead {
        at,
        limit,
        ..RangeRead::of(range)
    }
    .request();
    let page = client
        .range(&request, PAGE_TIMEOUT.max(client.call_timeout))
        .await;
    Some(page.inspect(|page| cursor.advance(&page.records, page.count, page.more)))
}
