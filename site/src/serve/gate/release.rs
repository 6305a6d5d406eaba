//! Holds etcd's responses at the hub until clients may see them (decision 0016).
//!
//! etcd commits a write before a standby can have it, and keeps responding after its site has lost the home's lease. So a response
//! leaves the hub only after these steps:
//!
//! 1. Determine the highest revision that the response reveals. If the response does not show that, use etcd's current revision.
//! 2. If the call has granted or revoked a lease and needs a standby, wait until the required standbys have stored that change.
//! 3. Wait until the hub's authority is known to cover the moment when etcd responded.
//! 4. Wait until the revision is *released*. In synchronous mode, that means that the required standbys have stored it.
//!
//! A response that waits too long becomes an error with an unknown outcome. Each message of a stream passes the same checks.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream, stream::BoxStream};
use meridian_home::{
    Call, CallClass, CallError, Durability, Home, Method, Outcome, ReadIndex, Replies, StreamCall,
    cluster::UNEDITED_SNAPSHOT,
    durability::{LeaseChange, revealed_revision},
    keepalive::{decode_response, encode_response},
};
use meridian_keyspace::Revision;
use tokio::time::{Instant, timeout};

use super::{
    Gate, HELD_BYTES_MAX, RELEASE_TIMEOUT, home_moving,
    layers::{Exchange, Layer, Response, Wait},
    not_released,
    permit::{Checks, Permit},
};
use crate::serve::standbys::Condition;

/// The layer that holds the response to a unary call until it is released.
///
/// A node in the required standby's region receives the response to a write early. That node holds the response until its own
/// region has stored the revision, which saves a round trip.
pub(super) struct Release;

impl Layer for Release {
    fn before(&self, exchange: &mut Exchange<'_>, sent: &mut Call) -> Result<(), CallError> {
        // The hub enforces the durability, so it resets the field. If the site has no standby, the field stays set, and Meridian's
        // etcd client then rejects the call.
        if exchange.needs_standby {
            sent.durability = Durability::Home;
        }
        Ok(())
    }

    fn after<'a>(&self, exchange: &'a mut Exchange<'_>, response: &'a mut Response) -> Wait<'a> {
        planted!(
            HoldsOnlyWrites,
            if !exchange.class.is_write() {
                return None;
            }
        );
        match response {
            Err(error) if error.outcome != Outcome::Rejected || error.is_transient() => None,
            _ => Some(Box::pin(exchange.release(response))),
        }
    }
}

impl Exchange<'_> {
    async fn release(&self, response: &Response) -> Result<(), CallError> {
        let Self {
            gate,
            call,
            checks,
            needs_standby,
            ..
        } = *self;
        let standbys = &gate.standbys;
        // The authority must cover this instant. Otherwise a successor may have writes that the response lacks.
        let responded = Instant::now();
        let (revealed, lease) = match response {
            _ if call.is_unreplicated() => (Some(Revision::ZERO), None),
            _ if checks == Checks::REPLICATION || !(needs_standby || standbys.is_gated()) => {
                (Some(Revision::ZERO), None)
            }
            Ok(reply) => (
                revealed_revision(call.method, &reply.message),
                LeaseChange::of(call.method, &call.message, &reply.message),
            ),
            Err(error) if error.is_auth_required() => (Some(Revision::ZERO), None),
            // An error has no revision, but can reveal one: "key not found", for example, can reveal a deletion.
            Err(_) => (None, None),
        };
        let revision = gate.revision_or_read_index(revealed).await?;
        // A grant, or the revocation of an empty lease, creates no revision, so no position shows that a standby has it.
        if let Some(change) = lease
            && (needs_standby || standbys.is_synchronous())
        {
            let epoch = self.permit.cluster.epoch;
            let storing = Box::pin(standbys.store_lease(change, epoch, revision, needs_standby));
            timeout(RELEASE_TIMEOUT, storing)
                .await
                .map_err(|_| not_released(None, Outcome::Unknown))?;
        }
        let condition = if needs_standby {
            Condition::Durable(revision)
        } else {
            Condition::Released(revision)
        };
        if let (Some(early), Ok(reply)) = (&call.early_reply, response)
            // The gate never repeats a call of this class, so the call cannot end with a different response.
            && self.class == CallClass::Writes
            && !needs_standby
            && early.history == standbys.history()
            && standbys.relies_on(&early.region)
            && self.permit.failure(checks, responded).is_none()
            && !standbys.allows(condition)
        {
            let _ = early.sender.try_send((reply.clone(), revision));
        }
        let bytes = call.message.len() + response.as_ref().map_or(0, |reply| reply.message.len());
        gate.release(
            &self.permit,
            (checks, responded),
            condition,
            bytes,
            RELEASE_TIMEOUT,
        )
        .await?;
        // If the history has changed, etcd may have lost this revision, and the revision that was released may be another commit
        // with the same number.
        let has_waited = checks.lease && revision > Revision::ZERO;
        planted!(ReleasesAnotherHistory, return Ok(()));
        if has_waited && self.history != standbys.history() {
            Err(CallError::connection_lost())
        } else {
            Ok(())
        }
    }
}

