//! `cargo xtask campaign moves`: kills a hub, a gateway, an etcd member or the command during each of a series of
//! switchovers.
//!
//! Every move must complete or roll back. No acknowledged write or watch event may be lost, registers must be
//! linearizable, the clusters must end up equal, and leases must keep their keys and TTLs.

use std::{collections::HashSet, ops::Range, time::Duration};

use anyhow::{Context, Result, ensure};
use meridian_etcd_api::etcdserverpb::LeaseTimeToLiveRequest;
use meridian_tests::{
    client::Client,
    contents::assert_equal,
    expect,
    installation::{Installation, Machine, Plan, REGIONS},
    linearize,
    load::{PREFIX, Writer},
    registers::{self, RegisterClients, Registers},
    request,
    runner::{Action::Kill, End, Fault, Preset, Round, Runner, Target, World},
    wait::{TIMEOUT, eventually, within},
    watcher::{Watcher, home_events},
};

/// The first rounds have the most important victims, in the order of [`victims`].
const SHORT_ROUNDS: usize = 4;

/// The time from the start of the command to the fault. Most moves take less than its maximum.
const KILL_DELAY_MS: Range<u64> = 0..250;

/// Longer than the test, because nothing renews the leases.
const TTL: i64 = 3_600;

const REGISTER_TIMEOUT: Duration = Duration::from_secs(5);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killing_any_process_during_a_switchover_loses_no_write() -> Result<()> {
    let _exclusive = crate::EXCLUSIVE.lock().await;
    if !linearize::can_check()? {
        return Ok(());
    }
    let plan = Plan::three_sites()?.set("move.home_lease = '20s'");
    let world = World::new(Installation::start(&plan).await?)?;
    Runner::new(world).run(Moves::start).await
}

struct Moves {
    home: &'static str,
    /// The first revision that the watchers receive.
    from: i64,
    watchers: Vec<Watcher>,
    leases: Vec<i64>,
    registers: RegisterClients,
    writers: Vec<Writer>,
}

impl Moves {
    async fn start(runner: &mut Runner) -> Result<Self> {
        let sites = &runner.world.installation;
        let from = sites.write_marker("us").await?;
        let urls = sites.gateways.iter().map(Machine::endpoint).collect();
        let registers = Registers::new(urls, runner.campaign.seed, 3, REGISTER_TIMEOUT);
        let start_writer = |node: &Machine| Writer::start(&node.region, &node.endpoint());
        Ok(Self {
            home: "us",
            from,
            watchers: sites.start_watchers(PREFIX, from),
            leases: leased(sites).await?,
            registers: RegisterClients::start(registers, 3),
            writers: sites.gateways.iter().map(start_writer).collect(),
        })
    }
}

impl Preset for Moves {
    /// The region that is to become the home.
    type Plan = &'static str;

    async fn next_round(&mut self, runner: &mut Runner) -> Result<Option<Round<Self::Plan>>> {
        if !runner.has_rounds_left(SHORT_ROUNDS) {
            return Ok(None);
        }
        // The home comes first, and the other sites follow in random order.
        let mut sites = [0, 1, 2];
        runner.rng.shuffle(&mut sites);
        sites.sort_by_key(|site| REGIONS[*site] != self.home);
        let to = sites[1];
        let mut victims = victims(&runner.world.installation, sites);
        let fault = victims.swap_remove(match runner.summary.rounds {
            turn @ 0..SHORT_ROUNDS => turn,
            _ => runner.rng.usize(..victims.len()),
        });
        let end = match fault.as_ref().map(|fault| fault.target) {
            Some(Target::Member(_)) => End::HealAndWait,
            _ => End::Heal,
        };
        let name = format!("switchover from {} to {}", self.home, REGIONS[to]);
        let round = Round::new(name, Vec::from_iter(fault), REGIONS[to]);
        Ok(Some(round.ending(end)))
    }

    async fn before_faults(
        &mut self,
        runner: &mut Runner,
        round: &Round<Self::Plan>,
    ) -> Result<()> {
        let home = runner.world.installation.site(self.home);
        let mut command = home.command(&["move", "switchover", "--to", round.plan]);
        runner.world.command = Some(command.spawn()?);
        runner.hold(KILL_DELAY_MS).await;
        Ok(())
    }

    async fn during_faults(
        &mut self,
        runner: &mut Runner,
        round: &Round<Self::Plan>,
    ) -> Result<()> {
        if round.faults.is_empty() {
            // Healing would kill the command. It may fail, because a busy machine can roll a switchover back.
            let command = runner.world.command.as_mut().context("no command runs")?;
            within(TIMEOUT, "the command ends", command.wait()).await??;
        }
        Ok(())
    }

