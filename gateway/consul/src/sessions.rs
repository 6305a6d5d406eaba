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
        catalog::encoded,
        session::{LOCK_DELAY_MAX, granted},
    },
    catalog::{Index, Topic},
    door::Door,
    http::Refusal,
    keys::{self, Folded},
    kv::Entry,
    metrics,
    model::{Behavior, Session, SessionRecord, Status},
    write::write,
};

/// Keys that one Txn releases: each is a read, a write and a lock-delay of the 128 that etcd takes.
const KEYS_AT_ONCE: usize = 40;

/// A lock-delay below a second, in nanoseconds, is none.
const LOCK_DELAY_MIN: i64 = 1_000_000_000;

/// How often sessions are looked at when nothing tells of a change.
const ROUND: Duration = Duration::from_secs(5);

/// How long sessions may change before they are looked at again: one look for many changes.
const PAUSE: Duration = Duration::from_millis(100);

/// How long a gateway leaves a session to the one whose turn it is, and one of another region to the
/// gateways there: should all of them be gone, its locks are given back all the same.
const TURN: Duration = Duration::from_secs(3);
const TURN_OF_OTHERS: Duration = Duration::from_secs(15);

/// Sessions that are ended at one time: each takes some round trips to the home, and a node that dies
/// takes all of its own along.
const ENDED_AT_ONCE: usize = 16;

/// Why a session ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Why {
    /// A client wants it.
    Destroyed,
    /// Its TTL has passed.
    Expired,
    /// A check of it is critical or gone, or its node is.
    Invalidated,
    /// A gateway has begun to end it and has not come to the end.
    Interrupted,
}

