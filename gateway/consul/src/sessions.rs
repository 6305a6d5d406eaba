//! Renews sessions, and ends them: on request, when their TTL expires, or when one of their checks fails.
//!
//! Each step is a guarded transaction, so several gateways can safely end the same session. The preferred
//! gateway starts at once and the others after a delay.
//!
//! A TTL is a lease at the home. Only the region's *members* end a session whose lease has expired, and only a full
//! TTL after they were last cut off. While all of them are cut off, they can therefore renew it without the home.
//! Other regions end a session that holds a global lock, so that one is never renewed without the home.

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::{StreamExt, stream};
use meridian_keyspace::LeaseId;
use metrics::gauge;
use tokio::time::sleep;

use crate::{
    catalog::{CatalogIndex, Topic},
    draft::Draft,
    error::{ApiError, Background, Result, api_error, ensure},
    go,
    keys::{self, Lowercase},
    kv::Entry,
    metrics::{SESSIONS_BLOCKED, SESSIONS_ENDED, count_by},
    model::Status,
    nodes::SERF_HEALTH,
    records::{Behavior, Records, Session, SessionRecord, kv_layout},
    store::{Caller, Store},
    topics,
};

/// Keys or queries per transaction. Each key takes two of etcd's 128 operations, and each query one.
const BATCH_MAX: usize = 40;

/// The values that one transaction releases, unless the first is larger. Each is written again.
const BATCH_BYTES_MAX: usize = 128 << 10;

/// Lock delays below this are ignored. A delay is implemented as a lease, and etcd would extend it to its
/// minimum TTL (2 s by default).
const LOCK_DELAY_MIN: Duration = Duration::from_secs(1);
/// The longest lock delay, as in Consul.
pub(crate) const LOCK_DELAY_MAX: Duration = Duration::from_secs(60);

const SCAN_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const DEBOUNCE_DELAY: Duration = Duration::from_millis(100);

/// How long the other gateways wait before they end a session: those in its region, and those elsewhere.
const FALLBACK_DELAY: Duration = Duration::from_secs(3);
const REMOTE_FALLBACK_DELAY: Duration = Duration::from_secs(15);

/// How long a region is silent before its sessions lose their global locks. Its gateways report the outage to the
/// holders much earlier.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// How long a renewal during a cut waits for the heartbeats of the other gateways.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(3);

const CONCURRENT_ENDS_MAX: usize = 16;

/// Why a session ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EndReason {
    /// A client has asked for it.
    Destroyed,
    /// It was not renewed in time.
    Expired,
    /// Its node or one of its checks is missing, or a check is critical.
    Invalidated,
    /// A gateway started to end it and has not finished.
    Interrupted,
}

impl EndReason {
    fn as_str(self) -> &'static str {
        match self {
            Self::Destroyed => "destroyed",
            Self::Expired => "expired",
            Self::Invalidated => "invalidated",
            Self::Interrupted => "interrupted",
        }
    }
}

/// Returns a session that has neither ended nor expired. The draft then commits only if that is still true.
///
/// A session that was renewed during a cut has no lease until its next renewal at the home. It is live, except
/// `for_global_lock`: other regions would end it.
pub(crate) fn find_live(
    store: &Store,
    draft: &mut Draft,
    id: &str,
    for_global_lock: bool,
) -> Option<Arc<Session>> {
    let session = store
        .catalog
        .read(|index| Records::of(index).session(id).cloned())?;
    let record: SessionRecord = draft.get_json(&keys::session(&session.region, id))?;
    let has_expired = record.lease != 0
        && !draft.exists(&keys::alive(&session.region, id))
        && (for_global_lock || !may_replace_lease(store, &session));
    if !record.ending && !has_expired {
        Some(session)
    } else {
        None
    }
}

/// Writes a session's `locks` key for a new lock or query. A concurrent attempt to end the session then conflicts and
/// retries, so it also removes the new lock or query. The key is not read, so new locks do not conflict with each other.
pub(crate) fn count_lock(draft: &mut Draft, session: &Session) {
    let key = keys::locks(&session.region, &session.record.id);
    draft.put_leased(key, b"1".to_vec(), LeaseId::NONE);
}

