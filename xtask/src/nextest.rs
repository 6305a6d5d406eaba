//! Runs tests with cargo-nextest. `.config/nextest.toml` selects and schedules them.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use anyhow::{Context, Result};
use meridian_testkit::prerequisite::SKIPPED_FILE_VARIABLE;
use tempfile::TempDir;

use crate::{build::BINARY_VARIABLE, process, setup, workspace::Workspace};

const VERSION: &str = "0.9.132";

/// Tests keep their data here if there is room, because a slow disk doubles their run time. They kill
/// processes, not machines, so they need no real disk.
const RAM_DISK: &str = "/dev/shm";
const RAM_DISK_BYTES_MIN: u64 = 8 << 30;

const BINARIES_FILE: &str = "binaries.json";
const METADATA_FILE: &str = "metadata.json";

/// The built tests, and a directory for their data.
pub(crate) struct Nextest<'a> {
    workspace: &'a Workspace,
    program: PathBuf,
    scratch: TempDir,
    skipped: &'a Path,
}

impl<'a> Nextest<'a> {
    /// Records what cargo has built. The tests then start without cargo, whose lock the linters hold for minutes.
    ///
    /// Tests that lack a prerequisite add a line to the file `skipped`.
    pub(crate) fn prepare(workspace: &'a Workspace, skipped: &'a Path) -> Result<Self> {
        let program = install(workspace)?;
        let scratch = scratch_dir()?;
        let mut list = workspace.program(&program);
        list.args([
            "nextest",
            "list",
            "--workspace",
            "--locked",
            "--cargo-quiet",
        ])
        .args(["--list-type=binaries-only", "--message-format=json"]);
        let metadata = workspace.cargo([
            "metadata",
            "--locked",
            "--format-version=1",
            "--filter-platform=host-tuple",
        ]);
        for (file, mut command) in [(BINARIES_FILE, list), (METADATA_FILE, metadata)] {
            let json = process::output(command.stderr(Stdio::inherit()))?;
            fs::write(scratch.path().join(file), json)?;
        }
        Ok(Self {
            workspace,
            program,
            scratch,
            skipped,
        })
    }

    /// Returns the command that runs the tests of a profile.
    pub(crate) fn command(&self, profile: &str) -> Command {
        let mut command = self.workspace.program(&self.program);
        command
            .args(["nextest", "run", "--profile", profile])
            .arg("--binaries-metadata")
            .arg(self.scratch.path().join(BINARIES_FILE))
            .arg("--cargo-metadata")
            .arg(self.scratch.path().join(METADATA_FILE))
            .env("TMPDIR", self.scratch.path())
            .env(SKIPPED_FILE_VARIABLE, self.skipped)
            .env(BINARY_VARIABLE, self.workspace.binary("debug", "meridian"));
        command
    }
}

/// Installs cargo-nextest if necessary, and returns its path.
pub(crate) fn install(workspace: &Workspace) -> Result<PathBuf> {
    setup::cargo_tool(workspace, "cargo-nextest", VERSION)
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
