//! Finds the etcd program, and runs it as a child process that ends with the node.
//!
//! An etcd that outlived its node would run without supervision, and two processes must never use one data directory. So:
//!
//! - The node starts etcd through its own program (see [`exec_if_child`]), which makes the kernel kill etcd when the node ends.
//! - etcd inherits the lock on the member's directory, so the directory stays locked until etcd has ended.
//!
//! When etcd exits, its last fatal message decides whether its files count as damaged.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    fs::{self, File},
    io,
    os::unix::{
        fs::{FileExt, MetadataExt},
        net::UnixDatagram,
        process::CommandExt,
    },
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use anyhow::{Context, Result, anyhow, ensure};
use meridian_etcd_client::version::Version;
use meridian_keyspace::Revision;
use meridian_macros::async_trait;
use meridian_runtime::{TaskGroup, address::HostPort};
use meridian_site::disturbs_etcd;
use meridian_standby::bootstrap::{ETCD_MINOR_MAX, Tool, bundled_program, database_revision};
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    process::{Child, Command},
    time::timeout,
};

use super::{
    api::{Client, Etcd, Exit, Process, Start, check_upgrade},
    client::Connection,
    config::{Access, GRPC_SOCKET, Kind, Launch, minor},
    files::{DATA, DATABASE},
    log::LogForwarder,
};
use crate::disk::{Disk, LocalDisk};

const INSTALL: &str = "Install Meridian's package, which contains etcd. Or install etcd 3.5 to 3.7 with its tools \
    (https://etcd.io/docs/latest/install/), in PATH or at etcd.binary";

/// The first argument with which the node's own program starts etcd. See [`exec_if_child`].
const CHILD: &str = "exec-child";
/// The file in a data directory with the newest version of etcd that has been started there.
const NEWEST_VERSION: &str = "etcd-version";
const VERSION_TIMEOUT: Duration = Duration::from_secs(20);
const LOG_BYTES_MAX: u64 = 8 << 20;
/// How much of the log's end is searched for the fatal message. This is enough for a Go panic with all its goroutines.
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
    /// The program's path.
    pub path: PathBuf,
    /// The program's version, such as `3.6.5`.
    pub version: String,
    /// The file's inode and time of change.
    stamp: Option<(u64, i64)>,
}

impl Binary {
    /// The `etcdutl` of the same release, if it is in the same directory.
    pub(crate) fn etcdutl(&self) -> Option<PathBuf> {
        Some(self.path.with_file_name("etcdutl")).filter(|path| path.exists())
    }

    /// Fails if there is no program that can create a data directory for this etcd.
    pub async fn check_restore_tool(&self) -> Result<()> {
        let tool = Tool::find(self.etcdutl().as_deref(), &self.version).await;
        ensure!(
            tool.is_ok(),
            "etcdutl {} is neither beside {} nor in PATH. Install it",
            self.version,
            self.path.display()
        );
        Ok(())
    }

    /// Whether the program's version differs from `version`, such as `3.6.5`, by at most the patch level.
    pub fn has_minor_of(&self, version: &str) -> bool {
        minor(&self.version) == minor(version)
    }

    /// Whether the file has been replaced since it was examined.
    fn has_changed(&self) -> bool {
        stamp(&self.path) != self.stamp
    }
}

fn stamp(path: &Path) -> Option<(u64, i64)> {
    fs::metadata(path)
        .ok()
        .map(|file| (file.ino(), file.ctime()))
}

fn is_bundled(path: &Path) -> bool {
    bundled_program("etcd").is_some_and(|bundled| bundled == path)
}

