//! [`SiteStatus`]: what a hub reports about its site, for `meridian status` and the status page.
//!
//! The site's elected hub builds the status from the latest results of its tasks, without any I/O, and sends it to the site's other
//! hubs. The status also lists the site's problems as data, which the admin port turns into findings.

use meridian_home::HomeStatus;
use meridian_keyspace::Revision;
use meridian_problems::Problem;
use meridian_revlog::{
    Epoch,
    topology::{EpochEntry, Phase, Topology},
};
use meridian_standby::status::{MirrorStatus, Mode, State, StatusTracker};
use serde::{Deserialize, Serialize};

use crate::{
    moves::{
        adopt::RESTORE_GAP,
        takeover::{self, Takeover},
    },
    role::{arbiter::FailoverStatus, health::SiteHealth, machine::Stage},
    serve::holds::{Holds, LocalReadsStatus},
    tenure::{
        context::{Context, Divergence},
        progress::MoveStatus,
    },
};

/// The state of a site. All hubs of the site show what the elected hub reports, apart from `election` and `etcd`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SiteStatus {
    /// The site's region.
    pub region: String,
    /// In an installation, the number of the site's machines.
    pub machines: Option<usize>,
    /// What the site is doing.
    pub stage: Stage,
    /// For how long the site has been in that stage.
    pub stage_seconds: u64,
    /// The home region, if known.
    pub home: Option<String>,
    /// The highest epoch seen.
    pub epoch: Epoch,
    /// The topology record in the site's own cluster.
    pub record: Option<RecordStatus>,
    /// The revision up to which the standby equals the home. Zero if unknown, and on the home.
    pub position: i64,
    /// The state of the site's cluster as a standby, even while no mirror runs. `None` on the home.
    pub mirror: Option<MirrorStatus>,
    /// Set if the cluster has diverged and must be rebuilt.
    pub divergence: Option<Divergence>,
    /// Whether this standby can take over. `None` on a site that is the home or is becoming it.
    pub takeover: Option<Takeover>,
    /// The health of the site's cluster.
    pub health: SiteHealth,
    /// The current or last move of this process.
    pub moving: Option<MoveStatus>,
    /// Automatic failover and synchronous mode.
    pub failover: FailoverStatus,
    /// On the home, a lower bound of the revisions that clients have recently written to etcd directly.
    pub direct_writes: usize,
    /// On the home, the standby that has revisions which the home has lost. The home then does not serve.
    pub behind_standby: Option<String>,
    /// On the home, the prefixes whose linearizable reads need no round trip.
    pub local_reads: Option<LocalReadsStatus>,
    /// For how long an operator has paused automatic failover and repair.
    pub paused_seconds: Option<u64>,
    /// What currently blocks the site.
    pub problem: Option<String>,
    /// What is wrong with the site. The list includes `problem`, but not what the other fields already show.
    pub problems: Vec<Problem>,
    /// This hub's view of the election.
    pub election: ElectionStatus,
    /// This hub's connections to the members of the site's cluster.
    pub etcd: HomeStatus,
}

/// A hub's view of its site's election.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ElectionStatus {
    /// This hub's role.
    pub role: ElectionRole,
    /// Whether this hub is elected and no other hub can be. False while etcd is down, although the hub keeps its role.
    pub is_exclusive: bool,
    /// The name of the elected hub, if it responds.
    pub elected: Option<String>,
    /// The site's hubs that respond, including this hub.
    pub hubs: std::collections::BTreeSet<String>,
}

/// Whether a hub acts for its site.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ElectionRole {
    /// The hub serves the site's cluster or runs its mirror, and performs moves.
    Elected,
    /// The hub forwards calls, and waits to replace the elected hub.
    #[default]
    Waiting,
}

/// The parts of a topology record that concern operators.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[allow(missing_docs, reason = "see the fields of `Topology`")]
pub struct RecordStatus {
    pub epoch: Epoch,
    pub home: String,
    pub base: i64,
    /// The cluster id in hexadecimal, because many JSON parsers round a 64-bit number.
    pub cluster_id: String,
    pub phase: Phase,
    pub moves: u64,
    pub succession: Vec<EpochEntry>,
    pub sites: Vec<String>,
}

impl From<&Topology> for RecordStatus {
    fn from(record: &Topology) -> Self {
        Self {
            epoch: record.epoch,
            home: record.home.clone(),
            base: record.base,
            cluster_id: format!("{:x}", record.cluster_id),
            phase: record.phase.clone(),
            moves: record.moves,
            succession: record.succession.clone(),
            sites: record.sites.keys().cloned().collect(),
        }
    }
}

