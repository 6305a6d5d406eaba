//! Runs tests with cargo-nextest. `.config/nextest.toml` selects and schedules them.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};
use tempfile::TempDir;

use crate::{build::BINARY_VARIABLE, setup, workspace::Workspace};

const CONFIG_FILE: &str = ".config/nextest.toml";

/// Tests keep their data here if there is room, because a slow disk doubles their run time. They kill
/// processes, not machines, so they need no real disk.
const RAM_DISK: &str = "/dev/shm";
const RAM_DISK_BYTES_MIN: u64 = 8 << 30;

/// Selects the simulations of whole installations. They run on virtual time, so their speed changes no result.
const SIMULATIONS: &str =
    "kind(lib) & (package(meridian-site) | package(meridian-installation)) & test(/^tests::/)";

/// The variable that seeds property tests. Unlike our own random tests, they have no default seed.
pub(crate) const PROPTEST_SEED_VARIABLE: &str = "PROPTEST_RNG_SEED";

/// The variable that names the file in which `meridian-testkit` lists skipped tests.
const SKIPPED_FILE_VARIABLE: &str = "MERIDIAN_SKIPPED_FILE";

/// The built tests, and a directory for their data.
pub(crate) struct Nextest<'a> {
    workspace: &'a Workspace,
    program: PathBuf,
    scratch: TempDir,
    skipped: &'a Path,
}

impl<'a> Nextest<'a> {
    /// Creates the directory. [`setup::install`] must have run.
    ///
    /// Tests that lack a prerequisite add a line to the file `skipped`.
    pub(crate) fn prepare(workspace: &'a Workspace, skipped: &'a Path) -> Result<Self> {
        Ok(Self {
            workspace,
            program: setup::nextest(workspace),
            scratch: scratch_dir()?,
            skipped,
        })
    }

    /// Returns the command that runs the tests of a profile with fixed seeds. It fails if no test is selected.
    pub(crate) fn command(&self, profile: &str) -> Command {
        self.configure(self.workspace.program(&self.program), profile)
    }

    /// Returns the command that runs the [`SIMULATIONS`] of the default selection with the lowest priority. They
    /// use the time in which other tests wait, and do not delay those.
    pub(crate) fn simulations(&self) -> Command {
        let mut nice = self.workspace.program("nice");
        nice.args(["-n", "19"]).arg(&self.program);
        let mut command = self.configure(nice, "simulations");
        command
            .args(["-E", SIMULATIONS])
            .env("NEXTEST_HIDE_PROGRESS_BAR", "1");
        command
    }

    fn configure(&self, mut command: Command, profile: &str) -> Command {
        command
            .args(["nextest", "run", "--workspace", "--locked"])
            .args(["--profile", profile])
            .env("NEXTEST_NO_TESTS", "fail")
            .env(PROPTEST_SEED_VARIABLE, "1")
            // The stack of a test that returns an error shows only the runtime, and hides the message.
            .env("RUST_LIB_BACKTRACE", "0")
            .env("TMPDIR", self.scratch.path())
            .env(SKIPPED_FILE_VARIABLE, self.skipped)
            .env(BINARY_VARIABLE, self.workspace.binary("debug", "meridian"));
        command
    }
}

/// Returns the arguments that leave out the tests of [`Nextest::simulations`].
pub(crate) fn without_simulations() -> [String; 2] {
    ["-E".to_owned(), format!("not ({SIMULATIONS})")]
}

/// Returns cargo's arguments for the unit tests, and for the integration tests that the filters of `profiles` name.
pub(crate) fn targets(workspace: &Workspace, profiles: &[&str]) -> Result<Vec<String>> {
    let text = fs::read_to_string(workspace.root().join(CONFIG_FILE))?;
    let config: toml::Table = toml::from_str(&text)?;
    let mut names = BTreeSet::new();
    for profile in profiles {
        let filter = config["profile"][*profile]["default-filter"].as_str();
        let filter = filter.with_context(|| format!("the profile {profile} has no filter"))?;
        for rest in filter.split("binary_id(").skip(1) {
            let id = rest.split(')').next().unwrap_or_default();
            let (_package, name) = id
                .split_once("::")
                .with_context(|| format!("{CONFIG_FILE}: `{id}` is not PACKAGE::TEST"))?;
            names.insert(name);
        }
    }
    let mut targets = vec!["--lib".to_owned(), "--bins".to_owned()];
    targets.extend(names.into_iter().map(|name| format!("--test={name}")));
    Ok(targets)
}

fn scratch_dir() -> Result<TempDir> {
    let free_bytes = rustix::fs::statvfs(RAM_DISK)
        .map_or(0, |stats| stats.f_bavail.saturating_mul(stats.f_frsize));
    let parent = if free_bytes >= RAM_DISK_BYTES_MIN {
        RAM_DISK.into()
    } else {
        std::env::temp_dir()
    };
    TempDir::with_prefix_in("meridian-", parent).context("cannot create a temporary directory")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_profile_needs_the_unit_tests_and_the_binaries_that_it_names() {
        let workspace = Workspace::open().unwrap();
        assert_eq!(
            targets(&workspace, &["conformance"]).unwrap(),
            ["--lib", "--bins", "--test=conformance"]
        );
    }
}