/// Renews a session. Returns false if it has expired.
pub(crate) async fn renew(
    store: &Store,
    caller: &impl Caller<Error = ApiError>,
    session: &Session,
) -> Result<bool> {
    let is_regional = || store.catalog.read(|index| is_regional(index, session));
    let in_region = async {
        while !(session.region == store.region && store.is_region_cut_off() && is_regional()) {
            sleep(DEBOUNCE_DELAY).await;
        }
    };
    let at_home = async {
        let lease = LeaseId::new(session.record.lease);
        let renewed = match lease.is_none() {
            true if store.is_cut_off() => Err(api_error!("No cluster leader")),
            true => Ok(true),
            false => store.renew_lease(lease).await.map_err(ApiError::from),
        };
        match renewed {
            Ok(false) if may_replace_lease(store, session) => {
                replace_lease(store, caller, session).await
            }
            Err(error) if store.is_cut_off() => {
                sleep(HEARTBEAT_TIMEOUT).await;
                Err(error)
            }
            renewed => renewed,
        }
    };
    tokio::select! {
        biased;
        () = in_region => Ok(true),
        renewed = at_home => renewed,
    }
}

/// Whether only the members of its region end a session.
fn is_regional(index: &CatalogIndex, session: &Session) -> bool {
    !index.members(&session.region).is_empty()
        && !Records::of(index).has_global_lock(&session.record.id)
}

/// Whether a session may have been renewed without the home, so that the expiry of its lease means nothing.
fn may_replace_lease(store: &Store, session: &Session) -> bool {
    let is_regional = |index: &CatalogIndex| is_regional(index, session);
    store.connected_for() < lease_ttl(session) && store.catalog.read(is_regional)
}

/// As in Consul, a session expires only after twice its TTL.
fn lease_ttl(session: &Session) -> Duration {
    2 * go::to_duration(go::parse_duration(&session.record.ttl).unwrap_or(0))
}

/// Gives a session a new lease, after the old one has expired during a cut. Returns whether the session exists.
async fn replace_lease(
    store: &Store,
    caller: &impl Caller<Error = ApiError>,
    session: &Session,
) -> Result<bool> {
    let lease = store.grant_lease(lease_ttl(session)).await?;
    let id = &session.record.id;
    let plan = |draft: &mut Draft| {
        let key = keys::session(&session.region, id);
        let Some(record) = draft
            .get_json(&key)
            .filter(|record: &SessionRecord| !record.ending)
        else {
            return Ok(false);
        };
        draft.put_json(
            key,
            &SessionRecord {
                lease: lease.get(),
                ..record
            },
        );
        draft.put_leased(keys::alive(&session.region, id), Vec::new(), lease);
        Ok(true)
    };
    store.write(caller, plan).await
}

/// Ends a session if it exists. As in Consul, the lock delay also applies when its client destroys it.
pub(crate) async fn end(
    store: &Store,
    caller: &impl Caller<Error = ApiError>,
    id: &str,
    reason: EndReason,
) -> Result<()> {
    let Some(session) = store
        .find_or_catch_up(|index| Records::of(index).session(id).cloned())
        .await?
    else {
        return Ok(());
    };
    let lease = store
        .catalog
        .read(|index| Records::of(index).session_lease(id));
    let has_locks = |index: &CatalogIndex| Records::of(index).kv.locked_keys(id).next().is_some();
    let mut delay_lease = None;
    let mut is_deleted = false;
    while !is_deleted {
        if let Some(delay) = lock_delay(&session)
            && delay_lease.is_none()
            && store.catalog.read(has_locks)
        {
            delay_lease = Some(store.grant_lease(delay).await?);
        }
        let plan = |draft: &mut Draft| {
            let is_renewed =
                reason == EndReason::Expired && draft.exists(&keys::alive(&session.region, id));
            ensure!(!is_renewed, "the session has a new lease");
            end_batch(store, draft, &session, delay_lease)
        };
        is_deleted = store.write(caller, plan).await?;
    }
    // A forged session record could name someone else's lease, so revoke the lease only if the
    // session's `alive` key was attached to it.
    if lease == Some(session.record.lease) {
        store.revoke_lease(LeaseId::new(session.record.lease)).await;
    }
    count_by(SESSIONS_ENDED, "reason", reason.as_str());
    Ok(())
}

fn lock_delay(session: &Session) -> Option<Duration> {
    let delay = go::to_duration(session.record.lock_delay).min(LOCK_DELAY_MAX);
    (delay >= LOCK_DELAY_MIN).then_some(delay)
}

