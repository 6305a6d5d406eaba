//! Decides whether a call goes to this hub's own cluster, is forwarded to the hub that serves, or waits.
//!
//! [`Gate::route`] is the only retry loop. It repeats a call that was not sent, and a read or lock request whose
//! hub has stopped serving. An interrupted write fails with an unknown outcome.

use std::{pin::pin, sync::atomic::Ordering, time::Duration};

use meridian_home::{
    Call, CallClass, CallError, Outcome,
    authority::{Authority, Writes},
    load::Admitted,
};
use metrics::counter;
use tokio::time::{Instant, sleep, sleep_until};

use super::{
    Gate, RELEASE_TIMEOUT, not_released,
    pause::WriteInFlight,
    permit::{Checks, Failure, Permit},
};
use crate::{metrics::CALLS_FORWARDED, serve::standbys::Condition};

/// Maximum time that a call waits to be admitted, unless a switchover has announced a longer pause.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Added to an announced pause, for reaching the next home or rolling back.
const PAUSE_MARGIN: Duration = Duration::from_secs(25);

const UPLINK_TIMEOUT: Duration = Duration::from_secs(5);

const RETRY_DELAY: Duration = Duration::from_millis(10);

/// What the admission of a call depends on.
#[derive(Clone, Copy)]
pub(super) struct AdmissionRequest<'a> {
    pub(super) class: CallClass,
    /// What must hold before it is sent. The call waits unsent until then, so that it can still go to another home.
    pub(super) checks: Checks,
    /// The standbys that must be connected before it is sent.
    pub(super) standbys: Option<Condition>,
    pub(super) call: Option<&'a Call>,
    pub(super) deadline: Option<Instant>,
}

impl AdmissionRequest<'_> {
    /// A request without a body or side effects.
    pub(super) fn query(class: CallClass, deadline: Option<Instant>) -> Self {
        Self {
            class,
            checks: Checks {
                election: false,
                lease: false,
            },
            standbys: None,
            call: None,
            deadline,
        }
    }
}

/// Where an admitted call goes.
pub(super) enum Route<'g> {
    /// To this hub's own cluster. A write comes with its count.
    Local(Permit, Option<WriteInFlight<'g>>),
    Forward,
}

/// Why a call waits.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Obstacle {
    /// The hub is closed, or writes are paused.
    Authority,
    Uplink,
    Validity(Failure),
    Standbys(Condition),
}

impl Gate {
    /// Runs a call where the authority allows it.
    pub(super) async fn route<'g, T, L, F>(
        &'g self,
        request: AdmissionRequest<'_>,
        local: impl Fn(Permit, Option<Admitted<'g>>) -> L,
        forward: impl Fn() -> F,
    ) -> Result<T, CallError>
    where
        L: Future<Output = Result<T, CallError>>,
        F: Future<Output = Result<T, CallError>>,
    {
        let mut started = Instant::now();
        let mut unchecked = request.call;
        let mut unprepared = request.call;
        let has_time = || {
            request
                .deadline
                .is_none_or(|deadline| Instant::now() < deadline)
        };
        let mut next_turn = None;
        loop {
            // A call gives up its turn if it has to wait again, or goes elsewhere.
            // The authority is read again, because it may have ended while the call waited for that turn.
            let (route, turn) = match next_turn
                .take()
                .and_then(|turn| Some((self.try_admit(request).ok()?, turn)))
            {
                Some((route, turn)) => {
                    let turn = matches!(route, Route::Local(..)).then_some(turn);
                    (route, turn)
                }
                None => (self.admit(request).await?, None),
            };
            let (permit, write) = match route {
                Route::Local(permit, write) => (permit, write),
                Route::Forward => match forward().await {
                    // This hub may have been promoted meanwhile.
                    Err(error)
                        if error.outcome == Outcome::NotSent && !self.forwards() && has_time() =>
                    {
                        continue;
                    }
                    result => return result,
                },
            };
            let epoch = permit.cluster.epoch;
            if let Some(call) = unchecked.take_if(|call| self.tokens.may_block(epoch, call)) {
                // A switchover must not wait for this check.
                drop(write);
                Box::pin(self.tokens.check(epoch, call, request.class)).await?;
                continue;
            }
            if let Some(call) = unprepared.take()
                && let Some(token) = self.etcd.former_token(epoch, call)
            {
                drop(write);
                let prepared = Box::pin(self.etcd.prepare(&token, call));
                permit.unless_revoked(prepared).await.transpose()?;
                started = Instant::now();
                continue;
            }
            // Mirrors do not wait behind clients.
            if let Some(call) = request
                .call
                .filter(|call| turn.is_none() && !call.is_ungated)
            {
                drop(write);
                let is_restricted = || self.users.logins.is_restricted(&call.metadata);
                next_turn = permit
                    .unless_revoked(pin!(self.load.admit(call, is_restricted)))
                    .await
                    .transpose()?;
                continue;
            }
            let result = permit
                .unless_revoked(pin!(local(permit.clone(), turn)))
                .await;
            match result {
                // etcd was not connected before the authority had to be read again.
                Some(Err(error))
                    if error.is_no_connection()
                        && started.elapsed() < RELEASE_TIMEOUT
                        && has_time() =>
                {
                    drop(write);
                    sleep(RETRY_DELAY).await;
                }
                Some(result) => return result,
                None => match request.class {
                    CallClass::Reads | CallClass::LeaseReads => {}
                    CallClass::Waits => self.has_cancelled_lock.store(true, Ordering::Relaxed),
                    // etcd may have applied it, so another attempt could apply it twice.
                    CallClass::Writes | CallClass::Maintenance => {
                        return Err(CallError::connection_lost());
                    }
                },
            }
        }
    }

