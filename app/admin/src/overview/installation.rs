//! Determines the state of the home, which standby would take over, and what that would lose.
//!
//! A node that does not respond is never assumed to be healthy.

use std::collections::BTreeMap;

use meridian_home::Durability;
use meridian_mirror::status::{Mode, State, VerifyVerdict};
use meridian_revlog::topology::Phase;
use meridian_site::FailoverStatus;

use super::{
    model::{Standby, ago},
    report::{Observation, ObservedNode},
};

/// A standby counts as behind if a failover to it could lose more than this many seconds of writes.
const LOSS_WARNING_SECONDS: f64 = 10.0;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HomeState {
    Up,
    /// The home's hub recently read from etcd, but is not serving as the home or lacks the home's lease. This is
    /// normal just after a move or a restart. If it persists, the home is down.
    Changing,
    /// The home responded to a recent read, but this node has no status from the home's hub.
    Unconfirmed,
    Down,
    /// This node reaches neither the home nor a standby.
    Unreachable,
}

/// The state of the home and the standbys, derived from the reports of all nodes.
pub(super) struct InstallationState<'a> {
    pub(super) observation: &'a Observation,
    pub(super) home: Option<&'a str>,
    pub(super) home_hub: Option<&'a ObservedNode>,
    pub(super) home_state: HomeState,
    pub(super) epoch: u64,
    pub(super) revision: i64,
    /// The target of a switchover in progress.
    pub(super) moving_to: Option<&'a str>,
    /// The home's failover status, or a standby's if the home does not respond.
    pub(super) failover: FailoverStatus,
    /// Whether writes are synchronous and wait while no standby is in sync.
    pub(super) needs_standby: bool,
    /// The sites other than the home.
    pub(super) sites: Vec<&'a str>,
    /// The standbys that respond, by region.
    pub(super) standbys: BTreeMap<&'a str, Standby>,
}

/// The best standby for a failover.
pub(super) struct Takeover<'a> {
    pub(super) region: &'a str,
    pub(super) standby: &'a Standby,
    pub(super) is_automatic: bool,
    pub(super) is_lossless: bool,
    /// The arbiter must confirm even a manual failover, and the standby cannot reach it.
    pub(super) lacks_arbiter: bool,
}

impl<'a> InstallationState<'a> {
    pub(super) fn new(observation: &'a Observation) -> Self {
        let (record, trusted) = (observation.topology.as_ref(), observation.trusted());
        let is_serving =
            |node: &&ObservedNode| node.is_elected_hub() && node.report.link.role == "hub";
        let home = match record {
            Some(record) => Some(&*record.home),
            None => observation
                .nodes
                .values()
                .find(is_serving)
                .map(|hub| &*hub.region),
        };
        let home_hub = trusted
            .clone()
            .filter(is_serving)
            .find(|hub| Some(&*hub.region) == home);
        let epoch = record.map_or(0, |record| record.epoch);
        let current = trusted.clone().filter(|node| node.report.epoch == epoch);
        let revision = current
            .clone()
            .map(|node| node.report.revision)
            .max()
            .unwrap_or(0);
        // Prefer the home's hub, then a hub that reaches the arbiter and so has the arbiter's newest record.
        let failover_reports = trusted
            .clone()
            .filter_map(|node| Some((node, node.report.overview.failover.as_ref()?)));
        let best_report = failover_reports
            .max_by_key(|(node, status)| (Some(&*node.region) == home, status.arbiter_reachable));
        let failover = best_report
            .map(|(_, status)| status.clone())
            .unwrap_or_default();
        let sites = record.into_iter().flat_map(|record| record.sites.keys());
        let sites = Vec::from_iter(sites.map(String::as_str).filter(|site| Some(*site) != home));
        let mut standbys = BTreeMap::new();
        for node in observation
            .responding()
            .filter(|node| Some(&*node.region) != home)
        {
            let is_site = sites.contains(&&*node.region);
            if (!is_site || node.is_elected_hub())
                && let Some(standby) =
                    assess_standby(node, is_site, &failover, revision, observation.now_unix)
            {
                standbys.entry(&*node.region).or_insert(standby);
            }
        }
        let has_read_recently = |node: &ObservedNode| {
            node.is_elected_hub() && Some(&*node.region) == home && node.report.home_has_leader
        };
        let home_state = match home_hub {
            Some(hub) if hub.report.home_has_leader && failover.lease_seconds != Some(0.0) => {
                HomeState::Up
            }
            _ if trusted.clone().any(has_read_recently) => HomeState::Changing,
            Some(_) => HomeState::Down,
            None if current.clone().any(|node| node.report.home_has_leader) => {
                HomeState::Unconfirmed
            }
            None if standbys.is_empty() && !trusted.clone().any(ObservedNode::is_hub) => {
                HomeState::Unreachable
            }
            None => HomeState::Down,
        };
        let moving_to = record.and_then(|record| match &record.phase {
            Phase::Open => None,
            Phase::Fenced { to, .. } | Phase::HandedOver { to, .. } => Some(&**to),
        });
        let needs_standby =
            failover.waits_for_standby && failover.durability == Durability::Standby;
        Self {
            observation,
            home,
            home_hub,
            home_state,
            epoch,
            revision,
            moving_to,
            failover,
            needs_standby,
            sites,
            standbys,
        }
    }

    pub(super) fn home_name(&self) -> &str {
        self.home.unwrap_or("the home")
    }

    /// The standbys that can take over. A `[mirror]` counts only if there are no sites.
    pub(super) fn candidates(&self) -> impl Iterator<Item = (&str, &Standby)> {
        let all = self
            .standbys
            .iter()
            .map(|(region, standby)| (*region, standby));
        all.filter(|(_, standby)| {
            standby.obstacle.is_none() && (standby.is_site || self.sites.is_empty())
        })
    }

