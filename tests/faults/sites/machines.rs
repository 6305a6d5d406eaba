//! `cargo xtask campaign machines`: every machine is restarted, killed and wiped in turn, under load.
//!
//! The operator has only the start command and `/readyz`.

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

struct Machines {
    workload: Workload,
    /// The rounds that have yet to run: an index into [`ACTIONS`], and a machine.
    turns: VecDeque<(usize, usize)>,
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
        let turns = |action| (0..count).map(move |machine| (action, machine));
        Ok(Self {
            workload,
            turns: (0..ACTIONS.len()).flat_map(turns).collect(),
            gateway: count - 1,
            probe: None,
        })
    }
}

impl Preset<Deployment> for Machines {
    type Plan = (usize, usize);

    async fn next_round(&mut self, runner: &mut Runner) -> Result<Option<Round<Self::Plan>>> {
        Ok(self.turns.pop_front().map(|(action, machine)| {
            let id = &runner.world.machine(machine).id;
            let name = format!("{:?} {id}", ACTIONS[action]);
            let fault = Fault::new(ACTIONS[action], Target::Machine, [machine]);
            Round::new(name, [fault], (action, machine))
                .holding(DOWN_MS)
                .ending(End::HealAndWait)
        }))
    }

    async fn before_faults(
        &mut self,
        runner: &mut Runner,
        round: &Round<Self::Plan>,
    ) -> Result<()> {
        let (action, machine) = round.plan;
        if machine == 0 {
            let workload = &mut self.workload;
            workload
                .start_clients(runner, action + 1, self.gateway)
                .await?;
        }
        let other = if machine == self.gateway {
            0
        } else {
            self.gateway
        };
        let client = runner.world.ports[other].root()?;
        self.probe = Some(WriteProbe::start(client, "local/probe").await);
        Ok(())
    }

    async fn after_healing(
        &mut self,
        runner: &mut Runner,
        round: &Round<Self::Plan>,
    ) -> Result<()> {
        let (action, machine) = (ACTIONS[round.plan.0], round.plan.1);
        let writes = self.probe.take().context("no probe runs")?.stop().await?;
        let (failed, pause) = (writes.errors.len(), writes.longest_pause);
        runner.note(format!(
            "  ready, with {failed} failed writes and a pause of {pause:.2?}"
        ));
        let summary = &mut runner.summary;
        summary.add_time(format!("longest pause of writes, {action:?}"), pause);
        let label = format!("failed writes, {action:?}");
        summary.results.add(label, failed);
        match writes.errors.first() {
            Some(error) if action == Action::Terminate => {
                let violation = format!("a restart has failed writes: {error}");
                runner.report(violation).await?;
            }
            Some(error) => runner.note(format!("  {error}")),
            None => {}
        }
        if action == Action::Wipe {
            runner.world.reopen_ports(machine).await?;
        }
        if machine == self.gateway {
            self.workload.settle(runner).await?;
            self.workload.check_clients(runner).await?;
        }
        Ok(())
    }
}
