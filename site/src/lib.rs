//! A site: a region whose etcd cluster can be the home. This crate decides who may serve.
//!
//! Three state machines decide. `election` picks one of the site's hubs, `machine` gives the site its role, and
//! `arbiter` holds the home's lease. `continuity` checks that the cluster has lost nothing. `authority` combines the
//! four results into one value, and `gate` enforces it on every call.
//!
//! `supervisor` runs the election, and starts a `driver` for as long as this hub is elected. The driver performs
//! the role machine's commands. `worker` runs the mirror on a standby and the promotion on a new home. `monitor`
//! observes etcd and the other sites. A move passes `checks` before the driver starts it. `takeover` has the checks of a
//! standby, which `status` reports too.
//!
//! The modules are layers, which `cargo xtask lint tidy` checks. From the bottom: `role` decides, `serve` enforces the
//! result, `tenure` holds what an elected hub observes, `moves` changes the home, and `control` runs them all.
//! `site` starts a hub, and `upstream` connects a node's replica to that hub or to its links.
//!
//! A switchover writes two topology records at the old home. The *fence* pauses writes and can be rolled
//! back. The *hand-over* names the new home and is final. See `docs/decisions/`, from 0010 on.

/// Runs a statement while a test has planted the bug. Other builds contain nothing of it.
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
