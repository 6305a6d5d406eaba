//! Finds etcd and runs it as a child process that ends with the node.

use std::{
    ffi::OsString,
    fs::{self, File},
    io,
    os::unix::{
        fs::{FileExt, MetadataExt},
        process::CommandExt,
    },
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    process::{Child, Command},
    time::timeout,
};

use super::{
    config::{EtcdError, Launch},
    directory::Directory,
};

/// The first argument with which the node's own program starts etcd. See [`exec_if_child`].
const CHILD: &str = "exec-child";
const VERSION_TIMEOUT: Duration = Duration::from_secs(20);
/// etcd takes up to 7 s to hand over its leadership, and as long to end its streams.
pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(20);
const LOG_BYTES_MAX: u64 = 8 << 20;
/// Enough for a Go panic with all its goroutines.
const LOG_TAIL_BYTES: u64 = 1 << 20;

/// Words in etcd's last message that indicate damaged files, and words that indicate another cause.
const DAMAGE: [&str; 9] = [
    "wal", "snap", "database", "backend", "bolt", "corrupt", "page", "crc", "fault",
];
const NO_DAMAGE: [&str; 8] = [
    "no space",
    "quota",
    "denied",
    "bind:",
    "too many",
    "version",
    "memory",
    "read-only",
];

/// An etcd program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Binary {
    /// Its path.
    pub path: PathBuf,
    /// Its version, such as `3.6.5`.
    pub version: String,
    /// The file's inode and time of change.
    stamp: Option<(u64, i64)>,
}

impl Binary {
    /// Whether the file has been replaced since it was examined.
    pub(super) fn has_changed(&self) -> bool {
        stamp(&self.path) != self.stamp
    }
}

fn stamp(path: &Path) -> Option<(u64, i64)> {
    fs::metadata(path)
        .ok()
        .map(|file| (file.ino(), file.ctime()))
}

/// The minor version of a release of etcd 3.
pub(super) fn minor(version: &str) -> Option<u32> {
    version.strip_prefix("3.")?.split('.').next()?.parse().ok()
}

/// Finds etcd at `binary` or in `PATH`, and checks its version.
pub async fn find_etcd(binary: Option<&Path>) -> Result<Binary, EtcdError> {
    let dirs = std::env::var_os("PATH").unwrap_or_default();
    let mut paths = std::env::split_paths(&dirs).map(|dir| dir.join("etcd"));
    let path = binary
        .map(Path::to_owned)
        .or(paths.find(|path| path.is_file()));
    let path = path.ok_or_else(|| EtcdError::Binary("etcd is not in PATH".to_owned()))?;
    let problem = |text: String| EtcdError::Binary(format!("{} {text}", path.display()));
    let stamp = stamp(&path);
    let output = timeout(VERSION_TIMEOUT, command(&path).arg("--version").output()).await;
    let output = output.unwrap_or_else(|elapsed| Err(elapsed.into()));
    let output = output.map_err(|error| problem(format!("cannot be run: {error}")))?;
    let text = String::from_utf8_lossy(&output.stdout);
    let version = text
        .lines()
        .find_map(|line| line.strip_prefix("etcd Version: "));
    let version = version.unwrap_or("unknown").to_owned();
    if minor(&version).is_none_or(|minor| minor < 5) {
        return Err(problem(format!("has version {version}")));
    }
    Ok(Binary {
        path,
        version,
        stamp,
    })
}

fn command(program: &Path) -> Command {
    let mut command = Command::new(program);
    // etcd reads a variable for each flag, and fails if both are set.
    for (name, _) in
        std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"ETCD_"))
    {
        command.env_remove(name);
    }
    command.kill_on_drop(true);
    command
}

/// Becomes etcd if a node has started this process for that purpose, and otherwise returns `Ok`. Call it first in `main`.
///
/// The step in between makes the kernel kill etcd when the node ends, even by SIGKILL.
pub fn exec_if_child() -> io::Result<()> {
    let arguments: Vec<OsString> = std::env::args_os().collect();
    let [_, first, parent, program, flags @ ..] = &arguments[..] else {
        return Ok(());
    };
    if first != CHILD {
        return Ok(());
    }
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    if *parent != *std::os::unix::process::parent_id().to_string() {
        return Err(io::Error::other("the node has ended"));
    }
    Err(std::process::Command::new(program).args(flags).exec())
}

/// A running etcd. It is killed when the thread that has started it ends.
pub(super) struct Process {
    pub(super) launch: Launch,
    pub(super) binary: Binary,
    child: Child,
    log: File,
    log_path: PathBuf,
    /// Where this process's output starts in the log.
    log_start: u64,
}