impl SiteStatus {
    /// Whether the site is handing the home over, or is taking over.
    pub fn is_moving(&self) -> bool {
        matches!(
            self.stage,
            Stage::Draining | Stage::TakingOver | Stage::Writing | Stage::Promoting
        )
    }
    /// Returns the status of the site that `cx` drives, without I/O.
    pub(crate) fn of(cx: &Context) -> Self {
        let driver = cx.driver_state.lock().clone();
        let config = &cx.parts.config;
        let home = cx.role().record().map(|record| record.home.clone());
        let is_standby = home.as_ref() != Some(&config.region);
        let mirror = is_standby.then(|| standby_status(cx));
        let problem = driver.problem.or(cx.mirror.lock().problem.clone());
        let behind_standby = cx.continuity.lock().blocking.clone();
        let direct_writes = cx.observed.lock().direct_writes;
        let mut status = Self {
            region: config.region.clone(),
            stage: driver.stage,
            stage_seconds: driver
                .stage_since
                .map_or(0, |since| since.elapsed().as_secs()),
            home,
            epoch: driver.epoch,
            record: driver.record.as_ref().map(RecordStatus::from),
            position: cx.position().get(),
            takeover: mirror
                .as_ref()
                .and_then(|mirror| takeover::status(cx, mirror)),
            mirror,
            divergence: cx.divergence(),
            health: cx.health(),
            moving: driver.last_move,
            failover: cx.arbiter.status(),
            direct_writes: if driver.stage == Stage::Following {
                0
            } else {
                direct_writes
            },
            behind_standby,
            local_reads: cx.parts.standbys.holds(Holds::status),
            paused_seconds: cx.parts.pause.seconds(),
            problem: problem.or(cx.lockout.problem()),
            ..Self::default()
        };
        status.problems = problems(cx, &status);
        status
    }
}

fn standby_status(cx: &Context) -> MirrorStatus {
    let idle = || StatusTracker::new(&cx.parts.config.name, Mode::Parity).status();
    let mut status = cx.mirror_status().unwrap_or_else(idle);
    status.last_verify = cx.verification.last();
    if let Some(diverged) = cx.divergence() {
        status.state = State::Diverged;
        status.reason = diverged.to_string();
        status.mirrored_revision = diverged.base - 1;
        status.standby_revision = diverged.last;
    } else if let Some(reason) = cx.mismatch()
        && !status.state.needs_operator()
    {
        // The mismatch was found before a restart. The mirror cannot check it again while the home is down.
        status.state = State::Diverged;
        status.reason = reason;
    }
    status
}

fn problems(cx: &Context, site: &SiteStatus) -> Vec<Problem> {
    let region = &site.region;
    let blocked = site.problem.clone().map(|reason| Problem::SiteBlocked {
        site: region.clone(),
        reason,
    });
    let mut problems = Vec::from_iter(blocked);
    problems.extend(local_problems(cx, site));
    if site.stage == Stage::Leading {
        problems.extend(site.health.write_problem(region));
    }
    problems.extend(site.health.quota_warning(region, None));
    problems.extend(cx.arbiter.problems());
    if let Some(reason) = site.health.users_problem.clone() {
        problems.push(Problem::UsersNotMirrored {
            site: Some(region.clone()),
            reason,
        });
    }
    if site.stage != Stage::Leading {
        return problems;
    }
    problems.extend(cx.parts.gate.leases.problem());
    for standby_region in cx.parts.config.others() {
        let standby = standby_region.to_owned();
        match cx.parts.standbys.position(standby_region) {
            None => problems.push(Problem::StandbyDisconnected { standby }),
            Some(Revision::ZERO) => problems.push(Problem::StandbyWithoutCopy { standby }),
            Some(_) => {}
        }
    }
    problems.extend(unconfirmed_history(cx, site));
    problems
}

/// Returns a problem if this hub is new, and waits for the standby in sync (eligible for an automatic failover) to confirm that
/// etcd has lost no revisions. No other standby can confirm that, because it may lack acknowledged writes (decision 0018).
fn unconfirmed_history(cx: &Context, site: &SiteStatus) -> Option<Problem> {
    let failover = &site.failover;
    let region = failover.in_sync.as_ref()?;
    let is_waiting = failover.waits_for_standby
        && cx.parts.standbys.is_synchronous()
        && cx.parts.standbys.position(region).is_none()
        && cx.tenure.read(|tenure| tenure.history.is_none());
    is_waiting.then(|| Problem::HistoryUnconfirmed {
        standby: region.clone(),
    })
}

/// Returns the problems that a failure of another site or of the arbiter cannot explain.
fn local_problems(cx: &Context, site: &SiteStatus) -> Vec<Problem> {
    let mut problems = Vec::new();
    problems.extend(cx.continuity.lock().problems());
    problems.extend(cx.failover_problem.lock().clone());
    if site.stage == Stage::Following {
        let is_outdated = site
            .record
            .as_ref()
            .is_none_or(|record| record.epoch < site.epoch);
        if is_outdated && site.home.as_ref() == Some(&site.region) {
            problems.push(Problem::HomeOutdated);
        } else if let (false, Some(mirror), Some(record)) =
            (is_outdated, &site.mirror, &site.record)
            && mirror.state.needs_operator()
            && mirror.home_revision - mirror.standby_revision.max(record.base) > RESTORE_GAP
        {
            problems.push(Problem::RestoreNotAdopted {
                home: record.home.clone(),
            });
        }
    }
    if site.stage != Stage::Leading {
        return problems;
    }
    for (region, standby) in &*cx.standby_health.lock() {
        problems.extend(site.health.settings_warning(region, standby));
    }
    problems
}
