//! The architectures, directories and timestamp of a release, and reproducible file operations.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};
use tempfile::TempDir;

use crate::{process, setup, workspace::Workspace};

pub(super) const VERSION: &str = env!("CARGO_PKG_VERSION");

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(super) enum Arch {
    Amd64,
    Arm64,
}

impl Arch {
    /// The name that Debian and OCI use.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Amd64 => "amd64",
            Self::Arm64 => "arm64",
        }
    }

    /// The name that compilers and RPM use.
    pub(super) fn cpu(self) -> &'static str {
        match self {
            Self::Amd64 => "x86_64",
            Self::Arm64 => "aarch64",
        }
    }

    pub(super) fn target(self) -> String {
        format!("{}-unknown-linux-musl", self.cpu())
    }

    pub(super) fn is_native(self) -> bool {
        self.cpu() == env::consts::ARCH
    }

    /// Returns a command that runs a binary of this architecture, in an emulator if necessary.
    pub(super) fn command(self, binary: &Path) -> Command {
        if self.is_native() {
            return Command::new(binary);
        }
        let mut command = Command::new(format!("qemu-{}-static", self.cpu()));
        command.arg(binary);
        command
    }
}

pub(super) struct Release<'a> {
    pub(super) workspace: &'a Workspace,
    pub(super) out: PathBuf,
    /// Seconds since 1970.
    time: u64,
    scratch: TempDir,
}

pub(super) fn output_dir(workspace: &Workspace) -> PathBuf {
    workspace
        .metadata()
        .target_directory
        .join("artifacts")
        .into()
}

impl<'a> Release<'a> {
    /// Empties the output directory.
    pub(super) fn start(workspace: &'a Workspace) -> Result<Self> {
        let time = env::var("SOURCE_DATE_EPOCH")
            .or_else(|_| {
                process::output(workspace.program("git").args(["log", "-1", "--format=%ct"]))
            })
            .context(
                "cannot read the time of the commit. Outside a git clone, set SOURCE_DATE_EPOCH",
            )?;
        let out = output_dir(workspace);
        if out.exists() {
            fs::remove_dir_all(&out)?;
        }
        fs::create_dir_all(&out)?;
        Ok(Self {
            workspace,
            out,
            time: time.trim().parse().context("invalid SOURCE_DATE_EPOCH")?,
            scratch: TempDir::with_prefix("meridian-dist-")?,
        })
    }

    pub(super) fn source(&self, path: &str) -> PathBuf {
        self.workspace.root().join(path)
    }

    /// Returns the directory with etcd's programs.
    pub(super) fn etcd(&self, arch: Arch) -> Result<PathBuf> {
        setup::etcd_for(
            &self.workspace.tools(),
            (!arch.is_native()).then(|| arch.name()),
        )
    }

    /// Creates a temporary directory.
    pub(super) fn scratch(&self, name: &str) -> Result<PathBuf> {
        let path = self.scratch.path().join(name);
        fs::create_dir_all(&path)?;
        Ok(path)
    }

    /// Returns a command whose environment has the release's timestamp, and none of the user's settings.
    pub(super) fn tool(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command
            .env_clear()
            .env("PATH", env::var_os("PATH").unwrap_or_default())
            .env("HOME", self.scratch.path())
            .env("SOURCE_DATE_EPOCH", self.time.to_string());
        command
    }

    /// Returns a `tar` command. The caller adds the operation, such as `-c`, and the paths relative to `dir`.
    pub(super) fn tar(&self, archive: &Path, dir: &Path, owner: u32) -> Command {
        let mut tar = self.tool("tar");
        tar.args(["--format=gnu", "--sort=name", "--numeric-owner"])
            .args([format!("--owner={owner}"), format!("--group={owner}")])
            .arg(format!("--mtime=@{}", self.time));
        tar.arg("--file").arg(archive).arg("--directory").arg(dir);
        tar
    }

    /// Returns the timestamp in RFC 3339 format.
    pub(super) fn date(&self) -> Result<String> {
        let time = format!("--date=@{}", self.time);
        let date = process::output(self.tool("date").args(["--utc", &time, "+%FT%TZ"]))?;
        Ok(date.trim().to_owned())
    }
}

/// Returns this version's section of the changelog, without its heading.
pub(super) fn notes(changelog: &str) -> Result<&str> {
    let section = changelog
        .split("\n## ")
        .find_map(|text| text.strip_prefix(VERSION)?.strip_prefix('\n'));
    section
        .map(str::trim)
        .with_context(|| format!("CHANGELOG.md has no section for {VERSION}"))
}

pub(super) fn require(program: &str) -> Result<PathBuf> {
    process::on_path(program).with_context(|| {
        format!("{program} is not installed. docs/releasing.md lists the packages to install")
    })
}

/// Copies a file or a tree. The new modes do not depend on the umask of the checkout.
pub(super) fn copy(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to.parent().unwrap_or(to))?;
    process::run(Command::new("cp").arg("-RLT").args([from, to]))?;
    process::run(Command::new("chmod").args(["-R", "u=rwX,go=rX"]).arg(to))
}

pub(super) fn write(path: &Path, text: &str) -> Result<()> {
    fs::create_dir_all(path.parent().unwrap_or(path))?;
    fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}

pub(super) fn sha256(path: &Path) -> Result<String> {
    let line = process::output(Command::new("sha256sum").arg("--zero").arg(path))?;
    Ok(line.chars().take(64).collect())
}
