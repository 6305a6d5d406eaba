//! `cargo xtask campaign NAME`: long tests with real processes. A campaign is a test that reads its settings from the
//! environment, and `cargo xtask test-all` runs most of them briefly.

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use clap::Parser;

use crate::{
    build,
    long_test::{Binary, LongTest},
    process::{self, OnTimeout},
    workspace::Workspace,
};

/// Time allowed beyond a run's length for starting clusters and checking results.
const GRACE_MINUTES: u64 = 20;

/// Each campaign lists the options that it uses, so that any other option is refused.
#[derive(Debug, Parser)]
pub(crate) enum Campaign {
    /// Inject faults into an installation from `init` and `join`, and check its safety and its progress.
    Faults {
        #[command(flatten)]
        length: Length,
        /// The sites' `move.durability`. Use `home` to check that the campaign detects lost writes.
        #[arg(long, default_value = "standby", value_parser = ["standby", "home"])]
        durability: String,
        /// Use three sites of one machine, instead of two sites of three and a witness.
        #[arg(long)]
        three_sites: bool,
        /// Use an S3 server in the third region as the arbiter, instead of the witness.
        #[arg(long, conflicts_with_all = ["three_sites", "balancers"])]
        bucket: bool,
        /// Put each site behind one HAProxy, and close all other ways between the regions.
        #[arg(long)]
        balancers: bool,
        /// The round trip between two regions, in milliseconds.
        #[arg(long, default_value_t = 40)]
        round_trip_ms: u32,
        /// The memory of each node in MiB, which none may exceed.
        #[arg(long, default_value_t = 512)]
        memory_mib: u32,
        #[command(flatten)]
        workload: Workload,
    },
    /// Destroy the installation of `faults` under load, restore it from an S3 server, and print the times.
    Restore(Workload),
    /// Shrink and grow the sites of the installation of `faults`, then restart, kill and wipe every machine. Needs root.
    Machines(Workload),
    /// Kill, freeze, partition and restart the hubs, gateways and etcd members of a home without standbys.
    RelayFaults(Options),
    /// Kill, freeze and partition a mirror and both its clusters, then compare the clusters.
    MirrorFaults(Options),
    /// Mirror the largest and oddest revisions that etcd accepts, and compare the clusters.
    MirrorLimits(Length),
    /// Move the home between regions while killing processes.
    Moves(Options),
    /// Run the scenarios of docs/failures.md and print the observations.
    Failures {
        /// Run only these components, faults or scenarios, such as `hub`, `freeze` or `home/restore-ahead`.
        cases: Vec<String>,
        /// Number of scenarios to run in parallel.
        #[arg(long, default_value_t = 4)]
        jobs: usize,
        #[command(flatten)]
        binary: Binary,
    },
    /// Lose and remove every subset of an installation's machines, and follow the verdict's advice.
    Losses {
        /// Run only these shapes or cases, such as `1+1+1`, `3/leave` or `3+1+witness/lose/a1c1`.
        cases: Vec<String>,
        /// Number of installations to run in parallel.
        #[arg(long, default_value_t = 2)]
        jobs: usize,
        #[command(flatten)]
        binary: Binary,
    },
    /// Archive two sites to an S3 server during faults and lossy failovers, then restore 50 random revisions.
    Archive(Options),
    /// Run ZooKeeper locks, elections, queues and barriers while gateways fail and the home moves.
    Recipes(Options),
    /// Cut and split three regions of five gateways while 1,000 Consul service instances come and go.
    ConsulCut(Options),
    /// Run the differential and linearizability tests with many seeds.
    Soak(Options),
}

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    length: Length,
    #[command(flatten)]
    binary: Binary,
}

#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct Length {
    /// How long to run. The last round always runs to its end. Without this option, the campaign runs once, briefly.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    minutes: Option<u64>,
    /// First seed. A campaign that starts its processes again uses the next seed each time.
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Workload {
    /// Number of keys. Half of them have a lease.
    #[arg(long, default_value_t = 200_000)]
    keys: u32,
    /// Number of leases of 10 s that are being renewed. Two cores cannot carry 5,000.
    #[arg(long, default_value_t = 500)]
    sessions: u32,
    /// The `meridian` to test. Defaults to a new release build.
    #[arg(long)]
    binary: Option<PathBuf>,
}

// The arguments of `cargo test` that select each campaign.
const FAULTS: &str = "--test faults sites::faults";
const RESTORE: &str = "--test faults sites::restore";
const MACHINES: &str = "--test faults sites::machines";
const RELAY_FAULTS: &str = "--test faults relay::";
const MIRROR_FAULTS: &str = "--test faults mirror::standby_matches";
const MIRROR_LIMITS: &str = "--test it parity::limits::largest_revisions";
const MOVES: &str = "--test faults moves::";
const FAILURES: &str = "--test faults failures::";
const LOSSES: &str = "--test faults losses::";
const ARCHIVE: &str = "--test moves archive::bucket";
const RECIPES: &str = "--test zookeeper recipes_never";
const CONSUL_CUT: &str = "--test consul instances_through_cuts";
const SOAK: &str = "--test differential --test histories";

/// Runs the campaign that `cargo xtask campaign ARGUMENTS` would run.
pub(crate) fn run_with(workspace: &Workspace, arguments: &str) -> Result<()> {
    parse(arguments)?.run(workspace)
}

fn parse(arguments: &str) -> Result<Campaign, clap::Error> {
    Campaign::try_parse_from(["campaign"].into_iter().chain(arguments.split(' ')))
}

