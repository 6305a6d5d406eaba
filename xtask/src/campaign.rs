//! Long test campaigns. `cargo xtask test-release` runs the same tests, but only briefly. The tests read their
//! settings from the environment.

use std::{
    path::PathBuf,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};

use crate::{
    build,
    nextest::Nextest,
    process::{self, OnTimeout},
    setup::{self, Tests},
    stages,
    workspace::Workspace,
};

/// Time allowed beyond a round's length for starting clusters and checking results.
const GRACE_MINUTES: u64 = 20;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Campaign {
    /// Run the differential and linearizability tests with many seeds.
    Soak(Options),
    /// Inject faults into an installation from `init` and `join`, and check its safety and its progress.
    Faults {
        #[command(flatten)]
        options: Options,
        /// The sites' `move.durability`. Use `home` to check that the campaign detects lost writes.
        #[arg(long, default_value = "standby", value_parser = ["standby", "home"])]
        durability: String,
        /// Use three sites of one machine, instead of two sites of three and a witness.
        #[arg(long)]
        three_sites: bool,
        /// Put each site behind one HAProxy, and close all other ways between the regions.
        #[arg(long)]
        balancers: bool,
        #[command(flatten)]
        workload: Workload,
    },
    /// Destroy the installation of `faults` under load, restore it from an S3 server, and print the times.
    Restore {
        #[command(flatten)]
        workload: Workload,
    },
    /// Restart, kill and wipe every machine of the fault campaign's installation in turn. Needs root.
    Machines {
        #[command(flatten)]
        workload: Workload,
    },
    /// Kill, freeze, partition and restart the hubs, gateways and etcd members of a home without standbys.
    RelayFaults(Options),
    /// Kill, freeze and partition a mirror and both its clusters, then compare the clusters.
    MirrorFaults(Options),
    /// Mirror the largest and oddest revisions that etcd accepts, and compare the clusters.
    MirrorLimits(Options),
    /// Move the home between regions while killing processes.
    Moves(Options),
    /// Archive three sites to an S3 server during faults and lossy failovers, then restore 50 random revisions.
    Archive(Options),
    /// Run ZooKeeper locks, elections, queues and barriers while gateways fail and the home moves.
    Recipes(Options),
    /// Run the deterministic simulation of hubs and delegates.
    Sim {
        /// Number of seeds.
        #[arg(long, default_value_t = 2000)]
        seeds: u64,
        /// First seed.
        #[arg(long, default_value_t = 1)]
        seed: u64,
    },
    /// Run whole sites with seeded faults on virtual time.
    FailoverSim {
        /// Number of seeds.
        #[arg(long, default_value_t = 200)]
        seeds: u64,
        /// First seed.
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// Plant one of the bugs of site/src/tests/planted.rs, to see which seeds find it.
        #[arg(long)]
        bug: Option<String>,
    },
    /// Crash an installation at every step, lose every subset of its machines, and inject seeded faults, on virtual time.
    InstallationSim {
        /// Number of seeds.
        #[arg(long, default_value_t = 200)]
        seeds: u64,
        /// First seed.
        #[arg(long, default_value_t = 1)]
        seed: u64,
    },
    /// Run archivers and restores with seeded faults, and three weeks of retention, on virtual time.
    ArchiveSim {
        /// Number of seeds.
        #[arg(long, default_value_t = 1000)]
        seeds: u64,
        /// First seed.
        #[arg(long, default_value_t = 1)]
        seed: u64,
    },
    /// Run the scenarios of docs/failures.md and print the observations.
    Failures {
        /// Run only scenarios whose name contains one of these words.
        names: Vec<String>,
        /// Number of scenarios to run in parallel.
        #[arg(long, default_value_t = 4)]
        jobs: usize,
    },
    /// Trigger each alert rule with a real fault, and run the dashboard's queries. Needs prometheus and promtool in PATH.
    Alerts,
    /// Kill the home under a Kubernetes control plane, and print the time line. Installs Kubernetes with micromamba.
    Kubernetes {
        /// Number of Events to create first. Each is a key with a lease.
        #[arg(long, default_value_t = 50_000)]
        events: u32,
        /// How often to kill the home.
        #[arg(long, default_value_t = 5)]
        kills: u32,
        /// The `meridian` to test, such as a release build. Defaults to the debug build.
        #[arg(long)]
        binary: Option<PathBuf>,
    },
    /// Lose and remove every subset of an installation's machines, and follow the verdict's advice.
    Losses {
        /// Run only these shapes or cases, such as `1+1+1`, `3/leave` or `3+1+witness/lose/a1c1`.
        cases: Vec<String>,
        /// Number of installations to run in parallel.
        #[arg(long, default_value_t = 2)]
        jobs: usize,
        /// The `meridian` to test, such as a release build. Defaults to the debug build.
        #[arg(long)]
        binary: Option<PathBuf>,
    },
    /// Cut and split three regions of five gateways while 1,000 Consul service instances come and go.
    ConsulCut(Options),
}

