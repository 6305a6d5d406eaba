//! Decides at a hub which machine may restart for new settings, so that only one machine restarts at a time.
//!
//! Every machine keeps a request open at every hub, which carries its report. [`Reports`] stores those reports. A machine
//! that has to restart asks every hub that it reaches for a *turn*, and needs the consent of all of them. A hub refuses if:
//!
//! - the settings have failed on another machine;
//! - another machine is restarting, or goes first (gateways first, then other regions, and the home last);
//! - the caller is a hub or witness, and another machine of a site or of the arbiter is down or unhealthy.
//!
//! This is not consensus. If two machines restart at once, that costs availability, but never data. A single gateway must
//! never be able to hold up the rollout for ever, because it may be stolen.

use std::{collections::BTreeMap, time::Duration};

use meridian_advice::Advice;
use tokio::time::Instant;

use crate::{
    record::{Machine, Record, Role, access::unannounced_rotation},
    settings::{
        SharedSettings, is_restricted,
        progress::{Lagging, MachineReport, MachineSummary, RolloutProgress, TurnRefusal},
    },
};

/// A restarted node counts as back once it has served for this long. The other machines have then connected to it again.
pub(crate) const SETTLE_TIME: Duration = Duration::from_secs(3);

/// How long a restart may take: enough for etcd to open 8 GiB, and for the replica to load.
pub const RESTART_TIMEOUT: Duration = Duration::from_secs(300);

/// How long a node must fail to serve before that counts as an outage. This is longer than an election or a failover.
pub(crate) const OUTAGE_AFTER: Duration = Duration::from_secs(15);

/// Time for a machine to check new settings, or to report that it uses its turn.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// The last report that a hub has received from each machine, and the state of the turns.
#[derive(Default)]
pub(crate) struct Reports {
    /// By `REGION/NAME`.
    all: BTreeMap<String, Received>,
    /// The machine that has last got a turn and has not used it yet, and when it got the turn.
    granted: Option<(String, Instant)>,
    /// For each machine, how long other machines have waited for it in this rollout.
    delays: BTreeMap<String, Duration>,
    /// When a machine has last had to wait for another machine.
    last_delay: Option<Instant>,
    /// When the hub's settings have last changed.
    pub(crate) changed: Option<Instant>,
}

struct Received {
    report: MachineReport,
    /// The number of the machine's open requests. A machine that runs nearly always has a request open.
    open_requests: usize,
    last_request: Instant,
    unhealthy_since: Option<Instant>,
}

/// Why another machine goes before the caller. The strongest reason comes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Precedence {
    HasTurn,
    IsChecking,
    IsWaiting,
}

/// A hub's view of the installation.
#[derive(Clone, Copy)]
pub(crate) struct Situation<'a> {
    pub(crate) record: &'a Record,
    pub(crate) settings: &'a SharedSettings,
    pub(crate) home: Option<&'a str>,
    pub(crate) now: Instant,
}

impl Reports {
    /// Notes the start of a request that carries a report.
    pub(crate) fn open(&mut self, id: &str, report: MachineReport, now: Instant) {
        self.all
            .retain(|_, old| old.open_requests > 0 || now - old.last_request < RESTART_TIMEOUT);
        self.granted
            .take_if(|(to, _)| to == id && report.progress == RolloutProgress::Restarting);
        let open_requests = self.all.get(id).map_or(0, |old| old.open_requests) + 1;
        let since = self.all.get(id).and_then(|old| old.unhealthy_since);
        let unhealthy_since = if report.is_healthy {
            None
        } else {
            since.or(Some(now))
        };
        self.all.insert(
            id.to_owned(),
            Received {
                report,
                open_requests,
                last_request: now,
                unhealthy_since,
            },
        );
    }

    /// Records the end of a request that [`Self::open`] has recorded.
    pub(crate) fn close(&mut self, id: &str, now: Instant) {
        if let Some(received) = self.all.get_mut(id) {
            received.open_requests -= 1;
            received.last_request = now;
        }
    }

    /// Returns the report of a machine that runs or is restarting.
    pub(crate) fn of(&self, machine: &Machine, now: Instant) -> Option<&MachineReport> {
        let received = self.all.get(&machine.id().to_string())?;
        let limit = match received.report.progress {
            RolloutProgress::Restarting => RESTART_TIMEOUT,
            _ => SETTLE_TIME,
        };
        let is_current = received.open_requests > 0 || now - received.last_request < limit;
        is_current.then_some(&received.report)
    }

    /// Whether `machine` has a request open at this hub, or had one a moment ago.
    pub(crate) fn is_running(&self, machine: &Machine, now: Instant) -> bool {
        let received = self.all.get(&machine.id().to_string());
        received.is_some_and(|received| {
            received.open_requests > 0 || now - received.last_request < SETTLE_TIME
        })
    }

