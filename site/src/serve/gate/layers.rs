//! The steps of a unary call that was admitted to this hub's own cluster.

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

/// How much more the mirror's nesting of transactions can take than a client's, per operation.
const NESTED_OP_BYTES: usize = 2;

pub(super) type Response = Result<Reply, CallError>;

/// What a response must wait for, if anything. An error replaces the response, and skips the remaining layers.
pub(super) type Wait<'a> = Option<BoxFuture<'a, Result<(), CallError>>>;

/// One step. It allocates nothing for a call that does not concern it.
pub(super) trait Layer: Sync {
    /// Checks or changes the request. After an error, it is not sent and no other layer runs.
    fn before(&self, _exchange: &mut Exchange<'_>, _sent: &mut Call) -> Result<(), CallError> {
        Ok(())
    }

    /// Notes, changes or delays the response.
    fn after<'a>(&self, _exchange: &'a mut Exchange<'_>, _response: &'a mut Response) -> Wait<'a> {
        None
    }
}

/// One attempt to send a call.
pub(super) struct Exchange<'g> {
    pub(super) gate: &'g Gate,
    /// The call as it has arrived.
    pub(super) call: &'g Call,
    pub(super) class: CallClass,
    /// What must hold when etcd has responded.
    pub(super) checks: Checks,
    pub(super) permit: Permit,
    /// Whether a standby has to repeat it. That excludes logins.
    pub(super) is_write: bool,
    pub(super) nested_ops: usize,
    pub(super) needs_space: bool,
    /// Whether the call itself demands a standby, and the site has one.
    pub(super) needs_standby: bool,
    /// The history at the call's admission.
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

/// Rejects a write that a standby could not store.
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

/// Puts the first home's cluster id and the epoch into the response.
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

/// Holds the response to a change of users until standbys and gateways have that change.
pub(super) struct UserChanges;

impl Layer for UserChanges {
    fn after<'a>(&self, exchange: &'a mut Exchange<'_>, response: &'a mut Response) -> Wait<'a> {
        // "User not found" can also be the response to a repeated deletion. Other errors must have no effect here,
        // because any client can cause them.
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
    /// Tells the gateways with local reads of a change of users. Returns when it may be acknowledged.
    ///
    /// Unless the change `is_certain`, the policy shows whether there was one. A deleted user who still has a JWT
    /// gets "user not found" for any call, and must not suspend local reads with it.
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

/// Keeps a write from being sent after the authority has ended.
pub(super) struct SendDeadline;

impl Layer for SendDeadline {
    fn before(&self, exchange: &mut Exchange<'_>, sent: &mut Call) -> Result<(), CallError> {
        if exchange.class.is_write() {
            // The call may wait for a connection, and etcd cannot refuse the write of a replaced hub.
            sent.send_by = match exchange.gate.send_deadline() {
                Deadline::Expired => return Err(CallError::no_connection()),
                Deadline::At(end) => Some(end),
                Deadline::Never => None,
            };
            planted!(WriteHasNoDeadline, sent.send_by = None);
        }
        Ok(())
    }
}

/// Extends the TTL in a grant, and restores the original TTLs in the response.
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

/// Notes the revision that the call creates, so that writes which bypass the hub stand out.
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