#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct Options {
    /// How long to run. The last round always runs to its end.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    pub(crate) minutes: u64,
    /// First seed. Each round uses the next one.
    #[arg(long)]
    pub(crate) seed: u64,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Workload {
    /// Number of keys. Half of them have a lease.
    #[arg(long, default_value_t = 200_000)]
    pub(crate) keys: u32,
    /// Number of leases of 10 s that are being renewed. Two cores cannot carry 5,000.
    #[arg(long, default_value_t = 500)]
    pub(crate) sessions: u32,
    /// The `meridian` to test. Defaults to a new release build.
    #[arg(long)]
    pub(crate) binary: Option<PathBuf>,
}

// Arguments of `cargo test`. Selecting the whole workspace reuses the build of `cargo xtask test`.
const SOAK: &str = "--workspace --test differential --test histories";
const FAULTS: &str = "--workspace --test faults sites::installation";
const RESTORE: &str = "--workspace --test faults sites::restore";
const MACHINES: &str = "--workspace --test faults sites::machines";
const RELAY_FAULTS: &str = "--workspace --test faults faults_leave_every_replica";
const MIRROR_FAULTS: &str = "--workspace --test mirror standby_matches_the_home_after_all_faults";
const MIRROR_LIMITS: &str = "--workspace --test it parity::limits::largest_revisions";
const MOVES: &str = "--workspace --test moves killing_any_process";
const ARCHIVE: &str = "--workspace --test moves archive::bucket";
const ALERTS: &str = "--workspace --test moves monitoring::alerts";
const KUBERNETES: &str = "--workspace --test moves kubernetes::";
const LOSSES: &str = "--workspace --test faults losses::";
const RECIPES: &str = "--workspace --test zookeeper recipes_never";
const FAILURES: &str = "--workspace --test moves failures::scenarios";
const CONSUL_CUT: &str = "--workspace --test consul instances_through_cuts";

// Filtersets of nextest, which can select the unit tests of one package without changing the features.
const INSTALLATION_SIM: &str = "package(meridian-installation)";
const ARCHIVE_SIM: &str = "package(meridian-archive) & test(simulation::)";
const FAILOVER_SIM: &str = "package(meridian-site) & test(seeded_)";
const SIM: &str = "package(meridian-delegate) & test(every_seed)";

impl Campaign {
    pub(crate) fn run(self, workspace: &Workspace) -> Result<()> {
        build::run(workspace)?;
        let once =
            |tests, settings: String| process::run(&mut command(workspace, tests, &settings)?);
        match self {
            Self::Soak(options) => options.repeat(workspace, SOAK, 1, &[""]),
            Self::Faults {
                options: Options { minutes, seed },
                durability,
                three_sites,
                balancers,
                workload,
            } => {
                let settings = format!(
                    "SEED={seed} MINUTES={minutes} DURABILITY={durability} THREE_SITES={three_sites} BALANCERS={balancers}"
                );
                workload.run(workspace, FAULTS, &settings)
            }
            Self::Restore { workload } => workload.run(workspace, RESTORE, ""),
            Self::Machines { workload } => workload.run(workspace, MACHINES, ""),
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
                // `ETCD` is a version prefix: rounds alternate between the newest etcd and 3.4.
                options.repeat(workspace, MIRROR_FAULTS, 10, &["ETCD=3.", "ETCD=3.4."])
            }
            Self::MirrorLimits(options) => {
                let limits = ["REQUEST_BYTES=1577000", "REQUEST_BYTES=100000"];
                options.repeat(workspace, MIRROR_LIMITS, 1, &limits)
            }
            Self::Moves(options) => {
                let sites = [
                    "RTT_MS=0 MEMBERS=1",
                    "RTT_MS=40 MEMBERS=3",
                    "RTT_MS=0 MEMBERS=1 USERS=1",
                ];
                options.repeat(workspace, MOVES, 10, &sites)
            }
            Self::Archive(options) => options.repeat(workspace, ARCHIVE, 10, &[""]),
            Self::Recipes(options) => options.repeat(workspace, RECIPES, 2, &[""]),
            Self::Sim { seeds, seed } => {
                simulate(workspace, SIM, &format!("SEEDS={seeds} SEED={seed}"))
            }
            // A killed node's memory is not freed, so each batch gets a new process.
            Self::FailoverSim { seeds, seed, bug } => (0..seeds).step_by(50).try_for_each(|done| {
                let bug = bug
                    .iter()
                    .map(|bug| format!("BUG={bug}"))
                    .collect::<String>();
                simulate(
                    workspace,
                    FAILOVER_SIM,
                    &format!(
                        "SEEDS={} SEED={} {bug}",
                        (seeds - done).min(50),
                        seed + done
                    ),
                )
            }),
            Self::InstallationSim { seeds, seed } => simulate(
                workspace,
                INSTALLATION_SIM,
                &format!("EVERY_CASE=1 SEEDS={seeds} SEED={seed}"),
            ),
            Self::ArchiveSim { seeds, seed } => simulate(
                workspace,
                ARCHIVE_SIM,
                &format!("SEEDS={seeds} SEED={seed} RETENTION_S=604800"),
            ),
            Self::Failures { names, jobs } => once(
                FAILURES,
                format!("SCENARIOS={} JOBS={jobs}", names.join(",")),
            ),
            Self::Alerts => process::run(command(workspace, ALERTS, "")?.arg("--ignored")),
            Self::Kubernetes {
                events,
                kills,
                binary,
            } => {
                setup::kubernetes(workspace)?;
                let settings = format!("EVENTS={events} KILLS={kills}");
                run_ignored(command(workspace, KUBERNETES, &settings)?, binary)
            }
            Self::Losses {
                cases,
                jobs,
                binary,
            } => {
                let settings = format!("CASES={} JOBS={jobs}", cases.join(","));
                run_ignored(command(workspace, LOSSES, &settings)?, binary)
            }
            Self::ConsulCut(Options { minutes, seed }) => {
                once(CONSUL_CUT, format!("SEED={seed} MINUTES={minutes}"))
            }
        }
    }
}

