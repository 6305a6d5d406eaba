//! Decides which Meridian process may serve an etcd cluster to clients, and moves the home between regions.
//!
//! # The problem
//!
//! An installation has an etcd cluster in each of several regions. Such a region is a *site*. One site is the *home* and accepts
//! all writes. The others are *standbys*: a mirror replays the home's revisions into their clusters. Each site runs one or more
//! *hubs*, the processes through which all other nodes reach its etcd. etcd has no concept of any of this, and executes every write
//! that it receives. So the hubs must ensure that only one cluster is written to, through only one hub.
//!
//! # How it works
//!
//! A hub serves its cluster only while four conditions hold. A separate module determines each of them:
//!
//! 1. The hub is the *elected hub* of its site (`role::election`).
//! 2. The site is the home (`role::machine`). The *topology record*, a signed key in etcd, names the home and the *epoch*, a number
//!    that increases with each move of the home.
//! 3. The site holds the *home's lease*, a time during which no other site can take over (`role::arbiter`). The lease comes from
//!    the *arbiter*, a small etcd cluster or an object in a bucket. An installation without an arbiter needs no lease, and has no
//!    automatic failover.
//! 4. The cluster has not lost revisions that a standby has (`tenure::continuity`).
//!
//! `role::authority` combines the four results into one value, the *authority*. The *gate* (`serve::gate`) checks the authority
//! before a call goes to etcd, and again before the response leaves. In synchronous mode, the gate also holds a response until a
//! standby has stored its revision. The revision is then *released*.
//!
//! The period during which a hub is elected is its *tenure*. For each tenure, `control::supervisor` starts a *driver*, the task
//! that performs the commands of `role::machine`, together with the tasks that run the mirror and observe etcd.
//!
//! # Moving the home
//!
//! A *switchover* is planned and loses nothing. It writes three topology records:
//!
//! 1. The home pauses writes and writes a *fence*. A fence can be rolled back.
//! 2. When the target has every revision, the home writes a *hand-over*, which names the target. A hand-over is final.
//! 3. The target stops its mirror and writes the first record of the next epoch.
//!
//! In a *failover*, a standby performs the third step without the home. With an arbiter, the standby first waits until the home's
//! lease has expired. Revisions that exist only at the former home are its *lost tail* (`moves::lost`).
//!
//! # What must never happen
//!
//! - Two hubs of one site acknowledge writes at the same time.
//! - With an arbiter, two sites hold the home's lease at the same time.
//! - A hub serves an epoch after it has seen a higher epoch.
//! - In synchronous mode, a client sees a revision that an automatic failover could lose.
//! - A hub repeats a client's write whose outcome is unknown.
//!
//! # Where to look
//!
//! The modules are layers, which `cargo xtask lint tidy` checks. From the bottom: `role` decides who may serve, `serve` enforces
//! the result, `tenure` holds what an elected hub observes, `moves` changes the home, and `control` runs them all. [`Site`] starts
//! a hub, and [`Upstream`] connects a node's replica to that hub or to other hubs. The alternatives that were rejected are in
//! `docs/decisions/`, from 0010 on.

/// Runs `$statement` while a test has enabled the deliberate bug `$bug`. Outside of tests, the macro expands to nothing.
///
/// The tests in `tests/planted.rs` enable these bugs to prove that the simulation detects them.
macro_rules! planted {
    ($bug:ident, $statement:stmt) => {
        #[cfg(test)]
        if $crate::tests::Bug::$bug.is_planted() {
            $statement
        }
    };
}

mod config;
mod control;
mod load;
mod maintenance;
mod metrics;
mod moves;
mod parts;
mod role;
mod serve;
mod site;
mod status;
mod tenure;
#[cfg(test)]
mod tests;
mod upstream;
mod users;

pub use config::{ArbiterKind, FailoverConfig, Recovery, SiteConfig, Timeouts, disturbs_etcd};
pub use control::handle::{MoveRequest, SiteHandle};
pub use control::siblings::HostProbe;
pub use maintenance::verification::VERIFICATION_INTERVAL;
pub use meridian_home::cluster::DIRECT_ROLE;
pub use metrics::METRICS;
pub use moves::accepted_loss::AcceptedLoss;
pub use moves::comparison::{Comparison, LostWrites};
pub use moves::lost::{
    LostTail,
    history::{Blob, LostKey, LostRevision, LostTailError},
};
pub use moves::recovery::Outlook;
pub use moves::takeover::Takeover;
pub use parts::{Clusters, Threads};
pub use role::arbiter::{
    CloseError, FailoverStatus,
    store::{Arbiter, Bucket, BucketAddress},
};
pub use role::election::close_election;
pub use role::health::{MemberHealth, SiteHealth};
pub use role::machine::Stage;
pub use role::state::StateError;
pub use serve::holds::{LocalReads, LocalReadsStatus};
pub use site::{
    CommandHandler, FORWARDED, Site, StartError,
    handover::Remaining,
    limits::{DiskCheck, MEMORY_FULL_PERCENT},
    turns::StopPurpose,
};
pub use status::{ElectionRole, ElectionStatus, RecordStatus, SiteStatus};
pub use tenure::context::Divergence;
pub use tenure::progress::{
    MoveKind, MoveProgress, MoveStatus, MoveStep, StepRecord, TAKEOVER_TIMEOUT,
};
pub use upstream::{Links, Upstream};
pub use users::own::FrontendPrefixes;