    async fn after_healing(
        &mut self,
        runner: &mut Runner,
        round: &Round<Self::Plan>,
    ) -> Result<()> {
        let sites = &runner.world.installation;
        self.home = wait_settled(sites).await?;
        runner.note(format!("  {} is the home", self.home));
        for region in REGIONS {
            sites.write_marker(region).await?;
        }
        let result = if self.home == round.plan {
            "completed moves"
        } else {
            "moves that were rolled back or never began"
        };
        runner.summary.results.add(result, 1);
        Ok(())
    }

    async fn finish(self, runner: &mut Runner) -> Result<()> {
        registers::check_linearizable(&self.registers.stop().await?, 50)?;
        let mut written = Vec::new();
        for writer in self.writers {
            let report = writer.end().await?;
            let count = report.acknowledged.len();
            ensure!(count > 10, "only {count} writes: the test is inconclusive");
            let summary = &mut runner.summary;
            summary.add_time("the longest write of a client", report.longest);
            let operations = &mut summary.operations;
            operations.add("acknowledged writes", count);
            operations.add("refused writes", report.refused.len());
            operations.add("writes with an unknown outcome", report.unknown.len());
            written.extend(report.acknowledged);
        }

        let sites = &runner.world.installation;
        let until = sites.write_marker(self.home).await?;
        sites.wait_for_revision(&sites.sites(), until).await?;
        let home = sites.site(self.home).site_etcd()?;
        for region in REGIONS {
            let same = assert_equal(&home, &sites.site(region).site_etcd()?, until).await;
            same.with_context(|| format!("{} and {region}", self.home))?;
        }

        let last = written.iter().map(|write| write.revision).max();
        let last = last.context("no write was acknowledged")?;
        let history = home_events(&home, PREFIX, self.from, last).await?;
        let revisions: HashSet<i64> = history.iter().map(|event| event.revision).collect();
        for write in written {
            ensure!(
                revisions.contains(&write.revision),
                "an acknowledged write is not in the log: {write:?}"
            );
        }
        for watcher in self.watchers {
            watcher.check(&history, last).await?;
        }
        assert_leases(&sites.gateways[0].connect()?, &self.leases).await
    }
}

/// Returns the faults that can interrupt a move between the first two of these sites. The last entry is no fault.
fn victims(sites: &Installation, [home, to, third]: [usize; 3]) -> Vec<Option<Fault>> {
    let node = |machine: &Machine| Some(Fault::new(Kill, Target::Node, [machine.number]));
    let hub = |site: usize| node(sites.site(REGIONS[site]));
    let member = |site| Some(Fault::new(Kill, Target::Member(site), [0]));
    vec![
        hub(home),
        hub(to),
        Some(Fault::new(Kill, Target::Command, [])),
        member(home),
        member(to),
        node(&sites.gateways[0]),
        hub(third),
        None,
    ]
}

/// Creates a leased key through each gateway.
async fn leased(sites: &Installation) -> Result<Vec<i64>> {
    let mut leases = Vec::new();
    for node in &sites.gateways {
        let client = node.connect()?;
        let lease = client.lease_grant(request::lease(TTL)).await?.id;
        let mut put = request::put(format!("leased/{lease}"), "x");
        put.lease = lease;
        client.put(put).await?;
        leases.push(lease);
    }
    Ok(leases)
}

async fn assert_leases(home: &Client, leases: &[i64]) -> Result<()> {
    for id in leases {
        let request = LeaseTimeToLiveRequest {
            id: *id,
            keys: true,
        };
        let found = home.lease_time_to_live(request).await?;
        let key = format!("leased/{id}");
        expect::same("granted TTL", found.granted_ttl, TTL)?;
        expect::same("its keys", found.keys, vec![key])?;
    }
    Ok(())
}

/// Waits until one site leads and the others follow. Returns the home.
async fn wait_settled(sites: &Installation) -> Result<&'static str> {
    eventually(TIMEOUT, "one site leads and all others follow", || async {
        let mut leads = Vec::new();
        for region in REGIONS {
            let status = sites.site(region).site_status().await?;
            match status["stage"].as_str() {
                Some("leading") if status["record"]["phase"] == "open" => leads.push(region),
                Some("following") => {
                    let mirror = &status["mirror"]["state"];
                    ensure!(mirror == "following", "{region}: {status}");
                }
                _ => anyhow::bail!("{region}: {status}"),
            }
        }
        ensure!(leads.len() == 1, "{leads:?} lead");
        anyhow::Ok(leads[0])
    })
    .await
}
