//! A site: a region that can be the home, with an etcd cluster of its own.
//!
//! Owns the driver of the pure machine [`machine::Site`]: it reads and writes the record in
//! the site's own cluster, mirrors into that cluster while another region is home, gives its leases
//! their own time when it becomes home, and tells its hub how to stand. Invariants: the home moves
//! only as the machine says; what it has told its hub is what the machine said last; a mirror never
//! runs while the site leads. It knows no link: hub and node are a [`SiteHub`].

mod begin;
mod checks;
mod drain;
mod driver;
mod fit;
mod health;
mod journal;
mod lockout;
mod lost;
pub mod machine;
mod own;
mod promotion_cost;
mod rehearsal;
mod repair;
mod role;
mod signing;
mod state;
mod status;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use async_trait::async_trait;
use meridian_home::DirectWrite;
use meridian_keyspace::Revision;
use meridian_revlog::topology::{Role, Topology, Trust};
use meridian_runtime::TaskGroup;
use tokio::sync::{mpsc, watch};

use crate::{Source, Standby, status::StatusTracker};
use driver::Input;

pub use begin::{MoveRequest, SiteError};
pub use checks::Loss;
pub use fit::{Fitness, MemberHealth};
pub use journal::{MoveKind, MoveStatus, MoveStep, Progress, StepRecord};
pub use lockout::DIRECT_ROLE;
pub use lost::{LostKey, LostRevision, LostTail, LostTailError};
pub use rehearsal::{NotRehearsed, rehearsal};
pub use repair::{Repair, RepairError};
pub use state::StateError;
pub use status::{Divergence, SiteStatus};

/// How long a move may take after the home was handed over until it is told to have failed: the other
/// site has what it needs by then, and goes on by itself once it can.
pub const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(60);

/// What a site is to know of itself.
#[derive(Clone, Debug)]
pub struct SiteConfig {
    /// Its name, for the status of its mirror.
    pub name: String,
    /// Its region.
    pub region: String,
    /// The home while nothing is written about it.
    pub first_home: String,
    /// The hubs (host:port) of every region that can be the home, this one too.
    pub sites: BTreeMap<String, Vec<String>>,
    /// Where it keeps the highest epoch that it has seen; one process alone uses it.
    pub state_dir: PathBuf,
    /// How long writes may wait for a switchover before it is undone.
    pub max_pause: Duration,
    /// How long a site that would lead waits for the word of each other site first.
    pub peer_wait: Duration,
    /// How long leases outlive their time on this cluster while nothing mirrors into it.
    pub lease_hold: Duration,
    /// Whether the role [`DIRECT_ROLE`] of its own cluster may write only while it leads.
    pub lockout: bool,
    /// Signs and verifies topology records.
    pub trust: Trust,
}

/// Writes that wait at the hub, as long as this lives.
#[async_trait]
pub trait WritePause: Send + Sync + 'static {
    /// Waits until no write is under way at the home; whether that came to be before `deadline`.
    async fn drained(&self, deadline: Instant) -> bool;

    /// Writes that are under way.
    fn in_flight(&self) -> usize;

    /// Calls that wait.
    fn waiting(&self) -> usize;
}

/// The hub and the node of this process.
#[async_trait]
pub trait SiteHub: Send + Sync + 'static {
    /// Tells the hub how to stand.
    fn set_role(&self, role: &Role);

    /// Tells hub and node a record, which goes on to every peer.
    fn broadcast(&self, record: &Topology);

    /// Tells the record in the site's own cluster to whoever asks the hub, before it is known how that
    /// stands.
    fn advertise(&self, record: &Topology);

    /// The newest record that one of them has heard.
    fn newest_record(&self) -> watch::Receiver<Option<Topology>>;

    /// The regions of which a hub has said, since this process began, what its own home says of who
    /// leads. What it said is heard before.
    fn responded_sites(&self) -> watch::Receiver<BTreeSet<String>>;

    /// A switchover is about to begin that may hold writes for so long.
    fn announce_pause(&self, pause: Duration);

    /// Holds new writes until what is returned is dropped.
    fn pause_writes(&self) -> Box<dyn WritePause>;

    /// How far the mirror of a region's site says to be; none while none says anything.
    fn standby_position(&self, region: &str) -> watch::Receiver<Option<Revision>>;

    /// What the site of a region tells of its own cluster; none if it tells nothing.
    async fn fitness(&self, region: &str) -> Option<Fitness>;

    /// Recent revisions of this site's cluster that no call through the hub created, oldest first.
    async fn direct_writes(&self) -> Vec<DirectWrite>;

    /// The log, and the calls, of the home wherever else it is.
    fn source(&self) -> Source;

    /// The position of this site's mirror has changed ([`SiteHandle::position`]): the home is to know.
    fn report_position(&self);
}

