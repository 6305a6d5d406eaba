//! `cargo xtask campaign machines`: the sites shrink and grow, and a dead machine is removed. Then every machine is
//! restarted, killed and wiped in turn, under load.
//!
//! To bring a machine back, the operator has only the start command and `/readyz`.

use std::{collections::VecDeque, ops::Range};

use anyhow::{Context, Result};
use meridian_tests::{
    runner::{Action, End, Fault, Preset, Round, Target},
    write_probe::WriteProbe,
};

use super::{Runner, deployment::Deployment, workload::Workload};

/// Each action strikes all machines, while the same clients run.
const ACTIONS: [Action; 3] = [Action::Terminate, Action::Kill, Action::Wipe];

/// A machine stays down for longer than the timeouts after which the others do without it.
const DOWN_MS: Range<u64> = 5_000..5_001;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a release build: run `cargo xtask campaign machines`"]
async fn every_machine_is_restarted_killed_and_wiped() -> Result<()> {
    const NAME: &str = "sites::machines::every_machine_is_restarted_killed_and_wiped";
    let _exclusive = crate::EXCLUSIVE.lock().await;
    let Some(network) = super::isolate(NAME)? else {
        return Ok(());
    };
    let mut deployment = Deployment::init(network, &[]).await?;
    deployment.installation.plan.has_reusable_tokens = true;
    Runner::new(deployment).run(Machines::start).await
}

/// What a round does.
#[derive(Clone, Copy, Debug)]
enum Change {
    /// These machines run `meridian leave`, one after the other.
    Shrink(&'static [usize]),
    /// These machines join with an empty disk, one after the other.
    Grow(&'static [usize]),
    /// This machine dies before the round, and is removed.
    Remove(usize),
    /// An index into [`ACTIONS`], and the machine that it strikes.
    Strike(usize, usize),
}

/// The home has the machines 0 to 2, and the standby 3 to 5.
const RESIZES: [Change; 6] = [
    Change::Shrink(&[1, 2]),
    Change::Shrink(&[4, 5]),
    Change::Grow(&[1, 2]),
    Change::Grow(&[4, 5]),
    Change::Remove(5),
    Change::Grow(&[5]),
];

struct Machines {
    workload: Workload,
    /// The rounds that have yet to run.
    changes: VecDeque<Change>,
    /// The last machine, which is only a gateway.
    gateway: usize,
    /// Writes through another machine during the round.
    probe: Option<WriteProbe>,
}

impl Machines {
    async fn start(runner: &mut Runner) -> Result<Self> {
        let workload = Workload::start(runner).await?;
        runner.world.installation.use_start_commands().await?;
        let count = runner.world.ports.len();
        let strikes = |action| (0..count).map(move |machine| Change::Strike(action, machine));
        let strikes = (0..ACTIONS.len()).flat_map(strikes);
        Ok(Self {
            workload,
            changes: RESIZES.into_iter().chain(strikes).collect(),
            gateway: count - 1,
            probe: None,
        })
    }
}

impl Preset<Deployment> for Machines {
    type Plan = Change;

    async fn next_round(&mut self, runner: &mut Runner) -> Result<Option<Round<Change>>> {
        if !runner.has_rounds_left(usize::MAX) {
            return Ok(None);
        }
        let ids = |machines: &[usize]| runner.world.ids(machines).join(" and ");
        Ok(self.changes.pop_front().map(|change| match change {
            Change::Shrink(machines) => Round::new(format!("Leave {}", ids(machines)), [], change),
            Change::Grow(machines) => Round::new(format!("Join {}", ids(machines)), [], change),
            Change::Remove(machine) => {
                Round::new(format!("Remove {}", ids(&[machine])), [], change)
            }
            Change::Strike(action, machine) => {
                let name = format!("{:?} {}", ACTIONS[action], ids(&[machine]));
                let fault = Fault::new(ACTIONS[action], Target::Machine, [machine]);
                Round::new(name, [fault], change)
                    .holding(DOWN_MS)
                    .ending(End::HealAndWait)
            }
        }))
    }

    async fn before_faults(&mut self, runner: &mut Runner, round: &Round<Change>) -> Result<()> {
        let mut writer = self.gateway;
        match round.plan {
            Change::Strike(action, 0) => {
                let workload = &mut self.workload;
                workload
                    .start_clients(runner, action + 1, self.gateway)
                    .await?;
            }
            Change::Strike(_, machine) if machine == self.gateway => writer = 0,
            Change::Remove(machine) => {
                runner.world.machine_mut(machine).kill().await?;
                runner.world.lost.insert(machine);
                runner.hold(DOWN_MS).await;
                self.workload.settle(runner).await?;
            }
            Change::Shrink(_) | Change::Grow(_) | Change::Strike(..) => {}
        }
        let client = runner.world.ports[writer].root()?;
        self.probe = Some(WriteProbe::start(client, "local/probe").await);
        Ok(())
    }

    async fn during_faults(&mut self, runner: &mut Runner, round: &Round<Change>) -> Result<()> {
        let world = &mut runner.world;
        match round.plan {
            Change::Shrink(machines) => {
                for &machine in machines {
                    world.machine(machine).run(&["leave"]).await?;
                    world.machine_mut(machine).wait_exit().await?;
                    world.lost.insert(machine);
                }
            }
            Change::Grow(machines) => {
                for &number in machines {
                    let machine = world.machine_mut(number);
                    machine.wipe().await?;
                    machine.start()?;
                    machine.process.fully_ready().await?;
                    world.lost.remove(&number);
                    world.reopen_ports(number).await?;
                }
            }
            Change::Remove(machine) => {
                let id = &world.machine(machine).id;
                world.machine(0).run(&["remove", id]).await?;
                // etcd has a new root, and so every machine has a new certificate.
                for member in world.members() {
                    world.reopen_ports(member).await?;
                }
            }
            Change::Strike(..) => return Ok(()),
        }
        self.workload.settle(runner).await
    }

    async fn after_healing(&mut self, runner: &mut Runner, round: &Round<Change>) -> Result<()> {
        let (kind, is_planned) = match round.plan {
            Change::Shrink(_) => ("Leave".to_owned(), true),
            Change::Grow(_) => ("Join".to_owned(), true),
            Change::Remove(_) => ("Remove".to_owned(), true),
            Change::Strike(action, _) => {
                let action = ACTIONS[action];
                (format!("{action:?}"), action == Action::Terminate)
            }
        };
        let writes = self.probe.take().context("no probe runs")?.stop().await?;
        let failed = writes.errors.len();
        let pause = writes.longest_pause;
        runner.note(format!(
            "  ready, with {failed} failed writes and a pause of {pause:.2?}"
        ));
        let summary = &mut runner.summary;
        summary.add_time(format!("longest pause of writes, {kind}"), pause);
        summary
            .results
            .add(format!("failed writes, {kind}"), failed);
        match writes.errors.first() {
            Some(error) if is_planned => {
                let violation = format!("a planned change has failed writes: {error}");
                runner.report(violation).await?;
            }
            Some(error) => runner.note(format!("  {error}")),
            None => {}
        }
        let Change::Strike(action, machine) = round.plan else {
            return Ok(());
        };
        if ACTIONS[action] == Action::Wipe {
            runner.world.reopen_ports(machine).await?;
        }
        if machine == self.gateway {
            self.workload.settle(runner).await?;
            self.workload.check_clients(runner).await?;
        }
        Ok(())
    }
}