    pub(crate) fn progress(&self, machine: &Machine, at: Situation<'_>) -> RolloutProgress {
        match self.of(machine, at.now) {
            None => RolloutProgress::Unreachable,
            Some(report) if report.progress == RolloutProgress::Restarting => {
                RolloutProgress::Restarting
            }
            Some(report) if report.digest != at.settings.digest_for(machine) => {
                RolloutProgress::Checking
            }
            Some(report) => report.progress.clone(),
        }
    }

    /// Describes the progress of every machine. A hub that has just `started` has no reports yet, so it does not call any
    /// machine unreachable at first.
    pub(crate) fn summary(&self, at: Situation<'_>, started: Instant) -> Vec<MachineSummary> {
        let describe = |machine: &Machine| MachineSummary {
            id: machine.id().to_string(),
            is_restricted: is_restricted(machine),
            progress: match self.progress(machine, at) {
                RolloutProgress::Unreachable if at.now - started < REPORT_TIMEOUT => {
                    RolloutProgress::Checking
                }
                reported => reported,
            },
            overrides: self
                .of(machine, at.now)
                .map(|report| report.overrides.clone())
                .unwrap_or_default(),
        };
        at.record.started().map(describe).collect()
    }

    /// Returns the machines that do not enforce the revocations and roots of `access_version` yet.
    pub(crate) fn lagging(&self, access_version: i64, at: Situation<'_>) -> Lagging {
        let mut lagging = Lagging::default();
        for machine in at.record.started() {
            match self.of(machine, at.now) {
                // The reported version must not be above this hub's own. A higher version comes from a record (the installation's
                // list of machines) that only a removed hub has, so it confirms nothing.
                Some(report)
                    if (access_version..=at.record.access_version).contains(&report.enforced) => {}
                Some(_) => lagging.running.push(machine.id().to_string()),
                None => lagging.unreachable.push(machine.id().to_string()),
            }
        }
        lagging
    }

    /// Whether a hub other than `me` is restarting, or has failed with the settings.
    pub(crate) fn is_tried_elsewhere(&self, me: &Machine, at: Situation<'_>) -> bool {
        at.record.hubs().iter().any(|hub| {
            hub.key != me.key
                && matches!(
                    self.progress(hub, at),
                    RolloutProgress::Restarting | RolloutProgress::Failed(_)
                )
        })
    }

    /// Lets `caller` restart, or returns why it has to wait.
    pub(crate) fn grant(&mut self, caller: &Machine, at: Situation<'_>) -> Result<(), TurnRefusal> {
        let own_id = caller.id().to_string();
        let is_recent = |time: Instant| at.now - time < REPORT_TIMEOUT;
        // Gateways restart first and the home last, so that a mistake shows first where it does the least harm.
        let rank = |machine: &Machine| {
            (
                machine.role != Role::Gateway,
                Some(machine.region.as_str()) == at.home,
                machine.id(),
            )
        };
        if self
            .last_delay
            .take_if(|last| at.now - *last > RESTART_TIMEOUT)
            .is_some()
        {
            self.delays.clear();
        }
        let mut ahead = Vec::new();
        // A standby that has been unhealthy for a while need not wait for healthy peers. It protects nothing, and the home
        // is not healthy until the standby works.
        let unhealthy_since = self.all.get(&own_id).and_then(|own| own.unhealthy_since);
        let is_dispensable = Some(caller.region.as_str()) != at.home
            && unhealthy_since.is_some_and(|since| at.now - since > OUTAGE_AFTER * 2);
        let mut obstacle = None;
        for peer in at
            .record
            .started()
            .filter(|machine| machine.key != caller.key)
        {
            let id = peer.id().to_string();
            let has_turn = self
                .granted
                .as_ref()
                .is_some_and(|(to, time)| *to == id && is_recent(*time));
            let is_healthy = self
                .of(peer, at.now)
                .is_some_and(|report| report.is_healthy);
            let is_needed =
                caller.role != Role::Gateway && (peer.role == Role::Site || peer.state.in_arbiter);
            match self.progress(peer, at) {
                // A gateway that is restricted to key prefixes belongs to a tenant, and must not hold up the rest of the
                // installation.
                _ if is_restricted(peer) && !is_restricted(caller) => {}
                RolloutProgress::Failed(_) => {
                    return Err(TurnRefusal::FailedOn(id));
                }
                _ if self.is_overdue(peer) => {}
                RolloutProgress::Restarting => ahead.push((Precedence::HasTurn, peer)),
                _ if has_turn => ahead.push((Precedence::HasTurn, peer)),
                RolloutProgress::Unreachable if is_needed => {
                    obstacle = Some(TurnRefusal::Unreachable(id));
                }
                _ if is_needed && !is_healthy && !is_dispensable => {
                    obstacle.get_or_insert(TurnRefusal::NoStandIn(id));
                }
                RolloutProgress::Checking if self.changed.is_some_and(is_recent) => {
                    ahead.push((Precedence::IsChecking, peer))
                }
                // Healthy machines go in the order of their rank. An unhealthy caller goes first, because the other
                // machines wait for it.
                RolloutProgress::Waiting(_)
                    if self.of(caller, at.now).is_none_or(|own| own.is_healthy)
                        && is_healthy
                        && rank(peer) < rank(caller) =>
                {
                    ahead.push((Precedence::IsWaiting, peer));
                }
                RolloutProgress::Checking
                | RolloutProgress::Waiting(_)
                | RolloutProgress::Unreachable
                | RolloutProgress::Applied => {}
            }
        }
        let first = ahead
            .into_iter()
            .min_by_key(|(precedence, machine)| (*precedence, rank(machine)));
        match (first, obstacle) {
            (Some((Precedence::HasTurn, peer)), _) | (Some((_, peer)), None) => {
                let last = self
                    .last_delay
                    .replace(at.now)
                    .filter(|last| is_recent(*last));
                *self.delays.entry(peer.id().to_string()).or_default() +=
                    at.now - last.unwrap_or(at.now);
                Err(TurnRefusal::InOrder)
            }
            (_, Some(reason)) => Err(reason),
            (None, None) => {
                if !is_restricted(caller) && !self.is_overdue(caller) {
                    self.granted = Some((own_id, at.now));
                }
                Ok(())
            }
        }
    }