/// Finds etcd at `binary`, in Meridian's package or in `PATH`, and checks its version.
pub async fn find_etcd(binary: Option<&Path>) -> Result<Binary> {
    let dirs = std::env::var_os("PATH").unwrap_or_default();
    let mut paths = std::env::split_paths(&dirs).map(|dir| dir.join("etcd"));
    let path = binary
        .map(Path::to_owned)
        .or(bundled_program("etcd"))
        .or(paths.find(|path| path.is_file()));
    let path = path.with_context(|| format!("etcd is not in PATH. {INSTALL}"))?;
    let problem = |text: String| anyhow!("{} {text}. {INSTALL}", path.display());
    let stamp = stamp(&path);
    let output = timeout(VERSION_TIMEOUT, command(&path).arg("--version").output()).await;
    let output = output.unwrap_or_else(|elapsed| Err(elapsed.into()));
    let output = output.map_err(|error| problem(format!("cannot be run: {error}")))?;
    let text = String::from_utf8_lossy(&output.stdout);
    let version = text
        .lines()
        .find_map(|line| line.strip_prefix("etcd Version: "));
    let version = version.unwrap_or("unknown").to_owned();
    // Accept the package's own etcd in any version. After an upgrade of the package, the old node must still be able to
    // start its member.
    let is_known = |minor| (5..=ETCD_MINOR_MAX).contains(&minor) || is_bundled(&path);
    if !minor(&version).is_some_and(is_known) {
        return Err(problem(format!("has version {version}")));
    }
    Ok(Binary {
        path,
        version,
        stamp,
    })
}

/// Limits that the operator's flags must not lower. These are etcd's defaults, and the hubs' own writes depend on them.
const LIMITS_MIN: [(&str, u64); 2] = [("--max-request-bytes=", 1_572_864), ("--max-txn-ops=", 128)];

/// Checks that the etcd of [`find_etcd`] can parse `flags`, and that they lower no limit.
pub async fn check_flags(binary: Option<&Path>, flags: &[String]) -> Result<()> {
    for (name, least) in LIMITS_MIN {
        for value in flags.iter().filter_map(|flag| flag.strip_prefix(name)) {
            ensure!(
                value.parse::<u64>().is_ok_and(|value| value >= least),
                "{name}{value} could stop the hubs' own writes. Use at least {least}"
            );
        }
    }
    let Binary { path, version, .. } = find_etcd(binary).await?;
    let output = timeout(
        VERSION_TIMEOUT,
        command(&path).arg("--version").args(flags).output(),
    )
    .await??;
    ensure!(
        output.status.success(),
        "etcd {version} refuses them: {}",
        String::from_utf8_lossy(&output.stderr)
            .lines()
            .next()
            .unwrap_or_default()
    );
    Ok(())
}

/// Returns a random cluster token. etcd derives a cluster's id from the token, so members of an old cluster cannot connect
/// to a new cluster.
pub(crate) fn cluster_token() -> String {
    format!("meridian-{:x}", fastrand::u64(..))
}

fn command(program: &Path) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os().filter(|(name, _)| disturbs_etcd(&name.to_string_lossy()))
    {
        command.env_remove(name);
    }
    command.kill_on_drop(true);
    command
}

/// Replaces this process with etcd, if a node has started the process for that purpose. Otherwise returns `Ok`. Call this
/// first in `main`.
///
/// The intermediate process exists to ask the kernel to kill etcd when the node ends, even if the node ends by SIGKILL.
pub fn exec_if_child() -> io::Result<()> {
    let arguments: Vec<OsString> = std::env::args_os().collect();
    let [_, first, parent, program, flags @ ..] = &arguments[..] else {
        return Ok(());
    };
    if first != CHILD {
        return Ok(());
    }
    meridian_runtime::os::end_with_parent()?;
    // The node may have ended before the request to the kernel took effect.
    if *parent != *std::os::unix::process::parent_id().to_string() {
        return Err(io::Error::other("the node has ended"));
    }
    Err(std::process::Command::new(program).args(flags).exec())
}

/// The etcd that is installed on this machine.
pub(crate) struct StockEtcd {
    /// The lock and the program of each member, by the member's directory.
    prepared: Mutex<BTreeMap<PathBuf, Prepared>>,
    /// The URL of the proxy through which a member of the arbiter reaches the other members. A gateway has no proxy.
    proxy: Option<String>,
    tasks: TaskGroup,
}

struct Prepared {
    /// Keeps other nodes out of the directory until this file and all its copies are closed.
    lock: File,
    binary: Binary,
}

impl StockEtcd {
    /// Connections run in `tasks`.
    pub(crate) fn new(proxy: Option<String>, tasks: TaskGroup) -> Self {
        Self {
            prepared: Mutex::default(),
            proxy,
            tasks,
        }
    }

    fn prepared(&self, launch: &Launch) -> Result<Prepared> {
        let all = self.prepared.lock();
        let found = all
            .get(&member_dir(launch))
            .context("its directory is not locked")?;
        Ok(Prepared {
            lock: found.lock.try_clone()?,
            binary: found.binary.clone(),
        })
    }
}

