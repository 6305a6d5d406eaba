//! `cargo xtask campaign machines`: every machine of the campaign's installation is restarted, killed and wiped in turn, under load.
//!
//! The operator has only the start command and `/readyz`.

use std::{
    sync::atomic::Ordering::Relaxed,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use meridian_tests::{
    campaign::Campaign,
    installation::Network,
    write_probe::{Writes, write_during},
};
use tokio::time::sleep;

use super::{
    ROUND_TRIP, Run, Summary, clients::Clients, load, log, requests::Size, users::Administrator,
    world::World,
};

/// How long a machine stays down. Longer than the timeouts after which the others do without it.
const DOWN_TIME: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Restart,
    Kill,
    Wipe,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a release build: run `cargo xtask campaign machines`"]
async fn every_machine_is_restarted_killed_and_wiped() -> Result<()> {
    const NAME: &str = "sites::machines::every_machine_is_restarted_killed_and_wiped";
    let _exclusive = crate::EXCLUSIVE.lock().await;
    let campaign = Campaign::from_env();
    Network::check_support().context("install iproute2, and run as root")?;
    let Some(network) = Network::isolate_test(NAME, ROUND_TRIP, campaign.seed)? else {
        return Ok(());
    };
    let mut world = World::init(network, Size::from_env(), &[]).await?;
    world.installation.plan.has_reusable_tokens = true;
    let mut summary = Summary::default();
    let run = async {
        let mut run = Run::start(&mut world, &mut summary, campaign).await?;
        run.world.installation.use_start_commands().await?;
        let mut lines = Vec::new();
        for kind in [Kind::Restart, Kind::Kill, Kind::Wipe] {
            let all = run.each_machine(kind).await?;
            let failed: usize = all.iter().map(|writes| writes.errors.len()).sum();
            let longest = all.iter().map(|writes| writes.longest_pause).max();
            let longest = longest.unwrap_or_default();
            lines.push(format!(
                "{kind:?}: {failed} failed writes, longest pause {longest:.2?}"
            ));
            if kind == Kind::Restart && failed > 0 {
                let violation = "a restart has failed writes";
                run.summary.report(run.world, violation).await?;
            }
        }
        anyhow::Ok(lines)
    };
    let result = run.await;
    summary.print();
    println!("{}", world.installation.explain(result)?.join("\n"));
    ensure!(
        summary.violations.is_empty(),
        "see {}",
        world.dir.path().display()
    );
    Ok(())
}

impl Run<'_> {
    /// Returns what a client at another machine has seen, for each machine.
    async fn each_machine(&mut self, kind: Kind) -> Result<Vec<Writes>> {
        self.summary.rounds += 1;
        let round = self.summary.rounds;
        let clients = Clients::start(self.world, self.roles.hub, round, &mut self.rng).await?;
        self.compactor
            .revision
            .store(clients.compactable(), Relaxed);
        let gateway = self.world.ports.len() - 1;
        let administrator = Administrator::start(self.world, &self.roles, gateway, round).await?;
        let mut all = Vec::new();
        for n in self.world.alive(|_| true) {
            let client = self.world.ports[if n == gateway { 0 } else { gateway }].root()?;
            let machine = self.world.machine_mut(n);
            let started = Instant::now();
            let event = async {
                match kind {
                    Kind::Restart => {
                        machine.process.terminate()?;
                        machine.process.wait_stopped().await?;
                    }
                    Kind::Kill => machine.kill().await?,
                    Kind::Wipe => machine.wipe().await?,
                }
                sleep(DOWN_TIME).await;
                machine.start()?;
                machine.process.fully_ready().await
            };
            let ((), writes) = write_during(&client, "local/probe", event).await?;
            log(&format!(
                "{kind:?} {}: ready after {:.1?}, {} failed writes, longest pause {:.2?}, {}",
                self.world.machine(n).id,
                started.elapsed(),
                writes.errors.len(),
                writes.longest_pause,
                load()
            ));
            writes.errors.first().inspect(|error| log(error));
            all.push(writes);
            if kind == Kind::Wipe {
                self.world.reopen_ports(n).await?;
            }
        }
        self.heal().await?;
        self.check_round(clients, administrator).await?;
        Ok(all)
    }
}