    pub(super) fn takeover(&self) -> Option<Takeover<'_>> {
        let (region, standby) = self.candidates().max_by_key(|(_, standby)| {
            // While the home is up, all standbys that keep up rank equally, so that the choice is stable.
            let keeps_up = self.home_state == HomeState::Up && !is_behind(standby);
            (
                standby.in_sync,
                if keeps_up { i64::MAX } else { standby.revision },
            )
        })?;
        let hub = &self.observation.nodes[&standby.node];
        let own = hub.report.overview.failover.as_ref();
        let reaches_arbiter = own.is_some_and(|own| own.arbiter_reachable);
        // Check the standby's own view too: it decides whether to take over, and may use another arbiter.
        let reports_in_sync = own.is_some_and(|own| own.in_sync.as_deref() == Some(region));
        let has_auth = |hub: &ObservedNode| {
            hub.report
                .fitness
                .as_ref()
                .is_some_and(|etcd| etcd.auth == Some(true))
        };
        // A standby without authentication does not take over automatically from a home that has it enabled.
        let keeps_auth = has_auth(hub) || !self.home_hub.is_some_and(has_auth);
        // With `on_standby_loss = "continue"`, the home may have acknowledged writes that no standby has. Such a
        // home counts as synchronous only if it is up, its writes currently wait for a standby, and `standby` has
        // caught up.
        let is_synchronous = self.needs_standby
            || (self.home_state == HomeState::Up
                && !self.failover.without_standby
                && !is_behind(standby));
        let has_all_writes = match self.failover.automatic {
            true => standby.in_sync && (reaches_arbiter || self.home_hub.is_some()),
            // The newest write may be on only one standby, and it could be any of them. So all must be able to take over.
            false => is_synchronous && self.candidates().count() == self.sites.len(),
        };
        Some(Takeover {
            region,
            standby,
            lacks_arbiter: self.failover.automatic && !reaches_arbiter,
            is_automatic: standby.in_sync && reaches_arbiter && reports_in_sync && keeps_auth,
            is_lossless: self.failover.durability == Durability::Standby && has_all_writes,
        })
    }

    /// Returns why writes would stop if the standby in `region` were lost.
    pub(super) fn dependence_on(&self, region: &str) -> Option<&'static str> {
        if !self.sites.contains(&region) {
            None
        } else if self.failover.automatic && !self.failover.arbiter_reachable {
            Some("the arbiter is unavailable")
        } else {
            let is_last = self.candidates().all(|(other, _)| other == region);
            (self.needs_standby && is_last).then_some("no other standby can store them")
        }
    }
}

pub(super) fn is_behind(standby: &Standby) -> bool {
    standby
        .loss_seconds
        .is_none_or(|seconds| seconds > LOSS_WARNING_SECONDS)
}

fn assess_standby(
    node: &ObservedNode,
    is_site: bool,
    failover: &FailoverStatus,
    home_revision: i64,
    now_unix: u64,
) -> Option<Standby> {
    let (mirror, overview) = (node.report.mirror.as_ref()?, &node.report.overview);
    // A logical copy has its own revisions, and usually only some keys.
    if mirror.mode == Mode::Logical {
        return None;
    }
    let verified = mirror.last_verify.as_ref();
    let is_following = mirror.state == State::Following;
    let is_stalled = mirror.state == State::Blocked || (mirror.state == State::Waiting && !is_site);
    let obstacle = match mirror.state {
        State::Diverged => Some("it has diverged from the home"),
        State::NeedsBootstrap => Some("it must be rebuilt from a snapshot"),
        _ if verified.is_some_and(|last| last.verdict == VerifyVerdict::Different) => {
            Some("its last verification found differences")
        }
        _ if mirror.state == State::Copying || mirror.mirrored_revision <= 0 => {
            Some("its copy is not confirmed yet")
        }
        // A stalled mirror is an obstacle only while the home is up. Once the home is down, the standby can take
        // over at the revision that it has.
        _ if is_stalled && node.report.home_has_leader => Some("its mirror cannot write to it"),
        _ => None,
    };
    let etcd_problem = node
        .report
        .fitness
        .as_ref()
        .and_then(|etcd| etcd.takeover_problem(&node.region));
    // Reports are taken at different times, so compare a following mirror with the home revision in its own report.
    let newest_revision = if is_following {
        mirror.home_revision
    } else {
        mirror.home_revision.max(home_revision)
    };
    Some(Standby {
        node: node.name.clone(),
        is_site,
        obstacle: obstacle.map(str::to_owned).or(etcd_problem),
        in_sync: is_site && failover.in_sync.as_ref() == Some(&node.region),
        revision: mirror.mirrored_revision,
        lag_revisions: newest_revision
            .saturating_sub(mirror.mirrored_revision)
            .max(0)
            .unsigned_abs(),
        // Release 0.1 does not report `incomplete_seconds`. Use the mirror's lag plus the replica's staleness instead.
        loss_seconds: overview
            .incomplete_seconds
            .or_else(|| Some(mirror.lag_seconds? + node.report.staleness_ms? as f64 / 1e3)),
        can_drill: overview.can_drill,
        last_drill: overview.can_drill.then(|| {
            overview
                .drill
                .as_ref()
                .map_or("never".to_owned(), |last| ago(last.at_unix, now_unix))
        }),
        last_verification: match verified {
            Some(last) if last.verdict == VerifyVerdict::Equal => ago(last.at_unix, now_unix),
            Some(last) => format!("failed {}", ago(last.at_unix, now_unix)),
            None => "never".to_owned(),
        },
    })
}
