//! `cargo xtask campaign losses`: installations of six shapes lose every subset of their machines for good, and remove
//! every subset with `meridian leave`. The verdict must agree with the prediction of [`cases`], and its advice must work.

mod cases;
mod trial;
mod verdicts;

use anyhow::Result;
use meridian_tests::{
    installation::{Disks, Installation, Plan},
    runner::{Journal, Runner, World, run_cases, select_cases},
};

use self::{
    cases::{Case, HOME},
    trial::Trial,
    verdicts::Verdicts,
};

/// An installation that serves for all cases of one shape.
struct Fixture {
    shape: String,
    installation: Installation,
    /// Its state before the first case.
    disks: Disks,
}

#[tokio::test]
#[ignore = "run `cargo xtask campaign losses`"]
async fn every_loss_ends_as_predicted() -> Result<()> {
    let _exclusive = crate::EXCLUSIVE.lock().await;
    run_cases(&select_cases(cases::all(), "")?, 1, run).await
}

async fn run(case: &Case, last: &mut Option<Fixture>, journal: Journal) -> Result<()> {
    let reusable = last.take().filter(|last| last.shape == case.shape_name());
    let mut fixture = match reusable {
        Some(fixture) => fixture,
        None => Fixture::start(case).await?,
    };
    fixture.installation.restore(&fixture.disks).await?;
    let mut world = World::new(fixture.installation)?;
    let runner = Runner::with_journal(&mut world, journal);
    let result = runner
        .run(async |runner| Trial::start(runner, case).await)
        .await;
    fixture.installation = world.installation;
    *last = Some(fixture);
    result
}

impl Fixture {
    async fn start(case: &Case) -> Result<Self> {
        let mut installation = Installation::launch(&Plan::new(case.shape), Vec::new()).await?;
        let verdicts = Verdicts::new(&installation, case.shape[HOME].region);
        installation.explain(verdicts.wait_for_start().await)?;
        Ok(Self {
            shape: case.shape_name(),
            disks: installation.save().await?,
            installation,
        })
    }
}