impl Gate {
    /// Waits up to `limit` until a response of `bytes` bytes may leave: the `checks` must cover the time at which etcd `responded`,
    /// and `condition` must be met.
    async fn release(
        &self,
        permit: &Permit,
        (checks, responded): (Checks, Instant),
        condition: Condition,
        bytes: usize,
        limit: Duration,
    ) -> Result<(), CallError> {
        planted!(RespondsAtOnce, return Ok(()));
        if permit.failure(checks, responded).is_none() && self.standbys.allows(condition) {
            return Ok(());
        }
        let held = self
            .held_bytes
            .try_acquire_many(bytes.min(HELD_BYTES_MAX / 2) as u32);
        let released = async {
            // Confirm the authority first. That includes the history check (that etcd has lost no revisions), so the standbys'
            // positions then refer to the history that produced the response.
            permit.confirm(checks, responded).await;
            self.standbys.wait(condition).await;
        };
        if held.is_ok() && timeout(limit, Box::pin(released)).await.is_ok() {
            Ok(())
        } else {
            Err(not_released(
                permit.failure(checks, responded),
                Outcome::Unknown,
            ))
        }
    }

    /// Waits up to `limit` until the result of a query, such as a read index, may show `revision` to a client.
    pub(super) async fn release_query(
        &self,
        permit: &Permit,
        revision: Revision,
        limit: Duration,
    ) -> Result<(), CallError> {
        self.release(
            permit,
            (Checks::ALL, Instant::now()),
            Condition::Released(revision),
            0,
            limit,
        )
        .await
    }

    /// Returns the highest revision that a response may depend on: `revealed` if it is known, and otherwise
    /// etcd's current revision.
    async fn revision_or_read_index(
        &self,
        revealed: Option<Revision>,
    ) -> Result<Revision, CallError> {
        match revealed {
            Some(revision) => Ok(revision),
            None => match self.etcd.read_index(ReadIndex::Node).await {
                Ok(header) => Ok(header.revision),
                Err(_) => Err(CallError::connection_lost()),
            },
        }
    }

    /// Opens a stream to this hub's own cluster, and releases each of its messages.
    pub(super) async fn open_stream(
        &self,
        permit: Permit,
        call: StreamCall,
    ) -> Result<Replies, CallError> {
        let method = call.method;
        let gate = self.this();
        let is_backup =
            method == Method::MaintenanceSnapshot && !call.metadata.contains_key(UNEDITED_SNAPSHOT);
        let Replies {
            mut metadata,
            mut messages,
        } = self.etcd.stream(call).await?;
        if is_backup {
            messages = self.with_original_ttls(messages).await;
        }
        permit.cluster.add_epoch(&mut metadata);
        let messages = release_each(permit, messages, move |permit, message, is_first| {
            let gate = gate.clone();
            async move {
                gate.release_message(&permit, method, message, is_first)
                    .await
            }
        });
        Ok(Replies { metadata, messages })
    }

    async fn release_message(
        &self,
        permit: &Permit,
        method: Method,
        mut message: Bytes,
        is_first: bool,
    ) -> Result<Bytes, CallError> {
        let responded = Instant::now();
        let mut renewal = None;
        if method == Method::LeaseKeepAlive {
            let renewal = renewal.insert(decode_response(&message)?);
            self.leases.rewrite_renewal(renewal).await;
            if self.standbys.is_gated() {
                // A renewal does not wait for a release, so it must not show a revision that a failover could lose.
                renewal.header.revision = renewal.header.revision.min(self.standbys.released());
            }
            message = encode_response(renewal);
        }
        let revealed = match method {
            _ if !self.standbys.is_gated() => Some(Revision::ZERO),
            // All messages of a download have the revision of the first message, which was already released.
            Method::KvRangeStream | Method::MaintenanceSnapshot if !is_first => {
                Some(Revision::ZERO)
            }
            // A move restarts all TTLs, so only a response that reports an expired lease has to wait.
            Method::LeaseKeepAlive => renewal
                .filter(|renewal| renewal.ttl > 0)
                .map(|_| Revision::ZERO),
            _ => revealed_revision(method, &message),
        };
        let condition = Condition::Released(self.revision_or_read_index(revealed).await?);
        self.release(
            permit,
            (Checks::of(method), responded),
            condition,
            message.len(),
            RELEASE_TIMEOUT,
        )
        .await?;
        Ok(permit.cluster.rewrite_message(method, message))
    }
}

/// Passes each item of a stream through `release`, whose third argument is true for the first item. The stream ends with an error
/// when the permit is revoked, that is, when the hub stops serving the epoch.
pub(super) fn release_each<T, E, F>(
    permit: Permit,
    items: BoxStream<'static, Result<T, E>>,
    release: impl Fn(Permit, T, bool) -> F + Send + Sync + 'static,
) -> BoxStream<'static, Result<T, E>>
where
    T: Send + 'static,
    E: From<CallError> + Send + 'static,
    F: Future<Output = Result<T, CallError>> + Send,
{
    let released = stream::try_unfold(
        (permit, items, release, true),
        |(permit, mut items, release, is_first)| async move {
            let next = async {
                match items.next().await.transpose()? {
                    Some(item) => Ok::<_, E>(Some(release(permit.clone(), item, is_first).await?)),
                    None => Ok(None),
                }
            };
            let item = permit
                .unless_revoked(next)
                .await
                .ok_or_else(home_moving)??;
            Ok(item.map(|item| (item, (permit, items, release, false))))
        },
    );
    released.boxed()
}
