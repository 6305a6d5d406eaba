//! The clusters that the mirror's tests run against, and shorthands for calls that must succeed.

use std::{ops::Deref, sync::Arc, time::Duration};

use meridian_embedded::{EmbeddedHome, MemoryDisk};
use meridian_etcd_client::{RemoteConfig, RemoteHome};
use meridian_home::cluster::{Cluster, Credentials, LeaseState, Step, WriteOp};
use meridian_keyspace::{KeyRange, LeaseId, Record, Revision};
use meridian_revlog::topology::Trust;
use meridian_runtime::TaskGroup;
use meridian_standby::{
    Source, Standby,
    logical::{Checkpoint, Rule, Rules},
    reserved,
};
use meridian_testkit::{Etcd, EtcdConfig, Release};
use tokio::time::{Instant, sleep};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn releases() -> &'static [Release] {
    Release::tested().unwrap()
}

pub(crate) fn newest() -> &'static Release {
    &releases()[0]
}

pub(crate) async fn eventually(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition().await {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        sleep(Duration::from_millis(10)).await;
    }
}

pub(crate) async fn stop_tasks(tasks: TaskGroup) {
    let report = tasks.stop(TIMEOUT).await;
    assert!(report.is_clean(), "{report:?}");
}

/// An etcd cluster or an embedded home, with a connection to it.
pub(crate) struct TestCluster {
    pub(crate) cluster: Cluster,
    pub(crate) tasks: TaskGroup,
    pub(crate) etcd: Option<Etcd>,
    disk: Option<MemoryDisk>,
}

impl Deref for TestCluster {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

/// Connects and waits for the first response.
pub(crate) async fn connect(
    config: RemoteConfig,
    user: Option<Credentials>,
    tasks: &TaskGroup,
) -> Cluster {
    let cluster = Cluster::new(RemoteHome::connect(config, tasks).unwrap(), user);
    eventually("etcd responds", async || cluster.get(b"x").await.is_ok()).await;
    cluster
}

impl TestCluster {
    pub(crate) async fn etcd(release: &'static Release) -> Self {
        Self::with_members(release, 1).await
    }

    pub(crate) async fn with_members(release: &'static Release, members: usize) -> Self {
        Self::attach(
            Etcd::start(&EtcdConfig::new(release, members))
                .await
                .unwrap(),
        )
        .await
    }

    pub(crate) async fn attach(etcd: Etcd) -> Self {
        let tasks = TaskGroup::root("test");
        Self {
            cluster: connect(RemoteConfig::of(etcd.endpoints()), None, &tasks).await,
            tasks,
            etcd: Some(etcd),
            disk: None,
        }
    }

    pub(crate) fn embedded() -> Self {
        Self::embedded_on(MemoryDisk::default())
    }

    pub(crate) fn embedded_on(disk: MemoryDisk) -> Self {
        let tasks = TaskGroup::root("test");
        let home = EmbeddedHome::open(&disk, Vec::new(), &tasks);
        Self {
            etcd: None,
            cluster: Cluster::new(home, None),
            tasks,
            disk: Some(disk),
        }
    }

    /// Copies the data of an embedded home.
    pub(crate) fn backup(&self) -> MemoryDisk {
        self.disk.as_ref().unwrap().backup()
    }

    pub(crate) async fn stop(self) {
        assert!(self.tasks.stop(TIMEOUT).await.is_clean());
    }

    /// Runs one transaction and returns its revision.
    pub(crate) async fn write(&self, ops: Vec<WriteOp>) -> Revision {
        let expect = vec![];
        let stepped = self
            .cluster
            .commit_step(&[&Step { expect, ops }])
            .await
            .unwrap();
        stepped.header.revision
    }

    pub(crate) async fn checkpoint(&self, name: &str) -> Option<Checkpoint> {
        let (_, found) = self.cluster.get(&reserved::checkpoint(name)).await.unwrap();
        found.map(|record| Checkpoint::read(&record).unwrap())
    }

    pub(crate) fn process(&mut self) -> &mut Etcd {
        self.etcd.as_mut().unwrap()
    }

