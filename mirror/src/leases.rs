//! The standby's leases: each home lease under its own id, none of which expires while the mirror
//! is away for up to its *hold*.
//!
//! A lease's TTL cannot be changed in etcd, so on the standby a lease is granted for what the home
//! granted and the hold on top of it ([`standby_ttl`]); which hold, a marker lease of a reserved id
//! tells ([`MARKER`]), so that a promotion can take it off again. Invariants: a lease is revoked
//! only when it has no keys, which makes no revision; a lease that is known here is there, as far
//! as the standby has told. It writes no keys and follows no log.

mod all;
mod grant;
mod home;
pub(crate) mod listed;
mod marker;
mod original;
mod renew;
mod sweep;
mod table;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};

use meridian_home::{CallError, cluster::Cluster};
use meridian_keyspace::{LeaseId, Revision};
use meridian_runtime::TaskGroup;
use parking_lot::Mutex;
use tokio::sync::{OnceCell, RwLock};

use table::Table;

pub(crate) use all::{renew_all, renew_these};
pub use marker::{
    LOGICAL_MARKER, Hold, MARKER, hold_of_marker, marker_ttl, original_ttl, standby_ttl,
};
pub(crate) use marker::{
    TTL_MAX_S, current_hold, hold_of_copies, is_promoted, revoke_forged_marker,
};
pub(crate) use original::{note_of, noted};

/// Which of the standby's leases are the mirror's.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Scope {
    /// All: nobody else grants any.
    Whole,
    /// Those that the logical mirror of this name granted itself, now or in an earlier run; the others are
    /// their owners', other mirrors among them.
    Own(String),
}

/// Keeps the standby's leases. One for a mirror; its tasks end with their group.
pub struct LeaseKeeper {
    home: Cluster,
    standby: Cluster,
    scope: Scope,
    /// Of a logical mirror: the prefixes that it writes under, as text.
    targets: Mutex<Vec<String>>,
    /// As configured; the marker's is used where there is a marker.
    wanted: Hold,
    hold: OnceCell<Hold>,
    table: Mutex<Table>,
    /// Grants share it; a sweep has it for itself.
    changing: RwLock<()>,
    home_seen: home::Seen,
    /// Whether the standby is known to be this home's.
    admitted: AtomicBool,
    /// Whether others have written the standby: leases may be theirs.
    shared: AtomicBool,
    marker_missed: AtomicU32,
    promoted: AtomicBool,
    bare_told: AtomicBool,
}

impl LeaseKeeper {
    /// Of a standby at parity, where every lease is the mirror's. Until it is admitted
    /// ([`LeaseKeeper::admit`]) nothing is granted on it, and nothing renewed unless a mirror has
    /// left its marker there: it may be any cluster.
    pub fn start(home: Cluster, standby: Cluster, hold: Duration, tasks: &TaskGroup) -> Arc<Self> {
        Self::start_as(Scope::Whole, (home, standby), hold, tasks)
    }

    /// Of the logical mirror of this name: the standby has leases of its own beside the mirror's. Until it
    /// is admitted it does nothing: the standby may be the home itself.
    pub fn start_logical(
        name: &str,
        (home, standby): (Cluster, Cluster),
        hold: Duration,
        tasks: &TaskGroup,
    ) -> Arc<Self> {
        Self::start_as(Scope::Own(name.to_owned()), (home, standby), hold, tasks)
    }

    fn start_as(
        scope: Scope,
        (home, standby): (Cluster, Cluster),
        hold: Duration,
        tasks: &TaskGroup,
    ) -> Arc<Self> {
        let keeper = Arc::new(Self {
            home,
            standby,
            scope,
            targets: Mutex::default(),
            wanted: Hold::of(hold),
            hold: OnceCell::new(),
            table: Mutex::new(Table::default()),
            changing: RwLock::new(()),
            home_seen: home::Seen::default(),
            admitted: false.into(),
            shared: false.into(),
            marker_missed: 0.into(),
            promoted: false.into(),
            bare_told: false.into(),
        });
        let tasks = tasks.child("leases");
        tasks.spawn("renew", renew::run(keeper.clone(), tasks.token()));
        tasks.spawn("compare", home::run(keeper.clone(), tasks.token()));
        keeper
    }

    /// The standby has been found to be this home's.
    pub fn admit(&self) {
        self.admitted.store(true, Ordering::Release);
        self.shared.store(false, Ordering::Release);
    }

