//! Starting etcd, empty or restored from a snapshot, and calls to it.

use std::{
    net::TcpListener,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use meridian_home::{
    Call, Home, Method,
    cluster::{Cluster, Credentials},
    remote::{RemoteConfig, RemoteHome},
};
use meridian_runtime::TaskGroup;
use prost::Message;
use tempfile::TempDir;

/// No wait of a test is longer.
pub(super) const LIMIT: Duration = Duration::from_secs(60);

/// Every etcd that is here; says so if there is none.
pub(super) fn binaries() -> Vec<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let in_path = std::env::split_paths(&path)
        .map(|dir| dir.join("etcd"))
        .find(|binary| binary.is_file());
    let mut found: Vec<PathBuf> = in_path.into_iter().collect();
    if let Ok(versions) = std::fs::read_dir("/opt/etcd") {
        let binaries = versions.flatten().map(|dir| dir.path().join("etcd"));
        found.extend(binaries.filter(|binary| binary.is_file()));
    }
    if found.is_empty() {
        eprintln!("skipped: no etcd in PATH or /opt/etcd; Debian has it as etcd-server");
    }
    found
}

/// The first etcd that is here.
pub(super) fn any_binary() -> Option<PathBuf> {
    binaries().into_iter().next()
}

/// One cluster of etcd; killed when dropped.
pub(super) struct Etcd {
    binary: PathBuf,
    pub(super) urls: Vec<String>,
    processes: Vec<Child>,
    dir: TempDir,
}

impl Drop for Etcd {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

impl Etcd {
    /// A new cluster, or one restored from a snapshot.
    pub(super) fn start(binary: &Path, members: usize, snapshot: Option<&Path>) -> Self {
        let listeners: Vec<TcpListener> =
            (0..2 * members).map(|_| crate::ports::unused()).collect();
        let url = |listener: &TcpListener| format!("http://{}", listener.local_addr().unwrap());
        let urls: Vec<String> = listeners[..members].iter().map(url).collect();
        let peers: Vec<String> = listeners[members..].iter().map(url).collect();
        drop(listeners);
        let named: Vec<String> = (0..members).map(|i| format!("m{i}={}", peers[i])).collect();
        let named = named.join(",");
        let dir = TempDir::new().unwrap();
        let mut etcd = Self {
            binary: binary.to_owned(),
            urls,
            processes: Vec::new(),
            dir,
        };
        for (i, peer) in peers.iter().enumerate() {
            if let Some(snapshot) = snapshot {
                etcd.restore(i, &named, peer, snapshot);
            }
            etcd.spawn(i, &named, peer);
        }
        etcd
    }

    fn data_dir(&self, i: usize) -> PathBuf {
        self.dir.path().join(format!("m{i}"))
    }

    /// With etcdutl where there is one, else with etcdctl, as it was before 3.5.
    fn restore(&self, i: usize, named: &str, peer: &str, snapshot: &Path) {
        let etcdutl = self.binary.with_file_name("etcdutl");
        let tool = match etcdutl.is_file() {
            true => etcdutl,
            false => self.binary.with_file_name("etcdctl"),
        };
        let done = Command::new(tool)
            .env("ETCDCTL_API", "3")
            .args(["snapshot", "restore"])
            .arg(snapshot)
            .args(["--name", &format!("m{i}"), "--initial-cluster", named])
            .args(["--initial-advertise-peer-urls", peer, "--data-dir"])
            .arg(self.data_dir(i))
            .output()
            .unwrap();
        assert!(done.status.success(), "{done:?}");
    }

    fn spawn(&mut self, i: usize, named: &str, peer: &str) {
        let url = &self.urls[i];
        let process = Command::new(&self.binary)
            .args(["--name", &format!("m{i}"), "--initial-cluster", named])
            .args(["--listen-client-urls", url, "--advertise-client-urls", url])
            .args([
                "--listen-peer-urls",
                peer,
                "--initial-advertise-peer-urls",
                peer,
            ])
            .arg("--data-dir")
            .arg(self.data_dir(i))
            .env_remove("ETCD_NAME")
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        self.processes.push(process);
    }

    /// What etcd's own client prints.
    pub(super) fn etcdctl(&self, args: &[&str]) -> String {
        let done = Command::new(self.binary.with_file_name("etcdctl"))
            .env("ETCDCTL_API", "3")
            .args(["--endpoints", &self.urls.join(",")])
            .args(args)
            .output()
            .unwrap();
        assert!(done.status.success(), "{args:?}: {done:?}");
        String::from_utf8(done.stdout).unwrap()
    }

    /// A snapshot of the first member.
    pub(super) fn snapshot(&self) -> PathBuf {
        let file = self.dir.path().join("snapshot.db");
        let done = Command::new(self.binary.with_file_name("etcdctl"))
            .env("ETCDCTL_API", "3")
            .args(["--endpoints", &self.urls[0], "snapshot", "save"])
            .arg(&file)
            .output()
            .unwrap();
        assert!(done.status.success(), "{done:?}");
        file
    }

    /// Calls to all members together.
    pub(super) async fn cluster(&self, tasks: &TaskGroup) -> Cluster {
        connect(&self.urls, None, tasks).await
    }

    /// Calls to all members together, as a user.
    pub(super) async fn cluster_as(&self, user: &str, tasks: &TaskGroup) -> Cluster {
        let credentials = Credentials {
            user: user.to_owned(),
            password: "secret".to_owned(),
        };
        connect(&self.urls, Some(credentials), tasks).await
    }

    /// One for each member.
    pub(super) async fn members(&self, tasks: &TaskGroup) -> Vec<Cluster> {
        let mut members = Vec::new();
        for url in &self.urls {
            members.push(connect(std::slice::from_ref(url), None, tasks).await);
        }
        members
    }
}

async fn connect(urls: &[String], credentials: Option<Credentials>, tasks: &TaskGroup) -> Cluster {
    let home = RemoteHome::connect(RemoteConfig::of(urls), tasks).unwrap();
    let cluster = Cluster::new(home, credentials);
    let deadline = Instant::now() + LIMIT;
    while let Err(error) = cluster.get(b"ready").await {
        assert!(Instant::now() < deadline, "{error}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    cluster
}

/// The part of etcd's put that the tests need.
#[derive(Clone, PartialEq, prost::Message)]
struct PutRequest {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
    #[prost(int64, tag = "3")]
    lease: i64,
}

/// And of its delete.
#[derive(Clone, PartialEq, prost::Message)]
struct DeleteRangeRequest {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
}

pub(super) async fn put(cluster: &Cluster, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
    put_leased(cluster, key.as_ref(), value.as_ref(), 0).await;
}

pub(super) async fn put_leased(cluster: &Cluster, key: &[u8], value: &[u8], lease: i64) {
    let request = PutRequest {
        key: key.to_vec(),
        value: value.to_vec(),
        lease,
    };
    call(cluster.home().as_ref(), Method::KvPut, &request).await;
}

pub(super) async fn delete(cluster: &Cluster, key: impl AsRef<[u8]>) {
    let key = key.as_ref().to_vec();
    let request = DeleteRangeRequest { key };
    call(cluster.home().as_ref(), Method::KvDeleteRange, &request).await;
}

async fn call(home: &dyn Home, method: Method, request: &impl Message) {
    let call = Call::new(method, request.encode_to_vec().into());
    home.unary(call).await.unwrap();
}
