//! The layers that a unary call passes after the gate has admitted it to this hub's own cluster.
//!
//! Each [`Layer`] handles one concern. It can check or change the request before etcd receives it, and change or delay the response
//! afterwards. `LAYERS` in `gate.rs` lists the layers and explains their order.

use std::sync::atomic::Ordering;

use futures_util::{FutureExt, future::BoxFuture};
use meridian_home::{
    Call, CallClass, CallError, EtcdError, Home, Outcome, Reply, Service,
    audit::InFlightWrite,
    authority::Deadline,
    cluster::{MIRROR_MARGIN_BYTES, PolicyRequest},
    load::Admitted,
};
use tokio::time::{Instant, sleep_until, timeout};
use tonic::Code;

use super::{
    Gate, RELEASE_TIMEOUT, not_released,
    permit::{Checks, Permit},
};
use crate::{config::is_on_trial, users::state::changes_users};

/// How many more bytes per nested operation the mirror's transaction can need than the client's.
const NESTED_OP_BYTES: usize = 2;

pub(super) type Response = Result<Reply, CallError>;

/// What a response must wait for, if anything. An error replaces the response, and skips the remaining layers.
pub(super) type Wait<'a> = Option<BoxFuture<'a, Result<(), CallError>>>;

/// One step of a call. A layer allocates nothing for a call that does not concern it.
pub(super) trait Layer: Sync {
    /// Checks or changes the request. After an error, the request is not sent and no other layer runs.
    fn before(&self, _exchange: &mut Exchange<'_>, _sent: &mut Call) -> Result<(), CallError> {
        Ok(())
    }

    /// Records, changes or delays the response.
    fn after<'a>(&self, _exchange: &'a mut Exchange<'_>, _response: &'a mut Response) -> Wait<'a> {
        None
    }
}

/// One attempt to send a call.
pub(super) struct Exchange<'g> {
    pub(super) gate: &'g Gate,
    /// The call as it arrived, before any layer changed it.
    pub(super) call: &'g Call,
    pub(super) class: CallClass,
    /// The parts of the authority that must be valid when etcd has responded.
    pub(super) checks: Checks,
    pub(super) permit: Permit,
    /// Whether the call is a write that a standby has to repeat. A login does not count.
    pub(super) is_write: bool,
    pub(super) nested_ops: usize,
    pub(super) needs_space: bool,
    /// Whether the call itself demands that a standby stores it, and the site has a standby.
    pub(super) needs_standby: bool,
    /// The id of the cluster's history when the call was admitted. It changes if etcd loses revisions.
    pub(super) history: u64,
    pub(super) audited: Option<InFlightWrite<'g>>,
}

impl Exchange<'_> {
    /// Passes the request through `layers` to etcd, and the response back through them.
    pub(super) async fn execute(
        mut self,
        layers: &[&dyn Layer],
        turn: Option<Admitted<'_>>,
    ) -> Response {
        let mut sent = self.call.clone();
        for layer in layers {
            layer.before(&mut self, &mut sent)?;
        }
        let sending = self.gate.etcd.unary(sent);
        let mut response = match turn {
            Some(turn) => turn.send(self.call, sending).await,
            None => sending.await,
        };
        for layer in layers.iter().rev() {
            if let Some(wait) = layer.after(&mut self, &mut response) {
                wait.await?;
            }
        }
        response
    }
}

/// Rejects a write that would be too large for a standby, once the mirror has added its own operations.
pub(super) struct RequestSize;

impl Layer for RequestSize {
    fn before(&self, exchange: &mut Exchange<'_>, sent: &mut Call) -> Result<(), CallError> {
        let gate = exchange.gate;
        let mirrored_bytes =
            sent.message.len() + exchange.nested_ops * NESTED_OP_BYTES + MIRROR_MARGIN_BYTES;
        let is_too_large = exchange.is_write
            && mirrored_bytes > gate.standby_request_bytes.load(Ordering::Relaxed)
            && gate.standbys.exist();
        if is_too_large {
            Err(EtcdError::REQUEST_TOO_LARGE.into())
        } else {
            Ok(())
        }
    }
}

/// Puts the epoch and the first home's cluster id into the response, so that clients see one cluster across moves.
pub(super) struct Identity;

impl Layer for Identity {
    fn after<'a>(&self, exchange: &'a mut Exchange<'_>, response: &'a mut Response) -> Wait<'a> {
        let reply = response.as_mut().ok()?;
        exchange
            .permit
            .cluster
            .rewrite_reply(exchange.call.method, reply);
        None
    }
}

/// Holds the response to a change of etcd's users until the standbys and the gateways have that change.
pub(super) struct UserChanges;