    /// The standby has been found to have what a logical mirror copied, under these prefixes in the spelling
    /// of its checkpoint: leases that have keys there are its.
    pub fn admit_under(&self, targets: &[String]) {
        let was = std::mem::replace(&mut *self.targets.lock(), targets.to_vec());
        if was != targets {
            self.table.lock().ask_again();
        }
        self.admit();
    }

    /// The standby has been found to be written to by others, who may use it: until it is admitted again
    /// no lease is granted or taken over, and only those that have the hold are renewed, as a mirror's.
    pub fn mark_diverged(&self) {
        self.shared.store(true, Ordering::Release);
    }

    /// The standby has been found to be the home itself: until it is admitted no lease there is the
    /// mirror's, though a mirror's marker be there.
    pub fn release_all(&self) {
        self.admitted.store(false, Ordering::Release);
        self.mark_diverged();
        *self.table.lock() = Table::default();
    }

    /// When it returns, each of these leases is on the standby. Called before a revision is sent
    /// that attaches one, to a standby that has been checked: it admits it. Those known already cost no call. Unknown ones are asked of the home, in
    /// parallel, so many at once cost one round trip.
    ///
    /// # Errors
    /// The standby's, or the home's while it has not been silent for long: nothing was lost, call
    /// it again. `FailedPrecondition` when the standby has been promoted: stop.
    pub async fn ensure(&self, ids: &[LeaseId]) -> Result<(), CallError> {
        self.admit();
        grant::ensure(self, ids).await
    }

    /// When it returns, the standby has each lease of a home that writes and grants no more.
    ///
    /// # Errors
    /// The home's or the standby's.
    pub async fn complete(&self) -> Result<(), CallError> {
        home::look_last(self).await
    }

    /// The home's revision that must have been applied for a sweep to find something; none while
    /// there is nothing to sweep.
    pub fn sweep_candidates(&self) -> Option<Revision> {
        self.table.lock().sweepable_from()
    }

    /// Revokes leases that the home no longer has and that have no keys on the standby, up to a
    /// bound (so call it again); how many. Call it when everything up to `applied` is on the
    /// standby and nothing is under way to it.
    ///
    /// # Errors
    /// The standby's; calling it again is safe.
    pub async fn sweep(&self, applied: Revision) -> Result<usize, CallError> {
        sweep::run(self, applied).await
    }

    /// The standby answered that this lease is not there: the next [`LeaseKeeper::ensure`] grants
    /// it again.
    pub fn forget(&self, id: LeaseId) {
        self.table.lock().forget(id);
    }

    /// Leases kept alive on the standby.
    pub fn held(&self) -> usize {
        self.table.lock().len()
    }

    /// The hold in force; none before the standby has told it.
    pub fn hold(&self) -> Option<Duration> {
        self.hold.get().map(|hold| hold.duration())
    }

    /// Whether the standby was promoted while this mirror ran: then nothing is kept alive any more,
    /// and the mirror must stop.
    pub fn was_promoted(&self) -> bool {
        self.promoted.load(Ordering::Acquire)
    }

    fn is_admitted(&self) -> bool {
        self.admitted.load(Ordering::Acquire)
    }

    /// Whose leases alone are its, if others' are there, too.
    fn logical_name(&self) -> Option<&str> {
        match &self.scope {
            Scope::Whole => None,
            Scope::Own(name) => Some(name),
        }
    }

    /// Whether a logical mirror writes under the name of one of these keys.
    fn writes_one_of(&self, keys: &[Vec<u8>]) -> bool {
        let targets = self.targets.lock();
        let is_under = |key: String| targets.iter().any(|target| key.starts_with(target));
        let mut names = keys.iter().map(|key| key.escape_ascii().to_string());
        names.any(is_under)
    }

    fn is_shared(&self) -> bool {
        self.shared.load(Ordering::Acquire)
    }

    /// A lease that was not granted by a mirror, nor edited in the snapshot. Said once.
    fn warn_of_bare(&self, id: LeaseId) {
        if !self.bare_told.swap(true, Ordering::AcqRel) {
            tracing::warn!(
                lease = %id,
                "a lease on the standby has no hold: its keys expire soon after the mirror stops. It \
                 was granted while this cluster was the home; if it never was, was the standby \
                 restored without `meridian mirror bootstrap`?"
            );
        }
    }
}
