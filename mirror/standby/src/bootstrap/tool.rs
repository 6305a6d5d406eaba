//! Finds and runs the tool that turns a snapshot into a member's data directory: `etcdutl`, or `etcdctl` up to etcd 3.5.
//!
//! A bootstrap uses etcd's own tool for that step. The tool must not be older than the etcd of the home, whose snapshot it
//! restores.

use std::{
    fs::File,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use tokio::{process::Command, time::timeout};

use super::error::{BootstrapError, Result};

const VERSION_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout of a restore. Enough for 8 GiB, etcd's recommended maximum, at 10 MB/s.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(1800);

const OUTPUT_BYTES_MAX: usize = 2000;

/// A major and a minor version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Release(u64, u64);

impl Release {
    fn of(text: &str) -> Option<Self> {
        let mut numbers = text.trim().split(['.', '-', '+']).map(str::parse);
        Some(Self(numbers.next()?.ok()?, numbers.next()?.ok()?))
    }
}

/// A tool that can restore the home's snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tool {
    /// The executable.
    pub path: PathBuf,
    /// The tool's version.
    pub version: String,
    /// A warning, if the tool is more than one minor version newer than the home.
    pub warning: Option<String>,
}

impl Tool {
    /// Checks the tool at `path`. Without a path, searches `PATH` and Meridian's package for a tool that suits the home's version.
    pub async fn find(path: Option<&Path>, home_version: &str) -> Result<Self, BootstrapError> {
        let home = Release::of(home_version);
        let candidates: Vec<PathBuf> = match path {
            Some(path) => vec![path.to_owned()],
            None => default_tools(home_version, bundled_program("etcdutl")),
        };
        let mut problems = Vec::new();
        for candidate in candidates {
            match check_tool(&candidate, home, home_version).await {
                Ok(tool) => return Ok(tool),
                Err(output) => problems.push(output),
            }
        }
        Err(BootstrapError::Tool(format!(
            "found no tool to restore a snapshot of etcd {home_version}: {}. Install \
                 that version and pass its etcdutl (etcdctl for 3.4) with --tool, or omit \
                 --data-dir to print the commands",
            problems.join("; ")
        )))
    }

    /// Runs the tool. It inherits `lock` as its standard input, so the file stays locked even if
    /// this process is killed.
    pub async fn run(&self, arguments: &[String], lock: File) -> Result<(), BootstrapError> {
        let failed = |output: String| BootstrapError::Restore {
            command: format!("{} {}", self.path.display(), arguments.join(" ")),
            output,
        };
        let (succeeded, output) = execute(&self.path, arguments, lock.into(), RESTORE_TIMEOUT)
            .await
            .map_err(failed)?;
        if succeeded {
            Ok(())
        } else {
            Err(failed(output))
        }
    }
}

/// Returns the `etcd`, `etcdutl` or `etcdctl` that was installed with this program. For `PREFIX/bin/meridian`, it is in
/// `PREFIX/lib/meridian`.
pub fn bundled_program(name: &str) -> Option<PathBuf> {
    let own = std::env::current_exe().ok()?;
    // Trust only a directory named `bin`. Next to any other directory, such as /tmp/downloads, another user could create `lib`.
    let prefix = own.parent().filter(|dir| dir.ends_with("bin"))?.parent()?;
    Some(prefix.join("lib/meridian").join(name)).filter(|path| path.is_file())
}

/// Returns the tools to try for a home of this version, in order.
pub(super) fn tool_names(home_version: &str) -> [&'static str; 2] {
    match Release::of(home_version) {
        Some(Release(3, ..5)) => ["etcdctl", "etcdutl"],
        _ => ["etcdutl", "etcdctl"],
    }
}

/// Returns the tools of [`tool_names`]. The package's `etcdutl` comes directly after the `etcdutl` in `PATH`.
fn default_tools(home_version: &str, mut bundled: Option<PathBuf>) -> Vec<PathBuf> {
    let mut tools = Vec::new();
    for name in tool_names(home_version) {
        tools.push(name.into());
        tools.extend(bundled.take_if(|_| name == "etcdutl"));
    }
    tools
}

async fn check_tool(
    path: &Path,
    home: Option<Release>,
    home_version: &str,
) -> Result<Tool, String> {
    let tool = path.display();
    let (_, output) = execute(path, &["version".into()], Stdio::null(), VERSION_TIMEOUT)
        .await
        .map_err(|error| format!("cannot run {tool} ({error})"))?;
    let unknown = || format!("{tool} did not print an etcd version");
    let line = output.lines().find_map(|l| l.split_once(" version: "));
    let (name, version) = line.ok_or_else(unknown)?;
    let release = Release::of(version).ok_or_else(unknown)?;
    if name == "etcdctl" && release >= Release(3, 6) {
        return Err(format!("{tool} {version} cannot restore; etcdutl can"));
    }
    if home.is_some_and(|home| release < home) {
        return Err(format!("{tool} {version} is older than the home"));
    }
    let skips_release = home.is_some_and(|home| release > Release(home.0, home.1 + 1));
    let version = version.trim().to_owned();
    let warning = skips_release.then(|| {
        format!(
            "the restore tool is version {version}, but the home runs {home_version}. \
             etcd only supports upgrades by one minor version, so prefer the home's \
             version"
        )
    });
    Ok(Tool {
        path: path.to_owned(),
        version,
        warning,
    })
}

/// Returns whether the command succeeded, and the end of its output.
async fn execute(
    path: &Path,
    arguments: &[String],
    input: Stdio,
    limit: Duration,
) -> Result<(bool, String), String> {
    let mut command = Command::new(path);
    command.args(arguments).stdin(input).kill_on_drop(true);
    // etcd's tools fail if a variable conflicts with a flag.
    for (name, _) in std::env::vars_os() {
        if name.as_encoded_bytes().starts_with(b"ETCD") {
            command.env_remove(&name);
        }
    }
    command.env("ETCDCTL_API", "3");
    let result = timeout(limit, command.output()).await;
    let result = result.map_err(|_| format!("timed out after {} s", limit.as_secs()))?;
    let result = result.map_err(|error| error.to_string())?;
    let output = [result.stdout, result.stderr].concat();
    let output = String::from_utf8_lossy(&output);
    let from = output.len().saturating_sub(OUTPUT_BYTES_MAX);
    let from = output.ceil_char_boundary(from);
    Ok((result.status.success(), output[from..].trim().to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn etcdctl_precedes_the_package_only_for_a_home_that_needs_it() {
        let bundled = "/usr/lib/meridian/etcdutl";
        for (version, expected) in [
            ("3.4.23", ["etcdctl", "etcdutl", bundled]),
            ("3.7.5", ["etcdutl", bundled, "etcdctl"]),
            ("of any version", ["etcdutl", bundled, "etcdctl"]),
        ] {
            let tools = default_tools(version, Some(bundled.into()));
            assert_eq!(tools, expected.map(PathBuf::from));
        }
    }
}
