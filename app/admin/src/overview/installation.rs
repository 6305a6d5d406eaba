//! Determines the state of the home, which standby would take over, and what that would lose.
//!
//! A node that does not respond is never assumed to be healthy.

use std::collections::BTreeMap;

use meridian_home::Durability;
use meridian_problems::Problem;
use meridian_revlog::Epoch;
use meridian_revlog::topology::Phase;
use meridian_site::{FailoverStatus, MoveKind, SiteStatus, Stage, Takeover};
use meridian_standby::status::{MirrorStatus, State};

use crate::{ListedMachine, Observation, ObservedNode};

/// A standby counts as behind if a failover to it could lose more than this many seconds of writes.
const LOSS_WARNING_SECONDS: f64 = 10.0;

/// A write to the arbiter waits for up to three `fsync`s of a member, and has to end within a second.
const SEAT_SYNC_SECONDS_MAX: f64 = 0.35;

#[derive(Clone, Copy, Debug)]
pub(super) enum HomeState<'a> {
    Up,
    /// Writes are paused for a switchover to this region, and the home's hub is working on it.
    Moving(&'a str),
    /// Writes are paused for a switchover to this region that nobody is finishing.
    Stuck(&'a str),
    /// The site of this hub is becoming the home.
    TakingOver(&'a ObservedNode, &'a SiteStatus),
    /// The home responded to a recent read, but this node has no status from a hub that serves it.
    Unconfirmed,
    Down,
    /// This node reaches neither the home nor a standby.
    Unreachable,
}

/// The state of the home and the standbys, derived from the status of all nodes.
pub(super) struct Installation<'a> {
    pub(super) observation: &'a Observation,
    pub(super) home: Option<&'a str>,
    /// The hub that serves as the home, if it responds.
    pub(super) home_hub: Option<&'a ObservedNode>,
    pub(super) state: HomeState<'a>,
    pub(super) epoch: Epoch,
    pub(super) revision: i64,
    /// The home's failover status, or a standby's if the home does not respond.
    pub(super) failover: FailoverStatus,
    /// The sites other than the home.
    pub(super) sites: Vec<&'a str>,
    /// The standbys that respond, one per region.
    pub(super) standbys: Vec<Standby<'a>>,
}

/// A standby that responds.
#[derive(Clone, Copy)]
pub(super) struct Standby<'a> {
    pub(super) node: &'a ObservedNode,
    pub(super) mirror: &'a MirrorStatus,
    pub(super) takeover: &'a Takeover,
    /// `None` for a `[mirror]`.
    pub(super) site: Option<&'a SiteStatus>,
    /// Whether the arbiter records it as the standby that may take over.
    pub(super) in_sync: bool,
}

impl<'a> Installation<'a> {
    pub(super) fn new(observation: &'a Observation) -> Self {
        let record = observation.newest_record();
        let trusted = observation.trusted();
        let is_serving =
            |node: &&ObservedNode| node.elected_site().is_some() && node.status.is_home_hub();
        let home = match record {
            Some(record) => Some(&*record.home),
            None => observation
                .nodes
                .iter()
                .find(is_serving)
                .map(|hub| &*hub.region),
        };
        let is_at_home = |node: &ObservedNode| Some(&*node.region) == home;
        let epoch = record.map_or(Epoch::ZERO, |record| record.epoch);
        let current = trusted
            .clone()
            .map(|node| &node.status.engine)
            .filter(|engine| engine.epoch == epoch);
        // Prefer the home's hub, then a hub that reaches the arbiter and so has the arbiter's newest record.
        let reports = trusted
            .clone()
            .filter_map(|node| Some((is_at_home(node), &node.elected_site()?.failover)));
        let best = reports.max_by_key(|(is_home, failover)| (*is_home, failover.arbiter_reachable));
        let sites = record
            .into_iter()
            .flat_map(|record| &record.sites)
            .map(String::as_str);
        let mut this = Self {
            observation,
            home,
            home_hub: trusted.filter(is_serving).find(|hub| is_at_home(hub)),
            state: HomeState::Down,
            epoch,
            revision: current
                .clone()
                .map(|engine| engine.revision)
                .max()
                .unwrap_or(0),
            failover: best
                .map(|(_, failover)| failover.clone())
                .unwrap_or_default(),
            sites: sites.filter(|site| Some(*site) != home).collect(),
            standbys: Vec::new(),
        };
        let elsewhere = observation.responding().filter(|node| !is_at_home(node));
        this.standbys = elsewhere.filter_map(|node| this.standby_of(node)).collect();
        this.standbys.dedup_by_key(|standby| standby.region());
        this.state = this.home_state(current.into_iter().any(|engine| engine.home_has_leader));
        this
    }

