//! Recognizes the locks, elections and semaphores of ZooKeeper's recipes, Curator and Kazoo by the names of their nodes.

use meridian_history::LockState;

use crate::{history::PastNode, node::descendants_prefix, store::Store};

/// What precedes the sequence number in a lock or an election.
const LOCK_NAMES: [&str; 6] = [
    "-lock-",
    "-latch-",
    "__lock__",
    "__rlock__",
    "__READ__",
    "__WRIT__",
];

const SEQUENCE_DIGITS: usize = 10;

/// The waiters of a semaphore queue in a lock, whose path is the semaphore's and one of these.
const KAZOO_QUEUE: &str = "-__lock__";
const CURATOR_QUEUE: &str = "/locks";

/// The parent of the holders in Curator. Kazoo's are children of the semaphore.
const CURATOR_LEASES: &str = "/leases";

/// Each lease looks at this many others, and at as many waiters.
const SIBLINGS_MAX: usize = 1024;

/// Returns the lock to which an ephemeral node of `session` belongs, and its part in that.
pub(crate) fn of_node(store: &Store, path: &str, session: i64) -> Option<(Vec<u8>, LockState)> {
    let (parent, name) = path.rsplit_once('/')?;
    let exists = |path: String| PastNode::load(store, &path).is_some();
    let (lock, state) = if let Some(number) = sequence_after(name, &LOCK_NAMES) {
        let of_curator = (parent.strip_suffix(CURATOR_QUEUE))
            .filter(|semaphore| exists(format!("{semaphore}{CURATOR_LEASES}")));
        match parent.strip_suffix(KAZOO_QUEUE).or(of_curator) {
            Some(semaphore) => (semaphore, LockState::Waiting),
            None => (parent, LockState::Queued(number)),
        }
    } else if let Some(semaphore) = parent.strip_suffix(CURATOR_LEASES)
        && let Some(number) = sequence_after(name, &["-lease-"])
        && !is_pending(store, semaphore, number, session)
    {
        (semaphore, LockState::Holding)
    } else if exists(format!("{parent}{KAZOO_QUEUE}")) {
        (parent, LockState::Holding)
    } else {
        return None;
    };
    Some((format!("{lock}/").into(), state))
}

/// Curator's first waiter creates its lease at once, and stays in the queue until there is room for that.
fn is_pending(store: &Store, semaphore: &str, lease: i64, session: i64) -> bool {
    let children = |folder: &str, kinds: &[&str]| -> Vec<(i64, String)> {
        let parent = format!("{semaphore}{folder}");
        let names = store.names_after(&(descendants_prefix(&parent) + "/"), "", SIBLINGS_MAX);
        let numbered =
            |name: &String| Some((sequence_after(name, kinds)?, format!("{parent}/{name}")));
        names.iter().filter_map(numbered).collect()
    };
    let first_waiter = children(CURATOR_QUEUE, &LOCK_NAMES).into_iter().min();
    let first_waiter = first_waiter.and_then(|(_, path)| PastNode::load(store, &path));
    first_waiter.is_some_and(|waiter| waiter.session() == Some(session))
        && (children(CURATOR_LEASES, &["-lease-"]).iter()).all(|(other, _)| *other <= lease)
}

/// Returns the sequence number of a name, if one of `kinds` precedes it.
fn sequence_after(name: &str, kinds: &[&str]) -> Option<i64> {
    let (start, digits) = name.split_at_checked(name.len().checked_sub(SEQUENCE_DIGITS)?)?;
    let start = format!("-{start}");
    (kinds.iter().any(|kind| start.ends_with(kind))).then(|| digits.parse().ok())?
}
