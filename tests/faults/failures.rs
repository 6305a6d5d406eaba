//! `cargo xtask campaign failures`: the scenarios behind `docs/failures.md`.
//!
//! Each scenario gets its own installation and a light load. It fails if the status does not report what the
//! scenario expects, if the installation does not recover, if a gateway or the standby then differs from the home,
//! or if a write or watch event is lost unexpectedly. Times are printed, never asserted.

mod observer;
mod steps;
mod table;
mod trial;

use anyhow::Result;
use meridian_tests::runner::{Journal, Preset, Round, Runner, run_cases, select_cases};

use self::{
    observer::Observer,
    table::{Scenario, Step},
    trial::Component,
};

/// The scenarios that `cargo xtask test-all` runs.
const SHORT: &str = "home/restore-ahead,home/restore-ahead-hub-restarted,move/failover-with-loss,standby/no-quorum,mirror/promote";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scenarios_recover_and_are_reported() -> Result<()> {
    // Several installations run at once, with default timeouts.
    let _exclusive = crate::EXCLUSIVE.lock().await;
    let scenarios = select_cases(table::all(), SHORT)?;
    let run = async |scenario: &Scenario, (): &mut (), journal: Journal| {
        let (world, leader) = trial::launch(scenario).await?;
        let start = async |runner: &mut Runner| Failure::start(runner, scenario, leader).await;
        Runner::with_journal(world, journal).run(start).await
    };
    run_cases(&scenarios, 3, run).await
}

/// One run of a scenario. Its steps inject and undo their own faults, so they form a single round.
struct Failure<'a> {
    scenario: &'a Scenario,
    /// The member of the home's etcd that led at the start.
    leader: usize,
    observer: Observer,
}

impl<'a> Failure<'a> {
    async fn start(runner: &mut Runner, scenario: &'a Scenario, leader: usize) -> Result<Self> {
        trial::prepare(&mut runner.world, scenario, leader).await?;
        Ok(Self {
            scenario,
            leader,
            observer: Observer::start(runner, scenario.loses_writes).await?,
        })
    }
}

impl Preset for Failure<'_> {
    type Plan = ();

    async fn next_round(&mut self, runner: &mut Runner) -> Result<Option<Round>> {
        let is_first = runner.summary.rounds == 0;
        Ok(is_first.then(|| Round::new(&self.scenario.name, [], ())))
    }

    async fn during_faults(&mut self, runner: &mut Runner, _: &Round) -> Result<()> {
        for step in &self.scenario.steps {
            runner.note(format!("{step:?}"));
            self.perform(runner, *step).await?;
        }
        Ok(())
    }

    async fn finish(self, runner: &mut Runner) -> Result<()> {
        // The home reports a direct write for five minutes.
        let bypass = Step::WriteDirectly(Component::Home);
        trial::wait_healthy(&runner.world, self.scenario.steps.contains(&bypass)).await?;
        runner.note("no node reports a problem");
        let loses_writes = self.scenario.loses_writes;
        self.observer.finish(runner, loses_writes).await?;
        trial::check_copies(&runner.world).await
    }
}
