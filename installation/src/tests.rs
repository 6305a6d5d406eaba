//! Simulates whole installations on virtual time, with the real plans, drivers, record, directories and requests.
//!
//! The disks, clocks, network and etcd processes are fakes. The hubs are a model that follows the rules for the home, its
//! lease and its standbys. The model is fast enough for thousands of runs.
//!
//! - `crashes` ends a machine after each step of each operation.
//! - `losses` loses or removes every subset of the machines.
//! - `liveness` injects random faults, and keeps some of them for ever.
//! - `gateways` lets gateways with a reusable token come and go.
//! - `replacement` lets machines lose their disks and join again.
//! - `access` revokes clients and machines, and rotates the root.
//! - `requests` sends every request with every kind of key.
//! - `theft` lets a thief use a machine's keys before and after its removal.
//! - `formats` gives a machine files and records that it does not understand.
//! - `real_hubs` has a few runs with real hubs instead of the model.
//! - `planted` switches deliberate bugs on, to prove that these tests find bugs.
//!
//! By default the tests run a sample of their cases. `cargo xtask test-all` runs every case, and
//! `cargo xtask sim installation` adds many seeds.

mod access;
mod crashes;
mod disk;
mod etcd;
mod formats;
mod gateways;
mod hubs;
mod liveness;
mod losses;
mod node;
mod planted;
mod real_hubs;
mod replacement;
mod requests;
mod state;
mod theft;
mod thief;
mod tokens;
mod world;

use std::time::Duration;

use anyhow::{Context, Result};
use meridian_runtime::simulation::{self, RunLog, setting};

pub(crate) use self::planted::Bug;
use self::world::World;

/// The number of machines at the sites `us`, `eu` and `ap`, and whether there is a witness. `us` is the first home.
#[derive(Clone, Copy, Debug)]
struct Shape(&'static [usize], bool);

const SHAPES: [Shape; 6] = [
    Shape(&[1], false),
    Shape(&[3], false),
    Shape(&[1, 1], true),
    Shape(&[3, 1], true),
    Shape(&[3, 3], true),
    Shape(&[1, 1, 1], false),
];

impl Shape {
    fn machines(self) -> usize {
        self.0.iter().sum::<usize>() + usize::from(self.1)
    }
}

const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Runs `script` on a new installation that has settled, and checks the invariants. Prints the log if that fails.
fn simulate<T>(
    shape: Shape,
    seed: u64,
    script: impl AsyncFnOnce(&World) -> Result<T>,
) -> Result<T> {
    simulate_with_log(shape, seed, script).0
}

fn simulate_with_log<T>(
    shape: Shape,
    seed: u64,
    script: impl AsyncFnOnce(&World) -> Result<T>,
) -> (Result<T>, String) {
    crate::settings::tests::register_protocol();
    simulation::run(seed, async {
        let log = RunLog::start();
        let _logging = tracing::subscriber::set_default(log.clone());
        let _on_panic = log.print_on_panic();
        let world = World::default();
        let run = async {
            world.set_up(shape).await.context("in the set-up")?;
            let result = script(&world).await?;
            world.lock().check_nothing_is_discarded()?;
            Ok(result)
        };
        let result = tokio::select! {
            biased;
            violation = world.run() => Err(violation),
            result = run => result,
        };
        if let Err(error) = &result {
            println!(
                "{}{}{shape:?}, seed {seed}: {error:#}\n",
                log.text(),
                world.describe()
            );
        }
        (result, log.text() + &world.describe())
    })
}

/// Returns `step` for a test that runs every `step`th of its cases, or 1 if it is to run all.
fn sample(step: usize) -> usize {
    setting::<String>("EVERY_CASE").map_or(step, |_| 1)
}

/// Runs all cases, and fails with a list of those that have failed.
fn check_all(results: impl IntoIterator<Item = Result<()>>) {
    let results = Vec::from_iter(results);
    println!("{} cases", results.len());
    assert!(!results.is_empty(), "no case has run");
    let errors = results.into_iter().filter_map(Result::err);
    let errors: Vec<_> = errors.map(|error| format!("FAILED {error:#}")).collect();
    assert!(errors.is_empty(), "\n{}", errors.join("\n"));
}
