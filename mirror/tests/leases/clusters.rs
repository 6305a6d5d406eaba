//! Starting etcd and embedded homes, and what tests ask of them.

use std::{
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use meridian_home::{
    Call, CallError, Home, Method,
    cluster::{Cluster, LeaseState},
    embedded::{EmbeddedConfig, EmbeddedHome},
    remote::{RemoteConfig, RemoteHome},
};
use meridian_keyspace::{LeaseId, Revision};
use meridian_runtime::TaskGroup;
use tempfile::TempDir;

/// No wait of a test is longer.
pub(super) const LIMIT: Duration = Duration::from_secs(60);

/// Every etcd that is here; says so if there is none.
pub(super) fn binaries() -> Vec<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let in_path = std::env::split_paths(&path).map(|dir| dir.join("etcd"));
    let mut found: Vec<PathBuf> = in_path.filter(|b| b.is_file()).take(1).collect();
    if let Ok(versions) = std::fs::read_dir("/opt/etcd") {
        let binaries = versions.flatten().map(|dir| dir.path().join("etcd"));
        found.extend(binaries.filter(|b| b.is_file()));
    }
    if found.is_empty() {
        eprintln!("skipped: no etcd in PATH or /opt/etcd; Debian has it as etcd-server");
    }
    found
}

/// What keeps a cluster alive; killed or stopped when dropped.
enum Alive {
    Etcd(
        Child,
        #[expect(dead_code, reason = "removed when dropped")] TempDir,
    ),
    Embedded(#[expect(dead_code, reason = "removed when dropped")] TempDir),
}

/// One cluster of one member.
pub(super) struct Served {
    pub(super) home: Arc<dyn Home>,
    pub(super) cluster: Cluster,
    _tasks: TaskGroup,
    alive: Alive,
}

impl Drop for Served {
    fn drop(&mut self) {
        if let Alive::Etcd(process, _) = &mut self.alive {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

impl Served {
    /// An etcd with its default flags, ready to answer.
    pub(super) async fn etcd(binary: &Path) -> Self {
        let dir = TempDir::new().unwrap();
        let [client, peer] = urls();
        let process = Command::new(binary)
            .args(["--name", "m", "--initial-cluster", &format!("m={peer}")])
            .args(["--listen-client-urls", &client])
            .args(["--advertise-client-urls", &client])
            .args(["--listen-peer-urls", &peer])
            .args(["--initial-advertise-peer-urls", &peer])
            .arg("--data-dir")
            .arg(dir.path())
            .env_remove("ETCD_NAME")
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let tasks = TaskGroup::root("test");
        let home = RemoteHome::connect(RemoteConfig::of([client]), &tasks).unwrap();
        Self::ready(home, tasks, Alive::Etcd(process, dir)).await
    }

    /// An embedded home.
    pub(super) async fn embedded() -> Self {
        let dir = TempDir::new().unwrap();
        let tasks = TaskGroup::root("test");
        let config = EmbeddedConfig {
            dir: dir.path().to_owned(),
            name: "m".into(),
            client_urls: Vec::new(),
        };
        let home = EmbeddedHome::open(config, &tasks).unwrap();
        Self::ready(home, tasks, Alive::Embedded(dir)).await
    }

    async fn ready(home: Arc<dyn Home>, tasks: TaskGroup, alive: Alive) -> Self {
        let cluster = Cluster::new(home.clone(), None);
        let served = Self {
            home,
            cluster,
            _tasks: tasks,
            alive,
        };
        eventually("the cluster answers", async || {
            served.home.read_index(meridian_home::ReadIndex::Anonymous).await.is_ok()
        })
        .await;
        served
    }

    pub(super) async fn revision(&self) -> Revision {
        self.home.read_index(meridian_home::ReadIndex::Anonymous).await.unwrap().revision
    }

    pub(super) async fn grant(&self, id: i64, ttl: i64) {
        let granted = self.cluster.lease_grant(LeaseId::new(id), ttl).await;
        assert_eq!(granted.unwrap(), ttl);
    }

    pub(super) async fn lease(&self, id: i64) -> Option<LeaseState> {
        let id = LeaseId::new(id);
        self.cluster.lease_time_to_live(id, true).await.unwrap()
    }

    /// Seconds that a lease was granted for.
    pub(super) async fn granted(&self, id: i64) -> Option<i64> {
        self.lease(id).await.map(|lease| lease.granted_ttl)
    }

    pub(super) async fn has(&self, key: &str) -> bool {
        self.cluster.get(key.as_bytes()).await.unwrap().1.is_some()
    }

    pub(super) async fn put(&self, key: &str, value: &str, lease: i64) {
        put(&self.home, key, value, lease).await.unwrap();
    }

    pub(super) async fn delete(&self, key: &str) {
        let message = field(1, key.as_bytes());
        let call = Call::new(Method::KvDeleteRange, message.into());
        self.home.unary(call).await.unwrap();
    }
}

/// Puts a key with a lease; zero for none.
pub(super) async fn put(
    home: &Arc<dyn Home>,
    key: &str,
    value: &str,
    lease: i64,
) -> Result<(), CallError> {
    let mut message = [field(1, key.as_bytes()), field(2, value.as_bytes())].concat();
    message.push(3 << 3);
    message.extend(varint(lease.cast_unsigned()));
    home.unary(Call::new(Method::KvPut, Bytes::from(message)))
        .await
        .map(|_| ())
}

/// One length-delimited field of a message: the tests know no wire format but this.
fn field(number: u8, bytes: &[u8]) -> Vec<u8> {
    let mut field = vec![number << 3 | 2];
    field.extend(varint(bytes.len() as u64));
    field.extend(bytes);
    field
}

fn varint(mut value: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    while value >= 0x80 {
        bytes.push(value as u8 | 0x80);
        value >>= 7;
    }
    bytes.push(value as u8);
    bytes
}

fn urls() -> [String; 2] {
    let listeners = [(); 2].map(|()| crate::ports::unused());
    listeners.map(|l| format!("http://127.0.0.1:{}", l.local_addr().unwrap().port()))
}

/// Waits until `level` holds.
pub(super) async fn eventually(what: &str, mut level: impl AsyncFnMut() -> bool) {
    let deadline = Instant::now() + LIMIT;
    while !level().await {
        assert!(Instant::now() < deadline, "not within {LIMIT:?}: {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