#[async_trait]
impl Etcd for StockEtcd {
    async fn version(&self, binary: Option<&Path>) -> Result<String> {
        Ok(find_etcd(binary).await?.version)
    }

    async fn prepare(&self, launch: &Launch) -> Result<()> {
        let dir = member_dir(launch);
        let is_current = |binary: &Binary| {
            !binary.has_changed()
                && launch
                    .binary
                    .as_ref()
                    .is_none_or(|path| *path == binary.path)
        };
        let lock = match self.prepared(launch) {
            // Check that the lock file still exists, because the directory may have been deleted.
            Ok(known) if dir.join("lock").exists() && is_current(&known.binary) => return Ok(()),
            Ok(known) if dir.join("lock").exists() => known.lock,
            Ok(_) | Err(_) => {
                lock(&dir).with_context(|| format!("cannot use {}", dir.display()))?
            }
        };
        let binary = find_etcd(launch.binary.as_deref()).await?;
        self.prepared.lock().insert(dir, Prepared { lock, binary });
        Ok(())
    }

    async fn spawn(&self, launch: &Launch, start: Start) -> Result<Box<dyn Process>> {
        let mut members = vec![own_entry(launch)];
        let state = match start {
            Start::Empty => "new",
            Start::Resume => "existing",
            Start::Join(all) => {
                for member in all {
                    let urls = member
                        .peer_urls
                        .iter()
                        .filter(|url| **url != launch.peer_url());
                    members.extend(urls.map(|url| format!("{:x}={url}", member.id)));
                }
                "existing"
            }
        };
        let flags = [
            format!("--initial-cluster={}", members.join(",")),
            format!("--initial-cluster-state={state}"),
            format!("--initial-cluster-token={}", cluster_token()),
        ];
        let proxy = match launch.kind {
            Kind::Arbiter => self.proxy.as_deref(),
            Kind::Site => None,
        };
        let prepared = self.prepared(launch)?;
        admit_version(&member_dir(launch).join(DATA), &prepared.binary.version)?;
        let child = ChildProcess::spawn(launch, prepared, &flags, proxy);
        Ok(Box::new(child.with_context(|| {
            format!("cannot start etcd in {}", member_dir(launch).display())
        })?))
    }

    async fn restore(&self, launch: &Launch, database: &Path, to: &Path) -> Result<()> {
        let Prepared { lock, binary } = self.prepared(launch)?;
        let arguments = [
            "snapshot".to_owned(),
            "restore".to_owned(),
            database.display().to_string(),
            "--skip-hash-check".to_owned(),
            format!("--data-dir={}", to.display()),
            format!("--name={}", launch.member_name()),
            format!("--initial-cluster={}", own_entry(launch)),
            format!("--initial-advertise-peer-urls={}", launch.peer_url()),
            format!("--initial-cluster-token={}", cluster_token()),
        ];
        let tool = Tool::find(binary.etcdutl().as_deref(), &binary.version).await?;
        Ok(tool.run(&arguments, lock).await?)
    }

    async fn check_restore_tool(&self, launch: &Launch) -> Result<()> {
        let binary = find_etcd(launch.binary.as_deref()).await?;
        binary.check_restore_tool().await
    }

    fn revision(&self, database: &Path) -> Option<Revision> {
        database_revision(database).ok()
    }

    fn connect(&self, access: &Access, address: &HostPort) -> Result<Box<dyn Client>> {
        Ok(Box::new(Connection::open(access, address, &self.tasks)?))
    }
}

/// Fails if running etcd `version` in the data directory `data` would skip a release that etcd requires. Otherwise records the version.
///
/// etcd supports no such upgrade, but starts anyway, and then makes the data unusable for the former version. etcd itself
/// refuses a version that is too old.
fn admit_version(data: &Path, version: &str) -> Result<()> {
    let file = data.join(NEWEST_VERSION);
    if data.join(DATABASE).exists()
        && let Ok(former) = LocalDisk.read_text(&file)
        && let Ok(to) = version.parse::<Version>()
    {
        let from: Version = former.parse().with_context(|| {
            format!("{} is damaged. Check that this etcd is at most one minor version newer than the last one, and delete that file", file.display())
        })?;
        // An older etcd must not lower the record, because returning to the former version would then count as a skip.
        if to <= from {
            return Ok(());
        }
        check_upgrade(&former, version).map_err(anyhow::Error::msg)?;
    }
    // A full disk must not keep the member from starting, so an error here only costs the next check.
    let written =
        (LocalDisk.create_dir(data)).and_then(|()| LocalDisk.update(&file, version.as_bytes()));
    if let Err(error) = written {
        tracing::warn!(%error, file = %file.display(), "cannot record the version of etcd");
    }
    Ok(())
}

