//! Finds the installed etcd releases: in the workspace's `.meridian/tools`, in `/opt/etcd`, then on `PATH`.

use std::{
    cmp::Reverse,
    env, fmt,
    path::{Path, PathBuf},
    str::FromStr,
    sync::LazyLock,
};

use anyhow::{Result, bail, ensure};

use crate::process::{clean_command, stdout_of};

/// The variable that makes tests run with older etcd releases too.
pub const ALL_RELEASES_VARIABLE: &str = "MERIDIAN_ALL_ETCD_RELEASES";

/// An etcd version: major, minor and patch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version(pub u32, pub u32, pub u32);

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.0, self.1, self.2)
    }
}

impl FromStr for Version {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let [major, minor, patch] = text.trim().split('.').collect::<Vec<_>>()[..] else {
            bail!("{text:?} is not of the form MAJOR.MINOR.PATCH");
        };
        Ok(Self(major.parse()?, minor.parse()?, patch.parse()?))
    }
}

/// An installed etcd release.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Release {
    /// The version that the server reports.
    pub version: Version,
    /// Path of the server.
    pub etcd: PathBuf,
    /// Path of the command-line client.
    pub etcdctl: PathBuf,
}

impl Release {
    /// Returns one installation of each version, newest first. Fails if there is none.
    pub fn installed() -> Result<&'static [Self]> {
        static RELEASES: LazyLock<Vec<Release>> = LazyLock::new(find);
        ensure!(
            !RELEASES.is_empty(),
            "etcd is not installed. Run `cargo xtask setup`."
        );
        Ok(&RELEASES)
    }

    /// Returns the releases that a test repeats itself with: the newest, or all if [`ALL_RELEASES_VARIABLE`] is set.
    pub fn tested() -> Result<&'static [Self]> {
        let installed = Self::installed()?;
        match env::var_os(ALL_RELEASES_VARIABLE) {
            Some(_) => Ok(installed),
            None => Ok(&installed[..1]),
        }
    }

    /// Returns the newest installed release.
    pub fn newest() -> Result<&'static Self> {
        Ok(&Self::installed()?[0])
    }

    /// Returns the newest release if it keeps reads linearizable after its leader was paused (etcd #20418).
    pub fn linearizable() -> Result<&'static Self> {
        let newest = Self::newest()?;
        let is_fixed = matches!(newest.version, Version(3, 4, 42..) | Version(3, 5, 28..));
        ensure!(
            is_fixed || newest.version >= Version(3, 6, 9),
            "etcd {} can serve stale reads",
            newest.version
        );
        Ok(newest)
    }

    /// Whether this is version `major.minor` or later.
    pub fn since(&self, major: u32, minor: u32) -> bool {
        self.version >= Version(major, minor, 0)
    }

    /// Whether a watch that starts at the compaction revision receives that revision's deletions (etcd #19179).
    pub fn keeps_deletions_at_compactions(&self) -> bool {
        matches!(self.version, Version(3, 4, 36..)) || self.version >= Version(3, 5, 18)
    }

    /// Returns the program that restores snapshots: `etcdutl`, or `etcdctl` before 3.5.
    pub fn restore_tool(&self) -> PathBuf {
        let etcdutl = self.etcd.with_file_name("etcdutl");
        if etcdutl.is_file() {
            etcdutl
        } else {
            self.etcdctl.clone()
        }
    }
}

/// Returns the directory into which `cargo xtask setup` installs programs.
pub fn tools_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../.meridian/tools")
}

/// Returns the Consul that `cargo xtask setup` has installed, or else the one on `PATH`. `CONSUL_BIN` overrides both.
pub fn consul() -> Result<PathBuf> {
    let installed = Some(tools_dir().join("consul/bin/consul")).filter(|path| path.is_file());
    let named = env::var_os("CONSUL_BIN").map(PathBuf::from);
    let program = named.or(installed).unwrap_or_else(|| "consul".into());
    stdout_of(clean_command(&program).arg("version")).map(|_| program)
}

/// Returns the SeaweedFS that `cargo xtask setup` has installed, or else the one on `PATH`.
pub fn seaweedfs() -> Result<PathBuf> {
    let installed = Some(tools_dir().join("seaweedfs/bin/weed")).filter(|path| path.is_file());
    let program = installed.unwrap_or_else(|| "weed".into());
    stdout_of(clean_command(&program).arg("version")).map(|_| program)
}

/// Returns the Python that `cargo xtask setup` has installed, if it can import `module`.
pub fn python_with(module: &str) -> Result<PathBuf> {
    let python = tools_dir().join("venv/bin/python");
    stdout_of(clean_command(&python).args(["-c", &format!("import {module}")])).map(|_| python)
}

/// Returns the linearizability checker that `cargo xtask setup` builds from `tests/porcupine`.
pub fn porcupine() -> std::process::Command {
    clean_command(&tools_dir().join("porcupine"))
}

fn find() -> Vec<Release> {
    let path = env::var_os("PATH").unwrap_or_default();
    let entries = [tools_dir(), "/opt/etcd".into()]
        .into_iter()
        .flat_map(|parent| parent.read_dir())
        .flatten();
    let dirs = entries
        .flatten()
        .map(|entry| entry.path())
        .chain(env::split_paths(&path));
    let mut releases: Vec<_> = dirs.filter_map(|dir| inspect(&dir)).collect();
    releases.sort_by_key(|release| Reverse(release.version));
    releases.dedup_by_key(|release| release.version);
    releases
}

/// Returns the release whose `etcd` and `etcdctl` are in `dir`.
pub fn inspect(dir: &Path) -> Option<Release> {
    let etcd = dir.join("etcd");
    let etcdctl = dir.join("etcdctl");
    if !etcdctl.is_file() {
        return None;
    }
    let output = stdout_of(clean_command(&etcd).arg("--version")).ok()?;
    let version = output
        .lines()
        .find_map(|line| line.strip_prefix("etcd Version: "))?;
    Some(Release {
        version: version.parse().ok()?,
        etcd,
        etcdctl,
    })
}
