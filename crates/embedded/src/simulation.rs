//! An embedded home whose disk is a list in memory, for tests on virtual time. Only tests enable this module.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

use meridian_home::ResponseHeader;
use meridian_keyspace::{Change, Commit, HistoryLimits, Keyspace, Revision};
use meridian_runtime::TaskGroup;
use parking_lot::Mutex;

use super::{
    EmbeddedHome,
    disk::{FIRST_REVISION, Mutation, NEVER_COMPACTED},
    writer::{Append, Storage},
};

/// What survives a restart. Clones refer to the same disk.
#[derive(Clone, Default)]
pub struct MemoryDisk(Arc<Mutex<(ResponseHeader, Vec<Mutation>)>>);

impl MemoryDisk {
    /// Starts a home on this disk. The previous one must have stopped. Leases get their full TTL again.
    pub fn open(&self, tasks: &TaskGroup) -> Arc<EmbeddedHome> {
        let (identity, mutations) = &mut *self.0.lock();
        if identity.cluster_id == 0 {
            (identity.cluster_id, identity.member_id) = (fastrand::u64(1..), fastrand::u64(1..));
        }
        identity.raft_term += 1;
        let first = Revision::new(FIRST_REVISION);
        let mut keyspaces =
            [(); 2].map(|()| Keyspace::restore(HistoryLimits::UNLIMITED, first, Vec::new()));
        let (mut leases, mut compacted) = (BTreeMap::new(), NEVER_COMPACTED);
        for mutation in &*mutations {
            match mutation {
                Mutation::Commit(change) => keyspaces.iter_mut().for_each(|keyspace| {
                    let applied = keyspace.apply(Commit::from(&**change));
                    applied.expect("the disk has consecutive revisions");
                }),
                Mutation::Grant { id, ttl_secs } => _ = leases.insert(id.get(), *ttl_secs),
                Mutation::Revoke(id) => _ = leases.remove(&id.get()),
                Mutation::Compact(revision) => compacted = *revision,
            }
        }
        for keyspace in &mut keyspaces {
            keyspace.compact(Revision::new(compacted));
        }
        let state = super::InitialState {
            identity: *identity,
            index: mutations.len() as u64,
            keyspaces,
            leases: Vec::from_iter(leases),
            compacted,
        };
        let config = super::EmbeddedConfig {
            dir: PathBuf::new(),
            name: "simulated".to_owned(),
            client_urls: Vec::new(),
        };
        super::start(
            config,
            state,
            Storage::Memory(Box::new(self.clone())),
            tasks,
        )
    }

    /// The number of changes so far, including those of leases.
    pub fn index(&self) -> usize {
        self.0.lock().1.len()
    }

    /// Loses all changes after [`MemoryDisk::index`] returned `index`. The home must have stopped.
    pub fn roll_back(&self, index: usize) {
        self.0.lock().1.truncate(index);
    }

    /// All revisions from the second on, including compacted ones.
    pub fn history(&self) -> Vec<Arc<Change>> {
        let change = |mutation: &Mutation| match mutation {
            Mutation::Commit(change) => Some(change.clone()),
            Mutation::Grant { .. } | Mutation::Revoke(_) | Mutation::Compact(_) => None,
        };
        self.0.lock().1.iter().filter_map(change).collect()
    }
}

impl Append for MemoryDisk {
    fn append(&self, mutations: &[Mutation]) {
        self.0.lock().1.extend_from_slice(mutations);
    }
}