    pub(crate) fn endpoints(&self) -> Vec<String> {
        self.etcd.as_ref().unwrap().endpoints()
    }

    pub(crate) fn etcdctl(&self, arguments: &[&str]) -> String {
        self.etcd.as_ref().unwrap().etcdctl(arguments).unwrap()
    }

    /// Replaces the connection with a connection whose calls time out quickly.
    pub(crate) async fn reconnect(&mut self, urls: Vec<String>) {
        let config = RemoteConfig {
            call_timeout: Duration::from_secs(2),
            ..RemoteConfig::of(urls)
        };
        self.cluster = connect(config, None, &self.tasks).await;
    }

    pub(crate) fn as_source(&self) -> Source {
        Source {
            log: Arc::new(self.cluster.clone()),
            home: self.cluster.clone(),
            trust: Trust::insecure(),
        }
    }

    pub(crate) fn as_standby(&self) -> Standby {
        Standby {
            cluster: self.cluster.clone(),
            members: Vec::new(),
        }
    }

    pub(crate) async fn revision(&self) -> Revision {
        self.get(b"x").await.unwrap().0.revision
    }

    pub(crate) async fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Revision {
        self.put_leased(key, value, 0).await
    }

    pub(crate) async fn put_leased(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        lease: i64,
    ) -> Revision {
        self.write(vec![leased_put(key.as_ref(), value.as_ref(), lease)])
            .await
    }

    pub(crate) async fn delete(&self, key: impl AsRef<[u8]>) -> Revision {
        self.write(vec![delete(key.as_ref())]).await
    }

    pub(crate) async fn value(&self, key: impl AsRef<[u8]>) -> Option<String> {
        let (_, record) = self.get(key.as_ref()).await.unwrap();
        Some(String::from_utf8_lossy(record?.fields().value).into())
    }

    pub(crate) async fn has(&self, key: impl AsRef<[u8]>) -> bool {
        self.value(key).await.is_some()
    }

    /// Returns all keys except the mirrors' own.
    pub(crate) async fn all(&self) -> Vec<Record> {
        let mut scan = self.scan(&KeyRange::all(), self.revision().await);
        let mut all = vec![];
        while let Some(page) = scan.next_page().await.unwrap() {
            all.extend(page);
        }
        all.retain(|record| !record.key().starts_with(reserved::PREFIX));
        all
    }

    pub(crate) async fn grant(&self, id: i64, ttl: i64) {
        let granted = self.cluster.lease_grant(LeaseId::new(id), ttl).await;
        assert_eq!(granted.unwrap(), ttl);
    }

    pub(crate) async fn lease(&self, id: i64) -> Option<LeaseState> {
        let id = LeaseId::new(id);
        self.cluster.lease_time_to_live(id, true).await.unwrap()
    }

    /// Returns the granted TTL of a lease.
    pub(crate) async fn granted(&self, id: i64) -> Option<i64> {
        self.lease(id).await.map(|lease| lease.granted_ttl)
    }
}

pub(crate) fn put(key: &(impl AsRef<[u8]> + ?Sized), value: &[u8]) -> WriteOp {
    leased_put(key, value, 0)
}

pub(crate) fn leased_put(key: &(impl AsRef<[u8]> + ?Sized), value: &[u8], lease: i64) -> WriteOp {
    WriteOp::Put {
        key: key.as_ref().to_vec().into(),
        value: value.to_vec().into(),
        lease: LeaseId::new(lease),
    }
}

pub(crate) fn delete(key: &(impl AsRef<[u8]> + ?Sized)) -> WriteOp {
    WriteOp::Delete {
        key: key.as_ref().to_vec().into(),
    }
}

/// Builds rules from (prefix, target) pairs.
pub(crate) fn rules(pairs: &[(&str, &str)], exclude: &[&str]) -> Rules {
    let rule = |(prefix, to): &(&str, &str)| Rule {
        prefix: prefix.as_bytes().to_vec(),
        to: Some(to.as_bytes().to_vec()),
    };
    let exclude = exclude.iter().map(|e| e.as_bytes().to_vec()).collect();
    Rules::new(pairs.iter().map(rule).collect(), exclude).unwrap()
}
