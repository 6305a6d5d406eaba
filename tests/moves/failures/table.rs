//! The list of scenarios.

use super::{
    faults::{
        Fault::{self, *},
        Target::{self, *},
    },
    steps::Step::{self, *},
};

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
    pub(super) fn faults(&self) -> impl Iterator<Item = (Target, Fault)> {
        self.steps.iter().filter_map(|step| match step {
            Inject(target, fault) => Some((*target, *fault)),
            _ => None,
        })
    }
}

const TARGETS: [(&str, Target); 9] = [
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
const FAULTS: [(&str, Fault, u64); 8] = [
    ("crash", Crash, 10),
    ("sigterm", Terminate, 0),
    ("freeze", Freeze, 60),
    ("full-disk", FullDisk, 10),
    ("cut-inbound", CutInbound, 10),
    ("cut-outbound", CutOutbound, 10),
    ("clock-forward", Clock("+1d"), 10),
    ("clock-back", Clock("-1d"), 10),
];

/// All scenarios.
pub(super) fn all() -> Vec<Scenario> {
    let mut all = restores();
    all.extend(commands());
    for (kind, fault, seconds) in FAULTS {
        for (component, target) in TARGETS
            .into_iter()
            .filter(|(_, target)| applies(*target, fault))
        {
            let mut steps = vec![Inject(target, fault), Hold(seconds)];
            steps.extend(expected_report(target, fault));
            steps.push(Repair(target, fault));
            all.push(Scenario::new(&format!("{component}/{kind}"), &steps));
        }
    }
    all
}

fn applies(target: Target, fault: Fault) -> bool {
    !matches!(
        (target, fault),
        // libfaketime has no effect on Go programs.
        (Member | Leader | Home | Standby, Clock(_))
            // An etcd alarm affects the whole cluster.
            | (Member | Leader, FullDisk)
            | (Link, Terminate | FullDisk | Clock(_))
    )
}

fn expected_report(target: Target, fault: Fault) -> Option<Step> {
    Some(match (target, fault) {
        (Home, FullDisk) => Reports(Gateway, "NOSPACE"),
        (Standby, FullDisk) => Reports(StandbyHub, "mirror BLOCKED"),
        (_, Terminate | FullDisk | Clock(_)) | (Delegate | Gateway, _) => return None,
        (Member | Leader, _) => Reports(Gateway, "is unhealthy"),
        (Home, _) => Reports(Hub, "has lost quorum for good"),
        (Hub | Link, _) => Reports(StandbyHub, "the home is unavailable"),
        (Standby | StandbyQuorum, _) => Reports(StandbyHub, "local etcd member"),
        (StandbyHub, _) => Reports(Hub, "standby site eu"),
    })
}

fn restores() -> Vec<Scenario> {
    // The restored home passes its old revision while the hub is frozen or down.
    let ahead = |name, fault| {
        Scenario::lossy(
            name,
            &[
                Backup(Home),
                Writes,
                Inject(Hub, fault),
                Restore(Home),
                WriteDirectly(Home),
                Repair(Hub, fault),
                Reports(StandbyHub, "mirror DIVERGED"),
                Rebuild(Standby),
            ],
        )
    };
    vec![
        ahead("home/restore-ahead", Freeze),
        ahead("home/restore-ahead-hub-restarted", Crash),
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
                Inject(Link, Crash),
                Writes,
                Inject(StandbyHub, Crash),
                Restore(Standby),
                Repair(Link, Crash),
                Repair(StandbyHub, Crash),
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
                Inject(StandbyQuorum, Crash),
                Reports(StandbyHub, "mirror waiting"),
                Run(
                    StandbyHub,
                    "status --details",
                    "no: its site cannot stand in",
                ),
                Repair(StandbyQuorum, Crash),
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
                Inject(StandbyHub, Crash),
                Fails(Hub, "move switchover --to eu", ""),
                Repair(StandbyHub, Crash),
            ],
        ),
        Scenario::new(
            "move/switchover-full-home",
            &[
                Inject(Home, FullDisk),
                Fails(Hub, "move switchover --to eu", ""),
                Repair(Home, FullDisk),
            ],
        ),
        Scenario::new(
            "move/switchover-full-state-dir",
            &[
                Inject(StandbyHub, FullDisk),
                Hold(5),
                Fails(Hub, "move switchover --to eu", ""),
                Repair(StandbyHub, FullDisk),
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
                Inject(Link, Crash),
                Writes,
                Inject(Hub, Crash),
                Reports(StandbyHub, "the home is unavailable"),
                Run(StandbyHub, "status --details", "NOT HEALTHY"),
                Repair(Link, Crash),
                Run(StandbyHub, "move failover --to eu --accept-loss any", ""),
                Writes,
                // The delegate has rewound its replica, and must serve snapshots again.
                JoinRegion,
                Repair(Hub, Crash),
                Reports(Hub, "mirror DIVERGED"),
                MirrorState(Hub, "diverged", 1),
                Run(Hub, "lost-writes", "load/"),
                Rebuild(Home),
            ],
        ),
        Scenario::lossy(
            "move/failover-across-a-cut",
            &[
                Inject(Link, Crash),
                Writes,
                Reports(StandbyHub, "mirror waiting"),
                Run(StandbyHub, "move failover --to eu --accept-loss any", ""),
                Hold(5),
                Repair(Link, Crash),
                Reports(Hub, "mirror DIVERGED"),
                Run(Hub, "lost-writes", "load/"),
                Rebuild(Home),
            ],
        ),
        Scenario::new(
            "home/no-quorum",
            &[
                Inject(Member, Crash),
                Inject(Leader, Crash),
                Reports(Hub, "has lost quorum for good"),
                Repair(Member, Crash),
                Repair(Leader, Crash),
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
