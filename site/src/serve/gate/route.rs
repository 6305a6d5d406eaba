//! Decides whether a call at the hub's gate goes to this hub's own cluster, is forwarded to the hub that serves, or waits.
//!
//! The hub's authority determines the route. A call waits, without being sent, while the hub is closed, writes are paused, the home
//! has no lease (its time-limited right to serve), or a required standby is disconnected. Because it was not sent, it can still go
//! to a new home.
//!
//! [`Gate::route`] is the gate's only retry loop. It repeats a call that was certainly not sent. It also repeats a read or a lock
//! request that was interrupted because this hub stopped serving. An interrupted write is never repeated, and fails with an unknown
//! outcome.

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
    /// The parts of the authority that must be valid before the call is sent. The call waits unsent until then, so that it can
    /// still go to another home.
    pub(super) checks: Checks,
    /// The standbys that must be connected before the call is sent.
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
    /// To this hub's own cluster. For a write, the drop guard counts the call as in flight.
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
    /// Runs a call with `local` or with `forward`, depending on the authority.
    ///
    /// Before a call is sent locally, it may have to wait for a check of its token, for a replacement of the token, and for its
    /// turn at etcd. The loop starts again after each of these waits, because the authority may have changed.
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
                    let is_local = matches!(route, Route::Local(..));
                    let turn = is_local.then_some(turn);
                    (route, turn)
                }
                None => (self.admit(request).await?, None),
            };
            let (permit, write) = match route {
                Route::Local(permit, write) => (permit, write),
                Route::Forward => match forward().await {
                    // This hub may have started to serve meanwhile, so route the call again.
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
                // Stop counting the write as in flight, so that a switchover does not wait for this check.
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
            // Wait for a turn at etcd. The calls of mirrors are ungated, and do not queue behind clients.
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
                // The call was not sent, because there was no connection to etcd before its send deadline. Read the authority
                // again, and retry.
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
                    // etcd may have applied the call, so another attempt could apply it twice.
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

    /// Returns the route for a call if it can proceed right now, and otherwise what it has to wait for.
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
            // After the drain, reads wait too. Lease lookups are exempt: the switchover waits for the target's mirror, which needs
            // them.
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
        // Count the write while updates of the authority are blocked, so that a pause either prevents this write or waits for it.
        let write = if is_write {
            Some(WriteInFlight::begin(self))
        } else {
            None
        };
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
                // This process is stopping. Fail as not sent, so that the node sends the call to the next hub.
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
                // The call waits here and not in the uplink, because this hub itself may start to serve before the uplink connects.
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
