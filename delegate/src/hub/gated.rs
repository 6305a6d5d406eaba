//! Holds back the responses of the hub's own cluster until [`ReleaseGate`] allows them.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use meridian_home::{
    Call, CallClass, CallError, Home, HomeStatus, Method, Outcome, RangeChanges, ReadIndex,
    Replies, Reply, ResponseHeader, StreamCall, WatchError,
    cluster::{AuthPolicy, PolicyRequest},
    durability::{DURABILITY, LeaseChange, revealed_revision},
    keepalive,
};
use meridian_keyspace::{KeyRange, Revision};
use tokio::{sync::Semaphore, time::timeout};
use tonic::Code;

use super::release::{Condition, ReleaseGate};

/// Maximum time that a call waits to be sent, and that its response is held back. Long enough for a failover,
/// or for the site to replace a lost standby.
pub(super) const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// Shorter than the 4 s that a node waits for a read index.
const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(3);

/// Limits the total size of held responses. One response counts as at most half of this.
const HELD_BYTES_MAX: usize = 512 << 20;

#[derive(Clone)]
pub(super) struct GatedHome {
    cluster: Arc<dyn Home>,
    pub(super) release: Arc<ReleaseGate>,
    held_bytes: Arc<Semaphore>,
}

impl GatedHome {
    pub(super) fn new(cluster: Arc<dyn Home>, release: Arc<ReleaseGate>) -> Arc<Self> {
        Arc::new(Self {
            cluster,
            release,
            held_bytes: Arc::new(Semaphore::new(HELD_BYTES_MAX)),
        })
    }

    /// Returns the condition that `call` must wait for before it is sent, or `None` if it can be sent now.
    pub(super) fn unmet_condition(&self, call: &Call, class: CallClass) -> Option<Condition> {
        let condition = match class {
            _ if call.needs_standby() && self.release.has_standbys() => Condition::STANDBY,
            CallClass::Writes | CallClass::Waits if call.method != Method::AuthAuthenticate => {
                Condition::Writable
            }
            _ => Condition::LEASE,
        };
        (!self.release.allows(condition) && !call.is_ungated()).then_some(condition)
    }

    /// Returns the error for a call that was not released in time.
    pub(super) fn not_released(&self, outcome: Outcome) -> CallError {
        let problem = match self.release.allows(Condition::LEASE) {
            true => "no standby has confirmed the home's latest revisions",
            false => "the home has no lease",
        };
        let effect = match outcome {
            Outcome::NotSent | Outcome::Rejected => "the request was not executed",
            Outcome::Unknown => "the outcome of the request is unknown",
        };
        CallError::new(
            Code::Unavailable,
            format!("meridian: {problem}; {effect}. Check `meridian status`"),
            outcome,
        )
    }

    /// Waits up to `limit` until a response of `bytes` bytes may be released.
    async fn hold(
        &self,
        condition: Condition,
        bytes: usize,
        limit: Duration,
    ) -> Result<(), CallError> {
        if self.release.allows(condition) {
            return Ok(());
        }
        let held = self
            .held_bytes
            .try_acquire_many(bytes.min(HELD_BYTES_MAX / 2) as u32);
        match held.is_ok() && timeout(limit, self.release.wait(condition)).await.is_ok() {
            true => Ok(()),
            false => Err(self.not_released(Outcome::Unknown)),
        }
    }

    /// Returns the highest revision that a response may depend on: `revealed` if it is known, and otherwise
    /// etcd's current revision.
    async fn revision_or_read_index(
        &self,
        revealed: Option<Revision>,
    ) -> Result<Revision, CallError> {
        match revealed {
            Some(revision) => Ok(revision),
            None => match self.cluster.read_index(ReadIndex::Node).await {
                Ok(header) => Ok(header.revision),
                Err(_) => Err(CallError::connection_lost()),
            },
        }
    }

    async fn hold_message(
        &self,
        method: Method,
        mut message: Bytes,
        is_first: bool,
    ) -> Result<Bytes, CallError> {
        let revealed = match method {
            _ if !self.release.is_synchronous() => Some(Revision::ZERO),
            // All messages of a download have the revision of the first, which was already released.
            Method::KvRangeStream | Method::MaintenanceSnapshot if !is_first => {
                Some(Revision::ZERO)
            }
            // A failover renews all leases, so only a response that reports an expired lease has to wait.
            Method::LeaseKeepAlive => {
                let mut renewal = keepalive::decode_response(&message)?;
                renewal.header.revision = renewal.header.revision.min(self.release.released());
                message = keepalive::encode_response(&renewal);
                (renewal.ttl > 0).then_some(Revision::ZERO)
            }
            _ => revealed_revision(method, &message),
        };
        let revision = self.revision_or_read_index(revealed).await?;
        self.hold(
            Condition::Released(revision),
            message.len(),
            RELEASE_TIMEOUT,
        )
        .await?;
        Ok(message)
    }
}

