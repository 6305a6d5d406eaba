//! What survives a restart of the home: a base state, and the mutations after it. It is in memory too.

use std::{collections::BTreeMap, sync::Arc};

use meridian_home::ResponseHeader;
use meridian_keyspace::{Change, Commit, HistoryLimits, Keyspace, LeaseId, Record, Revision};
use parking_lot::{Mutex, MutexGuard};

/// The revision of an empty keyspace, as in a new etcd.
pub(super) const FIRST_REVISION: i64 = 1;

/// etcd's compacted revision before the first compaction.
const NEVER_COMPACTED: i64 = -1;

/// The data of an [`EmbeddedHome`](crate::EmbeddedHome). Clones refer to the same disk.
#[derive(Clone, Default)]
pub struct MemoryDisk(Arc<Mutex<Contents>>);

#[derive(Clone, Default)]
pub(super) struct Contents {
    /// The ids, and the raft term, which increases with each start.
    pub(super) identity: ResponseHeader,
    keeps_history: bool,
    base: Base,
    mutations: Vec<Mutation>,
}

/// The result of the mutations that a compaction has removed.
#[derive(Clone, Default)]
struct Base {
    mutations: usize,
    commits: i64,
    /// Each record with its index within its revision.
    records: BTreeMap<Box<[u8]>, (u32, Record)>,
    /// The TTLs in seconds.
    leases: BTreeMap<LeaseId, i64>,
}

#[derive(Clone, Debug)]
pub(super) enum Mutation {
    Commit(Arc<Change>),
    Grant { id: LeaseId, ttl_secs: i64 },
    Revoke(LeaseId),
    Compact(i64),
}

impl MemoryDisk {
    /// An empty disk from which compactions remove nothing, so that a test can examine and undo every change.
    pub fn with_full_history() -> Self {
        let disk = Self::default();
        disk.lock().keeps_history = true;
        disk
    }

    /// Returns another disk with the same data.
    #[must_use]
    pub fn backup(&self) -> Self {
        Self(Arc::new(Mutex::new(self.lock().clone())))
    }

    /// Like [`Self::backup`], for a new cluster: it gets new ids.
    #[must_use]
    pub fn restored(&self) -> Self {
        let disk = self.backup();
        disk.lock().identity = ResponseHeader::default();
        disk
    }

    /// The number of changes so far, including those of leases.
    pub fn index(&self) -> usize {
        let contents = self.lock();
        contents.base.mutations + contents.mutations.len()
    }

    /// Loses all changes after [`MemoryDisk::index`] returned `index`. The home must have stopped.
    ///
    /// # Panics
    /// The disk is not [one with full history](Self::with_full_history).
    pub fn roll_back(&self, index: usize) {
        let mut contents = self.lock();
        assert!(contents.keeps_history, "only a full history can be undone");
        contents.mutations.truncate(index);
    }

    /// The revisions that no compaction has removed from the disk, in order.
    pub fn history(&self) -> Vec<Arc<Change>> {
        self.lock().changes().cloned().collect()
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Contents> {
        self.0.lock()
    }
}

impl Contents {
    pub(super) fn append(&mut self, mutation: Mutation) {
        if let Mutation::Compact(revision) = mutation
            && !self.keeps_history
        {
            let is_kept = |logged: &Mutation| matches!(logged, Mutation::Commit(logged) if logged.revision.get() >= revision);
            let removed = self
                .mutations
                .iter()
                .take_while(|logged| !is_kept(logged))
                .count();
            self.mutations
                .drain(..removed)
                .for_each(|logged| self.base.apply(&logged));
        }
        self.mutations.push(mutation);
    }

    /// The revision of the last compaction.
    pub(super) fn compacted(&self) -> i64 {
        let last = self.mutations.iter().rev().find_map(|logged| match logged {
            Mutation::Compact(revision) => Some(*revision),
            Mutation::Commit(_) | Mutation::Grant { .. } | Mutation::Revoke(_) => None,
        });
        last.unwrap_or(NEVER_COMPACTED)
    }

    /// The TTL of each lease in seconds.
    pub(super) fn leases(&self) -> BTreeMap<LeaseId, i64> {
        let mut leases = self.base.leases.clone();
        self.mutations
            .iter()
            .for_each(|logged| logged.apply_to(&mut leases));
        leases
    }

    pub(super) fn keyspace(&self) -> Keyspace {
        let revision = Revision::new(FIRST_REVISION + self.base.commits);
        let records = self.base.records.values().map(|(_, record)| record.clone());
        let mut keyspace = Keyspace::restore(HistoryLimits::UNLIMITED, revision, records);
        for change in self.changes() {
            let applied = keyspace.apply(Commit::from(&**change));
            applied.expect("the disk has consecutive revisions");
        }
        keyspace.compact(Revision::new(self.compacted()));
        keyspace
    }

    /// Every version of every key, oldest first, with its index within its revision.
    pub(super) fn records(&self) -> impl Iterator<Item = (u32, &Record)> {
        let base = self
            .base
            .records
            .values()
            .map(|(index, record)| (*index, record));
        base.chain(self.changes().flat_map(|change| numbered_records(change)))
    }

    fn changes(&self) -> impl Iterator<Item = &Arc<Change>> {
        self.mutations.iter().filter_map(|mutation| match mutation {
            Mutation::Commit(change) => Some(change),
            Mutation::Grant { .. } | Mutation::Revoke(_) | Mutation::Compact(_) => None,
        })
    }
}

impl Base {
    fn apply(&mut self, mutation: &Mutation) {
        self.mutations += 1;
        mutation.apply_to(&mut self.leases);
        let Mutation::Commit(change) = mutation else {
            return;
        };
        self.commits += 1;
        for (index, record) in numbered_records(change) {
            if record.is_tombstone() {
                self.records.remove(record.key());
            } else {
                self.records
                    .insert(record.key().into(), (index, record.clone()));
            }
        }
    }
}

impl Mutation {
    fn apply_to(&self, leases: &mut BTreeMap<LeaseId, i64>) {
        match self {
            Self::Grant { id, ttl_secs } => _ = leases.insert(*id, *ttl_secs),
            Self::Revoke(id) => _ = leases.remove(id),
            Self::Commit(_) | Self::Compact(_) => {}
        }
    }
}

fn numbered_records(change: &Change) -> impl Iterator<Item = (u32, &Record)> {
    (0..).zip(change.events.iter().map(|event| &event.record))
}