impl Layer for UserChanges {
    fn after<'a>(&self, exchange: &'a mut Exchange<'_>, response: &'a mut Response) -> Wait<'a> {
        // Some errors must wait too: "user not found" can be the response to a repeated deletion, and then implies the change.
        // Other errors must have no effect here, because any client can cause them.
        let is_answered = |error: &CallError| error.code == Code::FailedPrecondition;
        if !changes_users(exchange.call.method) || !response.as_ref().err().is_none_or(is_answered)
        {
            return None;
        }
        let Exchange {
            gate,
            needs_standby,
            ..
        } = *exchange;
        Some(Box::pin(async move {
            let announced = gate.announce_users(response.is_ok()).await;
            if needs_standby || gate.standbys.is_synchronous() {
                let enough =
                    |regions: &[String]| gate.standbys.include_required(regions, needs_standby);
                timeout(
                    RELEASE_TIMEOUT,
                    gate.users.wait_until_stored(enough, needs_standby),
                )
                .await
                .map_err(|_| not_released(None, Outcome::Unknown))?;
            }
            if let Some(until) = announced {
                sleep_until(until).await;
            }
            Ok(())
        }))
    }
}

impl Gate {
    /// Announces a change of users to the gateways that serve local reads. Returns when the change may be acknowledged, or `None`
    /// if local reads are off.
    ///
    /// If the call has failed (`is_certain` is false), the version of etcd's auth policy shows whether anything changed. A deleted
    /// user who still has a JWT gets "user not found" for any call, and must not be able to suspend local reads that way.
    async fn announce_users(&self, is_certain: bool) -> Option<Instant> {
        let request = PolicyRequest {
            known_version: self.standbys.holds(|holds| holds.policy_version)?,
            max_age_ms: 0,
        };
        let version = if is_certain {
            0
        } else {
            (self.etcd.auth_policy(request).await).map_or(0, |policy| policy.version)
        };
        self.standbys.change_users(version)
    }
}

/// Rejects a call that needs space while the gate's NOSPACE alarm is raised.
pub(super) struct Space;

impl Layer for Space {
    fn before(&self, exchange: &mut Exchange<'_>, _: &mut Call) -> Result<(), CallError> {
        if exchange.needs_space && exchange.gate.space_alarm.is_raised() {
            Err(EtcdError::NO_SPACE.into())
        } else {
            Ok(())
        }
    }

    fn after<'a>(&self, exchange: &'a mut Exchange<'_>, response: &'a mut Response) -> Wait<'a> {
        let message = &mut response.as_mut().ok()?.message;
        let error = exchange
            .gate
            .space_alarm
            .handle_response(exchange.call, message)
            .err()?;
        Some(Box::pin(std::future::ready(Err(error))))
    }
}

/// Gives a write a deadline, so that it is not sent to etcd after the hub's authority has ended.
pub(super) struct SendDeadline;

impl Layer for SendDeadline {
    fn before(&self, exchange: &mut Exchange<'_>, sent: &mut Call) -> Result<(), CallError> {
        if exchange.class.is_write() {
            // The call may wait for a connection, and etcd cannot refuse the write of a replaced hub.
            sent.send_by = match exchange.gate.send_deadline() {
                Deadline::Expired => return Err(CallError::no_connection()),
                Deadline::At { end, .. } => Some(end),
                Deadline::Never => None,
            };
            planted!(WriteHasNoDeadline, sent.send_by = None);
        }
        Ok(())
    }
}

/// Extends the TTL in the grant of an etcd lease, so that the hub and not etcd expires the lease. Restores the original TTLs in
/// responses.
pub(super) struct LeaseTtls;

impl Layer for LeaseTtls {
    fn before(&self, exchange: &mut Exchange<'_>, sent: &mut Call) -> Result<(), CallError> {
        let Exchange { gate, permit, .. } = &*exchange;
        let is_on_trial = is_on_trial(gate.is_managed, permit.cluster.epoch);
        gate.leases.rewrite_grant(sent, is_on_trial)
    }

    fn after<'a>(&self, exchange: &'a mut Exchange<'_>, response: &'a mut Response) -> Wait<'a> {
        let Exchange { gate, call, .. } = *exchange;
        if call.method.service() != Service::Lease {
            return None;
        }
        let leases = &gate.leases;
        leases.note_result(call, response);
        let message = &mut response.as_mut().ok()?.message;
        Some(leases.rewrite_response(call, message).map(Ok).boxed())
    }
}

/// Records the revision that a write creates. Any other revision in the log must come from a client that bypasses the hub.
pub(super) struct Audit;

impl Layer for Audit {
    fn before(&self, exchange: &mut Exchange<'_>, sent: &mut Call) -> Result<(), CallError> {
        if exchange.class.is_write() {
            exchange.audited = exchange.gate.audit.begin(sent.method);
        }
        Ok(())
    }

    fn after<'a>(&self, exchange: &'a mut Exchange<'_>, response: &'a mut Response) -> Wait<'a> {
        exchange.audited.take()?.finish(response);
        None
    }
}
