//! Keeps etcd's users, roles and passwords the same at all sites (decision 0020).
//!
//! Users are not in the revision log, so the mirror does not copy them. The elected hubs do:
//!
//! 1. The home's hub keeps a copy of the users. It polls etcd's auth revision to detect changes that bypassed the hub.
//! 2. It sends all users with their version to each standby. Sending the whole state handles a single change, a standby that was
//!    away, and a standby that someone has edited in the same way.
//! 3. The standby's hub applies the difference to its cluster, and confirms the version.
//!
//! The hubs also exchange the recorded logins of clients, so that tokens stay valid after a move (see `users::logins`).

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use meridian_home::cluster::{PolicyRequest, Users};
use meridian_keyspace::Revision;
use meridian_revlog::Epoch;
use meridian_runtime::{next_tick, tick};
use meridian_standby::users::{UserStore, UsersError};
use tokio::time::{Instant, sleep, timeout_at};

use crate::{
    role::{
        machine::Stage,
        peers::{self, PeerRequest},
    },
    serve::gate::permit::Checks,
    tenure::{context::Context, jwt, monitor},
    users::{
        logins::{Batch, Cursor},
        state::{CopyState, RETRY_DELAY, Update},
    },
};

/// How often the home looks for changes that have bypassed the hub.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How often a standby is compared with the home while nothing changes.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the home's tasks while this hub serves, and the standby's tasks otherwise. Never returns.
pub(crate) async fn run(cx: Arc<Context>) {
    let mut states = cx.parts.authority.subscribe();
    let cx = &*cx;
    loop {
        let epoch = states.borrow_and_update().authority.epoch();
        cx.parts.users.restart();
        let work = async {
            match epoch {
                Some(epoch) => lead(cx, epoch).await,
                None => drop(tokio::join!(copy_users(cx), report_lag(cx))),
            }
        };
        tokio::select! {
            () = work => {}
            _ = async { states.wait_for(|state| state.authority.epoch() != epoch).await.map(drop) } => {}
        }
    }
}

/// Whether a request of `region` in `epoch` comes from the home that this standby follows.
pub(crate) fn is_from_home(cx: &Context, region: &str, epoch: Epoch) -> bool {
    let role = cx.role();
    cx.driver_state.lock().stage == Stage::Following
        && role
            .record()
            .is_some_and(|record| record.home == region && record.epoch == epoch)
}

async fn lead(cx: &Context, epoch: Epoch) {
    let regions = || cx.parts.config.others();
    tokio::join!(
        read_users(cx),
        measure_token_ttl(cx),
        keep_own_users(cx),
        join_all(regions().map(|region| jwt::monitor(cx, epoch, region))),
        join_all(regions().map(|region| send_users(cx, epoch, region))),
        join_all(regions().map(|region| exchange_logins(cx, epoch, region))),
    );
}

/// Keeps the home's copy of the users current. Reads them from a snapshot of etcd only if they have changed without this hub.
async fn read_users(cx: &Context) {
    let state = &cx.parts.users;
    let mut unchanged_at = Instant::now();
    let mut was_enabled = false;
    let mut changes = state.cache.subscribe();
    loop {
        let started = Instant::now();
        let read = async {
            let known = state.store.observe().await?;
            state
                .home
                .send_if_modified(|home| !std::mem::replace(&mut home.has_observed, true));
            note_enabled(cx, known.version.enabled, &mut was_enabled).await;
            if known.users.is_none() {
                state.logins.forget_passwords(unchanged_at);
                state.store.read().await?;
            }
            Ok(())
        };
        let read: Result<(), UsersError> = read.await;
        let is_read = read.is_ok();
        if is_read {
            unchanged_at = started;
        }
        // Poll a managed cluster less often. Each poll is a write to etcd's disk, and clients cannot reach that cluster directly.
        let interval = if is_read && cx.parts.config.is_managed {
            REFRESH_INTERVAL
        } else {
            POLL_INTERVAL
        };
        let is_unsupported = matches!(read, Err(UsersError::Unsupported));
        state.home.send_if_modified(|home| {
            std::mem::replace(&mut home.is_unsupported, is_unsupported) != is_unsupported
        });
        let is_harmless = is_unsupported && cx.health.lock().auth != Some(true);
        let error = if is_harmless { None } else { read.err() };
        state
            .set_problem(error.map(|error| {
                format!("the home's users cannot be copied to the standbys: {error}")
            }));
        tokio::select! {
            () = tick(interval) => {}
            () = state.wake.notified() => {}
            _ = changes.changed(), if is_read => {}
        }
    }
}

