//! Runs whole installations on virtual time: the real sites, links, mirrors and replicas, in one process.
//!
//! The network is in memory, and each etcd cluster is the embedded home behind an imitation of `etcd-client`. A run is determined
//! by its seed, so a failure can be repeated exactly.
//!
//! - `world` builds an installation from `node`, `etcd`, `bucket`, `network`, `routes` and `clients`.
//! - `invariants` checks the guarantees in every run.
//! - `faults` derives a sequence of faults from a seed. `liveness` and `slowness` also require progress while faults last.
//! - `planted` enables deliberate bugs, to prove that those checks find them.
//! - The other modules are scripted scenarios.

mod absences;
mod bucket;
mod calls;
mod clients;
mod damage;
mod etcd;
mod faults;
mod handover;
mod invariants;
mod leases;
mod links;
mod liveness;
mod local_reads;
mod lockout;
mod moves;
mod network;
mod node;
mod planted;
mod routes;
mod slowness;
mod space;
mod world;

use std::{sync::Arc, time::Duration};

use fastrand::Rng;
use meridian_revlog::topology::Topology;
pub(crate) use meridian_runtime::simulation::setting;
use meridian_runtime::simulation::{self, RunLog};

pub(crate) use self::planted::Bug;
use self::{
    invariants::History,
    world::{Mode, Setup, World},
};

/// The cheapest installation. Its clients make only the calls of the script.
const SMALL: Setup = Setup {
    sites: 2,
    hubs: 1,
    mode: Mode::Asynchronous,
    has_arbiter: false,
    has_bucket: false,
    has_balancers: false,
    home_lease: ms(2_000),
    round_trip: ms(20),
    pace: None,
};

/// The result of a check. An error describes the violated guarantee.
type Checked = Result<(), String>;

const fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

struct Run {
    result: Checked,
    /// The events, and then the state of every node.
    log: String,
    events: String,
    time: Duration,
    failovers: usize,
    switchovers: usize,
    calls: usize,
}

/// Runs `script` on a new installation, waits for the installation to settle, and checks the invariants.
fn simulate(setup: Setup, seed: u64, script: impl AsyncFnOnce(&Arc<World>) -> Checked) -> Run {
    simulation::run(seed, async {
        let log = RunLog::start();
        let _logging = tracing::subscriber::set_default(log.clone());
        tracing::info!("seed {seed}: {setup:?}");
        let _on_panic = log.print_on_panic();
        let world = World::start(setup);
        if setup.has_bucket {
            world.prepare_bucket().await;
        }
        let run = async {
            script(&world).await?;
            world.settle().await?;
            world.until_mirrored().await?;
            invariants::check_end(&world)
        };
        let result = tokio::select! {
            result = run => result,
            violation = invariants::monitor(&world) => violation,
            violation = world.rebuild_on_request() => violation,
        };
        let mut epochs: Vec<_> = History::of(&world, world.home().unwrap_or(0))
            .records()
            .collect();
        epochs.dedup_by_key(|record| record.epoch);
        let failovers = epochs
            .iter()
            .filter(|record| Topology::is_lossy(record))
            .count();
        Run {
            result,
            log: format!("{}{}", log.text(), world.describe()),
            events: log.text(),
            time: world.started.elapsed(),
            failovers,
            switchovers: epochs.len().saturating_sub(failovers + 1),
            calls: world
                .observations
                .all
                .lock()
                .iter()
                .filter(|seen| seen.kind != clients::Kind::Replicated)
                .count(),
        }
    })
}

/// Runs `script` once the installation has settled. The operator rebuilds no site, unless the script allows it.
fn scenario(setup: Setup, script: impl AsyncFnOnce(&Arc<World>) -> Checked) {
    let run = simulate(setup, setting("SEED").unwrap_or(1), async |world| {
        *world.rebuilds.lock() = false;
        world.settle().await?;
        script(world).await
    });
    if let Err(violation) = run.result {
        panic!("{}{violation}", run.log);
    }
}

/// Chooses the arbiter's store in a random setup, so that the same seeds run with an etcd cluster and with a bucket.
type Store = fn(Setup) -> Setup;

const CLUSTER: Store = |setup| setup;
const BUCKET: Store = Setup::with_bucket;

fn run_seed(seed: u64, store: Store) -> Run {
    let mut random = Rng::with_seed(seed);
    simulate(store(Setup::random(&mut random)), seed, async |world| {
        if seed.is_multiple_of(4) {
            world.settle().await?;
            world
                .set_local_reads(world.setup.round_trip.as_millis() as u32 + 50)
                .await?;
        }
        faults::run(world, &mut random).await
    })
}

#[test]
fn seeded_faults_break_no_guarantee() {
    run_seeds(4, |seed| run_seed(seed, CLUSTER));
}

#[test]
fn seeded_faults_break_no_guarantee_with_a_bucket() {
    run_seeds(4, |seed| run_seed(seed, BUCKET));
}

#[test]
fn a_seed_always_gives_the_same_run() {
    let first: u64 = setting("SEED").unwrap_or(1);
    for seed in first..first + setting("SEEDS").unwrap_or(1) {
        simulation::assert_repeats(|| run_seed(seed, CLUSTER).events);
    }
}

/// Runs the seeds that the environment selects, or else the first `default_count`.
fn run_seeds(default_count: u64, run_seed: impl Fn(u64) -> Run) {
    let first = setting("SEED").unwrap_or(1);
    let count = setting("SEEDS").unwrap_or(default_count);
    let _bug = setting("BUG").map(Bug::plant);
    let mut time = Duration::ZERO;
    let mut totals = [0; 3];
    let mut failures = Vec::new();
    for seed in first..first + count {
        let run = run_seed(seed);
        time += run.time;
        totals = [
            totals[0] + run.failovers,
            totals[1] + run.switchovers,
            totals[2] + run.calls,
        ];
        if let Err(violation) = run.result {
            println!("{}seed {seed} failed: {violation}\n", run.log);
            failures.push(format!("seed {seed}: {violation}"));
        } else if setting::<String>("LOG").is_some() {
            println!("{}", run.log);
        }
    }
    let [failovers, switchovers, calls] = totals;
    println!(
        "{count} seeds from {first}: {time:.0?}, {failovers} failovers, {switchovers} switchovers, {calls} calls"
    );
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
