//! `cargo xtask campaign faults`: an installation from `init` and `join` stays consistent, works while faults last, and protects
//! itself again after them.
//!
//! `docs/testing.md` describes the rounds and the checks.

mod clients;
mod disk;
mod expiry;
mod fault;
mod machines;
mod nacos;
mod progress;
mod requests;
mod restore;
mod users;
mod world;

use std::{
    fs,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Context, Result, ensure};
use meridian_tests::{
    campaign::Campaign,
    hostile::{self, Attacker, Protocol},
    installation::{Network, Role},
    leased::LeasedKeys,
    linearize, plain_http,
    wait::poll,
};
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use clients::{CONSUL_PREFIX, Clients, Counts, count};
use fault::{Fault, Kind};
use progress::Outcome;
use requests::{Compactor, Size};
use users::Administrator;
use world::{Roles, World};

const ROUND_TRIP: Duration = Duration::from_millis(40);

/// Longer than a standby waits for the home, so that faults also end just before and during a takeover.
const HOLD_MS_MAX: u64 = 15_000;

/// The hostile client has less data and fewer requests than in the benchmark, because 17 servers share the machine.
const KEYS_PER_HOSTILE_KEY: usize = 100;
const HOSTILE_DIVISOR: usize = 16;
const HOSTILE_TIME: Duration = Duration::from_secs(10);

/// A campaign in which one of these never succeeded shows nothing about it.
const REQUIRED: [&str; 13] = [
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
    "watch events",
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a release build: run `cargo xtask campaign faults`"]
async fn installation_survives_every_fault() -> Result<()> {
    const NAME: &str = "sites::installation_survives_every_fault";
    let _exclusive = crate::EXCLUSIVE.lock().await;
    let campaign = Campaign::from_env();
    Network::check_support().context("install iproute2, and run as root")?;
    ensure!(
        linearize::can_check()?,
        "install Go, and run `cargo xtask setup`"
    );
    let Some(network) = Network::isolate_test(NAME, ROUND_TRIP, campaign.seed)? else {
        return Ok(());
    };
    let size = Size::from_env();
    let mut world = World::init(network, size, &[]).await?;
    let logs = world.machine(0).dir.with_file_name("*.log");
    log(&format!(
        "seed {}, {size:?}, logs in {}",
        campaign.seed,
        logs.display()
    ));
    let mut summary = Summary::default();
    let run = async {
        let run = Run::start(&mut world, &mut summary, campaign).await;
        run.context("the set-up failed")?.rounds().await
    };
    if let Err(error) = run.await {
        summary
            .report(
                &mut world,
                &format!("the campaign cannot continue: {error:#}"),
            )
            .await?;
    }
    summary.print();
    world.save_logs()?;
    ensure!(
        summary.violations.is_empty(),
        "seed {} found violations. The logs, the histories and the status at each violation are in {}",
        campaign.seed,
        world.dir.path().display()
    );
    for label in REQUIRED {
        ensure!(
            summary.operations.get(label) > Some(&0),
            "inconclusive: no {label}"
        );
    }
    Ok(())
}

#[derive(Default)]
struct Summary {
    rounds: usize,
    operations: Counts,
    faults: Counts,
    results: Counts,
    violations: Vec<String>,
}

impl Summary {
    async fn report(&mut self, world: &mut World, violation: &str) -> Result<()> {
        let name = format!("violation-{}", self.violations.len() + 1);
        let text = format!("{name} in round {}, {}: {violation}", self.rounds, load());
        log(&format!("  {text}"));
        self.violations.push(text);
        world.save_status(&name).await
    }

    fn print(&self) {
        println!("\n{} rounds", self.rounds);
        for (title, counts) in [
            ("operations", &self.operations),
            ("faults", &self.faults),
            ("results", &self.results),
        ] {
            println!("{title}:");
            for (label, n) in counts {
                println!("{n:>9}  {label}");
            }
        }
        println!("violations: {}", self.violations.len());
        for violation in &self.violations {
            println!("  {violation}");
        }
    }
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
}

struct Run<'a> {
    world: &'a mut World,
    summary: &'a mut Summary,
    campaign: Campaign,
    roles: Roles,
    leased: LeasedKeys,
    compactor: Arc<Compactor>,
    /// The kinds that get a round before any is repeated.
    deck: Vec<Kind>,
    rng: fastrand::Rng,
    tasks: JoinSet<()>,
}

