//! How sessions end: by destruction, by their TTL, by a check, with their node.
//!
//! Invariants: a session ends in guarded Txns (its keys are released or deleted only while it holds
//! them, and the session goes with the last of them), so it does not matter how many gateways end
//! the same one at once. One that holds more than a Txn gives back is marked in the first of them:
//! whatever becomes of the gateway that began, another goes on. Which gateway looks is a matter of who is first: one by hash, the others
//! some seconds later. The home's leases are the only clock.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::{StreamExt, stream};
use meridian_keyspace::LeaseId;

use crate::{
    api::{
        catalog::to_json,
        session::{LOCK_DELAY_MAX, granted},
    },
    catalog::{Index, Topic},
    door::Store,
    http::ApiError,
    keys::{self, Lowercase},
    kv::Entry,
    metrics,
    model::{Behavior, Session, SessionRecord, Status},
    write::write,
};

/// Keys that one Txn releases: each is a read, a write and a lock-delay of the 128 that etcd takes.
const BATCH_MAX: usize = 40;

/// A lock-delay below a second, in nanoseconds, is none.
const LOCK_DELAY_MIN: i64 = 1_000_000_000;

/// How often sessions are looked at when nothing tells of a change.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);

/// How long sessions may change before they are looked at again: one look for many changes.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(100);

/// How long a gateway leaves a session to the one whose turn it is, and one of another region to the
/// gateways there: should all of them be gone, its locks are given back all the same.
const FALLBACK_DELAY: Duration = Duration::from_secs(3);
const REMOTE_FALLBACK_DELAY: Duration = Duration::from_secs(15);

/// Sessions that are ended at one time: each takes some round trips to the home, and a node that dies
/// takes all of its own along.
const CONCURRENT_ENDS_MAX: usize = 16;

/// Why a session ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EndReason {
    /// A client wants it.
    Destroyed,
    /// Its TTL has passed.
    Expired,
    /// A check of it is critical or gone, or its node is.
    Invalidated,
    /// A gateway has begun to end it and has not come to the end.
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

/// A random UUID.
pub(crate) fn new_id() -> String {
    uuid(fastrand::u128(..))
}

/// These bits as a UUID.
pub(crate) fn uuid(bits: u128) -> String {
    let bits = (bits & !(0xf << 76) & !(0xc << 60)) | (4 << 76) | (8 << 60);
    let hex = format!("{bits:032x}");
    let parts = [
        &hex[..8],
        &hex[8..12],
        &hex[12..16],
        &hex[16..20],
        &hex[20..],
    ];
    parts.join("-")
}

/// Ends a session, whoever else does; one that is not there is no error.
pub(crate) async fn end(store: &Store, id: &str, reason: EndReason) -> Result<(), ApiError> {
    let session = store.catalog.read(|index| index.session(id).cloned());
    let session = match session {
        Some(session) => session,
        None => {
            crate::http::admitted(store, meridian_engine::Level::Linearizable).await?;
            match store.catalog.read(|index| index.session(id).cloned()) {
                Some(session) => session,
                None => return Ok(()),
            }
        }
    };
    // A client that gives up its session has nothing to fear from itself: as in Consul the delay
    // holds there too.
    let delay = match session.record.lock_delay {
        // A lease of a second or two would be many times what was asked for.
        ..LOCK_DELAY_MIN => LeaseId::NONE,
        nanos if store.catalog.read(|index| index.locked_keys(id).next().is_some()) => {
            granted(store, nanos.min(LOCK_DELAY_MAX)).await?
        }
        _ => LeaseId::NONE,
    };
    let holds_lease = store
        .catalog
        .read(|index| index.holds_lease(&session.record));
    while !end_batch(store, &session, delay).await? {}
    if holds_lease {
        let _ = store
            .cluster
            .lease_revoke(LeaseId::new(session.record.lease))
            .await;
    }
    metrics::session_reaped(reason.as_str());
    Ok(())
}