/// A site at work.
#[derive(Clone)]
pub struct SiteHandle {
    cx: Arc<Context>,
    inputs: mpsc::Sender<Input>,
    snapshot: watch::Receiver<status::Snapshot>,
    tasks: TaskGroup,
}

/// What all parts of a site work with.
struct Context {
    config: SiteConfig,
    hub: Arc<dyn SiteHub>,
    local: Standby,
    state: state::StateFile,
    mirror: role::MirrorView,
    lockout: lockout::Lockout,
    members: fit::Members,
    verification: fit::Proof,
}

impl SiteHandle {
    /// Starts a site whose own cluster is `own`, under `tasks`. When it returns, the hub has been told
    /// that nobody knows how it is to stand.
    ///
    /// # Errors
    /// Its own region is not one of the sites; its state cannot be read or written.
    pub fn start(
        config: SiteConfig,
        hub: Arc<dyn SiteHub>,
        local: Standby,
        tasks: &TaskGroup,
    ) -> Result<Self, SiteError> {
        begin::start(config, hub, local, tasks)
    }

    /// What it tells of itself.
    pub fn status(&self) -> SiteStatus {
        let snapshot = self.snapshot.borrow().clone();
        status::message(&self.cx, &snapshot)
    }

    /// What it tells of its own cluster to whoever would make it the home.
    pub fn fitness(&self) -> Fitness {
        Fitness {
            members: self.cx.members.seen(),
            verified: self.cx.verification.last(),
            auth: self.cx.members.auth(),
            per_lease: self.cx.members.per_lease(),
            disk_problem: self.cx.members.disk_problem(),
        }
    }

    /// What a verification compares, and where it writes how it ended; none while nothing is mirrored
    /// into this cluster.
    pub fn verifiable(&self) -> Option<(Source, Standby, StatusTracker)> {
        self.cx.mirror.status()?;
        let (source, board) = (self.cx.hub.source(), self.cx.verification.board().clone());
        Some((source, self.cx.local.clone(), board))
    }

    /// How far its own cluster is known to be what the home was; zero while that is not known.
    pub fn position(&self) -> Revision {
        self.cx.mirror.position()
    }

    /// Moves the home from here to `to`; with `dry_run` it only says what it would check. The last
    /// line says how it ended; it goes on though nobody reads them.
    pub fn switchover(
        &self,
        to: &str,
        dry_run: bool,
        max_pause: Option<Duration>,
    ) -> mpsc::Receiver<Progress> {
        let to = to.to_owned();
        self.begin(
            MoveRequest::Switchover {
                to,
                max_pause,
                allow_direct_writes: false,
            },
            dry_run,
        )
    }

    /// Takes the home to here, from a home that is lost, if no more is lost with it than is accepted.
    pub fn failover(&self, accept_loss: Option<Loss>, dry_run: bool) -> mpsc::Receiver<Progress> {
        self.begin(
            MoveRequest::Failover {
                accept_loss,
                force: false,
            },
            dry_run,
        )
    }

    /// What this cluster has and the home, which is another since, has not: in pages.
    ///
    /// # Errors
    /// [`LostTailError`], here or later in the pages.
    pub async fn lost_tail(&self) -> Result<LostTail, LostTailError> {
        lost::open(&self.cx, &self.tasks).await
    }

    /// Checks a move and, unless `dry_run` is set, starts it. The last line reports the outcome.
    pub fn begin(&self, begin: MoveRequest, dry_run: bool) -> mpsc::Receiver<Progress> {
        begin::begin(self, begin, dry_run)
    }
}
