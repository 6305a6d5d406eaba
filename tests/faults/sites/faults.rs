//! `cargo xtask campaign faults`: the installation stays consistent, works while faults last, and protects itself again
//! after them.
//!
//! `docs/testing.md` describes the rounds and the checks.

use std::{
    collections::{BTreeSet, VecDeque},
    ops::Range,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use meridian_tests::{
    hostile::{self, Protocol},
    inserts::CONSUL_PREFIX,
    installation::Role,
    linearize, plain_http, release,
    runner::{
        Action::{self, *},
        Deck,
        Direction::*,
        End, Fault, Preset, Round, Target,
    },
    s3,
    slowdown::Slowdown,
    wait::poll,
};
use tokio::time::{sleep, timeout};

use super::{
    Runner,
    deployment::{Deployment, has_bucket},
    operator::Operator,
    progress::{self, Outcome},
    requests,
    workload::Workload,
};

/// A fault before its machines are chosen.
type Kind = (Action, Target);

const KILL: Kind = (Kill, Target::Machine);
const ISOLATE: Kind = (Blackhole(Both), Target::Host);

/// Strikes only the path from another region to the home's.
const CUT_FROM_HOME: Kind = (Blackhole(Both), Target::Region);

/// These take a machine away at once and completely, so the result of several at a time is predictable.
const COMPLETE: [Kind; 3] = [KILL, (Freeze, Target::Machine), ISOLATE];

const PARTIAL: [Kind; 9] = [
    (Kill, Target::ManagedEtcd),
    (Freeze, Target::Node),
    (Freeze, Target::ManagedEtcd),
    (Blackhole(Outbound), Target::Host),
    (Blackhole(Inbound), Target::Host),
    CUT_FROM_HOME,
    // Each round loses between 5 percent and this share.
    (LosePackets(40), Target::Host),
    (FillDisk, Target::Machine),
    (Restart, Target::Node),
];

/// These leave a machine working. Each round of a slow disk has between 100 ms and this delay.
const SLOW: [Kind; 2] = [(SlowDisk(700), Target::Machine), (BlockLog, Target::Node)];

const WITH_BALANCERS: &[Kind] = &[
    (Restart, Target::Balancer),
    (Freeze, Target::Balancer),
    (Cut, Target::Dns),
];
const WITHOUT_BALANCERS: &[Kind] = &[(Blackhole(Inbound), Target::HubPort)];

/// The stages that every campaign starts with, those that only one with balancers has, and those that it ends with.
const FIRST_STAGES: &[Stage] = &[
    Stage::KillHubAndThirdRegion,
    Stage::AtHome(&[ISOLATE], Schedule::Lasting),
    Stage::AtHome(&[(FillDisk, Target::Machine)], Schedule::Lasting),
    Stage::AtStandby(SLOW[0]),
    Stage::AtStandby(SLOW[1]),
    Stage::CompactDuringCopies,
];
const BALANCER_STAGES: &[Stage] = &[
    Stage::AtHome(&[(Freeze, Target::Balancer)], Schedule::Staggered),
    Stage::AtHome(
        &[(Cut, Target::Dns), (Restart, Target::Balancer)],
        Schedule::Lasting,
    ),
    Stage::AtHome(&[(Cut, Target::Dns), KILL], Schedule::Lasting),
];
const LAST_STAGES: &[Stage] = &[
    Stage::RandomUntil(0.6),
    Stage::LoseSeat,
    Stage::RandomUntil(0.75),
    Stage::LoseHomeAndArbiter,
    Stage::ReturnLostMachines,
    Stage::RandomUntil(1.0),
    Stage::CompareMembers,
    Stage::AtHome(&[KILL], Schedule::ForGood),
];

/// A fault can last longer than a standby waits for the home, so that faults also end just before and during a takeover.
const HOLD_MS: Range<u64> = 1_500..15_000;

/// The hostile client sends fewer requests than in the benchmark, because 17 servers share the machine.
const HOSTILE_DIVISOR: usize = 16;
const HOSTILE_TIME: Duration = Duration::from_secs(10);

const BALLAST_WRITES: usize = 8;

/// Shorter than a copy of the data takes.
const COPY_COMPACTION_INTERVAL: Duration = Duration::from_secs(2);

const REQUIRED_OPERATIONS: [&str; 14] = [
    "etcd registers, completed",
    "Consul registers, completed",
    "ZooKeeper registers, completed",
    "Nacos swaps and registrations",
    "acknowledged inserts",
    "changed users",
    "compactions",
    "expiries",
    "large deletes and revocations",
    "local reads",
    "locks",
    "paged lists",
    "undos",
    "watch events",
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a release build: run `cargo xtask campaign faults`"]
async fn installation_survives_every_fault() -> Result<()> {
    let _exclusive = crate::EXCLUSIVE.lock().await;
    ensure!(
        linearize::can_check()?,
        "install Go, and run `cargo xtask setup`"
    );
    Slowdown::check_support().context("install strace")?;
    let Some(network) = super::isolate("sites::faults::installation_survives_every_fault")? else {
        return Ok(());
    };
    let dir = tempfile::tempdir()?;
    let deployment = if has_bucket() {
        let server = s3::Server::start_in_region(&release::seaweedfs()?, "ap", dir.path()).await?;
        let mut deployment =
            Deployment::init(network, &["--arbiter", &server.url("arbiter")]).await?;
        deployment.bucket = Some(server);
        deployment
    } else {
        Deployment::init(network, &[]).await?
    };
    Runner::new(deployment).run(Faults::start).await
}

/// A part of the campaign.
#[derive(Clone, Copy, Debug)]
enum Stage {
    KillHubAndThirdRegion,
    /// One round, whose faults strike the home's whole region.
    AtHome(&'static [Kind], Schedule),
    /// One round, whose fault strikes the whole region of the standby in sync before the home is lost.
    AtStandby(Kind),
    /// That standby and a gateway return from an outage while the home is compacted again and again.
    CompactDuringCopies,
    /// Random rounds, until this share of a timed campaign has passed.
    RandomUntil(f64),
    /// Loses the home's machine with the seat at the arbiter, unless that is its only machine.
    LoseSeat,
    LoseHomeAndArbiter,
    /// Those machines return between two rounds, because they may serve until they receive news of the recovery.
    ReturnLostMachines,
    CompareMembers,
}

/// When a round's faults begin and end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Schedule {
    /// They begin together, and last until the other machines have shown what is promised.
    Lasting,
    /// The same, but the machines stay dead, and an operator acts if one is needed.
    ForGood,
    /// They begin and end at random times.
    Staggered,
    /// The same, and the first interrupts a switchover.
    DuringSwitchover,
    /// They begin together. If the verdict then promises a failover without loss, the home's region is killed.
    BeforeLossOfHome,
}

struct Faults {
    workload: Workload,
    operator: Option<Operator>,
    stages: VecDeque<Stage>,
    deck: Deck<Kind>,
    /// The machines that were lost before [`Stage::LoseHomeAndArbiter`], and do not return.
    lost_earlier: BTreeSet<usize>,
    /// The count of local reads at the start of the round.
    local_reads: usize,
}

impl Preset<Deployment> for Faults {
    type Plan = Schedule;

    async fn next_round(&mut self, runner: &mut Runner) -> Result<Option<Round<Schedule>>> {
        while let Some(stage) = self.stages.pop_front() {
            let Some((faults, schedule)) = self.enter(stage, runner).await? else {
                continue;
            };
            let roles = &self.workload.roles;
            let name = format!(
                "{schedule:?}, hub {}, epoch {}, seats {}",
                runner.world.machine(roles.hub).id,
                roles.epoch,
                runner.world.ids(&roles.seats).join(" ")
            );
            let round = Round::new(name, faults, schedule);
            return Ok(Some(match schedule {
                Schedule::Lasting | Schedule::BeforeLossOfHome => round,
                Schedule::ForGood => round.ending(End::Never),
                Schedule::Staggered | Schedule::DuringSwitchover => round.holding(HOLD_MS),
            }));
        }
        Ok(None)
    }

    async fn before_faults(&mut self, runner: &mut Runner, round: &Round<Schedule>) -> Result<()> {
        let number = runner.summary.rounds;
        if number % 4 == 2 {
            self.set_local_reads(runner, number % 8 == 2).await?;
        }
        self.local_reads = count_local_reads(&runner.world).await?;
        let gateway = runner.rng.choice(runner.world.gateways());
        let gateway = gateway.context("no gateway")?;
        self.workload.start_clients(runner, number, gateway).await?;
        self.operator = Some(Operator::start(&runner.world, gateway, number)?);
        runner.hold(400..4_000).await;
        // The promises hold for an installation that is protected when the faults begin.
        let epoch = self.workload.roles.epoch;
        self.workload.roles = runner.world.settle().await?;
        if self.workload.roles.epoch != epoch {
            runner.report("the home moved without a fault").await?;
        }
        self.attack(runner)?;
        if round.plan == Schedule::DuringSwitchover {
            runner.note("  starting a switchover");
            let time = Duration::from_millis(runner.rng.u64(100..1_000));
            let successor = &self.workload.roles.successor;
            // The hub continues without the command.
            let _ = timeout(time, self.request_switchover(&runner.world, successor)).await;
        }
        Ok(())
    }

    async fn after_fault(&mut self, runner: &mut Runner, fault: &Fault) -> Result<()> {
        if fault.action == FillDisk {
            // etcd reuses free pages, so small writes would succeed for a long time.
            let client = runner.world.ports[self.workload.roles.hub].root()?;
            for n in 0..BALLAST_WRITES {
                let write = timeout(Duration::from_secs(2), requests::write_large(&client, n));
                if !matches!(write.await, Ok(Ok(_))) {
                    break;
                }
            }
        }
        Ok(())
    }

    async fn during_faults(&mut self, runner: &mut Runner, round: &Round<Schedule>) -> Result<()> {
        if matches!(round.plan, Schedule::Staggered | Schedule::DuringSwitchover) {
            return Ok(());
        }
        if round.plan == Schedule::BeforeLossOfHome {
            runner.hold(HOLD_MS).await;
            return progress::test_promise(runner).await;
        }
        let mut available = runner.world.alive(|_| true);
        for fault in &round.faults {
            available.retain(|n| !unavailable(fault).contains(n));
        }
        let world = &runner.world;
        let roles = &self.workload.roles;
        let is_bucket_down = round
            .faults
            .iter()
            .any(|fault| fault.target == Target::Bucket);
        let mut cut_off = round.faults.iter().filter(|fault| !fault.peers.is_empty());
        // Unlike a witness, a bucket gives the standby no other path to the home.
        if world.bucket.is_some()
            && cut_off.any(|fault| fault.indexes == world.region(&roles.successor))
        {
            available.retain(|n| world.machine(*n).region != roles.successor);
        }
        let outcome = progress::predict(
            world,
            roles,
            &available,
            world.bucket.is_some() && !is_bucket_down,
        );
        runner.note(format!("  expecting {outcome:?}"));
        let results = &mut runner.summary.results;
        results.add(format!("expected {outcome:?}"), 1);
        available.retain(|n| runner.world.machine(*n).role != Role::Witness);
        match outcome {
            Outcome::HomeStays | Outcome::MayFailOver => {
                let result = self.expect_service(runner, outcome, &available).await;
                runner
                    .check(result.context("while the faults last"))
                    .await?;
            }
            Outcome::NeedsOperator if round.plan == Schedule::ForGood => {
                progress::follow_advice(runner, runner.world.machine(available[0])).await?;
                progress::wait_for_service(&runner.world, &available).await?;
            }
            Outcome::NeedsOperator => runner.hold(HOLD_MS).await,
        }
        Ok(())
    }

    async fn after_healing(&mut self, runner: &mut Runner, round: &Round<Schedule>) -> Result<()> {
        self.workload.settle(runner).await?;
        if runner.summary.rounds % 3 == 1 && round.plan != Schedule::ForGood {
            let roles = self.workload.roles.clone();
            for to in [roles.successor, roles.home] {
                self.switch_over(runner, &to).await?;
            }
        }
        // A gateway that was restarted counts from zero.
        let total = count_local_reads(&runner.world).await?;
        let local_reads = total.saturating_sub(self.local_reads);
        runner.summary.operations.add("local reads", local_reads);
        let operator = self.operator.take().context("no operator works")?;
        let undos = operator.check(&runner.world).await;
        let undos = undos.map(|count| runner.summary.operations.add("undos", count));
        runner.check(undos).await?;
        self.workload.check_clients(runner).await
    }

    async fn finish(self, runner: &mut Runner) -> Result<()> {
        runner.require_operations(&REQUIRED_OPERATIONS)
    }
}

impl Faults {
    async fn start(runner: &mut Runner) -> Result<Self> {
        let (stages, kinds) = match runner.world.balancers {
            Some(_) => (BALANCER_STAGES, WITH_BALANCERS),
            None => (&[][..], WITHOUT_BALANCERS),
        };
        Ok(Self {
            workload: Workload::start(runner).await?,
            operator: None,
            stages: [FIRST_STAGES, stages, LAST_STAGES].concat().into(),
            deck: Deck::new([&COMPLETE, &COMPLETE, &PARTIAL[..], &SLOW, kinds].concat()),
            lost_earlier: BTreeSet::new(),
            local_reads: 0,
        })
    }

    /// Returns the next round of `stage`, or performs a stage that has no round.
    async fn enter(
        &mut self,
        stage: Stage,
        runner: &mut Runner,
    ) -> Result<Option<(Vec<Fault>, Schedule)>> {
        let roles = self.workload.roles.clone();
        let mut home = runner.world.region(&roles.home);
        // This is the witness, or the site that is neither the home nor in sync.
        let third_region = runner.world.alive(|machine| {
            machine.role != Role::Gateway
                && machine.region != roles.home
                && machine.region != roles.successor
        });
        let kill = |machines| Fault::new(Kill, Target::Machine, machines);
        let lose_third_region = match runner.world.bucket {
            Some(_) => freeze_bucket(),
            None => kill(third_region),
        };
        Ok(match stage {
            Stage::KillHubAndThirdRegion => {
                let faults = vec![kill(vec![roles.hub]), lose_third_region];
                Some((faults, Schedule::Lasting))
            }
            Stage::AtHome(kinds, schedule) => {
                let aim = |kind: &Kind| self.aim(runner, *kind, home.clone());
                Some((kinds.iter().map(aim).collect(), schedule))
            }
            Stage::AtStandby(kind) => {
                let standby = runner.world.region(&roles.successor);
                let fault = self.aim(runner, kind, standby);
                Some((vec![fault], Schedule::BeforeLossOfHome))
            }
            Stage::CompactDuringCopies => {
                let mut machines = runner.world.region(&roles.successor);
                machines.extend(runner.world.alive(|machine| machine.role == Role::Gateway));
                self.compact_during_copies(runner, &kill(machines)).await?;
                None
            }
            Stage::RandomUntil(share) => {
                let end = runner.campaign.at_most(Duration::MAX);
                if !runner.campaign.is_timed() || runner.elapsed() >= end.mul_f64(share) {
                    return Ok(None);
                }
                self.stages.push_front(stage);
                Some(self.random_round(runner))
            }
            Stage::LoseSeat if home.len() == 1 || roles.seats.is_empty() => None,
            Stage::LoseSeat => {
                home.retain(|n| roles.seats.contains(n));
                Some((vec![kill(home)], Schedule::ForGood))
            }
            Stage::LoseHomeAndArbiter => {
                self.lost_earlier.clone_from(&runner.world.lost);
                Some((vec![kill(home), lose_third_region], Schedule::ForGood))
            }
            Stage::ReturnLostMachines => {
                let returning = &runner.world.lost - &self.lost_earlier;
                runner.world.lost.clone_from(&self.lost_earlier);
                runner.undo(&kill(Vec::from_iter(returning))).await?;
                self.workload.settle(runner).await?;
                None
            }
            Stage::CompareMembers => {
                runner.note("comparing all data of all members");
                let revision = runner.world.write(roles.hub, "local/probe").await?;
                let compared = requests::compare_members(&runner.world, revision).await;
                runner.check(compared).await?;
                None
            }
        })
    }

    fn random_round(&mut self, runner: &mut Runner) -> (Vec<Fault>, Schedule) {
        let kind = self.deck.draw(&mut runner.rng);
        let roles = &self.workload.roles;
        let candidates = if kind == CUT_FROM_HOME {
            runner.world.alive(|machine| machine.region != roles.home)
        } else if runner.rng.bool() {
            vec![roles.hub]
        } else {
            runner.world.members()
        };
        let mut faults = vec![self.random_fault(runner, kind, &candidates)];
        let schedule = match runner.rng.u8(..6) {
            0 => Schedule::DuringSwitchover,
            _ if SLOW.contains(&kind) => Schedule::BeforeLossOfHome,
            2.. if matches!(kind.0, LosePackets(_)) => Schedule::BeforeLossOfHome,
            2.. if is_predictable(kind) => Schedule::Lasting,
            _ => Schedule::Staggered,
        };
        if COMPLETE.contains(&kind) || schedule == Schedule::Staggered {
            let all = runner.world.alive(|_| true);
            for _ in 0..runner.rng.u8(..3) {
                let kind = COMPLETE[runner.rng.usize(..COMPLETE.len())];
                faults.push(self.random_fault(runner, kind, &all));
            }
            if runner.world.bucket.is_some() && runner.rng.u8(..3) == 0 {
                faults.push(freeze_bucket());
            }
        }
        (faults, schedule)
    }

    /// Strikes one of `candidates`, or as often its whole region.
    fn random_fault(&self, runner: &mut Runner, kind: Kind, candidates: &[usize]) -> Fault {
        let machine = candidates[runner.rng.usize(..candidates.len())];
        let is_regional = matches!(kind.1, Target::Region | Target::Balancer | Target::Dns);
        let machines = if runner.rng.bool() || is_regional {
            runner.world.region(&runner.world.machine(machine).region)
        } else {
            vec![machine]
        };
        self.aim(runner, kind, machines)
    }

    /// Returns the fault of this kind on `machines`.
    fn aim(&self, runner: &mut Runner, kind: Kind, machines: Vec<usize>) -> Fault {
        let world = &runner.world;
        let mut fault = Fault::new(kind.0, kind.1, machines);
        if kind == CUT_FROM_HOME {
            return fault.towards(world.region(&self.workload.roles.home));
        }
        // A balancer that is not cut off with its region keeps accepting connections, so both cases occur.
        let region = world.region(&world.machine(fault.indexes[0]).region);
        if fault.target == Target::Host && fault.indexes == region && runner.rng.bool() {
            fault.target = Target::Region;
        }
        fault.action = match fault.action {
            LosePackets(percent_max) => LosePackets(runner.rng.u8(5..=percent_max)),
            SlowDisk(ms_max) => SlowDisk(runner.rng.u16(100..=ms_max)),
            action => action,
        };
        fault
    }

    /// Runs between two rounds, because the checks of a round need its history.
    async fn compact_during_copies(&mut self, runner: &mut Runner, outage: &Fault) -> Result<()> {
        runner.note("compacting during copies");
        let client = runner.world.ports[self.workload.roles.hub].root()?;
        let compact = async || {
            let revision = requests::write_large(&client, 0).await?;
            anyhow::Ok(client.compact_at(revision).await?)
        };
        runner.inject(outage).await?;
        poll("the home is compacted", &compact).await?;
        runner.undo(outage).await?;
        let compacting = async {
            loop {
                sleep(COPY_COMPACTION_INTERVAL).await;
                // Writes wait for a moment when the standby returns.
                let _ = timeout(COPY_COMPACTION_INTERVAL, compact()).await;
            }
        };
        tokio::select! {
            settled = self.workload.settle(runner) => settled,
            never = compacting => never,
        }
    }

    /// Checks that `gateways` serve without an operator.
    async fn expect_service(
        &self,
        runner: &mut Runner,
        outcome: Outcome,
        gateways: &[usize],
    ) -> Result<()> {
        let started = runner.elapsed();
        let delay = Duration::from_millis(runner.rng.u64(HOLD_MS.end / 3..HOLD_MS.end));
        let world = &runner.world;
        let observer = world.machine(*gateways.last().context("no gateway")?);
        let service = async {
            progress::wait_for_service(world, gateways).await?;
            let time = runner.elapsed() - started;
            runner.note(format!("  all others serve after {time:.1?}"));
            // Some faults take effect late, such as a full disk or a lease that can no longer be renewed.
            sleep(delay.saturating_sub(time)).await;
            progress::wait_for_service(world, gateways).await
        };
        let epoch = tokio::select! {
            result = service => result?,
            result = progress::forbid_advice(observer) => result?,
        };
        let roles = &self.workload.roles;
        ensure!(
            outcome != Outcome::HomeStays || epoch == roles.epoch,
            "the home moved (epoch {epoch}), although {} had what it needs",
            roles.home
        );
        Ok(())
    }

    /// Turns local reads on or off for the keys of all rounds.
    async fn set_local_reads(&self, runner: &Runner, is_on: bool) -> Result<()> {
        let prefixes = format!("local_reads.prefixes=round/,local/,{CONSUL_PREFIX}round/");
        let args: &[&str] = if is_on {
            &["config", "set", &prefixes]
        } else {
            &["config", "unset", "local_reads"]
        };
        runner.note(format!("  {}", args.join(" ")));
        let hub = runner.world.machine(self.workload.roles.hub);
        poll("local reads are set", || hub.run(args)).await?;
        Ok(())
    }

    /// Runs the hostile client at any machine, for [`HOSTILE_TIME`].
    fn attack(&mut self, runner: &mut Runner) -> Result<()> {
        // Without a quota, these would fill the disks with history that the checks need.
        let too_large = [
            "large-writes",
            "zookeeper-writes",
            "nacos-batches",
            "watches",
        ];
        let mut attacks = hostile::attacks();
        attacks.retain(|attack| !too_large.contains(&attack.name));
        attacks.retain(|attack| attack.protocol != Protocol::Join);
        // The workload's `delete_many` does that in every round.
        attacks.retain(|attack| attack.name != "leased-puts");
        let mut attack = runner.rng.choice(attacks).context("no attack")?;
        let victim = runner.rng.choice(runner.world.gateways());
        let victim = victim.context("no gateway")?;
        let id = &runner.world.machine(victim).id;
        runner.note(format!("  attacking {id} with {}", attack.name));
        runner.summary.operations.add("attacks", 1);
        for count in [&mut attack.connections, &mut attack.in_flight] {
            *count = count.div_ceil(HOSTILE_DIVISOR);
        }
        let attacker = attack.start(runner.world.ports[victim].hostile.clone())?;
        self.workload.tasks.spawn(async move {
            sleep(HOSTILE_TIME).await;
            drop(attacker);
        });
        Ok(())
    }

    async fn switch_over(&mut self, runner: &mut Runner, to: &str) -> Result<()> {
        runner.note(format!("  switchover to {to}"));
        let hub = runner.world.machine(self.workload.roles.hub);
        poll("a switchover succeeds", || async {
            if hub.overview().await?["home"] != to {
                let result = self.request_switchover(&runner.world, to).await;
                result.inspect_err(|error| runner.note(format!("  {error:#}")))?;
            }
            Ok(())
        })
        .await?;
        runner.summary.results.add("switchovers between faults", 1);
        self.workload.roles = runner.world.settle().await.context("after a switchover")?;
        if self.workload.roles.home != to {
            let violation = "the home moved again after a switchover";
            runner.report(violation).await?;
        }
        Ok(())
    }

    async fn request_switchover(&self, world: &Deployment, to: &str) -> Result<String> {
        // A hub that was frozen may send a write after its successor took over, which counts that as a direct write.
        let args = ["move", "switchover", "--to", to, "--allow-direct-writes"];
        world.machine(self.workload.roles.hub).run(&args).await
    }
}

fn freeze_bucket() -> Fault {
    Fault::new(Freeze, Target::Bucket, [0])
}

/// Returns whether the fault leaves it clear which machines reach each other.
fn is_predictable(kind: Kind) -> bool {
    // A home that reaches the arbiter keeps its lease, even if it serves only its own region.
    !matches!(kind, (LosePackets(_), _) | (Freeze, Target::Balancer))
}

/// Returns the machines that the installation cannot count on during `fault`.
fn unavailable(fault: &Fault) -> &[usize] {
    match (fault.action, fault.target) {
        (Restart, Target::Node) => &fault.indexes[..1],
        (_, Target::Bucket) => &[],
        // In these cases another path remains.
        (Restart, Target::Balancer) | (_, Target::HubPort | Target::Dns) => &[],
        _ if !fault.peers.is_empty() => &[],
        _ => &fault.indexes,
    }
}

/// Returns the count of the machine that is only a gateway.
async fn count_local_reads(world: &Deployment) -> Result<usize> {
    let admin = world.machine(world.ports.len() - 1).admin();
    Ok(plain_http::metric(admin, "meridian_local_reads_total").await? as usize)
}