    fn standby_of(&self, node: &'a ObservedNode) -> Option<Standby<'a>> {
        let site = if self.sites.contains(&&*node.region) {
            Some(node.elected_site()?)
        } else {
            None
        };
        Some(Standby {
            node,
            mirror: node.status.mirror.as_ref()?,
            takeover: node.status.takeover.as_ref()?,
            site,
            in_sync: site.is_some() && self.failover.in_sync.as_ref() == Some(&node.region),
        })
    }

    fn home_state(&self, has_read_recently: bool) -> HomeState<'a> {
        let elected = self
            .observation
            .responding()
            .filter_map(|node| Some((node, node.elected_site()?)));
        let moving = |site: &SiteStatus, kind| {
            site.moving
                .as_ref()
                .is_some_and(|last| last.kind == kind && last.ended.is_none())
        };
        let taking_over = elected.clone().find(|(node, site)| {
            let is_promoting = matches!(
                site.stage,
                Stage::TakingOver | Stage::Writing | Stage::Promoting
            );
            !node.status.is_home_hub() && (is_promoting || moving(site, MoveKind::Failover))
        });
        if let Some((hub, site)) = self.home_hub.and_then(|hub| Some((hub, hub.site()?))) {
            let is_paused = hub
                .status
                .link
                .iter()
                .any(|link| link.hub_role.as_deref() == Some("paused"));
            let phase = match &site.record {
                Some(record) if is_paused => Some(&record.phase),
                Some(_) | None => None,
            };
            if let Some(Phase::Fenced { to, .. } | Phase::HandedOver { to, .. }) = phase {
                match moving(site, MoveKind::Switchover)
                    && elected.clone().any(|(node, _)| node.region == *to)
                {
                    true => return HomeState::Moving(to),
                    false if taking_over.is_none() => return HomeState::Stuck(to),
                    false => {}
                }
            }
            let serves =
                hub.status.engine.home_has_leader && site.failover.lease_seconds != Some(0.0);
            if taking_over.is_none() {
                return if serves && site.behind_standby.is_none() {
                    HomeState::Up
                } else {
                    HomeState::Down
                };
            }
        }
        match taking_over {
            Some((hub, site)) => HomeState::TakingOver(hub, site),
            None if has_read_recently => HomeState::Unconfirmed,
            None if self.standbys.is_empty()
                && self.observation.trusted().all(|node| node.site().is_none()) =>
            {
                HomeState::Unreachable
            }
            None => HomeState::Down,
        }
    }

    pub(super) fn is_up(&self) -> bool {
        matches!(self.state, HomeState::Up)
    }

    pub(super) fn home_name(&self) -> &str {
        self.home.unwrap_or("the home")
    }

    /// The hubs of the home's site with their last status, whether or not they still respond.
    pub(super) fn home_hubs(&self) -> impl Iterator<Item = (&'a ObservedNode, &'a SiteStatus)> {
        let nodes = self
            .observation
            .nodes
            .iter()
            .filter(|node| Some(&*node.region) == self.home);
        nodes.filter_map(|node| Some((node, node.site()?)))
    }