impl<'a> Run<'a> {
    async fn start(
        world: &'a mut World,
        summary: &'a mut Summary,
        campaign: Campaign,
    ) -> Result<Self> {
        world.grow().await?;
        log("all machines have joined");
        let hub = world.settle().await?.hub;
        log(&format!("writing the data, {}", load()));
        let size = world.size;
        let keys = size.keys / KEYS_PER_HOSTILE_KEY;
        for protocol in [
            Protocol::Etcd,
            Protocol::Consul,
            Protocol::ZooKeeper,
            Protocol::Nacos,
        ] {
            let filled = world.ports[hub].hostile.fill(protocol, keys).await;
            filled.with_context(|| format!("cannot write with {protocol:?}"))?;
        }
        requests::fill(&world.ports[hub].root()?, size).await?;
        let remote = [world.ports.last().context("no gateway")?.root()?];
        let leased = LeasedKeys::start(&remote, size.keys / 2, size.sessions).await?;
        let compactor = Arc::<Compactor>::default();
        Ok(Self {
            roles: world.settle().await?,
            tasks: JoinSet::from_iter([compactor.clone().run(remote[0].clone())]),
            world,
            summary,
            campaign,
            leased,
            compactor,
            deck: Vec::new(),
            rng: fastrand::Rng::with_seed(campaign.seed),
        })
    }

    /// Runs the rounds that every campaign has. A timed one fills the time between them with random rounds.
    async fn rounds(&mut self) -> Result<()> {
        let started = Instant::now();
        let faults = [
            Fault::new(Kind::Kill, [self.roles.hub]),
            Fault::new(Kind::Kill, self.third_region()),
        ];
        self.round(&faults, Schedule::Lasting).await?;
        for kind in [Kind::Isolate, Kind::FullDisk] {
            self.round(&[self.at_home(kind)], Schedule::Lasting).await?;
        }
        if self.world.balancers.is_some() {
            let stall = self.at_home(Kind::FreezeBalancer);
            self.round(&[stall], Schedule::Staggered).await?;
            for kind in [Kind::RestartBalancer, Kind::Kill] {
                let faults = [Kind::FailDns, kind].map(|kind| self.at_home(kind));
                self.round(&faults, Schedule::Lasting).await?;
            }
        }
        self.random_rounds(started, 0.6).await?;
        self.lose_a_seat().await?;
        self.random_rounds(started, 0.75).await?;
        self.recover().await?;
        self.random_rounds(started, 1.0).await?;

        log("comparing all data of all members");
        let revision = self.world.write(self.roles.hub, "local/probe").await?;
        let compared = requests::compare_members(self.world, revision).await;
        self.check(compared).await?;
        self.round(&[self.at_home(Kind::Kill)], Schedule::ForGood)
            .await?;
        log(&format!("the rounds took {:.0?}", started.elapsed()));
        Ok(())
    }

    /// Loses the home's machine with the seat at the arbiter, unless it is the only one.
    async fn lose_a_seat(&mut self) -> Result<()> {
        let mut home = self.world.region(&self.roles.home);
        if home.len() == 1 {
            return Ok(());
        }
        home.retain(|n| self.roles.seats.contains(n));
        self.round(&[Fault::new(Kind::Kill, home)], Schedule::ForGood)
            .await
    }

    /// Loses the home and the arbiter. They return between two rounds, because they may serve until they hear of the recovery.
    async fn recover(&mut self) -> Result<()> {
        let lost = self.world.lost.clone();
        let faults = [
            self.at_home(Kind::Kill),
            Fault::new(Kind::Kill, self.third_region()),
        ];
        self.round(&faults, Schedule::ForGood).await?;
        log("the machines that were left out return");
        self.world.lost = lost;
        self.heal().await
    }