/// Reacts if authentication has been enabled or disabled in this site's etcd.
async fn note_enabled(cx: &Context, is_enabled: bool, was_enabled: &mut bool) {
    if std::mem::replace(was_enabled, is_enabled) != is_enabled {
        if !is_enabled {
            cx.parts.users.logins.clear();
        }
        monitor::check_auth(cx).await;
    }
}

/// Creates and updates the built-in users, with which Meridian's own nodes log in.
///
/// A client's `AuthEnable` call creates them too. This task covers the other cases: a new password, a new frontend, and an external
/// cluster, whose operator may enable authentication there directly at any time.
async fn keep_own_users(cx: &Context) {
    let state = &cx.parts.users;
    let mut checked = None;
    loop {
        let version = state.cache.known().version;
        let is_needed = version.enabled || !cx.parts.config.is_managed;
        let current = is_needed.then(|| (version, state.own.builtin()));
        if is_needed && checked != current {
            match state.own.ensure(&state.store).await {
                Ok(()) => checked = current,
                Err(error) => tracing::debug!(%error, "cannot check the built-in users"),
            }
        }
        tick(POLL_INTERVAL).await;
    }
}

async fn measure_token_ttl(cx: &Context) {
    let mut request = PolicyRequest {
        known_version: 0,
        max_age_ms: REFRESH_INTERVAL.as_millis() as u64,
    };
    loop {
        tick(REFRESH_INTERVAL).await;
        if cx.parts.users.cache.known().version.enabled
            && let Ok(policy) = cx.parts.clusters.clients.auth_policy(request).await
        {
            request.known_version = policy.version;
            cx.parts.users.logins.set_idle_ttl(&policy);
        }
    }
}

/// Whether this hub may send users to the standby in `region`. The hub must be elected, and the standby must be a copy of this
/// cluster. Otherwise a home that was restored from a backup could overwrite newer users.
fn may_send(cx: &Context, region: &str) -> bool {
    let authority = &cx.parts.authority;
    let validity = authority.state().authority.validity();
    cx.parts.standbys.position(region) > Some(Revision::ZERO)
        && Checks::REPLICATION
            .first_failure(validity, authority, Instant::now())
            .is_none()
}

/// Sends the home's users to the standby in `region` after each change, and checks every second that it still has them. Never
/// returns.
async fn send_users(cx: &Context, epoch: Epoch, region: &str) {
    let state = &cx.parts.users;
    let mut changes = cx.parts.users.cache.subscribe();
    loop {
        if !state.home.borrow().has_observed || !may_send(cx, region) {
            sleep(RETRY_DELAY / 2).await;
            continue;
        }
        let known = changes.borrow_and_update().clone();
        let sent = Instant::now();
        let theirs = state
            .home
            .borrow()
            .confirmed
            .get(region)
            .map(|(theirs, _)| theirs.clone());
        let confirmed = theirs.as_ref().map(|theirs| theirs.version);
        let is_new = theirs
            .is_none_or(|theirs| theirs.version != known.version || theirs.users != known.users);
        let update = Update {
            epoch,
            version: known.version,
            users: if is_new {
                known.users.as_deref().cloned()
            } else {
                None
            },
        };
        let pause = match peers::send(&cx.parts.hub, region, &PeerRequest::Users(update)).await {
            Some(true) => {
                state.home.send_modify(|home| {
                    drop(home.confirmed.insert(region.to_owned(), (known, sent)))
                });
                REFRESH_INTERVAL
            }
            Some(false) if confirmed >= Some(known.version) => {
                state
                    .home
                    .send_modify(|home| drop(home.confirmed.remove(region)));
                continue;
            }
            Some(false) | None => POLL_INTERVAL,
        };
        let _ = timeout_at(next_tick(pause), changes.changed()).await;
    }
}