    /// Whether clients bypass the home's hub. Neither synchronous mode nor the home's lease protects their writes.
    pub(super) fn has_direct_writers(&self) -> bool {
        let is_newest = |hub: &ObservedNode| self.home_hub.is_none() || hub.missing.is_none();
        self.home_hubs()
            .any(|(hub, site)| is_newest(hub) && site.direct_writes > 0)
    }

    /// Whether the installation was set up without a standby, as far as this node can see.
    pub(super) fn has_no_standby(&self) -> bool {
        self.sites.is_empty() && self.standbys.is_empty()
    }

    /// Whether a standby sees the home renew its lease at the arbiter. The home then serves, even if it does not respond.
    pub(super) fn home_renews_lease(&self) -> bool {
        let mut sites = self.standbys.iter().filter_map(|standby| standby.site);
        sites.any(|site| site.failover.home_renews)
    }

    /// Whether writes are synchronous and wait while no standby is in sync.
    pub(super) fn needs_standby(&self) -> bool {
        self.failover.waits_for_standby && self.failover.durability == Durability::Standby
    }

    /// The standbys that can take over. A `[mirror]` counts only if there are no sites.
    pub(super) fn candidates(&self) -> impl Iterator<Item = Standby<'a>> {
        let all = self.standbys.iter().copied();
        all.filter(|standby| {
            standby.node.status.obstacle().is_none()
                && (standby.site.is_some() || self.sites.is_empty())
        })
    }

    /// The best standby for a failover.
    pub(super) fn successor(&self) -> Option<Standby<'a>> {
        // While the home is up, all standbys that keep up rank equally, so that the choice is stable.
        let rank = |standby: &Standby<'_>| {
            if self.is_up() && !standby.is_behind() {
                i64::MAX
            } else {
                standby.takeover.revision
            }
        };
        self.candidates()
            .max_by_key(|standby| (standby.in_sync, rank(standby)))
    }

    /// Whether `next` cannot reach the arbiter, which must confirm even a manual failover.
    pub(super) fn lacks_arbiter(&self, next: Standby<'_>) -> bool {
        self.failover.automatic
            && !next
                .site
                .is_some_and(|site| site.failover.arbiter_reachable)
    }

    /// Whether the arbiter would fail with one more of its members.
    pub(super) fn arbiter_lacks_member(&self) -> bool {
        let mut sites = self
            .observation
            .responding()
            .filter_map(ObservedNode::elected_site);
        // The sites need up to one and a half leases to notice that a member has ended.
        let silent = self.observation.silent_machines();
        (silent.iter().any(|machine| machine.in_arbiter) && self.failover.automatic)
            || sites.any(|site| site.failover.arbiter_lacks_member)
            || self.too_slow_seat().is_some()
    }

    /// Returns the seconds per `fsync` of the witnesses whose disk is slow.
    pub(super) fn slow_witnesses(&self) -> BTreeMap<&'a str, f64> {
        let reports = (self.observation.trusted()).flat_map(|hub| &hub.status.slow_witnesses);
        (reports.map(|(name, seconds)| (name.as_str(), *seconds))).collect()
    }

    /// Returns the machines of the arbiter whose disk is slow, with their seconds per `fsync`.
    pub(super) fn slow_seats(&self) -> impl Iterator<Item = (&'a ListedMachine, f64)> {
        let observation = self.observation;
        let mut slow = self.slow_witnesses();
        for node in observation.responding() {
            if node.status.has_slow_disk
                && let Some(seconds) = node.status.disk_sync_seconds
            {
                slow.insert(node.name.as_str(), seconds);
            }
        }
        let seats = observation
            .machines
            .iter()
            .filter(|machine| machine.in_arbiter);
        seats.filter_map(move |machine| Some((machine, *slow.get(machine.name.as_str())?)))
    }

    /// Returns a machine that the arbiter would need without the home, and whose disk is too slow to renew a lease.
    pub(super) fn too_slow_seat(&self) -> Option<&'a ListedMachine> {
        if !self.failover.automatic {
            return None;
        }
        let mut seats = self.slow_seats();
        let (seat, _) = seats.find(|(seat, seconds)| {
            Some(&*seat.region) != self.home && *seconds > SEAT_SYNC_SECONDS_MAX
        })?;
        Some(seat)
    }

    /// Why a home that is up cannot store everything.
    pub(super) fn write_problem(&self) -> Option<Problem> {
        if !self.is_up() {
            return None;
        }
        let site = self.home_hub?.site()?;
        site.health.write_problem(self.home_name())
    }

    /// Whether `next` would take over without an operator. Its own view counts too, because it makes that decision
    /// and may use another arbiter.
    pub(super) fn is_automatic(&self, next: Standby<'_>) -> bool {
        let agrees = next
            .site
            .is_some_and(|site| site.failover.in_sync.as_deref() == Some(next.region()));
        next.in_sync
            && !self.is_paused()
            && agrees
            && !self.lacks_arbiter(next)
            && next.takeover.needs_operator.is_none()
    }

    /// Whether an operator has paused automatic failover and repair.
    pub(super) fn is_paused(&self) -> bool {
        let mut sites = self.observation.responding().filter_map(|node| node.site());
        sites.any(|site| site.paused_seconds.is_some())
    }

    /// Whether `next` has every write that Meridian has acknowledged.
    pub(super) fn is_synchronous(&self, next: Standby<'_>) -> bool {
        let has_all_writes = if self.failover.automatic {
            // Since an older read of the arbiter, the home may have continued without this standby.
            let is_recent = self.failover.record_age_seconds <= self.failover.home_lease_seconds;
            let is_confirmed = (!self.lacks_arbiter(next) && is_recent) || self.home_hub.is_some();
            next.in_sync && is_confirmed && next.takeover.needs_operator.is_none()
        } else {
            // With `on_standby_loss = "continue"`, the home may have acknowledged writes that no standby has.
            let waits = self.needs_standby()
                || (self.is_up() && !self.failover.without_standby && !next.is_behind());
            // The newest write may be on only one standby, and it could be any of them.
            waits && self.candidates().count() == self.sites.len()
        };
        self.failover.durability == Durability::Standby && has_all_writes
    }

    /// Returns the last revision that the standby in `region` is known to have stored, also if it has no elected hub.
    pub(super) fn stored_revision(&self, region: &str) -> Option<i64> {
        // A mirror that has not reached its cluster yet reports zero.
        let mut standbys = self
            .standbys
            .iter()
            .filter(|standby| standby.takeover.revision > 0);
        if let Some(standby) = standbys.find(|standby| standby.region() == region) {
            return Some(standby.takeover.revision);
        }
        let hubs = self
            .observation
            .responding()
            .filter(|node| node.region == region);
        let reported = hubs.filter_map(ObservedNode::site).flat_map(|site| {
            let members = site
                .etcd
                .endpoints
                .iter()
                .filter_map(|member| member.revision);
            members.chain(site.mirror.as_ref().map(|mirror| mirror.mirrored_revision))
        });
        reported.max().filter(|revision| *revision > 0)
    }

    /// The number of revisions that `standby` is known to lack.
    pub(super) fn lag(&self, standby: Standby<'_>) -> u64 {
        let mirror = standby.mirror;
        // Documents are taken at different times, so compare a mirror that keeps up with the revisions in its own one.
        let elsewhere = if mirror.state == State::Following && !standby.is_behind() {
            standby.node.status.engine.revision
        } else {
            self.revision
        };
        let lag = mirror
            .home_revision
            .max(elsewhere)
            .saturating_sub(mirror.mirrored_revision);
        lag.max(0).unsigned_abs()
    }
}

impl<'a> Standby<'a> {
    pub(super) fn region(self) -> &'a str {
        &self.node.region
    }

    pub(super) fn is_behind(self) -> bool {
        self.takeover
            .loss_seconds
            .is_none_or(|seconds| seconds > LOSS_WARNING_SECONDS)
    }
}