    /// Runs until this share of the campaign's time has passed.
    async fn random_rounds(&mut self, started: Instant, share: f64) -> Result<()> {
        while self.campaign.is_timed()
            && started.elapsed() < self.campaign.at_most(Duration::MAX).mul_f64(share)
        {
            if self.deck.is_empty() {
                self.deck = [&Kind::COMPLETE.repeat(2)[..], &Kind::PARTIAL].concat();
                self.deck.extend(Kind::of_network(self.world));
            }
            let kind = self.deck.swap_remove(self.rng.usize(..self.deck.len()));
            let candidates = match kind {
                Kind::CutFromHome => self.world.alive(|one| one.region != self.roles.home),
                _ if self.rng.bool() => vec![self.roles.hub],
                _ => self.world.members(),
            };
            let mut faults = vec![Fault::random(kind, &candidates, self.world, &mut self.rng)];
            let schedule = match self.rng.u8(..6) {
                0 => Schedule::DuringSwitchover,
                2.. if faults[0].is_predictable() => Schedule::Lasting,
                _ => Schedule::Staggered,
            };
            if Kind::COMPLETE.contains(&kind) || schedule == Schedule::Staggered {
                let all = self.world.alive(|_| true);
                for _ in 0..self.rng.u8(..3) {
                    let kind = Kind::COMPLETE[self.rng.usize(..Kind::COMPLETE.len())];
                    faults.push(Fault::random(kind, &all, self.world, &mut self.rng));
                }
            }
            self.round(&faults, schedule).await?;
        }
        Ok(())
    }

    async fn round(&mut self, faults: &[Fault], schedule: Schedule) -> Result<()> {
        self.summary.rounds += 1;
        let round = self.summary.rounds;
        log(&format!(
            "round {round}, {schedule:?}: hub {}, epoch {}, seats {}, {}",
            self.world.machine(self.roles.hub).id,
            self.roles.epoch,
            self.world.ids(&self.roles.seats).join(" "),
            load()
        ));
        if round % 4 == 2 {
            self.set_local_reads(round % 8 == 2).await?;
        }
        let local_reads = self.local_reads().await?;
        let clients = Clients::start(self.world, self.roles.hub, round, &mut self.rng).await?;
        self.compactor
            .revision
            .store(clients.compactable(), Relaxed);
        let machine = self
            .rng
            .choice(self.world.gateways())
            .context("no gateway")?;
        let administrator = Administrator::start(self.world, &self.roles, machine, round).await?;
        self.hold(4_000).await;
        // The promises hold for an installation that is protected when the faults begin.
        let epoch = self.roles.epoch;
        self.roles = self.world.settle().await?;
        if self.roles.epoch != epoch {
            self.summary
                .report(self.world, "the home moved without a fault")
                .await?;
        }
        let attacker = self.attack()?;
        self.tasks.spawn(async move {
            sleep(HOSTILE_TIME).await;
            drop(attacker);
        });
        self.strike(faults, schedule).await?;
        self.heal().await?;
        if round % 3 == 1 && schedule != Schedule::ForGood {
            for to in [self.roles.successor.clone(), self.roles.home.clone()] {
                self.switch_over(&to).await?;
            }
        }
        // A gateway that was restarted counts from zero.
        let local_reads = self.local_reads().await?.saturating_sub(local_reads);
        count(&mut self.summary.operations, "local reads", local_reads);
        self.check_round(clients, administrator).await
    }

