//! `cargo xtask suite NAME`: the tests that `cargo xtask test-all` leaves out, because they need further programs.

use anyhow::Result;

use crate::{
    browser, chart,
    dist::test::PreviousRelease,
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
    /// Test the status page and the data page in Chromium.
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
    /// Upgrade three regions from an earlier release, while clients write.
    Upgrade(PreviousRelease),
}

// The arguments of `cargo test` that select each suite.
const ADOPTION: &str = "--test it setup::guide_adopts";
const ALERTS: &str = "--test moves monitoring::alerts";
const KUBERNETES: &str = "--test moves kubernetes::";
const UPGRADE: &str = "--test moves upgrade::upgrade_loses_no_write";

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
            Self::Upgrade(previous) => {
                let current = Binary::default().resolve(workspace)?;
                let test = LongTest::build(workspace, UPGRADE, previous.binary(workspace)?.into())?;
                process::run(test.command("").env("MERIDIAN_UPGRADE_BIN", current))
            }
        }
    }
}
