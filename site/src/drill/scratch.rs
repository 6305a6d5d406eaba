//! The drill's temporary cluster: one etcd process on loopback. Its ports admit only a certificate that is made for
//! the drill, so that other users of the machine cannot read the copy.

use std::{
    fs,
    io::{self, Write},
    net::{Ipv4Addr, TcpListener},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use meridian_etcd_client::{RemoteConfig, RemoteHome, RemoteTls};
use meridian_home::{CallError, cluster::Cluster};
use meridian_keyspace::Revision;
use meridian_mirror::{
    bootstrap::{BootstrapError, Tool, drill_restore_arguments},
    promote::PromoteError,
};
use meridian_runtime::{TaskGroup, tls::Identity};
use tokio::{
    process::{Child, Command},
    time::{Instant, sleep},
};

use crate::state::StateError;

/// Enough for 8 GiB, the largest database that etcd recommends.
const START_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const LOG_TAIL_BYTES: usize = 1500;

/// Why a drill failed.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum DrillError {
    #[error("{0} is the home, and a drill tests a standby. Run it at another site")]
    IsHome(String),
    #[error("this site's etcd is not a standby. Create one with `meridian mirror bootstrap`")]
    NoRecord,
    #[error(transparent)]
    State(#[from] StateError),
    #[error("a request to the standby failed")]
    Standby(#[from] CallError),
    #[error("cannot fetch a snapshot of the standby: {0}")]
    NoSnapshot(CallError),
    #[error("cannot use {0}: {1}")]
    Disk(PathBuf, io::Error),
    #[error("{0} is not empty, and the drill would delete it; give another --scratch")]
    NotEmpty(PathBuf),
    #[error(transparent)]
    Tool(#[from] BootstrapError),
    #[error("the temporary etcd failed: {0}")]
    Scratch(String),
    #[error("cannot promote the copy, so a real takeover would fail too")]
    Promote(#[from] PromoteError),
    #[error(
        "the copy's hash differs from the standby's at revision {0}. Check the standby's disks"
    )]
    Differs(Revision),
}

pub(super) fn disk_error(path: &Path) -> impl Fn(io::Error) -> DrillError + Copy {
    move |error| DrillError::Disk(path.to_owned(), error)
}

/// The drill's directory, which is removed on drop.
pub(super) struct Scratch {
    dir: PathBuf,
    client_url: String,
    peer_url: String,
}

/// The etcd process, which is killed on drop.
pub(super) struct Etcd {
    child: Child,
    tasks: TaskGroup,
}

impl Scratch {
    pub(super) fn create(dir: &Path) -> Result<Self, DrillError> {
        let disk = disk_error(dir);
        if fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some()) {
            return Err(DrillError::NotEmpty(dir.to_owned()));
        }
        fs::create_dir_all(dir).map_err(disk)?;
        let [client_url, peer_url] = free_urls().map_err(disk)?;
        Ok(Self {
            dir: dir.to_owned(),
            client_url,
            peer_url,
        })
    }

    pub(super) fn snapshot(&self) -> PathBuf {
        self.dir.join("snapshot.db")
    }

    fn data(&self) -> PathBuf {
        self.dir.join("data")
    }

    pub(super) async fn restore(&self, tool: &Tool) -> Result<(), DrillError> {
        let snapshot = self.snapshot();
        let arguments = drill_restore_arguments(&snapshot, &self.peer_url, &self.data());
        let file = fs::File::open(&snapshot).map_err(disk_error(&snapshot))?;
        Ok(tool.run(&arguments, file).await?)
    }

    /// Starts etcd and waits until it is ready. The returned client has the credentials of `standby`.
    pub(super) async fn start(
        &self,
        etcd: &Path,
        standby: &Cluster,
    ) -> Result<(Etcd, Cluster), DrillError> {
        let log = self.dir.join("etcd.log");
        let identity = self.create_identity().map_err(disk_error(&self.dir))?;
        let mut child = self.spawn(etcd, &log, &identity)?;
        let tasks = TaskGroup::root("drill");
        let config = RemoteConfig {
            tls: Some(RemoteTls {
                ca: Some(identity.cert.clone()),
                identity: Some(identity),
            }),
            ..RemoteConfig::of([&self.client_url])
        };
        let home = RemoteHome::connect(config, &tasks)
            .map_err(|error| DrillError::Scratch(error.to_string()))?;
        let cluster = standby.with_home(home);
        let until = Instant::now() + START_TIMEOUT;
        loop {
            if cluster.read_index().await.is_ok() {
                return Ok((Etcd { child, tasks }, cluster));
            }
            let ended = child.try_wait().ok().flatten();
            if ended.is_some() || Instant::now() > until {
                let output = fs::read_to_string(&log).unwrap_or_default();
                let from = output.ceil_char_boundary(output.len().saturating_sub(LOG_TAIL_BYTES));
                return Err(DrillError::Scratch(output[from..].trim().to_owned()));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Creates a self-signed certificate for both ends of the connection.
    fn create_identity(&self) -> io::Result<Identity> {
        let names = [Ipv4Addr::LOCALHOST.to_string()];
        let made = rcgen::generate_simple_self_signed(names).map_err(io::Error::other)?;
        let [cert, key] = ["drill.crt", "drill.key"].map(|name| self.dir.join(name));
        fs::write(&cert, made.cert.pem())?;
        let mut file = fs::File::options();
        (file.write(true).create_new(true).mode(0o600).open(&key)?)
            .write_all(made.signing_key.serialize_pem().as_bytes())?;
        Ok(Identity { cert, key })
    }

    fn spawn(&self, etcd: &Path, log: &Path, identity: &Identity) -> Result<Child, DrillError> {
        let out = fs::File::create(log).map_err(disk_error(log))?;
        let err = out.try_clone().map_err(disk_error(log))?;
        let (client, peer) = (self.client_url.clone(), self.peer_url.clone());
        let mut command = Command::new(etcd);
        for (flag, value) in [
            ("name", "drill"),
            ("data-dir", &self.data().display().to_string()),
            ("listen-client-urls", &client),
            ("advertise-client-urls", &client),
            ("listen-peer-urls", &peer),
            ("initial-advertise-peer-urls", &peer),
            ("initial-cluster", &format!("drill={peer}")),
            // A promotion's transactions can be larger than a client's request.
            ("max-request-bytes", "10485760"),
            // No quota: the standby's database may be larger than the default of 2 GiB.
            ("quota-backend-bytes", "-1"),
        ] {
            command.arg(format!("--{flag}={value}"));
        }
        let (cert, key) = (identity.cert.display(), identity.key.display());
        for port in ["", "peer-"] {
            command.args([
                format!("--{port}cert-file={cert}"),
                format!("--{port}key-file={key}"),
                format!("--{port}trusted-ca-file={cert}"),
                format!("--{port}client-cert-auth"),
            ]);
        }
        // etcd rejects a setting that is both a flag and a variable.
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
        command.spawn().map_err(disk_error(etcd))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if self.dir.exists()
            && let Err(error) = fs::remove_dir_all(&self.dir)
        {
            tracing::warn!(dir = %self.dir.display(), %error, "cannot remove the drill's directory");
        }
    }
}

impl Etcd {
    pub(super) async fn stop(mut self) {
        self.tasks.stop(STOP_TIMEOUT).await;
        if let Err(error) = self.child.kill().await {
            tracing::warn!(%error, "cannot stop the drill's etcd");
        }
    }
}

fn free_urls() -> io::Result<[String; 2]> {
    let bind = || TcpListener::bind((Ipv4Addr::LOCALHOST, 0));
    let (one, other) = (bind()?, bind()?);
    Ok([one.local_addr()?, other.local_addr()?].map(|address| format!("https://{address}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_directory_that_was_empty_is_used_and_removed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("scratch");
        let scratch = Scratch::create(&path).unwrap();
        assert!(matches!(
            Scratch::create(dir.path()),
            Err(DrillError::NotEmpty(_))
        ));
        assert!(path.exists());
        drop(scratch);
        assert!(!path.exists() && dir.path().exists());
    }
}