    async fn strike(&mut self, faults: &[Fault], schedule: Schedule) -> Result<()> {
        if schedule == Schedule::DuringSwitchover {
            log("  starting a switchover");
            let time = Duration::from_millis(self.rng.u64(100..1_000));
            // The hub continues without the command.
            let _ = timeout(time, self.request_switchover(&self.roles.successor)).await;
        }
        let is_lasting = matches!(schedule, Schedule::Lasting | Schedule::ForGood);
        let mut available = self.world.alive(|_| true);
        for fault in faults {
            let Fault { kind, machines } = fault;
            log(&format!(
                "  {kind:?}: {}",
                self.world.ids(machines).join(" ")
            ));
            let scope = if machines.len() == 1 {
                "machine"
            } else {
                "region"
            };
            count(&mut self.summary.faults, format!("{kind:?}, {scope}"), 1);
            fault.inject(self.world, &self.roles, &mut self.rng).await?;
            available.retain(|n| !fault.unavailable().contains(n));
            if schedule == Schedule::ForGood {
                self.world.lost.extend(machines);
            }
            if !is_lasting {
                self.hold(HOLD_MS_MAX).await;
            }
        }
        if is_lasting {
            let outcome = progress::predict(self.world, &self.roles, &available);
            log(&format!("  expecting {outcome:?}"));
            count(
                &mut self.summary.results,
                format!("expected {outcome:?}"),
                1,
            );
            available.retain(|n| self.world.machine(*n).role != Role::Witness);
            match outcome {
                Outcome::HomeStays | Outcome::MayFailOver => {
                    let result = self.expect_service(outcome, &available).await;
                    self.check(result.context("while the faults last")).await?;
                }
                Outcome::NeedsOperator if schedule == Schedule::ForGood => {
                    progress::follow_advice(self.world, self.world.machine(available[0])).await?;
                    progress::wait_for_service(self.world, &available).await?;
                }
                Outcome::NeedsOperator => self.hold(HOLD_MS_MAX).await,
            }
        }
        Ok(())
    }

    /// Checks that `gateways` serve without an operator.
    async fn expect_service(&mut self, outcome: Outcome, gateways: &[usize]) -> Result<()> {
        let started = Instant::now();
        let delay = Duration::from_millis(self.rng.u64(HOLD_MS_MAX / 3..HOLD_MS_MAX));
        let observer = self.world.machine(*gateways.last().context("no gateway")?);
        let service = async {
            progress::wait_for_service(self.world, gateways).await?;
            log(&format!(
                "  all others serve after {:.1?}",
                started.elapsed()
            ));
            // Some faults take effect late, such as a full disk or a lease that can no longer be renewed.
            sleep(delay.saturating_sub(started.elapsed())).await;
            progress::wait_for_service(self.world, gateways).await
        };
        let epoch = tokio::select! {
            result = service => result?,
            result = progress::forbid_advice(observer) => result?,
        };
        ensure!(
            outcome != Outcome::HomeStays || epoch == self.roles.epoch,
            "the home moved (epoch {epoch}), although {} had what it needs",
            self.roles.home
        );
        Ok(())
    }

    async fn heal(&mut self) -> Result<()> {
        let started = Instant::now();
        log("  healing");
        self.world.heal()?;
        let roles = self.world.settle().await?;
        let has_moved = roles.epoch != self.roles.epoch;
        count(
            &mut self.summary.results,
            "moves during faults",
            has_moved.into(),
        );
        log(&format!(
            "  settled after {:.1?}, home {}",
            started.elapsed(),
            roles.home
        ));
        self.roles = roles;
        Ok(())
    }

    async fn check_round(&mut self, clients: Clients, administrator: Administrator) -> Result<()> {
        log("  checking");
        let operations = &mut self.summary.operations;
        count(
            operations,
            "compactions",
            self.compactor.compactions.swap(0, Relaxed),
        );
        let (violations, users) = tokio::join!(
            clients.check(self.world, self.roles.hub, operations),
            administrator.check(self.world, &self.roles)
        );
        for violation in violations? {
            self.summary.report(self.world, &violation).await?;
        }
        let users = users.map(|n| count(&mut self.summary.operations, "changed users", n));
        self.check(users).await?;
        let root = self.world.ports[self.roles.hub].root()?;
        let expired = poll("the leased keys are intact", || self.leased.check(&root)).await?;
        log(&format!("  {expired} sessions have expired so far"));
        self.summary
            .results
            .insert("sessions that were not renewed in time".to_owned(), expired);
        let opened = self
            .leased
            .open_sessions(&root, self.world.size.sessions)
            .await;
        opened.context("cannot replace the expired sessions")
    }

    /// Reports an error as a violation, after which the campaign continues.
    async fn check(&mut self, result: Result<()>) -> Result<()> {
        match result {
            Ok(()) => Ok(()),
            Err(error) => self.summary.report(self.world, &format!("{error:#}")).await,
        }
    }

