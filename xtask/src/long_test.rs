//! Runs the tests behind campaigns and suites with `cargo test`, which shows their output and sets no time limit.

use std::{
    path::{PathBuf, absolute},
    process::Command,
};

use anyhow::{Result, ensure};

use crate::{build, process, workspace::Workspace};

/// The option that names the program under test.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct Binary {
    /// The `meridian` to test, such as a release build. Defaults to the debug build.
    #[arg(long)]
    binary: Option<PathBuf>,
}

impl From<PathBuf> for Binary {
    fn from(path: PathBuf) -> Self {
        Self { binary: Some(path) }
    }
}

impl Binary {
    /// Returns the absolute path of the program. Builds the debug binary if the option is absent.
    pub(crate) fn resolve(self, workspace: &Workspace) -> Result<PathBuf> {
        if let Some(path) = self.binary {
            return Ok(absolute(path)?);
        }
        build::run(workspace)?;
        Ok(workspace.binary("debug", "meridian"))
    }
}

/// Some tests that have been built, whether or not they are marked as ignored.
pub(crate) struct LongTest<'a> {
    workspace: &'a Workspace,
    selection: &'a str,
    binary: PathBuf,
}

impl<'a> LongTest<'a> {
    /// Builds the tests. `selection` has the arguments of `cargo test` that select them.
    pub(crate) fn build(
        workspace: &'a Workspace,
        selection: &'a str,
        binary: Binary,
    ) -> Result<Self> {
        let test = Self {
            workspace,
            selection,
            binary: binary.resolve(workspace)?,
        };
        process::run(test.cargo().arg("--no-run"))?;
        // cargo reports success if a renamed test no longer matches the filter.
        let listed = process::output(test.cargo().args(["--", "--list"]))?;
        ensure!(listed.contains(": test"), "no test matches `{selection}`");
        Ok(test)
    }

    /// Runs the tests once, with the [`variables`] of `settings`.
    pub(crate) fn run(&self, settings: &str) -> Result<()> {
        process::run(&mut self.command(settings))
    }

    /// Returns the command of [`Self::run`].
    pub(crate) fn command(&self, settings: &str) -> Command {
        let mut command = self.cargo();
        command
            .args(["--", "--nocapture", "--include-ignored"])
            .env(build::BINARY_VARIABLE, &self.binary)
            .envs(variables(settings));
        command
    }

    /// Selecting the whole workspace reuses the build of `cargo xtask test`.
    fn cargo(&self) -> Command {
        let mut command = self.workspace.cargo(["test", "--locked", "--workspace"]);
        command.args(self.selection.split(' '));
        command
    }
}

/// Turns each `NAME=value` in `settings` into the variable `MERIDIAN_NAME`.
pub(crate) fn variables(settings: &str) -> impl Iterator<Item = (String, &str)> {
    let pairs = settings.split(' ').filter_map(|pair| pair.split_once('='));
    pairs.map(|(name, value)| (format!("MERIDIAN_{name}"), value))
}