#[async_trait]
impl Home for GatedHome {
    fn generation(&self) -> u64 {
        self.cluster.generation()
    }

    fn describe(&self) -> HomeStatus {
        self.cluster.describe()
    }

    async fn unary(&self, mut call: Call) -> Result<Reply, CallError> {
        if call.is_ungated() {
            return self.cluster.unary(call).await;
        }
        // Without standbys, keep the metadata so that `Call::check_durability` rejects the call.
        let needs_standby = call.needs_standby() && self.release.has_standbys();
        if needs_standby {
            call.metadata.remove(DURABILITY);
        }
        let (method, request) = (call.method, call.message.clone());
        let result = self.cluster.unary(call).await;
        let (revealed, lease) = match &result {
            Err(error) if error.outcome != Outcome::Rejected || error.is_transient() => {
                return result;
            }
            _ if !needs_standby && !self.release.is_synchronous() => (Some(Revision::ZERO), None),
            Ok(reply) => (
                revealed_revision(method, &reply.message),
                LeaseChange::of(method, &request, &reply.message),
            ),
            Err(error) if error.is_auth_required() => (Some(Revision::ZERO), None),
            // "Key not found", for example, can reveal a deletion.
            Err(_) => (None, None),
        };
        let revision = self.revision_or_read_index(revealed).await?;
        if let Some(change) = lease {
            let stored = timeout(
                RELEASE_TIMEOUT,
                Box::pin(self.release.store_lease(change, revision, needs_standby)),
            )
            .await;
            stored.map_err(|_| self.not_released(Outcome::Unknown))?;
        }
        let condition = if needs_standby {
            Condition::Durable(revision)
        } else {
            Condition::Released(revision)
        };
        let bytes = request.len() + result.as_ref().map_or(0, |reply| reply.message.len());
        self.hold(condition, bytes, RELEASE_TIMEOUT).await?;
        result
    }

    async fn stream(&self, call: StreamCall) -> Result<Replies, CallError> {
        let method = call.method;
        let Replies { metadata, messages } = self.cluster.stream(call).await?;
        let messages = stream::try_unfold(
            (self.clone(), messages, true),
            move |(this, mut messages, is_first)| async move {
                let Some(message) = messages.try_next().await? else {
                    return Ok(None);
                };
                let message = this.hold_message(method, message, is_first).await?;
                Ok(Some((message, (this, messages, false))))
            },
        );
        Ok(Replies {
            metadata,
            messages: messages.boxed(),
        })
    }

    async fn read_index(&self, kind: ReadIndex) -> Result<ResponseHeader, CallError> {
        let header = self.cluster.read_index(kind).await?;
        self.hold(Condition::Released(header.revision), 0, READ_INDEX_TIMEOUT)
            .await?;
        Ok(header)
    }

    async fn watch_range(
        &self,
        range: KeyRange,
        from: Revision,
    ) -> Result<RangeChanges, WatchError> {
        let changes = self.cluster.watch_range(range, from).await?;
        let changes =
            stream::try_unfold((self.clone(), changes), |(this, mut changes)| async move {
                let Some(progress) = changes.try_next().await? else {
                    return Ok(None);
                };
                this.hold(
                    Condition::Released(progress.complete_to),
                    0,
                    RELEASE_TIMEOUT,
                )
                .await?;
                Ok(Some((progress, (this, changes))))
            });
        Ok(changes.boxed())
    }

    async fn auth_policy(&self, request: PolicyRequest) -> Result<AuthPolicy, CallError> {
        let policy = self.cluster.auth_policy(request).await?;
        self.hold(Condition::LEASE, 0, READ_INDEX_TIMEOUT).await?;
        Ok(policy)
    }

    /// Not held back: mirrors need it, and a gateway confirms a `false` result with a read index.
    async fn auth_enabled(&self) -> Result<bool, CallError> {
        self.cluster.auth_enabled().await
    }
}
