//! Ends sessions: on request, when their TTL expires, or when one of their checks fails.
//!
//! Each step is a guarded transaction, so several gateways can safely end the same session. The preferred
//! gateway starts at once and the others after a delay. TTLs are leases, so only the home's clock matters.

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::{StreamExt, stream};
use meridian_keyspace::LeaseId;

use crate::{
    catalog::{CatalogIndex, Topic},
    draft::Draft,
    error::{Result, ensure},
    go,
    keys::{self, Lowercase},
    kv::Entry,
    metrics,
    model::{Behavior, Session, SessionRecord, Status},
    store::Store,
};

/// Keys or queries per transaction. Each key takes two of etcd's 128 operations, and each query one.
const BATCH_MAX: usize = 40;

/// Lock delays below this are ignored. A delay is implemented as a lease, and etcd would extend it to its
/// minimum TTL (2 s by default).
const LOCK_DELAY_MIN: Duration = Duration::from_secs(1);
pub(crate) const LOCK_DELAY_MAX: Duration = Duration::from_secs(60);

const SCAN_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const DEBOUNCE_DELAY: Duration = Duration::from_millis(100);

/// How long the other gateways wait before they end a session: those in its region, and those elsewhere.
const FALLBACK_DELAY: Duration = Duration::from_secs(3);
const REMOTE_FALLBACK_DELAY: Duration = Duration::from_secs(15);