/// Removes as many of a session's locks and queries as fit into one transaction, and deletes the session once
/// none remain. Returns whether the session is now deleted.
fn end_batch(
    store: &Store,
    draft: &mut Draft,
    session: &Session,
    delay_lease: Option<LeaseId>,
) -> Result<bool> {
    let region = &session.region;
    let id = &session.record.id;
    let session_key = keys::session(region, id);
    let locks_key = keys::locks(region, id);
    let Some(stored) = draft.get(&session_key) else {
        return Ok(true);
    };
    // The locks are read from the catalog, so it must be at least as new as the `locks` key.
    let last_lock = draft.get(&locks_key).unwrap_or_default().indexes.modify;
    let (locked, queries) = store.catalog.read(|index| {
        ensure!(
            index.revision >= last_lock.max(stored.indexes.modify),
            "the catalog is behind the replica; retry"
        );
        let locked: Vec<_> = Records::of(index)
            .kv
            .locked_keys(id)
            .take(BATCH_MAX + 1)
            .cloned()
            .collect();
        Ok((locked, index.queries.keys_for_session(id)))
    })?;
    // The session acquired its first lock after `end` checked. `end` grants the lease and retries.
    if !locked.is_empty() && delay_lease.is_none() && lock_delay(session).is_some() {
        return Ok(false);
    }
    let layout = kv_layout(store, region);
    let mut bytes = 0;
    let mut has_more = locked.len().max(queries.len()) > BATCH_MAX;
    for key in locked.iter().take(BATCH_MAX) {
        let stored = draft.get(key).unwrap_or_default();
        let entry = Entry::decode(&stored.value);
        if !entry.session.eq_ignore_ascii_case(id) {
            continue;
        }
        let is_first = bytes == 0;
        bytes += key.len() + stored.value.len();
        if bytes > BATCH_BYTES_MAX && !is_first {
            has_more = true;
            break;
        }
        match session.record.behavior {
            Behavior::Release => draft.put(
                key.clone(),
                Entry {
                    session: "",
                    ..entry
                }
                .encode(),
            ),
            Behavior::Delete => _ = draft.delete(key),
        }
        if let Some(lease) = delay_lease {
            draft.put_leased(layout.delay_key(key), Vec::new(), lease);
        }
    }
    for query in queries.iter().take(BATCH_MAX) {
        draft.delete(query);
    }
    if has_more {
        draft.put_json(
            session_key,
            &SessionRecord {
                ending: true,
                ..session.record.clone()
            },
        );
        return Ok(false);
    }
    for key in [locks_key, keys::alive(region, id), session_key] {
        draft.delete(&key);
    }
    Ok(true)
}

/// Ends expired and invalidated sessions until shutdown.
pub(crate) async fn reap(store: Arc<Store>) {
    let topics = [Topic::Checks, topics::sessions, Topic::Nodes];
    let waiter = store
        .catalog
        .waiter(topics.map(|topic| topic(Lowercase::new(&store.region))));
    let mut due_since = HashMap::new();
    let mut member_since = Instant::now();
    let work = async {
        loop {
            reap_once(&store, &mut due_since, &mut member_since).await;
            let interval = if due_since.is_empty() {
                SCAN_INTERVAL
            } else {
                RETRY_INTERVAL
            };
            let _ = tokio::time::timeout(interval, waiter.changed()).await;
            tokio::time::sleep(DEBOUNCE_DELAY).await;
        }
    };
    store.run_while_active(work).await;
}

