//! `cargo xtask sim NAME`: runs a deterministic simulation with more seeds than `cargo xtask test` does.

use anyhow::Result;

use crate::{
    build,
    long_test::variables,
    nextest::Nextest,
    process,
    setup::{self, Tests},
    stages,
    workspace::Workspace,
};

/// The simulation of sites does not free the memory of a killed node, so each batch of seeds gets a new process.
const FAILOVER_BATCH_SEEDS: u64 = 50;

// Filtersets of nextest, which can select the unit tests of one package without changing the features.
const DELEGATES: &str = "package(meridian-relay) & test(every_seed)";
const FAILOVER: &str = "package(meridian-site) & test(seeded_)";
const INSTALLATION: &str = "package(meridian-installation)";
const ARCHIVE: &str = "package(meridian-archive) & test(simulation::)";

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Simulation {
    /// Run hubs and delegates with seeded faults.
    #[command(mut_arg("seeds", |seeds| seeds.default_value("2000")))]
    Delegates(Seeds),
    /// Run whole sites with seeded faults.
    Failover {
        #[command(flatten)]
        seeds: Seeds,
        /// Plant one of the bugs of site/src/tests/planted.rs, to see which seeds find it.
        #[arg(long)]
        bug: Option<String>,
    },
    /// Crash an installation at every step, lose every subset of its machines, and inject seeded faults.
    Installation(Seeds),
    /// Run archivers and restores with seeded faults, and three weeks of retention.
    #[command(mut_arg("seeds", |seeds| seeds.default_value("1000")))]
    Archive(Seeds),
}

#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct Seeds {
    /// Number of seeds.
    #[arg(long, default_value_t = 200)]
    seeds: u64,
    /// First seed.
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

impl Simulation {
    pub(crate) fn run(self, workspace: &Workspace) -> Result<()> {
        build::run(workspace)?;
        match self {
            Self::Delegates(seeds) => seeds.run(workspace, DELEGATES, ""),
            Self::Failover { seeds, bug } => {
                let settings = bug.map(|bug| format!("BUG={bug}")).unwrap_or_default();
                for done in (0..seeds.seeds).step_by(FAILOVER_BATCH_SEEDS as usize) {
                    let batch = Seeds {
                        seeds: (seeds.seeds - done).min(FAILOVER_BATCH_SEEDS),
                        seed: seeds.seed + done,
                    };
                    batch.run(workspace, FAILOVER, &settings)?;
                }
                Ok(())
            }
            Self::Installation(seeds) => seeds.run(workspace, INSTALLATION, "EVERY_CASE=1"),
            Self::Archive(seeds) => seeds.run(workspace, ARCHIVE, "RETENTION_S=604800"),
        }
    }
}

impl Seeds {
    /// Runs unit tests without a time limit.
    fn run(self, workspace: &Workspace, filterset: &str, settings: &str) -> Result<()> {
        let settings = format!("SEEDS={} SEED={} {settings}", self.seeds, self.seed);
        stages::report(workspace, Tests::Unit, |skipped| {
            setup::install(workspace, Tests::Unit)?;
            let tests = Nextest::prepare(workspace, skipped)?;
            let mut command = tests.command("campaign");
            command.args(["--lib", "--filterset", filterset]);
            process::run(command.envs(variables(&settings)))
        })
    }
}