    /// Turns local reads on or off for the keys of all rounds.
    async fn set_local_reads(&self, is_on: bool) -> Result<()> {
        let prefixes = format!("local_reads.prefixes=round/,local/,{CONSUL_PREFIX}round/");
        let args: &[&str] = if is_on {
            &["config", "set", &prefixes]
        } else {
            &["config", "unset", "local_reads"]
        };
        log(&format!("  {}", args.join(" ")));
        let hub = self.world.machine(self.roles.hub);
        poll("local reads are set", || hub.run(args))
            .await
            .map(drop)
    }

    /// Returns the count of the machine that is only a gateway.
    async fn local_reads(&self) -> Result<usize> {
        let admin = self.world.machine(self.world.ports.len() - 1).admin();
        Ok(plain_http::metric(admin, "meridian_local_reads_total").await? as usize)
    }

    /// Starts the hostile client at any machine.
    fn attack(&mut self) -> Result<Attacker> {
        let mut attacks = hostile::attacks();
        // Without a quota, these would fill the disks with history that the checks need.
        attacks.retain(|attack| {
            ![
                "large-writes",
                "zookeeper-writes",
                "nacos-batches",
                "watches",
            ]
            .contains(&attack.name)
        });
        attacks.retain(|attack| attack.protocol != Protocol::Join);
        // The workload's `delete_many` does that in every round.
        attacks.retain(|attack| attack.name != "leased-puts");
        let mut attack = self.rng.choice(attacks).context("no attack")?;
        let n = self
            .rng
            .choice(self.world.gateways())
            .context("no gateway")?;
        log(&format!(
            "  attacking {} with {}",
            self.world.machine(n).id,
            attack.name
        ));
        count(&mut self.summary.operations, "attacks", 1);
        for count in [&mut attack.connections, &mut attack.in_flight] {
            *count = count.div_ceil(HOSTILE_DIVISOR);
        }
        attack.start(self.world.ports[n].hostile.clone())
    }

    async fn switch_over(&mut self, to: &str) -> Result<()> {
        log(&format!("  switchover to {to}"));
        let hub = self.world.machine(self.roles.hub);
        poll("a switchover succeeds", || async {
            if hub.overview().await?["home"] != to {
                let result = self.request_switchover(to).await;
                result.inspect_err(|error| log(&format!("  {error:#}")))?;
            }
            Ok(())
        })
        .await?;
        count(&mut self.summary.results, "switchovers between faults", 1);
        self.roles = self.world.settle().await.context("after a switchover")?;
        if self.roles.home != to {
            self.summary
                .report(self.world, "the home moved again after a switchover")
                .await?;
        }
        Ok(())
    }

    async fn request_switchover(&self, to: &str) -> Result<String> {
        // A hub that was frozen may send a write after its successor took over, which counts that as a direct write.
        let args = ["move", "switchover", "--to", to, "--allow-direct-writes"];
        self.world.machine(self.roles.hub).run(&args).await
    }

    fn at_home(&self, kind: Kind) -> Fault {
        Fault::new(kind, self.world.region(&self.roles.home))
    }

    /// The witness, or the site that is neither the home nor in sync.
    fn third_region(&self) -> Vec<usize> {
        let sites = [&self.roles.home, &self.roles.successor];
        self.world
            .alive(|one| one.role != Role::Gateway && !sites.contains(&&one.region))
    }

    /// Lets the clients run for a random time.
    async fn hold(&mut self, millis_max: u64) {
        let millis = self.rng.u64(millis_max / 10..millis_max);
        sleep(Duration::from_millis(millis)).await;
    }
}

/// Prints a line with the time in UTC, which the nodes' logs use too.
fn log(text: &str) {
    let now = humantime::format_rfc3339_millis(SystemTime::now());
    println!("{now} {text}");
}

/// Helps to tell an overloaded machine from a fault.
fn load() -> String {
    let averages = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    format!("load {}", averages.split(' ').next().unwrap_or_default())
}