/// Sends logins to a standby, and fetches the logins that the standby has received from earlier hubs. Never returns.
async fn exchange_logins(cx: &Context, epoch: Epoch, region: &str) {
    let state = &cx.parts.users;
    let mut added = cx.parts.users.logins.added.subscribe();
    let mut sent = Cursor::default();
    let mut received = Cursor::default();
    loop {
        added.mark_unchanged();
        if state.cache.known().version.enabled {
            let batch = state.logins.changes(sent);
            let end = batch.end;
            let is_full = batch.is_full();
            let request = PeerRequest::Logins {
                epoch,
                batch,
                after: received,
            };
            let Some(theirs) = peers::send::<Batch>(&cx.parts.hub, region, &request).await else {
                sleep(POLL_INTERVAL).await;
                continue;
            };
            // If a different hub of that site has responded, it has none of the earlier batches, so start again.
            let is_other = theirs.end.table != received.table;
            (sent, received) = (if is_other { Cursor::default() } else { end }, theirs.end);
            let has_more = is_full || is_other || theirs.is_full();
            state.logins.merge(theirs, false);
            if has_more {
                continue;
            }
        }
        let _ = timeout_at(next_tick(REFRESH_INTERVAL), added.changed()).await;
    }
}

/// On a standby, applies the users that the home has last sent to the site's cluster. Never returns.
async fn copy_users(cx: &Context) {
    // Use this tenure's client, so that no write is sent after this hub has lost its election.
    let state = &cx.parts.users;
    let store = UserStore::new(cx.copy.cluster.clone());
    let is_standby = || {
        let stage = cx.driver_state.lock().stage;
        stage == Stage::Following && cx.divergence().is_none() && cx.mismatch().is_none()
    };
    let mut was_enabled = state.cache.known().version.enabled;
    loop {
        let is_late = state.lacking(&cx.parts.config.region).is_some();
        let pause = if is_late {
            POLL_INTERVAL
        } else {
            REFRESH_INTERVAL
        };
        let _ = timeout_at(next_tick(pause), state.wake.notified()).await;
        let wanted = state
            .received
            .borrow()
            .as_ref()
            .and_then(|last| Some((last.version, last.users.clone()?)));
        let Some((version, users)) = wanted else {
            continue;
        };
        let set_progress = |progress| {
            state.received.send_modify(|received| {
                let is_wanted = |received: &Arc<Users>| Arc::ptr_eq(received, &users);
                if let Some(last) = received
                    .as_mut()
                    .filter(|last| last.users.as_ref().is_some_and(is_wanted))
                {
                    last.progress = progress;
                }
            });
        };
        let copied = match store.observe().await {
            Ok(own) => {
                if own.users.is_none() && state.is_current() {
                    set_progress(CopyState::Copying);
                }
                store.copy((version, &users), is_standby).await
            }
            Err(UsersError::Unsupported) if version.is_initial() => Ok(()),
            // An outage of etcd changes no user, so a copy that was current stays current.
            Err(UsersError::Call(_)) if state.is_current() => continue,
            Err(error) => Err(error),
        };
        if copied.is_ok() {
            note_enabled(cx, version.enabled, &mut was_enabled).await;
        }
        set_progress(copied.map_or_else(
            |error| CopyState::Lacking(error.to_string()),
            |()| CopyState::Current,
        ));
    }
}

async fn report_lag(cx: &Context) {
    loop {
        tick(POLL_INTERVAL).await;
        let state = &cx.parts.users;
        state.set_problem(state.lacking(&cx.parts.config.region));
    }
}