/// Ends as much of a session as goes into one Txn; whether that was all.
async fn end_batch(store: &Store, session: &Session, delay: LeaseId) -> Result<bool, ApiError> {
    let (region, id) = (&session.region, &session.record.id);
    let (session_key, locks) = (keys::session(region, id), keys::locks(region, id));
    let ended = write(store, |draft| {
        let Some(found) = draft.get(&session_key) else {
            return Ok(true);
        };
        // The index must know every lock that this draft's guard on the count knows.
        let counted = draft.get(&locks).map_or(0, |locks| locks.modify);
        if store.catalog.read(Index::applied) < counted.max(found.modify) {
            return Err(ApiError::internal("the index is a moment behind; retry"));
        }
        let held: Vec<Vec<u8>> = store.catalog.read(|index| {
            index
                .locked_keys(id)
                .take(BATCH_MAX + 1)
                .map(<[u8]>::to_vec)
                .collect()
        });
        for key in held.iter().take(BATCH_MAX) {
            let stored = store.kv_key_of(key);
            let Some(found) = draft.get(&stored) else {
                continue;
            };
            let entry = Entry::decode(&found.value);
            if !entry.session.eq_ignore_ascii_case(id) {
                continue;
            }
            match session.record.behavior {
                Behavior::Release => draft.put(
                    stored,
                    Entry {
                        session: "",
                        ..entry
                    }
                    .encode(),
                ),
                Behavior::Delete => {
                    draft.delete(&stored);
                }
            }
            if !delay.is_none() {
                draft.put_leased(keys::delay(key), Vec::new(), delay);
            }
        }
        let queries = store.catalog.read(|index| index.queries().of_session(id));
        let is_last = held.len() <= BATCH_MAX && queries.len() <= BATCH_MAX;
        if held.len() <= BATCH_MAX {
            for query in queries.iter().take(BATCH_MAX) {
                draft.delete(&keys::query(query));
            }
        }
        if !is_last {
            let ending = SessionRecord {
                ending: true,
                ..session.record.clone()
            };
            draft.put(session_key.clone(), to_json(&ending));
            return Ok(false);
        }
        draft.delete(&locks);
        draft.delete(&keys::alive(region, id));
        draft.delete(&session_key);
        Ok(true)
    })
    .await?;
    Ok(ended.told)
}

/// Ends sessions of this region whose time has come, until the door's tasks are stopped.
pub(crate) async fn reap(store: Arc<Store>) {
    let topics = [
        Topic::Checks(Lowercase::new(store.region())),
        Topic::Sessions(Lowercase::new(store.region())),
        Topic::Nodes(Lowercase::new(store.region())),
    ];
    let mut due: HashMap<String, Instant> = HashMap::new();
    loop {
        let waiters = topics.clone().map(|topic| store.catalog.waiter(topic));
        let found = store.catalog.read(|index| over(index, store.region()));
        let ids: HashSet<_> = found.iter().map(|over| over.id.clone()).collect();
        due.retain(|id, _| ids.contains(id));
        let gateways = store.peers.view(&store);
        let mut unfinished = false;
        let mut ending = Vec::new();
        for Over { id, reason, here } in found {
            let since = *due.entry(id.clone()).or_insert_with(Instant::now);
            let delay = match here {
                // Who has begun may be at it still.
                true if reason != EndReason::Interrupted && gateways.is_preferred(&id) => Duration::ZERO,
                true => FALLBACK_DELAY,
                false => REMOTE_FALLBACK_DELAY,
            };
            if since.elapsed() < delay {
                unfinished = true;
                continue;
            }
            let store = Arc::clone(&store);
            ending.push(async move { ended(&store, &id, reason).await });
        }
        let mut ending = stream::iter(ending).buffer_unordered(CONCURRENT_ENDS_MAX);
        while let Some(ended) = ending.next().await {
            unfinished |= !ended;
        }
        let round = if unfinished { Duration::from_secs(1) } else { SCAN_INTERVAL };
        tokio::select! {
            () = store.draining.cancelled() => return,
            () = tokio::time::sleep(round) => {}
            () = waiters[0].changed() => {}
            () = waiters[1].changed() => {}
            () = waiters[2].changed() => {}
        }
        tokio::time::sleep(DEBOUNCE_DELAY).await;
    }
}

/// Ends a session; whether it has ended.
async fn ended(store: &Store, id: &str, reason: EndReason) -> bool {
    match end(store, id, reason).await {
        Ok(()) => tracing::info!(session = id, why = reason.as_str(), "ended a session"),
        Err(error) => {
            tracing::debug!(
                session = id,
                text = error.text,
                "cannot end a session yet"
            );
            return false;
        }
    }
    true
}

/// A session that is to end.
struct Over {
    id: String,
    reason: EndReason,
    /// Whether it is of this region.
    here: bool,
}

/// The sessions that are to end: of this region for any reason, of others when their TTL has passed or
/// their end was begun.
fn over(index: &Index, region: &str) -> Vec<Over> {
    let over = index.sessions().filter_map(|session| {
        let here = session.region == region;
        let anybodys = |reason: &EndReason| matches!(reason, EndReason::Expired | EndReason::Interrupted);
        let reason = end_reason(index, session).filter(|reason| here || anybodys(reason))?;
        let id = session.record.id.clone();
        Some(Over { id, reason, here })
    });
    over.collect()
}

fn end_reason(index: &Index, session: &Session) -> Option<EndReason> {
    let record = &session.record;
    if record.ending {
        return Some(EndReason::Interrupted);
    }
    if record.lease != 0 && !index.is_alive(&record.id) {
        return Some(EndReason::Expired);
    }
    let node = index
        .region(&session.region)
        .and_then(|of| of.node(&record.node));
    let Some(node) = node.filter(|node| node.node().is_some()) else {
        return Some(EndReason::Invalidated);
    };
    let mut checks = record.node_checks.iter().chain(&record.service_checks);
    let bad = |id: &String| match node.stored(id) {
        Some(check) => check.record.status == Status::Critical,
        None => true,
    };
    checks.any(bad).then_some(EndReason::Invalidated)
}

#[cfg(test)]
mod tests;
