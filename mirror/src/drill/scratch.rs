//! The scratch cluster: one etcd process on loopback, over a directory of its own.
//!
//! Invariant: the directory was empty or made here, so it may be removed; the process is ours and
//! dies with its handle.

use std::{
    fs,
    net::{Ipv4Addr, TcpListener},
    path::{Path, PathBuf},
    process::Stdio,
    sync::Arc,
    time::Duration,
};

use meridian_home::{
    Home,
    cluster::Cluster,
    remote::{RemoteConfig, RemoteHome},
};
use meridian_runtime::TaskGroup;
use tokio::{
    process::{Child, Command},
    time::{Instant, sleep},
};

use super::DrillError;
use crate::bootstrap::{Tool, drill_restore_arguments};

/// etcd opens 8 GiB, the most that is advised, in less.
const START_TIMEOUT: Duration = Duration::from_secs(120);

/// Between two looks at whether it serves.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long it has to end after it was asked to.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// What is kept of its log for an error.
const LOG_TAIL_BYTES: usize = 1500;

/// A directory for one drill; removed when this is dropped.
pub(super) struct Scratch {
    dir: PathBuf,
    /// Taken when it was made, given to etcd when it starts.
    ports: [u16; 2],
    removed: bool,
}

/// A running scratch etcd.
pub(super) struct Etcd {
    child: Child,
    tasks: TaskGroup,
}

impl Scratch {
    pub(super) fn create(dir: &Path) -> Result<Self, DrillError> {
        let disk = |source| DrillError::Disk {
            path: dir.to_owned(),
            source,
        };
        if fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some()) {
            return Err(DrillError::NotEmpty(dir.to_owned()));
        }
        fs::create_dir_all(dir).map_err(disk)?;
        Ok(Self {
            dir: dir.to_owned(),
            ports: free_ports().map_err(disk)?,
            removed: false,
        })
    }

    pub(super) fn snapshot(&self) -> PathBuf {
        self.dir.join("snapshot.db")
    }

    fn data(&self) -> PathBuf {
        self.dir.join("data")
    }

    fn peer_url(&self) -> String {
        format!("http://127.0.0.1:{}", self.ports[1])
    }

    /// Makes a data directory of the snapshot.
    pub(super) async fn restore(&self, tool: &Tool) -> Result<(), DrillError> {
        let snapshot = self.snapshot();
        let arguments = drill_restore_arguments(&snapshot, &self.peer_url(), &self.data());
        let file = fs::File::open(&snapshot).map_err(|source| DrillError::Disk {
            path: snapshot,
            source,
        })?;
        Ok(tool.run(&arguments, file).await?)
    }

    /// Starts etcd over it, and waits until it serves; with the users of `standby`, whose copy it is.
    pub(super) async fn start(
        &self,
        etcd: &Path,
        standby: &Cluster,
    ) -> Result<(Etcd, Cluster), DrillError> {
        let log = self.dir.join("etcd.log");
        let mut child = self.spawn(etcd, &log)?;
        let tasks = TaskGroup::root("drill");
        let url = format!("http://127.0.0.1:{}", self.ports[0]);
        let home = RemoteHome::connect(RemoteConfig::of([url]), &tasks)
            .map_err(|error| DrillError::Scratch(error.to_string()))?;
        let cluster = standby.with_home(home as Arc<dyn Home>);
        let until = Instant::now() + START_TIMEOUT;
        loop {
            if cluster.read_index().await.is_ok() {
                return Ok((Etcd { child, tasks }, cluster));
            }
            let ended = child.try_wait().ok().flatten();
            if ended.is_some() || Instant::now() > until {
                let output = fs::read_to_string(&log).unwrap_or_default();
                let from = output.ceil_char_boundary(output.len().saturating_sub(LOG_TAIL_BYTES));
                return Err(DrillError::Scratch(format!(
                    "it said: {}",
                    output[from..].trim()
                )));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn spawn(&self, etcd: &Path, log: &Path) -> Result<Child, DrillError> {
        let disk = |path: &Path| {
            let path = path.to_owned();
            move |source| DrillError::Disk { path, source }
        };
        let out = fs::File::create(log).map_err(disk(log))?;
        let err = out.try_clone().map_err(disk(log))?;
        let (client, peer) = (
            format!("http://127.0.0.1:{}", self.ports[0]),
            self.peer_url(),
        );
        let mut command = Command::new(etcd);
        for (flag, value) in [
            ("name", "drill"),
            ("data-dir", &self.data().display().to_string()),
            ("listen-client-urls", &client),
            ("advertise-client-urls", &client),
            ("listen-peer-urls", &peer),
            ("initial-advertise-peer-urls", &peer),
            ("initial-cluster", &format!("drill={peer}")),
            // What a promotion writes back at once may be larger than a client's request.
            ("max-request-bytes", "10485760"),
        ] {
            command.arg(format!("--{flag}={value}"));
        }
        // Flags that are given twice, there and in the environment, are refused.
        for (name, _) in std::env::vars_os() {
            if name.as_encoded_bytes().starts_with(b"ETCD_") && name != "ETCD_UNSUPPORTED_ARCH" {
                command.env_remove(&name);
            }
        }
        command
            .stdin(Stdio::null())
            .stdout(out)
            .stderr(err)
            .kill_on_drop(true);
        command.spawn().map_err(disk(etcd))
    }

    /// Removes it, saying so if it cannot be.
    pub(super) fn remove(mut self) -> Result<(), DrillError> {
        self.removed = true;
        fs::remove_dir_all(&self.dir).map_err(|source| DrillError::Disk {
            path: self.dir.clone(),
            source,
        })
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if !self.removed
            && let Err(error) = fs::remove_dir_all(&self.dir)
        {
            tracing::warn!(dir = %self.dir.display(), %error, "the drill's scratch is left");
        }
    }
}

impl Etcd {
    /// Ends it.
    pub(super) async fn stop(mut self) {
        self.tasks.stop(STOP_TIMEOUT).await;
        // Nothing in it is to last, so it need not end in order.
        if let Err(error) = self.child.kill().await {
            tracing::warn!(%error, "the drill's etcd does not end");
        }
    }
}

/// Two ports that are free now.
fn free_ports() -> std::io::Result<[u16; 2]> {
    let bind = || TcpListener::bind((Ipv4Addr::LOCALHOST, 0));
    let (one, other) = (bind()?, bind()?);
    Ok([one.local_addr()?.port(), other.local_addr()?.port()])
}