async fn reap_once(
    store: &Store,
    due_since: &mut HashMap<String, Instant>,
    member_since: &mut Instant,
) {
    let previous = std::mem::take(due_since);
    // After a restore of an older format, the nodes of all sessions seem to be gone.
    if store.catalog.check_format().is_err() {
        return;
    }
    let gateways = store.gateways();
    let mut ends = Vec::new();
    let connected_for = store.connected_for();
    let members = store
        .catalog
        .read(|index| index.members(&store.region).to_vec());
    let is_member = members.is_empty() || members.contains(&store.name);
    if !is_member {
        *member_since = Instant::now();
    }
    // The other members may have renewed sessions until just before they admitted this gateway.
    let member_for = connected_for.min(member_since.elapsed());
    let is_blocked =
        !is_member && gateways.settled && !members.iter().any(|name| gateways.live.contains(name));
    gauge!(SESSIONS_BLOCKED).set(f64::from(is_blocked));
    if is_blocked {
        tracing::warn!(
            missing = ?members,
            "Consul sessions do not expire: the region's earlier gateways may be cut off and still renew them. \
             If they are dead, run `consul force-leave NAME` for each"
        );
    }
    let due = |index: &CatalogIndex| {
        let due = Records::of(index).sessions.values().filter_map(|session| {
            let is_own = session.region == store.region;
            let is_regional = is_regional(index, session);
            let is_silent = || {
                store
                    .regions
                    .silence(&session.region)
                    .is_some_and(|silence| silence.min(connected_for) >= SILENCE_MAX)
            };
            let record = &session.record;
            let has_expired =
                record.lease != 0 && Records::of(index).session_lease(&record.id).is_none();
            let reason = match end_reason(index, session) {
                Some(EndReason::Interrupted) => EndReason::Interrupted,
                _ if is_regional && !(is_own && is_member) => return None,
                Some(EndReason::Expired) if is_regional && member_for < lease_ttl(session) => {
                    return None;
                }
                Some(reason) if is_own => reason,
                _ if has_expired => EndReason::Expired,
                // A session that depends on nothing but its TTL keeps its locks until that ends.
                _ if is_silent() && (record.lease == 0 || !record.node_checks.is_empty()) => {
                    if !Records::of(index).has_global_lock(&record.id) {
                        return None;
                    }
                    EndReason::Invalidated
                }
                _ => return None,
            };
            Some((Arc::clone(session), reason))
        });
        due.collect::<Vec<_>>()
    };
    for (session, reason) in store.catalog.read(due) {
        if store.is_cut_off() {
            continue;
        }
        let id = session.record.id.clone();
        let delay = match (session.region == store.region, reason) {
            (false, EndReason::Invalidated) => Duration::ZERO,
            (false, _) => REMOTE_FALLBACK_DELAY,
            (true, EndReason::Expired | EndReason::Invalidated) if gateways.is_preferred(&id) => {
                Duration::ZERO
            }
            (true, _) => FALLBACK_DELAY,
        };
        let since = previous.get(&id).copied().unwrap_or_else(Instant::now);
        due_since.insert(id.clone(), since);
        if since.elapsed() >= delay {
            ends.push(async move {
                match end(store, &Background, &id, reason).await {
                    Ok(()) => {
                        tracing::info!(session = id, reason = reason.as_str(), "session ended")
                    }
                    Err(error) => tracing::debug!(session = id, %error, "ending a session failed"),
                }
            });
        }
    }
    stream::iter(ends)
        .buffer_unordered(CONCURRENT_ENDS_MAX)
        .collect::<()>()
        .await;
}

fn end_reason(index: &CatalogIndex, session: &Session) -> Option<EndReason> {
    let record = &session.record;
    if record.ending {
        return Some(EndReason::Interrupted);
    }

    let entry = index.region(&session.region).node(&record.node);
    let mut checks = record.node_checks.iter().chain(&record.service_checks);
    let has_failed = |id: &String| {
        // Gateways that were cut off may have marked a node as dead that still had the home.
        let is_outdated = || {
            let mut gateways = index.gateways(&session.region);
            id == SERF_HEALTH
                && gateways.any(|(_, gateway)| gateway.node.eq_ignore_ascii_case(&record.node))
        };
        entry
            .check(id)
            .is_none_or(|check| check.record.status == Status::Critical && !is_outdated())
    };
    if entry.node.is_none() || checks.any(has_failed) {
        return Some(EndReason::Invalidated);
    }
    if record.lease != 0 && Records::of(index).session_lease(&record.id).is_none() {
        Some(EndReason::Expired)
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::records::tests::fixture;

    /// A promotion detaches all keys from their leases for one revision.
    #[test]
    fn sessions_and_gateways_survive_the_promotion_of_a_standby() {
        let fixture = fixture();
        fixture.put(keys::node("us", "n"), &json!({"Node": "n"}));
        fixture.put(
            keys::session("us", "s"),
            &json!({"ID": "s", "Node": "n", "Lease": 7}),
        );
        let reason = |index: &CatalogIndex| {
            end_reason(
                index,
                Records::of(index).session("s").expect("it is stored"),
            )
        };
        assert_eq!(fixture.catalog.read(reason), Some(EndReason::Expired));
        fixture.put(keys::alive("us", "s"), &json!(""));
        fixture.put(keys::gateway("us", "g"), &json!({"Node": "n"}));
        fixture.catalog.read(|index| {
            assert_eq!(reason(index), None);
            assert_eq!(
                (index.gateways("us").count(), index.invalid_records),
                (1, 0)
            );
        });
    }
}