    /// Waits until a call has a route. On error, the call was not sent.
    pub(super) async fn admit(
        &self,
        request: AdmissionRequest<'_>,
    ) -> Result<Route<'_>, CallError> {
        match self.try_admit(request) {
            Ok(route) => Ok(route),
            Err(obstacle) => Box::pin(self.wait_for_route(request, obstacle)).await,
        }
    }

    pub(super) fn try_admit(&self, request: AdmissionRequest<'_>) -> Result<Route<'_>, Obstacle> {
        let state = self.authority.block_updates();
        let is_write = request.class.is_write();
        let (cluster, mut validity, writes) = match &state.authority {
            Authority::Closed => return Err(Obstacle::Authority),
            Authority::Forward if !*self.uplink.is_connected.borrow() => {
                return Err(Obstacle::Uplink);
            }
            Authority::Forward => {
                counter!(CALLS_FORWARDED).increment(1);
                return Ok(Route::Forward);
            }
            Authority::Serve {
                cluster,
                validity,
                writes,
                ..
            } => (*cluster, *validity, *writes),
        };
        let is_paused = match writes {
            Writes::Open => false,
            Writes::Paused => is_write,
            // A switchover waits for the mirror, which needs lease lookups.
            Writes::Drained => request.class != CallClass::LeaseReads,
        };
        planted!(
            WritesDuringPause,
            return Ok(Route::Local(
                Permit::new(&self.authority, cluster, request.class),
                None
            ))
        );
        if is_paused {
            return Err(Obstacle::Authority);
        }
        validity.election = validity.election.extended_by(self.send_grace);
        if let Some(failure) =
            request
                .checks
                .first_failure(validity, &self.authority, Instant::now())
        {
            return Err(Obstacle::Validity(failure));
        }
        // Counted while the state is borrowed, so that a pause either prevents this write or waits for it.
        let write = is_write.then(|| WriteInFlight::begin(self));
        drop(state);
        match request
            .standbys
            .filter(|condition| !self.standbys.allows(*condition))
        {
            Some(condition) => Err(Obstacle::Standbys(condition)),
            None => Ok(Route::Local(
                Permit::new(&self.authority, cluster, request.class),
                write,
            )),
        }
    }

    async fn wait_for_route(
        &self,
        request: AdmissionRequest<'_>,
        mut obstacle: Obstacle,
    ) -> Result<Route<'_>, CallError> {
        let _waiting = self.waiting.add(request.call)?;
        let mut states = self.authority.subscribe();
        let mut uplink = self.uplink.is_connected.clone();
        let started = Instant::now();
        let mut since = Instant::now();
        loop {
            states.mark_unchanged();
            uplink.mark_unchanged();
            match self.try_admit(request) {
                Ok(route) => return Ok(route),
                // The node then sends the call to the next hub.
                Err(_) if self.authority.read(|facts| facts.is_stopping) => {
                    return Err(CallError::no_connection());
                }
                Err(next) if std::mem::replace(&mut obstacle, next) != next => {
                    since = Instant::now()
                }
                Err(_) => {}
            }
            let longest = (started + WAIT_TIMEOUT).max(*self.pause_ends.lock() + PAUSE_MARGIN);
            let limit = match obstacle {
                Obstacle::Authority => longest,
                // The call waits here and not in the uplink, because this hub may be promoted first.
                Obstacle::Uplink => longest.min(since + UPLINK_TIMEOUT),
                Obstacle::Validity(_) | Obstacle::Standbys(_) => {
                    longest.min(since + RELEASE_TIMEOUT)
                }
            };
            let deadline = request.deadline.filter(|deadline| *deadline <= limit);
            let standbys = async {
                match obstacle {
                    Obstacle::Standbys(condition) => self.standbys.wait(condition).await,
                    _ => std::future::pending().await,
                }
            };
            tokio::select! {
                _ = states.changed() => {}
                Ok(()) = uplink.changed(), if obstacle == Obstacle::Uplink => {}
                () = standbys => {}
                () = sleep_until(deadline.unwrap_or(limit)) => {
                    return Err(match (obstacle, deadline) {
                        (Obstacle::Validity(failure), _) => not_released(Some(failure), Outcome::NotSent),
                        (Obstacle::Standbys(_), _) => not_released(None, Outcome::NotSent),
                        (_, Some(_)) => CallError::deadline_exceeded(Outcome::NotSent),
                        (_, None) => CallError::no_connection(),
                    });
                }
            }
        }
    }
}