impl Workload {
    fn run(self, workspace: &Workspace, tests: &str, settings: &str) -> Result<()> {
        let binary = match self.binary {
            Some(binary) => binary,
            None => build::optimized(workspace, "release", "meridian")?,
        };
        let settings = format!("{settings} KEYS={} SESSIONS={}", self.keys, self.sessions);
        run_ignored(command(workspace, tests, &settings)?, Some(binary))
    }
}

impl Options {
    /// Runs rounds of at most `round_minutes`, cycling through `variants`, until one fails or time is up.
    fn repeat(
        self,
        workspace: &Workspace,
        tests: &str,
        round_minutes: u64,
        variants: &[&str],
    ) -> Result<()> {
        let end = Instant::now() + Duration::from_mins(self.minutes);
        for (round, variant) in (0..).zip(variants.iter().cycle()) {
            let minutes_left = end
                .saturating_duration_since(Instant::now())
                .as_secs()
                .div_ceil(60);
            if minutes_left == 0 {
                println!("{round} rounds passed, starting at seed {}", self.seed);
                break;
            }
            let seed = self.seed.wrapping_add(round);
            let minutes = minutes_left.min(round_minutes);
            let settings = format!("SEED={seed} MINUTES={minutes} {variant}");
            println!("{minutes_left} minutes left: {settings}");
            let timeout = Duration::from_mins(minutes + GRACE_MINUTES);
            let mut command = command(workspace, tests, &settings)?;
            process::run_within(&mut command, timeout, OnTimeout::LeaveRunning)
                .with_context(|| format!("seed {seed} failed"))?;
        }
        Ok(())
    }
}

/// Runs the ignored tests of `command`, with `binary` in place of the debug build.
fn run_ignored(mut command: Command, binary: Option<PathBuf>) -> Result<()> {
    if let Some(binary) = binary {
        command.env(build::BINARY_VARIABLE, std::path::absolute(binary)?);
    }
    process::run(command.arg("--ignored"))
}

/// Runs unit tests without a time limit.
fn simulate(workspace: &Workspace, filterset: &str, settings: &str) -> Result<()> {
    stages::report(workspace, Tests::Unit, |skipped| {
        setup::install(workspace, Tests::Unit)?;
        let tests = Nextest::prepare(workspace, skipped)?;
        let mut command = tests.command("campaign");
        command.args(["--lib", "--filterset", filterset]);
        process::run(command.envs(variables(settings)))
    })
}

/// Turns each `NAME=value` in `settings` into the variable `MERIDIAN_NAME`.
fn variables(settings: &str) -> impl Iterator<Item = (String, &str)> {
    let pairs = settings.split(' ').filter_map(|pair| pair.split_once('='));
    pairs.map(|(name, value)| (format!("MERIDIAN_{name}"), value))
}

/// Builds a `cargo test` command.
fn command(workspace: &Workspace, tests: &str, settings: &str) -> Result<Command> {
    let cargo = |flag| {
        workspace.cargo(
            ["test", "--locked"]
                .into_iter()
                .chain(tests.split(' '))
                .chain(["--", flag]),
        )
    };
    // cargo reports success if a renamed test no longer matches the filter.
    let selected = process::output(&mut cargo("--list"))?;
    ensure!(selected.contains(": test"), "no test matches `{tests}`");
    let mut command = cargo("--nocapture");
    command.env(
        build::BINARY_VARIABLE,
        workspace.binary("debug", "meridian"),
    );
    command.envs(variables(settings));
    Ok(command)
}
