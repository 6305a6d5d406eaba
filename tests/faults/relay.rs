//! `cargo xtask campaign relay-faults`: after any sequence of faults, every replica equals the home, and every watcher
//! has received each revision once and in order.
//!
//! Three regions of gateways, two hubs and three etcd members run under a write load. `MERIDIAN_RTT_MS` and
//! `MERIDIAN_LOSS` (percent) configure the WAN.

use std::{
    ops::Range,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use meridian_tests::{
    campaign::{Campaign, env_number},
    cluster::EtcdConfig,
    inserts::{Inserter, Inserts},
    installation::{Group, Installation, Plan, Role, compare_replicas},
    prerequisite::require,
    release::Release,
    request,
    runner::{Action::*, Direction::Both, End, Fault, Preset, Round, Runner, Target, World},
    wait::TIMEOUT,
    wan::Conditions,
    watcher::{Watcher, home_events},
    writers::{PREFIX, Writers},
};

/// The regions, and the number of their gateways. The first two have members besides their delegate.
const REGIONS: [(&str, usize); 3] = [("eu", 3), ("ap", 2), ("sa", 1)];

const SHORT_ROUNDS: usize = 12;
const ROUNDS_PER_COPY_CHECK: usize = 8;
const HOLD_MS: Range<u64> = 100..1_200;

/// One in this many faults overlaps with another. Their recovery is not measured.
const OVERLAP_ONE_IN: u8 = 5;

/// The first revision after a fault should reach all nodes within this time.
const RECOVERY_TARGET: Duration = Duration::from_secs(2);

const WRITES_PER_SECOND: u32 = 100;
const INSERT_PREFIX: &str = "via/";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn faults_leave_every_replica_equal_and_every_watcher_complete() -> Result<()> {
    let _exclusive = crate::EXCLUSIVE.lock().await;
    if require("a recent etcd", Release::linearizable())?.is_none() {
        return Ok(());
    }
    let round_trip = Duration::from_millis(env_number("MERIDIAN_RTT_MS").unwrap_or(80));
    let loss: f64 = env_number("MERIDIAN_LOSS").unwrap_or(0.0);
    let plan = Plan {
        etcd: Some(EtcdConfig::new(Release::newest()?, 3)),
        seed: Campaign::from_env().seed,
        ..Plan::one_site(&REGIONS)?
            .with(Group::site("us", 1))
            .with_wan(Conditions::half_of(round_trip).with_loss(loss / 100.0))
    };
    let world = World::new(Installation::start(&plan).await?)?;
    Runner::new(world).run(Relay::start).await
}

struct Relay {
    /// The first revision that the watchers receive.
    from: i64,
    /// There is a watcher for each gateway, in the same order.
    watchers: Vec<Watcher>,
    writers: Writers,
    inserts: Inserts,
    round_started: Instant,
    /// The recoveries that took longer than [`RECOVERY_TARGET`].
    late: Vec<String>,
}

impl Preset for Relay {
    type Plan = ();

    async fn next_round(&mut self, runner: &mut Runner) -> Result<Option<Round>> {
        if !runner.has_rounds_left(SHORT_ROUNDS) {
            return Ok(None);
        }
        let installation = &runner.world.installation;
        let mut delegates = Vec::new();
        for (region, _) in REGIONS {
            delegates.push(installation.gateways[installation.delegate(region).await?].number);
        }
        let mut faults = vec![random_fault(runner, &delegates).await?];
        if runner.rng.u8(..OVERLAP_ONE_IN) == 0 {
            let other = random_fault(runner, &delegates).await?;
            if domain(&runner.world, &faults[0]) != domain(&runner.world, &other) {
                faults.push(other);
            }
        }
        let name = |fault| name(&runner.world, fault, &delegates);
        let name = faults.iter().map(name).collect::<Vec<_>>().join(" and ");
        self.round_started = Instant::now();
        let round = Round::new(name, faults, ()).holding(HOLD_MS);
        Ok(Some(round.ending(End::HealAndWait)))
    }

    async fn during_faults(&mut self, runner: &mut Runner, round: &Round) -> Result<()> {
        let [fault] = &round.faults[..] else {
            return Ok(());
        };
        let victim = match (fault.action, fault.target) {
            // Like any etcd client, a hub detects a frozen member only after a timeout.
            (Freeze, Target::Member(_)) => return Ok(()),
            // Without hubs, a member can still read from its delegate, but a delegate has no source.
            (_, Target::Node | Target::Uplink) => Some(fault.indexes[0]),
            _ => None,
        };
        self.measure_recovery(runner, fault, &round.name, self.round_started, victim)
            .await
    }

    async fn after_healing(&mut self, runner: &mut Runner, round: &Round) -> Result<()> {
        if let [fault] = &round.faults[..] {
            let label = format!("{}, undone", round.name);
            self.measure_recovery(runner, fault, &label, Instant::now(), None)
                .await?;
        } else {
            let revision = write_marker(&runner.world).await?;
            for watcher in &self.watchers {
                watcher.wait_for(revision, TIMEOUT).await?;
            }
        }
        if runner.summary.rounds.is_multiple_of(ROUNDS_PER_COPY_CHECK) {
            check_wan_copies(&runner.world).await?;
        }
        Ok(())
    }

    async fn finish(self, runner: &mut Runner) -> Result<()> {
        let world = &runner.world;
        check_wan_copies(world).await?;
        let writes = usize::try_from(self.writers.stop().await?)?;
        let ledger = self.inserts.stop().await?;
        let home = world.installation.home()?;
        ledger.check(&home.range(request::list(&INSERT_PREFIX.into())).await?.kvs)?;
        let until = write_marker(world).await?;
        let history = home_events(&home, PREFIX, self.from, until).await?;
        for watcher in self.watchers {
            watcher.check(&history, until).await?;
        }
        let (keys, _) = compare_replicas(&world.installation, TIMEOUT).await?;

        let operations = &mut runner.summary.operations;
        operations.add("writes at the home", writes);
        operations.add("acknowledged inserts", ledger.acknowledged());
        operations.add("inserts with an unknown outcome", ledger.unknown());
        operations.add("inserts read through another gateway", ledger.read_back);
        operations.add("keys compared", keys);
        ensure!(
            writes > runner.summary.faults.total() * 10,
            "only {writes} writes, so the test is inconclusive"
        );
        // Recovery times are meaningful only in a long campaign, which has the machine to itself.
        ensure!(
            self.late.is_empty() || !runner.campaign.is_timed(),
            "{} recoveries took longer than {RECOVERY_TARGET:?}:\n{}",
            self.late.len(),
            self.late.join("\n")
        );
        Ok(())
    }
}

impl Relay {
    async fn start(runner: &mut Runner) -> Result<Self> {
        let installation = &runner.world.installation;
        let from = write_marker(&runner.world).await?;
        let gateways = &installation.gateways;
        let mut inserts = Inserts::default();
        for (index, gateway) in gateways.iter().enumerate() {
            inserts.start(Inserter {
                prefix: format!("{INSERT_PREFIX}{index}/"),
                etcd: gateway.connect()?,
                consul: None,
                reader: Some(gateways[(index + 1) % gateways.len()].connect()?),
                allows_any_error: false,
                interval: Duration::from_millis(40),
                timeout: Duration::from_secs(3),
            });
        }
        let members = installation.clusters[0].endpoints();
        Ok(Self {
            from,
            watchers: installation.start_watchers(PREFIX, from),
            writers: Writers::start(&members, WRITES_PER_SECOND, runner.campaign.seed)?,
            inserts,
            round_started: Instant::now(),
            late: Vec::new(),
        })
    }

    /// Commits a revision, and records how long after `since` it reaches each gateway other than `victim`.
    async fn measure_recovery(
        &mut self,
        runner: &mut Runner,
        fault: &Fault,
        label: &str,
        since: Instant,
        victim: Option<usize>,
    ) -> Result<()> {
        let revision = write_marker(&runner.world).await?;
        let since = match fault.target {
            // The home's own downtime does not count.
            Target::Member(_) => Instant::now(),
            _ => since,
        };
        let gateways = runner.world.installation.gateways.iter();
        let arrivals = (gateways.zip(&self.watchers))
            .filter(|(gateway, _)| Some(gateway.number) != victim)
            .map(async |(_, watcher)| {
                anyhow::Ok((&watcher.name, watcher.wait_for(revision, TIMEOUT).await?))
            });
        for (name, arrival) in try_join_all(arrivals).await? {
            let time = arrival.saturating_duration_since(since);
            let summary = &mut runner.summary;
            summary.add_time(format!("first revision after {label}"), time);
            if time > RECOVERY_TARGET {
                self.late.push(format!("{label}: {name} after {time:.2?}"));
            }
        }
        let failed = self.watchers.iter().find(|watcher| watcher.has_failed());
        ensure!(failed.is_none(), "a watcher has ended: {failed:?}");
        Ok(())
    }
}

async fn random_fault(runner: &mut Runner, delegates: &[usize]) -> Result<Fault> {
    let Runner { world, rng, .. } = runner;
    let installation = &world.installation;
    let gateway = installation.gateways[rng.usize(..installation.gateways.len())].number;
    let hub = installation.hubs[rng.usize(..installation.hubs.len())].number;
    let delegate = delegates[rng.usize(..delegates.len())];
    let with_members = delegates[rng.usize(..2)];
    let leader = || installation.clusters[0].leader();
    Ok(match rng.u8(..16) {
        0 => Fault::new(Kill, Target::Node, [hub]),
        1 => Fault::new(Freeze, Target::Node, [hub]),
        2..4 => Fault::new(Kill, Target::Node, [delegate]),
        4..6 => Fault::new(Freeze, Target::Node, [delegate]),
        6 => Fault::new(Kill, Target::Node, [gateway]),
        7 => Fault::new(Freeze, Target::Node, [gateway]),
        8 => Fault::new(Cut, Target::Uplink, [delegate]),
        9 => Fault::new(Cut, Target::Uplink, [gateway]),
        10..12 => Fault::new(Blackhole(Both), Target::Links, [gateway]).towards([hub]),
        12 => {
            let mut members = world.region(&world.machine(with_members).region);
            members.retain(|member| *member != with_members);
            let member = rng.choice(members).context("the region has no member")?;
            Fault::new(Blackhole(Both), Target::Links, [with_members]).towards([member])
        }
        13 => Fault::new(Cut, Target::RelayPort, [with_members]),
        14 => Fault::new(Kill, Target::Member(0), [leader().await?]),
        _ => Fault::new(Freeze, Target::Member(0), [leader().await?]),
    })
}

/// Two faults in different domains leave a working hub and an etcd quorum, and strike different processes.
#[derive(PartialEq)]
enum Domain {
    Etcd,
    Hubs,
    Gateway(usize),
}

fn domain(world: &World, fault: &Fault) -> Domain {
    let mut machines = fault.indexes.iter().chain(&fault.peers);
    if matches!(fault.target, Target::Member(_)) {
        Domain::Etcd
    } else if machines.any(|machine| world.machine(*machine).role == Role::Site) {
        Domain::Hubs
    } else {
        Domain::Gateway(fault.indexes[0])
    }
}

/// Names a fault by the roles that it strikes, so that the summary has one line for all faults of a kind.
fn name(world: &World, fault: &Fault, delegates: &[usize]) -> String {
    if matches!(fault.target, Target::Member(_)) {
        return format!("{:?} of the etcd leader", fault.action);
    }
    let role = |number: &usize| match world.machine(*number) {
        hub if hub.role == Role::Site => format!("hub {}", hub.name),
        _ if delegates.contains(number) => "a delegate".to_owned(),
        _ => "a member".to_owned(),
    };
    let roles: Vec<_> = fault.indexes.iter().chain(&fault.peers).map(role).collect();
    format!(
        "{:?} {:?} of {}",
        fault.action,
        fault.target,
        roles.join(" to ")
    )
}

async fn write_marker(world: &World) -> Result<i64> {
    Writers::write_marker(&world.installation.clusters[0].endpoints()).await
}

async fn check_wan_copies(world: &World) -> Result<()> {
    for (region, _) in REGIONS {
        world.installation.wait_one_copy_per_hub(region).await?;
    }
    Ok(())
}
