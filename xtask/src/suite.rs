//! `cargo xtask suite NAME`: the tests that `cargo xtask test-all` leaves out, because they need further programs.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};

use crate::{
    browser, chart,
    long_test::{Binary, LongTest},
    process, setup,
    workspace::Workspace,
};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Suite {
    /// Adopt the etcd of kubeadm and of Patroni, and go back. Needs Debian's patroni, python3-etcd, python3-idna and postgresql. Installs Kubernetes with micromamba.
    Adoption(Binary),
    /// Trigger each alert rule with a real fault, and run the dashboard's queries. Needs prometheus and promtool in PATH.
    Alerts,
    /// Run the tests of the pages in Chromium alone, or with another binary. `test-all` runs them too.
    Browser(browser::Options),
    /// Operate the Helm chart in three Kubernetes clusters, as root. Installs Kubernetes and Helm with micromamba.
    Chart(Binary),
    /// Kill the home under a Kubernetes control plane, and print the time line. Installs Kubernetes with micromamba.
    Kubernetes {
        /// Number of Events to create first. Each is a key with a lease.
        #[arg(long, default_value_t = 50_000)]
        events: u32,
        /// How often to kill the home.
        #[arg(long, default_value_t = 5)]
        kills: u32,
        #[command(flatten)]
        binary: Binary,
    },
    /// Write a sample of a stored format to tests/formats/samples.
    Sample {
        /// The format that the binary stores.
        #[arg(long)]
        format: u8,
        #[command(flatten)]
        binary: Binary,
    },
    /// Upgrade from an earlier release one machine at a time, and go back from half-way, while clients write. Needs network namespaces.
    Upgrade {
        /// The `meridian` of the earlier release.
        #[arg(long, value_name = "FILE")]
        previous: PathBuf,
        #[command(flatten)]
        binary: Binary,
    },
}

// The arguments of `cargo test` that select each suite.
const ADOPTION: &str = "--test it setup::guide_adopts";
const ALERTS: &str = "--test moves monitoring::alerts";
const KUBERNETES: &str = "--test moves kubernetes::";
const SAMPLE: &str = "--test formats write_sample";
const UPGRADES: [&str; 2] = [
    "--test moves upgrade::upgrade_loses_no_write",
    "--test faults sites::upgrade",
];

impl Suite {
    pub(crate) fn run(self, workspace: &Workspace) -> Result<()> {
        match self {
            Self::Adoption(binary) => {
                setup::kubernetes(workspace)?;
                LongTest::build(workspace, ADOPTION, binary)?.run("")
            }
            Self::Alerts => LongTest::build(workspace, ALERTS, Binary::default())?.run(""),
            Self::Browser(options) => browser::run(workspace, options),
            Self::Chart(binary) => chart::run(workspace, binary),
            Self::Kubernetes {
                events,
                kills,
                binary,
            } => {
                setup::kubernetes(workspace)?;
                let settings = format!("EVENTS={events} KILLS={kills}");
                LongTest::build(workspace, KUBERNETES, binary)?.run(&settings)
            }
            Self::Sample { format, binary } => {
                LongTest::build(workspace, SAMPLE, binary)?.run(&format!("FORMAT={format}"))
            }
            Self::Upgrade { previous, binary } => {
                let current = binary.resolve(workspace)?;
                require_different(&previous, &current)?;
                for selection in UPGRADES {
                    let test = LongTest::build(workspace, selection, previous.clone().into())?;
                    process::run(test.command("").env("MERIDIAN_UPGRADE_BIN", &current))?;
                }
                Ok(())
            }
        }
    }
}

/// An upgrade from a binary to itself passes whatever a release has broken. Versions cannot show that, because two builds can have the same.
fn require_different(previous: &Path, current: &Path) -> Result<()> {
    let read =
        |path: &Path| fs::read(path).with_context(|| format!("cannot read {}", path.display()));
    ensure!(
        read(previous)? != read(current)?,
        "--previous {} is the same binary as the one under test. Name the binary of an earlier release",
        previous.display()
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::{FromArgMatches, Subcommand, error::ErrorKind};

    use super::*;

    #[test]
    fn upgrade_has_no_default_for_the_previous_binary() {
        let parse = |arguments: &str| {
            let command = Suite::augment_subcommands(clap::Command::new("suite"));
            Suite::from_arg_matches(&command.try_get_matches_from(arguments.split(' '))?)
        };
        let error = parse("suite upgrade").unwrap_err();
        assert_eq!(error.kind(), ErrorKind::MissingRequiredArgument);
        parse("suite upgrade --previous old").unwrap();
    }

    #[test]
    fn upgrade_refuses_a_copy_of_the_current_binary() {
        let dir = tempfile::tempdir().unwrap();
        let files = [("current", "new"), ("copy", "new"), ("previous", "old")];
        let [current, copy, previous] = files.map(|(name, contents)| {
            let path = dir.path().join(name);
            fs::write(&path, contents).unwrap();
            path
        });
        let error = require_different(&copy, &current).unwrap_err();
        assert!(error.to_string().contains("the same binary"), "{error}");
        require_different(&previous, &current).unwrap();
    }
}