/// Whether etcd could listen on a Unix socket in `dir`.
///
/// There are three obstacles: etcd reads the path from a list of URLs, the length of a socket's path is limited, and some
/// file systems have no sockets.
fn allows_sockets(dir: &Path) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/-_.".contains(c);
    let path = dir.join(GRPC_SOCKET);
    let _ = fs::remove_file(&path);
    let is_allowed = path.to_str().is_some_and(|text| text.chars().all(is_plain))
        && UnixDatagram::bind(&path).is_ok();
    let _ = fs::remove_file(&path);
    is_allowed
}

fn member_dir(launch: &Launch) -> PathBuf {
    launch.dir.join(launch.kind.name())
}

fn own_entry(launch: &Launch) -> String {
    format!("{}={}", launch.member_name(), launch.peer_url())
}

fn lock(dir: &Path) -> Result<File> {
    LocalDisk.create_dir(dir)?;
    let file = File::create(dir.join("lock"))?;
    ensure!(file.try_lock().is_ok(), "another node or its etcd uses it");
    Ok(file)
}

/// A running etcd. It is killed when the thread that has started it ends.
struct ChildProcess {
    launch: Launch,
    binary: Binary,
    child: Child,
    log: File,
    log_path: PathBuf,
    /// Where this process's output starts in the log.
    log_start: u64,
    forwarder: LogForwarder,
}

impl ChildProcess {
    /// Starts etcd. The process inherits the lock, so that the directory stays locked until etcd has ended.
    fn spawn(
        launch: &Launch,
        Prepared { lock, binary }: Prepared,
        cluster_flags: &[String],
        proxy: Option<&str>,
    ) -> io::Result<Self> {
        let dir = member_dir(launch);
        let log_path = dir.join("etcd.log");
        let log = File::options()
            .create(true)
            .read(true)
            .append(true)
            .open(&log_path)?;
        let log_start = log.metadata()?.len();
        let database = fs::metadata(dir.join(DATA).join(DATABASE));
        let database_bytes = database.map_or(0, |file| file.len());
        let absolute = std::path::absolute(&dir)?;
        let has_sockets = launch.kind == Kind::Site && allows_sockets(&absolute);
        let socket_dir = has_sockets.then_some(&*absolute);
        let thread_limit = match launch.kind {
            Kind::Arbiter => Some(("GOMAXPROCS", "1")),
            Kind::Site => None,
        };
        let child = command(&meridian_runtime::os::own_program()?)
            .args([CHILD, &std::process::id().to_string()])
            .arg(&binary.path)
            .arg("--data-dir")
            .arg(dir.join(DATA))
            .args(cluster_flags)
            .args(launch.arguments(&binary.version, database_bytes, socket_dir))
            // Limit the arbiter to one thread. It has only two keys, so further threads would only be woken to look for work.
            .envs(thread_limit)
            .envs(proxy.map(|url| ("HTTPS_PROXY", url)))
            .stdin(lock)
            .stdout(Stdio::null())
            .stderr(log.try_clone()?)
            // Give etcd its own process group. Ctrl-C must reach only the node, which stops etcd last.
            .process_group(0)
            .spawn()?;
        let cluster = launch.kind.name();
        let version = &binary.version;
        tracing::info!(cluster, version, pid = child.id(), log = %log_path.display(), "etcd started");
        Ok(Self {
            launch: launch.clone(),
            binary,
            child,
            log,
            log_path,
            log_start,
            forwarder: LogForwarder::starting_at(log_start),
        })
    }

    /// Moves a full log to `etcd.log.1`.
    fn rotate_log(&mut self) {
        if self
            .log
            .metadata()
            .is_ok_and(|log| log.len() > LOG_BYTES_MAX)
        {
            let _ = fs::copy(&self.log_path, self.log_path.with_added_extension("1"));
            let _ = self.log.set_len(0);
            self.log_start = 0;
            self.forwarder.rewind();
        }
    }
}

