//! Checks what `meridian status` shows for every loss of machines, from the reports of the real hubs and duties in the simulation.

use std::ops::RangeInclusive;

use anyhow::{Context, Result, ensure};
use meridian_admin::{
    Level, ListedMachine, MachineRole, NodeStatus, Observation,
    overview::{Overview, assess},
};
use meridian_relay::NodeDocument;
use meridian_site::RecordStatus;
use tokio::time::{sleep, timeout};

use super::{Installation, run};
use crate::{
    Role,
    tests::{SHAPES, check_all, sample, secs},
};

/// How long each loss lasts before the check. This is longer than the grace periods during which the status attributes an outage to
/// an election or to a node that is still connecting.
const OUTAGE_SECONDS: u64 = 20;

#[test]
fn loss_of_one_or_two_machines_is_one_item_that_names_them() -> Result<()> {
    check_losses(1..=2)
}

#[test]
fn loss_of_three_machines_is_one_item_that_names_them() -> Result<()> {
    check_losses(3..=3)
}

#[test]
fn loss_of_more_machines_is_one_item_that_names_them() -> Result<()> {
    check_losses(4..=u32::MAX)
}

fn check_losses(counts: RangeInclusive<u32>) -> Result<()> {
    let mut results = Vec::new();
    for shape in SHAPES {
        let hubs: usize = shape.0.iter().sum();
        // Skip the sets that lose all hubs, because one hub must be left to ask.
        let sets = (1..1_u32 << shape.machines()).filter(|set| {
            (set.trailing_ones() as usize) < hubs && counts.contains(&set.count_ones())
        });
        let sets: Vec<_> = sets.step_by(sample(37)).collect();
        // Start a new installation every five cases, because each simulated write copies the whole history and so gets slower.
        for sets in sets.chunks(5) {
            run(shape, async |installation| {
                for set in sets {
                    let lost: Vec<_> = (0..shape.machines())
                        .filter(|host| set >> host & 1 == 1)
                        .collect();
                    let result = installation.check_loss(&lost).await;
                    let result = result.with_context(|| format!("{shape:?} loses {lost:?}"));
                    results.push(result);
                    installation.world.start(&lost);
                    installation.settle().await?;
                    // Hubs retry their connections with a backoff.
                    sleep(secs(10)).await;
                }
                Ok(())
            })?;
        }
    }
    check_all(results);
    Ok(())
}

impl Installation<'_> {
    async fn check_loss(&self, lost: &[usize]) -> Result<()> {
        let name = |host: &usize| self.world.lock().hosts[*host].machine.id().to_string();
        let mut names: Vec<_> = lost.iter().map(name).collect();
        names.sort();
        // Check two views of the status. A status page that was open before the loss still has the last reports of the lost
        // machines. A page that is opened afterwards has none.
        let mut open_page = Observation::default();
        let before = self.assess(&mut open_page).await?;
        self.world.lose(lost);
        ensure!(
            before.attention.iter().all(|item| !item.names_nodes),
            "{:?}",
            before.attention
        );
        sleep(secs(OUTAGE_SECONDS)).await;
        for mut observation in [open_page, Observation::default()] {
            let overview = self.assess(&mut observation).await?;
            check(&overview, &names)
                .with_context(|| format!("{:?} {:?}", overview.verdict, overview.attention))?;
        }
        Ok(())
    }

    /// Collects the status as a node does.
    async fn assess(&self, observation: &mut Observation) -> Result<Overview> {
        observation.restart(0);
        let present = self.world.lock().present();
        let running: Vec<_> = present
            .iter()
            .map(|host| self.world.lock().hosts[*host].machine.key.clone())
            .collect();
        for host in present {
            let Some(site) = self.site(host) else {
                continue;
            };
            let driver = self.world.lock().driver(host).context("it does not run")?;
            // A failover in an earlier case may have lost writes, which the status would report as a second item. Acknowledge them.
            driver.acknowledge()?;
            let reader = site.clone();
            let read = self
                .world
                .lock()
                .run(host)
                .spawn(async move { reader.home_client().read_index().await });
            let has_home = matches!(timeout(secs(1), read).await, Ok(Ok(Ok(_))));
            let own = site.status();
            let mut status = NodeStatus {
                link: Some(site.link_status()),
                mirror: own.mirror.clone(),
                takeover: own.takeover.clone(),
                repairs: driver.problems(),
                contacts: driver.contacts(),
                unready_witnesses: driver.unready_witnesses(),
                uptime_seconds: 3600,
                ..NodeStatus::default()
            };
            status.engine.epoch = own.epoch;
            status.engine.home_has_leader = has_home;
            if !has_home {
                status.engine.home_error = Some("no response".to_owned());
                status.engine.home_silent_ms = OUTAGE_SECONDS * 1000;
            }
            status.site = Some(own);
            let node = driver.local.me.id();
            observation.observer = node.to_string();
            observation.topology = site.host().topology().as_ref().map(RecordStatus::from);
            observation.machines = driver
                .record()
                .machines
                .iter()
                .map(|entry| listed(entry, running.contains(&entry.key)))
                .collect();
            let document = Ok(serde_json::to_string(&status)?);
            observation.add(
                vec![NodeDocument {
                    node,
                    is_hub: true,
                    document,
                }],
                0..=0,
            );
        }
        Ok(assess(observation))
    }
}

fn listed(machine: &crate::Machine, runs: bool) -> ListedMachine {
    ListedMachine {
        name: machine.id().to_string(),
        region: machine.region.clone(),
        role: match machine.role {
            Role::Site => MachineRole::Site,
            Role::Witness => MachineRole::Witness,
            Role::Gateway => MachineRole::Gateway,
        },
        host: machine.host.to_string(),
        in_arbiter: machine.state.in_arbiter,
        has_started: true,
        is_reachable: if machine.role == Role::Witness {
            Some(runs)
        } else {
            None
        },
        ..ListedMachine::default()
    }
}

fn check(overview: &Overview, lost: &[String]) -> Result<()> {
    let items: Vec<_> = overview
        .attention
        .iter()
        .filter(|item| item.level >= Level::Warning)
        .collect();
    ensure!(items.len() == 1, "there are {} items", items.len());
    let item = items[0];
    let is_named = lost.iter().all(|name| item.text.contains(name));
    ensure!(item.nodes == lost && is_named, "it names other machines");
    let command = item.command.as_ref().context("it has no command")?;
    ensure!(
        !command.contains("doctor") && !format!("{item:?}").contains("meridian status"),
        "its advice leads back to the status"
    );
    ensure!(
        item.run_on.iter().all(|node| !lost.contains(node)),
        "its command needs a lost machine"
    );
    ensure!(
        overview.verdict.level >= Level::Warning,
        "the verdict is green"
    );
    let blames_arbiter = item
        .consequences
        .iter()
        .any(|text| text.starts_with("the arbiter"));
    let mut figures = overview.key_figures.iter();
    ensure!(
        !blames_arbiter
            || figures.all(|figure| figure.label != "Arbiter" || figure.level != Level::Ok),
        "the header contradicts it"
    );
    Ok(())
}