impl Why {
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
pub(crate) async fn end(door: &Door, id: &str, why: Why) -> Result<(), Refusal> {
    let session = door.catalog.read(|index| index.session(id).cloned());
    let session = match session {
        Some(session) => session,
        None => {
            crate::http::admitted(door, meridian_engine::Level::Linearizable).await?;
            match door.catalog.read(|index| index.session(id).cloned()) {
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
        nanos if door.catalog.read(|index| index.held(id).next().is_some()) => {
            granted(door, nanos.min(LOCK_DELAY_MAX)).await?
        }
        _ => LeaseId::NONE,
    };
    let holds_lease = door
        .catalog
        .read(|index| index.holds_lease(&session.record));
    while !end_some(door, &session, delay).await? {}
    if holds_lease {
        let _ = door
            .cluster
            .lease_revoke(LeaseId::new(session.record.lease))
            .await;
    }
    metrics::session_reaped(why.as_str());
    Ok(())
}

/// Ends as much of a session as goes into one Txn; whether that was all.
async fn end_some(door: &Door, session: &Session, delay: LeaseId) -> Result<bool, Refusal> {
    let (region, id) = (&session.region, &session.record.id);
    let (at, locks) = (keys::session(region, id), keys::locks(region, id));
    let ended = write(door, |draft| {
        let Some(found) = draft.get(&at) else {
            return Ok(true);
        };
        // The index must know every lock that this draft's guard on the count knows.
        let counted = draft.get(&locks).map_or(0, |locks| locks.modify);
        if door.catalog.read(Index::applied) < counted.max(found.modify) {
            return Err(Refusal::internal("the index is a moment behind; retry"));
        }
        let held: Vec<Vec<u8>> = door.catalog.read(|index| {
            index
                .held(id)
                .take(KEYS_AT_ONCE + 1)
                .map(<[u8]>::to_vec)
                .collect()
        });
        for key in held.iter().take(KEYS_AT_ONCE) {
            let stored = door.kv_key_of(key);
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
        let queries = door.catalog.read(|index| index.queries().of_session(id));
        let is_last = held.len() <= KEYS_AT_ONCE && queries.len() <= KEYS_AT_ONCE;
        if held.len() <= KEYS_AT_ONCE {
            for query in queries.iter().take(KEYS_AT_ONCE) {
                draft.delete(&keys::query(query));
            }
        }
        if !is_last {
            let ending = SessionRecord {
                ending: true,
                ..session.record.clone()
            };
            draft.put(at.clone(), encoded(&ending));
            return Ok(false);
        }
        draft.delete(&locks);
        draft.delete(&keys::alive(region, id));
        draft.delete(&at);
        Ok(true)
    })
    .await?;
    Ok(ended.told)
}

/// Ends sessions of this region whose time has come, until the door's tasks are stopped.
pub(crate) async fn reap(door: Arc<Door>) {
    let topics = [
        Topic::Checks(Folded::new(door.here())),
        Topic::Sessions(Folded::new(door.here())),
        Topic::Nodes(Folded::new(door.here())),
    ];
    let mut due: HashMap<String, Instant> = HashMap::new();
    loop {
        let waiters = topics.clone().map(|topic| door.catalog.waiter(topic));
        let found = door.catalog.read(|index| over(index, door.here()));
        let ids: HashSet<_> = found.iter().map(|over| over.id.clone()).collect();
        due.retain(|id, _| ids.contains(id));
        let gateways = door.peers.view(&door);
        let mut left = false;
        let mut ending = Vec::new();
        for Over { id, why, here } in found {
            let since = *due.entry(id.clone()).or_insert_with(Instant::now);
            let turn = match here {
                // Who has begun may be at it still.
                true if why != Why::Interrupted && gateways.is_preferred(&id) => Duration::ZERO,
                true => TURN,
                false => TURN_OF_OTHERS,
            };
            if since.elapsed() < turn {
                left = true;
                continue;
            }
            let door = Arc::clone(&door);
            ending.push(async move { ended(&door, &id, why).await });
        }
        let mut ending = stream::iter(ending).buffer_unordered(ENDED_AT_ONCE);
        while let Some(ended) = ending.next().await {
            left |= !ended;
        }
        let round = if left { Duration::from_secs(1) } else { ROUND };
        tokio::select! {
            () = door.draining.cancelled() => return,
            () = tokio::time::sleep(round) => {}
            () = waiters[0].changed() => {}
            () = waiters[1].changed() => {}
            () = waiters[2].changed() => {}
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Ends a session; whether it has ended.
async fn ended(door: &Door, id: &str, why: Why) -> bool {
    match end(door, id, why).await {
        Ok(()) => tracing::info!(session = id, why = why.as_str(), "ended a session"),
        Err(refusal) => {
            tracing::debug!(
                session = id,
                text = refusal.text,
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
    why: Why,
    /// Whether it is of this region.
    here: bool,
}

/// The sessions that are to end: of this region for any reason, of others when their TTL has passed or
/// their end was begun.
fn over(index: &Index, region: &str) -> Vec<Over> {
    let over = index.sessions().filter_map(|session| {
        let here = session.region == region;
        let anybodys = |why: &Why| matches!(why, Why::Expired | Why::Interrupted);
        let why = why(index, session).filter(|why| here || anybodys(why))?;
        let id = session.record.id.clone();
        Some(Over { id, why, here })
    });
    over.collect()
}

fn why(index: &Index, session: &Session) -> Option<Why> {
    let record = &session.record;
    if record.ending {
        return Some(Why::Interrupted);
    }
    if record.lease != 0 && !index.is_alive(&record.id) {
        return Some(Why::Expired);
    }
    let node = index
        .region(&session.region)
        .and_then(|of| of.node(&record.node));
    let Some(node) = node.filter(|node| node.node().is_some()) else {
        return Some(Why::Invalidated);
    };
    let mut checks = record.node_checks.iter().chain(&record.service_checks);
    let bad = |id: &String| match node.logged(id) {
        Some(check) => check.record.status == Status::Critical,
        None => true,
    };
    checks.any(bad).then_some(Why::Invalidated)
}

#[cfg(test)]
mod tests;
