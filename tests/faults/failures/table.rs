//! The list of scenarios.

use std::fmt;

use meridian_tests::runner::{
    Action::{self, *},
    Direction::*,
};

use self::Step::*;
use super::trial::Component::{self, *};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Inject(Component, Action),
    Repair(Component, Action),
    /// Lets a fault last this many seconds.
    Hold(u64),
    /// Waits until several more writes are acknowledged.
    Writes,
    /// Waits until a problem in the component's status contains the text.
    Reports(Component, &'static str),
    /// Checks the value of `meridian_mirror_state` for one state.
    MirrorState(Component, &'static str, u8),
    /// Runs a command against the component's admin port. It must succeed and print the text.
    Run(Component, &'static str, &'static str),
    /// Like `Run`, but the command must fail.
    Fails(Component, &'static str, &'static str),
    /// Copies etcd's data directory, or a hub's state directory.
    Backup(Component),
    /// Passes the home's backup through `etcdutl snapshot restore --bump-revision`.
    BumpBackup,
    /// Restarts the component from that copy.
    Restore(Component),
    /// Writes 100 revisions to an etcd cluster, bypassing Meridian.
    WriteDirectly(Component),
    /// Runs `mirror bootstrap` and restarts the cluster from the result.
    Rebuild(Component),
    /// Starts a gateway, which must get its snapshot from the delegate.
    JoinRegion,
    /// Creates a standby that is not a site, promotes it, and starts its mirror again by mistake.
    BootstrapAndPromote,
}

/// One row of the failure table.
pub(super) struct Scenario {
    pub(super) name: String,
    pub(super) steps: Vec<Step>,
    /// Whether acknowledged writes are lost, and the watch that delivered them must be canceled.
    pub(super) loses_writes: bool,
}

impl Scenario {
    fn new(name: &str, steps: &[Step]) -> Self {
        Self {
            name: name.to_owned(),
            steps: steps.to_vec(),
            loses_writes: false,
        }
    }

    fn lossy(name: &str, steps: &[Step]) -> Self {
        Self {
            loses_writes: true,
            ..Self::new(name, steps)
        }
    }

    /// The faults that it injects.
    pub(super) fn faults(&self) -> impl Iterator<Item = (Component, Action)> {
        self.steps.iter().filter_map(|step| match step {
            Inject(component, action) => Some((*component, *action)),
            _ => None,
        })
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

const COMPONENTS: [(&str, Component); 9] = [
    ("member", Member),
    ("leader", Leader),
    ("home", Home),
    ("hub", Hub),
    ("delegate", Delegate),
    ("gateway", Gateway),
    ("standby", Standby),
    ("standby-hub", StandbyHub),
    ("link", Link),
];

/// Each fault, with its duration in seconds.
const FAULTS: [(&str, Action, u64); 8] = [
    ("crash", Kill, 10),
    ("sigterm", Terminate, 0),
    ("freeze", Freeze, 60),
    ("full-disk", FillDisk, 10),
    ("cut-inbound", Blackhole(Inbound), 10),
    ("cut-outbound", Blackhole(Outbound), 10),
    ("clock-forward", ShiftClock("+1d"), 10),
    ("clock-back", ShiftClock("-1d"), 10),
];

/// All scenarios.
pub(super) fn all() -> Vec<Scenario> {
    let mut all = restores();
    all.extend(commands());
    for (kind, action, seconds) in FAULTS {
        for (name, component) in COMPONENTS
            .into_iter()
            .filter(|(_, component)| applies(*component, action))
        {
            // A link has no process, so its crash or freeze is a cut in both directions.
            let action = match (component, action) {
                (Link, Kill | Freeze) => Blackhole(Both),
                _ => action,
            };
            let mut steps = vec![Inject(component, action), Hold(seconds)];
            steps.extend(expected_report(component, action));
            steps.push(Repair(component, action));
            all.push(Scenario::new(&format!("{name}/{kind}"), &steps));
        }
    }
    all
}

fn applies(component: Component, action: Action) -> bool {
    !matches!(
        (component, action),
        // libfaketime has no effect on Go programs.
        (Member | Leader | Home | Standby, ShiftClock(_))
            // An etcd alarm affects the whole cluster.
            | (Member | Leader, FillDisk)
            | (Link, Terminate | FillDisk | ShiftClock(_))
    )
}

fn expected_report(component: Component, action: Action) -> Option<Step> {
    Some(match (component, action) {
        (Home, FillDisk) => Reports(Gateway, "NOSPACE"),
        (Standby, FillDisk) => Reports(StandbyHub, "mirror BLOCKED"),
        (_, Terminate | FillDisk | ShiftClock(_)) | (Delegate | Gateway, _) => return None,
        (Member | Leader, _) => Reports(Gateway, "is unhealthy"),
        (Home, _) => Reports(Hub, "has lost quorum for good"),
        (Hub | Link, _) => Reports(StandbyHub, "the home is unavailable"),
        (Standby | StandbyQuorum, _) => Reports(StandbyHub, "local etcd member"),
        (StandbyHub, _) => Reports(Hub, "standby site eu"),
    })
}

fn restores() -> Vec<Scenario> {
    // The restored home passes its old revision while the hub is frozen or down.
    let ahead = |name, action| {
        Scenario::lossy(
            name,
            &[
                Backup(Home),
                Writes,
                Inject(Hub, action),
                Restore(Home),
                WriteDirectly(Home),
                Repair(Hub, action),
                Reports(StandbyHub, "mirror DIVERGED"),
                Rebuild(Standby),
            ],
        )
    };
    vec![
        ahead("home/restore-ahead", Freeze),
        ahead("home/restore-ahead-hub-restarted", Kill),
        Scenario::lossy(
            "home/restore-bumped",
            &[
                Backup(Home),
                BumpBackup,
                Writes,
                Restore(Home),
                Reports(StandbyHub, "mirror NEEDS BOOTSTRAP"),
                Fails(StandbyHub, "lost-writes", "cannot be compared"),
                Rebuild(Standby),
            ],
        ),
        Scenario::lossy(
            "home/restore-before-a-move",
            &[
                Backup(Standby),
                Run(Hub, "move switchover --to eu", ""),
                Hold(5),
                Inject(Link, Blackhole(Both)),
                Writes,
                Inject(StandbyHub, Kill),
                Restore(Standby),
                Repair(Link, Blackhole(Both)),
                Repair(StandbyHub, Kill),
                Reports(StandbyHub, "older than its last move"),
                Run(Hub, "move failover --to us --accept-loss any", ""),
            ],
        ),
        Scenario::lossy(
            "home/restore-behind",
            &[
                Backup(Home),
                Hold(20),
                Restore(Home),
                Reports(StandbyHub, "mirror DIVERGED"),
                Rebuild(Standby),
            ],
        ),
        Scenario::new(
            "standby/restore",
            &[Backup(Standby), Writes, Restore(Standby), Writes],
        ),
        Scenario::new(
            "hub/restore",
            &[
                Backup(Hub),
                Run(Hub, "move switchover --to eu", ""),
                Writes,
                Restore(Hub),
                Writes,
            ],
        ),
        Scenario::new(
            "standby-hub/restore",
            &[
                Backup(StandbyHub),
                Run(Hub, "move switchover --to eu", ""),
                Writes,
                Restore(StandbyHub),
                Writes,
            ],
        ),
    ]
}

fn commands() -> Vec<Scenario> {
    vec![
        Scenario::new(
            "standby/no-quorum",
            &[
                Run(Gateway, "status --details", " behind"),
                Inject(StandbyQuorum, Kill),
                Reports(StandbyHub, "mirror waiting"),
                Run(
                    StandbyHub,
                    "status --details",
                    "no: its site cannot stand in",
                ),
                Repair(StandbyQuorum, Kill),
            ],
        ),
        Scenario::new(
            "standby/foreign-write",
            &[
                WriteDirectly(Standby),
                Reports(StandbyHub, "mirror DIVERGED"),
                Reports(Hub, "no usable copy"),
                Run(StandbyHub, "status --details", "DIVERGED"),
                Fails(Hub, "move switchover --to eu", ""),
                Rebuild(Standby),
            ],
        ),
        Scenario::new(
            "move/switchover",
            &[
                MirrorState(StandbyHub, "following", 1),
                Run(Hub, "move switchover --to eu", ""),
                Writes,
                MirrorState(StandbyHub, "following", 0),
            ],
        ),
        Scenario::new(
            "move/switchover-standby-down",
            &[
                Inject(StandbyHub, Kill),
                Fails(Hub, "move switchover --to eu", ""),
                Repair(StandbyHub, Kill),
            ],
        ),
        Scenario::new(
            "move/switchover-full-home",
            &[
                Inject(Home, FillDisk),
                Fails(Hub, "move switchover --to eu", ""),
                Repair(Home, FillDisk),
            ],
        ),
        Scenario::new(
            "move/switchover-full-state-dir",
            &[
                Inject(StandbyHub, FillDisk),
                Hold(5),
                Fails(Hub, "move switchover --to eu", ""),
                Repair(StandbyHub, FillDisk),
            ],
        ),
        Scenario::new(
            "move/failover-healthy-home",
            &[Fails(
                StandbyHub,
                "move failover --to eu --accept-loss any",
                "",
            )],
        ),
        Scenario::lossy(
            "move/failover-with-loss",
            &[
                Inject(Link, Blackhole(Both)),
                Writes,
                Inject(Hub, Kill),
                Reports(StandbyHub, "the home is unavailable"),
                Run(StandbyHub, "status --details", "NOT HEALTHY"),
                Repair(Link, Blackhole(Both)),
                Run(StandbyHub, "move failover --to eu --accept-loss any", ""),
                Writes,
                // The delegate has rewound its replica, and must serve snapshots again.
                JoinRegion,
                Repair(Hub, Kill),
                Reports(Hub, "mirror DIVERGED"),
                MirrorState(Hub, "diverged", 1),
                Run(Hub, "lost-writes", "load/"),
                Rebuild(Home),
            ],
        ),
        Scenario::lossy(
            "move/failover-across-a-cut",
            &[
                Inject(Link, Blackhole(Both)),
                Writes,
                Reports(StandbyHub, "mirror waiting"),
                Run(StandbyHub, "move failover --to eu --accept-loss any", ""),
                Hold(5),
                Repair(Link, Blackhole(Both)),
                Reports(Hub, "mirror DIVERGED"),
                Run(Hub, "lost-writes", "load/"),
                Rebuild(Home),
            ],
        ),
        Scenario::new(
            "home/no-quorum",
            &[
                Inject(Member, Kill),
                Inject(Leader, Kill),
                Reports(Hub, "has lost quorum for good"),
                Repair(Member, Kill),
                Repair(Leader, Kill),
            ],
        ),
        Scenario::new(
            "move/switchover-direct-writes",
            &[
                WriteDirectly(Home),
                Writes,
                Fails(Hub, "move switchover --to eu", "--allow-direct-writes"),
            ],
        ),
        Scenario::new(
            "mirror/verify",
            &[
                Run(StandbyHub, "mirror verify", ""),
                Run(StandbyHub, "status --details", "following"),
            ],
        ),
        Scenario::new("mirror/promote", &[BootstrapAndPromote]),
    ]
}
