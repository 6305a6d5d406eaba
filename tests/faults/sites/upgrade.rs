//! `cargo xtask suite upgrade`: two sites of three machines, a witness and a gateway get a new release one machine at a time,
//! under the load of all protocols. The operator goes back once from half-way. On the second attempt, the home is lost in the middle.
//!
//! `MERIDIAN_BIN` is the earlier release, and `MERIDIAN_UPGRADE_BIN` the new one. Outside the failover, no write may fail.

use std::{env, path::PathBuf};

use anyhow::{Context, Result, ensure};
use meridian_tests::{
    campaign::env_number,
    expect, gateway, plain_http,
    runner::{Action, End, Fault, Preset, Round, Target},
    wait::poll,
};

use super::{
    Runner,
    deployment::Deployment,
    probes::{PROTOCOLS, Probes},
    progress,
    requests::{self, Size},
    workload::Workload,
};

/// With the default timeouts, debug builds on a busy machine would lose the home's lease.
const TOLERANT: [&str; 3] = [
    "move.home_lease=10s",
    "move.max_pause=30s",
    "link.failure_grace=5s",
];

/// What a round does. `us` has the machines 0 to 2, and `eu` 3 to 5. The witness is 6.
#[derive(Clone, Copy, Debug)]
enum Step {
    /// This machine restarts with the new release.
    Upgrade(usize),
    /// This machine restarts with the earlier release.
    GoBack(usize),
    /// All machines of `us` are killed, and return once `eu` has taken over.
    Failover,
    /// The home moves back to `us`.
    Switchover,
}

const GATEWAY: usize = 7;

/// The same clients run through all steps of a phase, and are checked at its end.
const PHASES: [&[Step]; 4] = {
    use Step::{Failover, GoBack, Switchover, Upgrade};
    [
        &[Upgrade(3), Upgrade(4), Upgrade(5), Upgrade(0)],
        &[GoBack(3), GoBack(4), GoBack(5), GoBack(0)],
        &[Upgrade(3), Upgrade(4), Upgrade(5), Upgrade(0), Failover],
        &[
            Upgrade(1),
            Upgrade(2),
            Upgrade(6),
            Upgrade(GATEWAY),
            Switchover,
        ],
    ]
};

/// The probes use a machine of each site and the gateway, except while that machine is down.
const PROBED: [usize; 3] = [1, 4, GATEWAY];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the previous release: cargo xtask suite upgrade"]
async fn rolling_upgrade_fails_no_write() -> Result<()> {
    const NAME: &str = "sites::upgrade::rolling_upgrade_fails_no_write";
    let _exclusive = crate::EXCLUSIVE.lock().await;
    let new = PathBuf::from(env::var("MERIDIAN_UPGRADE_BIN").context("MERIDIAN_UPGRADE_BIN")?);
    let Some(network) = super::isolate(NAME)? else {
        return Ok(());
    };
    let mut deployment = Deployment::init(network, &[]).await?;
    deployment.size = Size {
        keys: env_number("MERIDIAN_KEYS").unwrap_or(2_000),
        sessions: env_number("MERIDIAN_SESSIONS").unwrap_or(10),
    };
    let start = async |runner: &mut Runner| Upgrade::start(runner, new).await;
    Runner::new(deployment).run(start).await
}

struct Upgrade {
    workload: Workload,
    new: PathBuf,
    probes: Option<Probes>,
}

/// The place of a round's step in [`PHASES`].
#[derive(Clone, Copy, Debug)]
struct Position {
    phase: usize,
    index: usize,
}

impl Position {
    fn step(self) -> Step {
        PHASES[self.phase][self.index]
    }
}

impl Upgrade {
    async fn start(runner: &mut Runner, new: PathBuf) -> Result<Self> {
        let first = runner.world.machine_mut(0);
        first.process.fully_ready().await?;
        first
            .run(&[&["config", "set"], &TOLERANT[..]].concat())
            .await?;
        Ok(Self {
            workload: Workload::start(runner).await?,
            new,
            probes: None,
        })
    }

    /// Stops the probes, and reports their failed writes unless they have run during the failover.
    async fn check_probes(&mut self, runner: &mut Runner, is_failover: bool) -> Result<()> {
        let when = if is_failover {
            "failover"
        } else {
            "planned steps"
        };
        for report in self.probes.take().context("no probes run")?.stop().await {
            let protocol = report.protocol;
            let failed = report.errors.len();
            let summary = &mut runner.summary;
            (summary.operations).add(format!("{protocol} probes"), report.acknowledged);
            (summary.results).add(format!("failed {protocol} probes, {when}"), failed);
            summary.add_time(format!("longest probe, {when}"), report.longest);
            let Some(error) = report.errors.first() else {
                continue;
            };
            let machine = report.machine;
            let text = format!("{failed} writes with {protocol} have failed at {machine}: {error}");
            if is_failover {
                runner.note(format!("  {text}"));
            } else {
                runner.report(text).await?;
            }
        }
        Ok(())
    }
}