/// Why etcd has ended.
pub(super) struct Exit {
    pub(super) message: String,
    pub(super) is_damaged: bool,
}

impl Process {
    /// Starts etcd. It inherits `lock`, so that the directory stays locked until it has ended.
    pub(super) fn spawn(
        (launch, binary): (&Launch, Binary),
        dir: &Directory,
        cluster_flags: &[String],
        lock: &File,
    ) -> io::Result<Self> {
        let log_path = dir.path("etcd.log");
        let log = File::options()
            .create(true)
            .read(true)
            .append(true)
            .open(&log_path)?;
        let log_start = log.metadata()?.len();
        // Unlike its path, this link works after an upgrade has replaced the program.
        let child = command(Path::new("/proc/self/exe"))
            .args([CHILD, &std::process::id().to_string()])
            .arg(&binary.path)
            .arg("--data-dir")
            .arg(dir.path("data"))
            .args(cluster_flags)
            .args(launch.arguments(minor(&binary.version).unwrap_or_default()))
            .stdin(lock.try_clone()?)
            .stdout(Stdio::null())
            .stderr(log.try_clone()?)
            // Ctrl-C must reach only the node, which stops etcd last.
            .process_group(0)
            .spawn()?;
        let (cluster, version) = (launch.kind.name(), &binary.version);
        tracing::info!(cluster, version, pid = child.id(), log = %log_path.display(), "etcd started");
        Ok(Self {
            launch: launch.clone(),
            binary,
            child,
            log,
            log_path,
            log_start,
        })
    }

    /// Waits until etcd ends. Cancel-safe.
    pub(super) async fn wait(&mut self) {
        let _ = self.child.wait().await;
    }

    /// Stops etcd, and kills it after `limit`. Returns whether it has ended in order, and so has written everything to its database file.
    pub(super) async fn stop(mut self, limit: Duration) -> bool {
        let Some(pid) = self
            .child
            .id()
            .and_then(|id| Pid::from_raw(id.cast_signed()))
        else {
            return false;
        };
        let _ = kill_process(pid, Signal::TERM);
        let ended = timeout(limit, self.child.wait()).await;
        let _ = self.child.kill().await;
        // etcd raises the signal again after its shutdown.
        let is_orderly = |status: std::process::ExitStatus| {
            std::os::unix::process::ExitStatusExt::signal(&status) == Some(Signal::TERM.as_raw())
                || status.success()
        };
        matches!(ended, Ok(Ok(status)) if is_orderly(status))
    }

    /// Returns why etcd has ended, if it has.
    pub(super) fn exit(&mut self) -> Option<Exit> {
        let status = self.child.try_wait().ok()??;
        let end = self.log.metadata().map_or(0, |log| log.len());
        let start = self.log_start.max(end.saturating_sub(LOG_TAIL_BYTES));
        let mut tail = vec![0; end.saturating_sub(start) as usize];
        let _ = self.log.read_exact_at(&mut tail, start);
        let fatal = String::from_utf8_lossy(&tail)
            .lines()
            .find_map(fatal_message);
        let text = fatal
            .as_deref()
            .unwrap_or_default()
            .replace(&*self.launch.dir.to_string_lossy(), "")
            .to_lowercase();
        let has_any = |words: &[&str]| words.iter().any(|word| text.contains(word));
        Some(Exit {
            is_damaged: has_any(&DAMAGE) && !has_any(&NO_DAMAGE),
            message: format!(
                "etcd ended ({}). See {}",
                fatal.unwrap_or(status.to_string()),
                self.log_path.display()
            ),
        })
    }

    /// Moves a full log to `etcd.log.1`.
    pub(super) fn rotate_log(&mut self) {
        if self
            .log
            .metadata()
            .is_ok_and(|log| log.len() > LOG_BYTES_MAX)
        {
            let _ = fs::copy(&self.log_path, self.log_path.with_added_extension("1"));
            let _ = self.log.set_len(0);
            self.log_start = 0;
        }
    }
}

/// The message of a line with which etcd or Go's runtime gives up.
fn fatal_message(line: &str) -> Option<String> {
    let Ok(entry) = serde_json::from_str::<serde_json::Value>(line) else {
        let is_fatal = ["panic: ", "fatal error: ", "flag provided", "error: "];
        return is_fatal
            .iter()
            .any(|start| line.starts_with(start))
            .then(|| line.to_owned());
    };
    let parts = ["msg", "error"]
        .into_iter()
        .filter_map(|field| entry[field].as_str());
    matches!(entry["level"].as_str(), Some("fatal" | "panic"))
        .then(|| Vec::from_iter(parts).join(": "))
}