#[async_trait]
impl Process for ChildProcess {
    async fn wait(&mut self) {
        let _ = self.child.wait().await;
    }

    async fn stop(&mut self, limit: Duration) -> bool {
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
        // Death by SIGTERM counts as a clean exit, because etcd raises the signal again after its shutdown.
        let is_orderly = |status: std::process::ExitStatus| {
            std::os::unix::process::ExitStatusExt::signal(&status) == Some(Signal::TERM.as_raw())
                || status.success()
        };
        matches!(ended, Ok(Ok(status)) if is_orderly(status))
    }

    fn exit(&mut self) -> Option<Exit> {
        let status = self.child.try_wait().ok()?;
        self.forwarder.forward(&self.log, self.launch.kind.name());
        let Some(status) = status else {
            self.rotate_log();
            return None;
        };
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
        let advice = if text.contains("incompatible with current running cluster") {
            "Give this machine the same minor version of etcd as the others, in etcd.binary. "
        } else {
            ""
        };
        Some(Exit {
            is_damaged: has_any(&DAMAGE) && !has_any(&NO_DAMAGE),
            message: format!(
                "etcd ended ({}). {advice}See {}",
                fatal.unwrap_or(status.to_string()),
                self.log_path.display()
            ),
        })
    }

    async fn new_version(&mut self) -> Result<Option<String>> {
        // A new etcd in Meridian's package restarts nothing. That etcd is used from the node's next start on.
        if !self.binary.has_changed() || is_bundled(&self.binary.path) {
            return Ok(None);
        }
        let new = find_etcd(self.launch.binary.as_deref()).await?;
        if new.version != self.binary.version {
            return Ok(Some(new.version));
        }
        self.binary = new;
        Ok(None)
    }
}

/// Returns the message if `line` is one with which etcd or Go's runtime gives up.
fn fatal_message(line: &str) -> Option<String> {
    let Ok(entry) = serde_json::from_str::<serde_json::Value>(line) else {
        let starts = ["panic: ", "fatal error: ", "flag provided", "error: "];
        let is_fatal = starts.iter().any(|start| line.starts_with(start));
        return is_fatal.then(|| line.to_owned());
    };
    let parts = ["msg", "error"]
        .into_iter()
        .filter_map(|field| entry[field].as_str());
    let is_fatal = matches!(entry["level"].as_str(), Some("fatal" | "panic"));
    is_fatal.then(|| parts.collect::<Vec<_>>().join(": "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_that_etcd_could_not_listen_in_gets_no_sockets() {
        let root = tempfile::tempdir_in("/tmp").unwrap();
        let long = "n".repeat(110);
        for name in ["plain-1", "a,b", "a b", "a%20b", "a?b", "a#b", &long] {
            let dir = root.path().join(name);
            fs::create_dir(&dir).unwrap();
            // An etcd that was killed leaves its socket.
            fs::write(dir.join(GRPC_SOCKET), "").unwrap();
            assert_eq!(allows_sockets(&dir), name == "plain-1", "{name}");
        }
    }

    #[test]
    fn next_minor_version_starts_only_after_the_patch_release_that_it_needs() {
        let data = tempfile::tempdir().unwrap();
        fs::create_dir_all(data.path().join(DATABASE)).unwrap();
        for (version, starts) in [
            ("3.5.16", true),
            ("3.6.18", false),
            ("3.5.37", true),
            ("3.7.5", false),
            ("3.6.18", true),
        ] {
            assert_eq!(
                admit_version(data.path(), version).is_ok(),
                starts,
                "{version}"
            );
        }
    }

    #[test]
    fn damaged_record_of_the_version_is_not_overwritten() {
        let data = tempfile::tempdir().unwrap();
        let data = data.path();
        fs::create_dir_all(data.join(DATABASE)).unwrap();
        fs::write(data.join(NEWEST_VERSION), "").unwrap();
        let error = admit_version(data, "3.6.0").unwrap_err().to_string();
        assert!(error.contains("etcd-version is damaged"), "{error}");
        assert_eq!(fs::read(data.join(NEWEST_VERSION)).unwrap(), b"");
    }
}