impl Preset<Deployment> for Upgrade {
    type Plan = Position;

    async fn next_round(&mut self, runner: &mut Runner) -> Result<Option<Round<Position>>> {
        let mut positions = (0..PHASES.len())
            .flat_map(|phase| (0..PHASES[phase].len()).map(move |index| Position { phase, index }));
        let Some(position) = positions.nth(runner.summary.rounds) else {
            return Ok(None);
        };
        let world = &runner.world;
        let restart = |verb, machine| {
            let fault = Fault::new(Action::Terminate, Target::Machine, [machine]);
            (format!("{verb} {}", world.machine(machine).id), vec![fault])
        };
        let (name, faults) = match position.step() {
            Step::Upgrade(machine) => restart("Upgrade", machine),
            Step::GoBack(machine) => restart("Roll back", machine),
            Step::Failover => {
                let fault = Fault::new(Action::Kill, Target::Machine, world.region("us"));
                ("Lose the home".to_owned(), vec![fault])
            }
            Step::Switchover => ("Move the home back".to_owned(), Vec::new()),
        };
        Ok(Some(
            Round::new(name, faults, position).ending(End::HealAndWait),
        ))
    }

    async fn before_faults(&mut self, runner: &mut Runner, round: &Round<Position>) -> Result<()> {
        if round.plan.index == 0 {
            let phase = round.plan.phase;
            self.workload.start_data_clients(runner, phase + 1).await?;
        }
        let mut machines = PROBED.to_vec();
        machines.retain(|n| !round.faults.iter().any(|fault| fault.indexes.contains(n)));
        self.probes = Some(Probes::start(&runner.world, &machines).await?);
        Ok(())
    }

    async fn during_faults(&mut self, runner: &mut Runner, round: &Round<Position>) -> Result<()> {
        let world = &mut runner.world;
        match round.plan.step() {
            Step::Upgrade(machine) => world.machine_mut(machine).process.program = self.new.clone(),
            Step::GoBack(machine) => world.machine_mut(machine).process.program = gateway::binary(),
            Step::Failover => {
                let mut survivors = world.gateways();
                survivors.retain(|n| world.machine(*n).region != "us");
                progress::wait_for_service(world, &survivors).await?;
                // The failover is over. The return of the former home must fail no write.
                self.check_probes(runner, true).await?;
                self.probes = Some(Probes::start(&runner.world, &PROBED[1..]).await?);
            }
            Step::Switchover => {
                let command = ["move", "switchover", "--to", "us"];
                world.machine(self.workload.roles.hub).run(&command).await?;
            }
        }
        Ok(())
    }

    async fn after_healing(&mut self, runner: &mut Runner, round: &Round<Position>) -> Result<()> {
        let Position { phase, index } = round.plan;
        let home = match round.plan.step() {
            Step::Upgrade(_) | Step::GoBack(_) => self.workload.roles.home.clone(),
            Step::Failover => "eu".to_owned(),
            Step::Switchover => "us".to_owned(),
        };
        self.workload.settle(runner).await?;
        self.check_probes(runner, false).await?;
        expect::same("the home", &self.workload.roles.home, &home)?;
        if index + 1 == PHASES[phase].len() {
            self.workload.check_clients(runner).await?;
        }
        Ok(())
    }

    async fn finish(self, runner: &mut Runner) -> Result<()> {
        let world = &runner.world;
        for machine in world.installation.machines() {
            let version = &machine.status().await?["version"];
            ensure!(
                version == env!("CARGO_PKG_VERSION"),
                "{} runs {version}",
                machine.id
            );
        }
        for n in world.gateways() {
            let address = world.ports[n].hostile.etcd;
            poll("etcd's version is known", || async {
                let response = plain_http::get(address, "/version").await?;
                ensure!(response.status.is_success(), "{response:?}");
                Ok(())
            })
            .await?;
        }
        let revision = world.write(GATEWAY, "local/probe").await?;
        requests::compare_members(world, revision).await?;
        for protocol in PROTOCOLS {
            runner.require_operations(&[&format!("{protocol} probes")])?;
        }
        runner.require_operations(&[
            "acknowledged inserts",
            "etcd registers, completed",
            "Consul registers, completed",
            "ZooKeeper registers, completed",
            "Nacos swaps and registrations",
            "locks",
            "watch events",
        ])
    }
}
