//! The catalog: an index in memory over the replica's Consul records, kept from the log.
//!
//! Invariant: whoever is admitted to the replica at a revision finds the index at that revision or
//! above (it is derived in the engine's own task, before a revision counts as reached). Readers
//! hold its lock for a look-up and take shared handles away. It knows no HTTP and sends nothing.

mod connect;
mod index;
mod instance;
mod overlay;
mod tick;
mod wait;

use std::sync::Arc;

use meridian_engine::Derived;
use meridian_keyspace::{Change, KeySpan, RangeQuery, Record, SharedKeyspace, shared::Step};
use parking_lot::RwLock;

use crate::keys;

pub use index::{Index, NodeEntry, RegionIndex, ServiceEntry};
pub use instance::Instance;
pub use overlay::{Overlay, OverlayKey, LocalResult};
pub use tick::ChangeIndex;
pub use wait::{Topic, Waiter};

/// The instances of one service in one region, in order of node and id.
pub type Instances = Arc<Vec<Arc<Instance>>>;

/// The index behind its lock.
pub struct Catalog {
    index: RwLock<Index>,
    waits: wait::Waiters,
    kv_prefix: Vec<u8>,
}

/// Which instances are wanted, by their health.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HealthFilter {
    /// All.
    Any,
    /// None that has a critical check.
    NotCritical,
    /// Those alone whose checks all pass.
    Passing,
}

impl HealthFilter {
    /// Whether an instance of this worst status is wanted.
    pub fn accepts(self, worst: crate::model::Status) -> bool {
        use crate::model::Status;
        match self {
            Self::Any => true,
            Self::NotCritical => worst != Status::Critical,
            Self::Passing => worst == Status::Passing,
        }
    }
}

impl Catalog {
    /// An empty one, for a door whose KV lies under `kv_prefix`.
    pub fn new(kv_prefix: &[u8]) -> Arc<Self> {
        Arc::new(Self {
            index: RwLock::new(Index::new(kv_prefix)),
            waits: wait::Waiters::default(),
            kv_prefix: kv_prefix.to_vec(),
        })
    }

    /// Looks at the index; `f` must be quick and take nothing but handles away.
    pub fn read<R>(&self, f: impl FnOnce(&Index) -> R) -> R {
        f(&self.index.read())
    }

    /// The instances of a service in a region, unfiltered, and the service's index; none if the
    /// service has no instance there.
    pub fn instances(&self, region: &str, service: &str) -> Option<(Instances, u64)> {
        let index = self.index.read();
        let entry = index.region(region)?.service(service)?;
        Some((Arc::clone(entry.instances()), entry.tick().get()))
    }

    /// The instances of a service in a region whose health is wanted.
    pub fn healthy(&self, region: &str, service: &str, wanted: HealthFilter) -> Vec<Arc<Instance>> {
        let Some((instances, _)) = self.instances(region, service) else {
            return Vec::new();
        };
        let admitted = instances.iter().filter(|one| wanted.accepts(one.worst()));
        admitted.cloned().collect()
    }

    /// The regions that have records.
    pub fn regions(&self) -> Vec<String> {
        self.index.read().regions().map(str::to_owned).collect()
    }

    /// Begins to wait for changes of a topic; what changes after this call wakes it.
    pub fn waiter(&self, topic: Topic) -> Waiter<'_> {
        self.waits.register(topic)
    }

    /// Changes what the region's own gateways have seen of checks; whoever waits for what it
    /// concerns is woken.
    pub fn update<R>(&self, change: impl FnOnce(&mut Index) -> R) -> R {
        let mut index = self.index.write();
        let result = change(&mut index);
        let topics = index.take_touched();
        drop(index);
        self.waits.wake(&topics);
        result
    }
}

impl Derived for Catalog {
    fn rebuild(&self, keyspace: &Arc<SharedKeyspace>) {
        let mut index = Index::new(&self.kv_prefix);
        let revision = load(&mut index, keyspace, keys::PREFIX.as_bytes());
        let revision = revision.max(load(&mut index, keyspace, &self.kv_prefix));
        let mut current = self.index.write();
        index.rebuilt(revision, &mut current);
        *current = index;
        drop(current);
        self.waits.wake_all();
    }

    fn apply(&self, change: &Arc<Change>) {
        let is_consul = |record: &Record| {
            let key = record.key();
            key.starts_with(keys::PREFIX.as_bytes()) || key.starts_with(&self.kv_prefix)
        };
        if !change.events.iter().any(|event| is_consul(&event.record)) {
            return;
        }
        let mut index = self.index.write();
        index.begin(change.revision.get() as u64);
        for event in change.events.iter().filter(|event| is_consul(&event.record)) {
            index.apply(&event.record);
        }
        index.settle();
        let topics = index.take_touched();
        drop(index);
        self.waits.wake(&topics);
    }
}

/// Takes in all records under a prefix; the revision they were read at.
fn load(index: &mut Index, keyspace: &Arc<SharedKeyspace>, prefix: &[u8]) -> u64 {
    let end = keys::prefix_end(prefix);
    let query = RangeQuery::of(KeySpan::from_wire(prefix, &end));
    let Ok(mut scan) = keyspace.scan(query) else {
        return 0;
    };
    let revision = scan.revision().get() as u64;
    let mut sink = |record: &Record| {
        index.begin(record.mod_revision().get() as u64);
        index.apply(record);
    };
    while scan.step(&mut sink) == Step::More {}
    revision
}

#[cfg(test)]
mod tests;