const CONCURRENT_ENDS_MAX: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EndReason {
    Destroyed,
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
pub(crate) fn find_live(store: &Store, draft: &mut Draft, id: &str) -> Option<Arc<Session>> {
    let session = store.catalog.read(|index| index.session(id).cloned())?;
    let record: SessionRecord = draft.get_json(&keys::session(&session.region, id))?;
    let has_expired = record.lease != 0 && !draft.exists(&keys::alive(&session.region, id));
    (!record.ending && !has_expired).then_some(session)
}

/// Increments a session's lock counter for a new lock or query. A concurrent attempt to end the session
/// then conflicts and retries, so it also removes the new lock or query.
pub(crate) fn count_lock(draft: &mut Draft, session: &Session) {
    let key = keys::locks(&session.region, &session.record.id);
    let count: u64 = draft.get_json(&key).unwrap_or(0);
    draft.put_json(key, &count.wrapping_add(1));
}

/// Ends a session if it exists. As in Consul, the lock delay also applies when its client destroys it.
pub(crate) async fn end(store: &Store, id: &str, reason: EndReason) -> Result<()> {
    let Some(session) = store
        .find_or_catch_up(|index| index.session(id).cloned())
        .await?
    else {
        return Ok(());
    };
    let lease = store.catalog.read(|index| index.session_lease(id));
    let has_locks = |index: &CatalogIndex| index.kv.locked_keys(id).next().is_some();
    let (mut delay_lease, mut is_deleted) = (None, false);
    while !is_deleted {
        if let Some(delay) = lock_delay(&session)
            && delay_lease.is_none()
            && store.catalog.read(has_locks)
        {
            delay_lease = Some(store.grant_lease(delay).await?);
        }
        is_deleted = store
            .write(|draft| end_batch(store, draft, &session, delay_lease))
            .await?;
    }
    // A forged session record could name someone else's lease, so revoke the lease only if the
    // session's `alive` key was attached to it.
    if lease == Some(session.record.lease) {
        store.revoke_lease(LeaseId::new(session.record.lease)).await;
    }
    metrics::count_by(metrics::SESSIONS_ENDED, "reason", reason.as_str());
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
    let (region, id) = (&session.region, &session.record.id);
    let (session_key, locks_key) = (keys::session(region, id), keys::locks(region, id));
    let Some(stored) = draft.get(&session_key) else {
        return Ok(true);
    };
    // The locks are read from the catalog, so it must be at least as new as the lock counter.
    let last_lock = draft.get(&locks_key).unwrap_or_default().indexes.modify;
    let (locked, queries) = store.catalog.read(|index| {
        ensure!(
            index.revision >= last_lock.max(stored.indexes.modify),
            "the catalog is behind the replica; retry"
        );
        let locked: Vec<_> = index
            .kv
            .locked_keys(id)
            .take(BATCH_MAX + 1)
            .cloned()
            .collect();
        Ok((locked, index.queries.ids_for_session(id)))
    })?;
    // The session acquired its first lock after `end` checked. `end` grants the lease and retries.
    if !locked.is_empty() && delay_lease.is_none() && lock_delay(session).is_some() {
        return Ok(false);
    }
    for key in locked.iter().take(BATCH_MAX) {
        let stored = draft.get(&store.kv_key(key)).unwrap_or_default();
        let entry = Entry::decode(&stored.value);
        if !entry.session.eq_ignore_ascii_case(id) {
            continue;
        }
        match session.record.behavior {
            Behavior::Release => draft.put(
                store.kv_key(key),
                Entry {
                    session: "",
                    ..entry
                }
                .encode(),
            ),
            Behavior::Delete => _ = draft.delete(&store.kv_key(key)),
        }
        if let Some(lease) = delay_lease {
            draft.put_leased(keys::delay(key), Vec::new(), lease);
        }
    }
    for query in queries.iter().take(BATCH_MAX) {
        draft.delete(&keys::query(query));
    }
    if locked.len().max(queries.len()) > BATCH_MAX {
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
    let topics = [Topic::Checks, Topic::Sessions, Topic::Nodes];
    let waiter = store
        .catalog
        .waiter(topics.map(|topic| topic(Lowercase::new(&store.region))));
    let mut due_since = HashMap::new();
    let work = async {
        loop {
            reap_once(&store, &mut due_since).await;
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

async fn reap_once(store: &Store, due_since: &mut HashMap<String, Instant>) {
    let (previous, gateways) = (std::mem::take(due_since), store.gateways());
    let mut ends = Vec::new();
    for (session, reason) in store.catalog.read(due_sessions) {
        let id = session.record.id.clone();
        let delay = match (session.region == store.region, reason) {
            (false, EndReason::Invalidated) => continue,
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
                match end(store, &id, reason).await {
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

fn due_sessions(index: &CatalogIndex) -> Vec<(Arc<Session>, EndReason)> {
    let due = |session: &Arc<Session>| {
        end_reason(index, session).map(|reason| (Arc::clone(session), reason))
    };
    index.sessions.values().filter_map(due).collect()
}

fn end_reason(index: &CatalogIndex, session: &Session) -> Option<EndReason> {
    let record = &session.record;
    if record.ending {
        return Some(EndReason::Interrupted);
    }
    if record.lease != 0 && index.session_lease(&record.id).is_none() {
        return Some(EndReason::Expired);
    }
    let entry = index.region(&session.region).node(&record.node);
    let mut checks = record.node_checks.iter().chain(&record.service_checks);
    let has_failed = |id: &String| {
        entry
            .stored_check(id)
            .is_none_or(|check| check.record.status == Status::Critical)
    };
    (entry.node.is_none() || checks.any(has_failed)).then_some(EndReason::Invalidated)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::Fixture;

    /// A promotion detaches all keys from their leases for one revision.
    #[test]
    fn sessions_and_gateways_survive_the_promotion_of_a_standby() {
        let fixture = Fixture::new();
        fixture.put(keys::node("us", "n"), &json!({"Node": "n"}));
        fixture.put(
            keys::session("us", "s"),
            &json!({"ID": "s", "Node": "n", "Lease": 7}),
        );
        assert_eq!(fixture.catalog.read(|index| due_sessions(index).len()), 1);
        fixture.put(keys::alive("us", "s"), &json!(""));
        fixture.put(keys::gateway("us", "g"), &json!({"Node": "n"}));
        fixture.catalog.read(|index| {
            assert!(due_sessions(index).is_empty());
            assert_eq!(
                (index.gateways("us").count(), index.invalid_records),
                (1, 0)
            );
        });
    }
}