    /// Whether `machine` is a gateway that has held up the other machines for longer than a restart and its report can
    /// take. Such a gateway may be stolen, so it is no longer waited for.
    fn is_overdue(&self, machine: &Machine) -> bool {
        let delay = self.delays.get(&machine.id().to_string());
        machine.role == Role::Gateway && delay.is_some_and(|delay| *delay > RESTART_TIMEOUT * 2)
    }

    /// Describes a problem of the whole installation.
    pub(crate) fn find_problem(&self, at: Situation<'_>) -> Option<String> {
        if at.record.is_rotation_unannounced {
            return Some(unannounced_rotation());
        }
        self.find_missed_removal(at).or_else(|| self.find_drift(at))
    }

    /// Describes a removal that a recovery has undone, according to a gateway or witness. That machine may be lying, so
    /// only an operator can repeat the removal.
    fn find_missed_removal(&self, at: Situation<'_>) -> Option<String> {
        at.record.started().filter(|machine| machine.role != Role::Site).find_map(|machine| {
            let key = self.of(machine, at.now)?.missed_removal.as_ref()?;
            Some(format!(
                "{0} reports that {1} was removed, and that a recovery has brought it back. If so, run `{remove_machine}` again, \
                 with --stolen if it was stolen. Otherwise remove {0}",
                machine.id(),
                at.record.machine(key)?.id(), remove_machine = Advice::RemoveMachine(&at.record.machine(key)?.id())
            ))
        })
    }

    /// Describes a setting that differs between hubs, or from the installation's, because a machine overrides it.
    fn find_drift(&self, at: Situation<'_>) -> Option<String> {
        let reports = || {
            at.record
                .started()
                .filter_map(|machine| Some((machine, &self.of(machine, at.now)?.overrides)))
        };
        for (machine, overrides) in reports() {
            for (key, value) in overrides.iter().filter(|(key, _)| must_agree(key)) {
                let mut hubs = reports().filter(|(peer, _)| peer.role == Role::Site);
                if hubs.any(|(_, theirs)| theirs.get(key) != Some(value))
                    || at.settings.values_for(machine).contains_key(key)
                    // Only the shared value of this key has any effect.
                    || key == "arbiter.url"
                {
                    return Some(format!(
                        "{} has its own {key}. Remove it from meridian.toml or the environment there, restart that node, and \
                         use `{config_set_to}`",
                        machine.id(),
                        config_set_to = Advice::ConfigSetTo(&"KEY=VALUE")
                    ));
                }
            }
        }
        None
    }
}

/// Whether a difference in this key would change the service when the home moves.
fn must_agree(key: &str) -> bool {
    use meridian_conf::{Kind, Scope, Setting, is_within};
    Setting::find(key).is_ok_and(|setting| {
        setting.kind != Kind::File
            && (setting.scope == Scope::Installation || is_within(key, "quotas"))
    })
}
