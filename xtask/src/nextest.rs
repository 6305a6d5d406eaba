//! Runs tests with cargo-nextest. `.config/nextest.toml` selects and schedules them.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};
use tempfile::TempDir;

use crate::{build::BINARY_VARIABLE, setup, workspace::Workspace};

/// Tests keep their data here if there is room, because a slow disk doubles their run time. They kill
/// processes, not machines, so they need no real disk.
const RAM_DISK: &str = "/dev/shm";
const RAM_DISK_BYTES_MIN: u64 = 8 << 30;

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
        let mut command = self.workspace.program(&self.program);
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
