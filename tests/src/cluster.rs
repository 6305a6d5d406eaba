//! An etcd cluster with short timeouts, and clients for its members.

use std::{
    ops::{Deref, DerefMut},
    time::Duration,
};

use anyhow::{Result, anyhow, bail, ensure};
use meridian_etcd_api::etcdserverpb::StatusRequest;
use meridian_testkit::{
    Etcd, Release,
    wait::{TIMEOUT, eventually, within},
};
pub use meridian_testkit::{EtcdConfig, EtcdTls};

use crate::client::{Client, as_root};

/// Interval of watch progress notifications, for etcd and for gateways.
pub const PROGRESS_INTERVAL: Duration = Duration::from_millis(400);

const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// After this time, a read is sent to the next member.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// Extends [`Etcd`] with the methods that need a gRPC client.
#[derive(Debug)]
pub struct Cluster {
    etcd: Etcd,
    as_root: bool,
}

impl Cluster {
    /// Starts a cluster and waits until every member serves linearizable reads.
    pub async fn start(config: &EtcdConfig) -> Result<Self> {
        let mut cluster = Self::prepare(config)?;
        cluster.start_all().await?;
        Ok(cluster)
    }

    pub async fn single(release: &'static Release) -> Result<Self> {
        Self::start(&EtcdConfig::new(release, 1)).await
    }

    pub async fn triple(release: &'static Release) -> Result<Self> {
        Self::start(&EtcdConfig::new(release, 3)).await
    }

    /// See [`Etcd::prepare`].
    pub fn prepare(config: &EtcdConfig) -> Result<Self> {
        let mut flags = vec![
            "--heartbeat-interval=50".to_owned(),
            "--election-timeout=500".to_owned(),
            "--bcrypt-cost=4".to_owned(),
            format!(
                "--{}watch-progress-notify-interval={PROGRESS_INTERVAL:?}",
                if config.release.since(3, 6) {
                    ""
                } else {
                    "experimental-"
                }
            ),
        ];
        if config.release.since(3, 5) {
            flags.push("--unsafe-no-fsync".to_owned());
        }
        flags.extend_from_slice(&config.flags);
        let etcd = Etcd::prepare(&EtcdConfig {
            flags,
            ..config.clone()
        })?;
        Ok(Self {
            etcd,
            as_root: false,
        })
    }

    /// Makes [`Self::connect`] return clients that log in as root.
    pub fn log_in_as_root(&mut self) {
        self.as_root = true;
    }

    /// Returns a client for member `n`.
    pub fn connect(&self, n: usize) -> Result<Client> {
        let url = self.endpoint(n);
        match self.tls() {
            None if self.as_root => Client::connect(&as_root(&url)),
            None => Client::connect(&url),
            Some(tls) => Client::connect_tls(&url, &tls.ca, Some(&tls.client)),
        }
    }

    /// Reads the cluster's revision linearizably from any member.
    pub async fn revision(&self) -> Result<i64> {
        let mut result = Err(anyhow!("the cluster has no member"));
        for member in 0..self.size() {
            let client = self.connect(member)?;
            let read = within(READ_TIMEOUT, "a read", client.revision());
            result = read.await.flatten();
            if result.is_ok() {
                break;
            }
        }
        result
    }

    /// Waits until the cluster reaches `revision`. Fails after `timeout` without progress.
    pub async fn wait_for_revision(&self, revision: i64, timeout: Duration) -> Result<()> {
        let what = format!("the cluster advances towards revision {revision}");
        let mut reached = 0;
        while reached < revision {
            reached = eventually(timeout, &what, || async {
                let current = self.revision().await?;
                ensure!(current > reached, "it is at {current}");
                Ok(current)
            })
            .await?;
        }
        Ok(())
    }

    /// Waits for a leader and returns its index.
    pub async fn leader(&self) -> Result<usize> {
        eventually(TIMEOUT, "the cluster has a leader", || async {
            for n in 0..self.size() {
                let client = self.connect(n)?;
                if let Ok(Ok(status)) =
                    within(STATUS_TIMEOUT, "status", client.status(StatusRequest {})).await
                    && status
                        .header
                        .is_some_and(|header| header.member_id == status.leader)
                {
                    return Ok(n);
                }
            }
            bail!("no member reports that it is the leader")
        })
        .await
    }
}

impl Deref for Cluster {
    type Target = Etcd;

    fn deref(&self) -> &Etcd {
        &self.etcd
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut Etcd {
        &mut self.etcd
    }
}