impl Campaign {
    pub(crate) fn run(self, workspace: &Workspace) -> Result<()> {
        match self {
            Self::Faults {
                length,
                durability,
                three_sites,
                bucket,
                balancers,
                round_trip_ms,
                memory_mib,
                workload,
            } => {
                let settings = format!(
                    "{} DURABILITY={durability} THREE_SITES={three_sites} BUCKET={bucket} BALANCERS={balancers} RTT_MS={round_trip_ms} MEMORY_MIB={memory_mib}",
                    length.settings()
                );
                workload.run(workspace, FAULTS, &settings)
            }
            Self::Restore(workload) => workload.run(workspace, RESTORE, ""),
            Self::Machines(workload) => workload.run(workspace, MACHINES, ""),
            Self::RelayFaults(options) => {
                let networks = [
                    "RTT_MS=80 LOSS=0",
                    "RTT_MS=220 LOSS=0",
                    "RTT_MS=80 LOSS=1",
                    "RTT_MS=20 LOSS=0",
                ];
                options.repeat(workspace, RELAY_FAULTS, 10, &networks)
            }
            Self::MirrorFaults(options) => {
                // `ETCD` is a version prefix: runs alternate between the newest etcd and 3.4.
                options.repeat(workspace, MIRROR_FAULTS, 10, &["ETCD=3.", "ETCD=3.4."])
            }
            Self::MirrorLimits(length) => {
                let test = LongTest::build(workspace, MIRROR_LIMITS, Binary::default())?;
                length.repeat(&test, 1, &["REQUEST_BYTES=1577000", "REQUEST_BYTES=100000"])
            }
            Self::Moves(options) => {
                let sites = [
                    "RTT_MS=0 MEMBERS=1",
                    "RTT_MS=40 MEMBERS=3",
                    "RTT_MS=0 MEMBERS=1 USERS=1",
                ];
                options.repeat(workspace, MOVES, 10, &sites)
            }
            Self::Failures {
                cases,
                jobs,
                binary,
            } => {
                let settings = format!("CASES={} JOBS={jobs}", cases.join(","));
                LongTest::build(workspace, FAILURES, binary)?.run(&settings)
            }
            Self::Losses {
                cases,
                jobs,
                binary,
            } => {
                let settings = format!("CASES={} JOBS={jobs}", cases.join(","));
                LongTest::build(workspace, LOSSES, binary)?.run(&settings)
            }
            Self::Archive(options) => options.repeat(workspace, ARCHIVE, 10, &[""]),
            Self::Recipes(options) => options.repeat(workspace, RECIPES, 2, &[""]),
            Self::ConsulCut(Options { length, binary }) => {
                LongTest::build(workspace, CONSUL_CUT, binary)?.run(&length.settings())
            }
            Self::Soak(options) => options.repeat(workspace, SOAK, 1, &[""]),
        }
    }
}

impl Workload {
    fn run(self, workspace: &Workspace, selection: &str, settings: &str) -> Result<()> {
        let binary = match self.binary {
            Some(binary) => binary,
            None => build::optimized(workspace, "release", "meridian")?,
        };
        let settings = format!("{settings} KEYS={} SESSIONS={}", self.keys, self.sessions);
        LongTest::build(workspace, selection, binary.into())?.run(&settings)
    }
}

impl Options {
    fn repeat(
        self,
        workspace: &Workspace,
        selection: &str,
        run_minutes: u64,
        variants: &[&str],
    ) -> Result<()> {
        let test = LongTest::build(workspace, selection, self.binary)?;
        self.length.repeat(&test, run_minutes, variants)
    }
}

impl Length {
    fn settings(self) -> String {
        match self.minutes {
            Some(minutes) => format!("SEED={} MINUTES={minutes}", self.seed),
            None => format!("SEED={}", self.seed),
        }
    }

    /// Runs `test` for at most `run_minutes` at a time, cycling through `variants`, until a run fails or time is up.
    fn repeat(self, test: &LongTest<'_>, run_minutes: u64, variants: &[&str]) -> Result<()> {
        let Some(minutes) = self.minutes else {
            return test.run(&self.settings());
        };
        let end = Instant::now() + Duration::from_mins(minutes);
        for (run, variant) in (0..).zip(variants.iter().cycle()) {
            let minutes_left = end
                .saturating_duration_since(Instant::now())
                .as_secs()
                .div_ceil(60);
            if minutes_left == 0 {
                println!("{run} runs passed, starting at seed {}", self.seed);
                break;
            }
            let seed = self.seed.wrapping_add(run);
            let minutes = minutes_left.min(run_minutes);
            let settings = format!("SEED={seed} MINUTES={minutes} {variant}");
            println!("{minutes_left} minutes left: {settings}");
            let timeout = Duration::from_mins(minutes + GRACE_MINUTES);
            let mut command = test.command(&settings);
            process::run_within(&mut command, timeout, OnTimeout::LeaveRunning)
                .with_context(|| format!("seed {seed} failed"))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use clap::error::ErrorKind;

    use super::*;

    #[test]
    fn a_campaign_refuses_the_options_that_it_does_not_use() {
        parse("faults --minutes 1 --durability home").unwrap();
        for arguments in [
            "moves --durability home",
            "losses --minutes 1",
            "restore --seed 1",
            "mirror-limits --binary meridian",
        ] {
            let error = parse(arguments).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::UnknownArgument, "{arguments}");
        }
    }
}
