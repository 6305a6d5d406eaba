//! The gateways of an installation: their delegates and their replicas.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use meridian_etcd_api::{
    etcdserverpb::{RangeRequest, RangeResponse},
    mvccpb::KeyValue,
};

use super::{Installation, Machine};
use crate::{
    client::Client,
    expect, request,
    wait::{TIMEOUT, eventually},
    wan::Volume,
    watcher::Watcher,
};

/// A node that keeps losing its delegate reads from the hub, and retries the delegate after up to 16 s. A
/// timer tick and a failed attempt add 0.65 s. This allows four such rounds, because attempts can fail on an
/// overloaded machine.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(67);

impl Installation {
    /// Returns a client that is connected directly to the cluster of the first home.
    pub fn home(&self) -> Result<Client> {
        self.hubs[0].site_etcd()
    }

    /// Starts a watcher of `prefix` at each gateway.
    pub fn start_watchers(&self, prefix: &str, from: i64) -> Vec<Watcher> {
        let start = |node: &Machine| Watcher::start(&node.id, &node.endpoint(), prefix, from);
        self.gateways.iter().map(start).collect()
    }

    pub fn gateways_in(&self, region: &str) -> Vec<usize> {
        let is_in_region = |n: &usize| self.gateways[*n].region == region;
        (0..self.gateways.len()).filter(is_in_region).collect()
    }

    /// Waits until the node that most nodes of `region` report as their delegate reads from a hub. Returns
    /// its index.
    pub async fn delegate(&self, region: &str) -> Result<usize> {
        eventually(TIMEOUT, &format!("{region} has a delegate"), || async {
            let reported_delegates = self.reported_delegates(region).await?;
            let votes = |node: &usize| {
                reported_delegates
                    .iter()
                    .filter(|reported| *reported == node)
                    .count()
            };
            let delegate = reported_delegates.iter().copied().max_by_key(votes);
            let delegate = delegate.context("no node reports a delegate")?;
            let link = self.gateways[delegate].process.link().await?;
            ensure!(
                link.source()? == "hub",
                "the delegate does not read from a hub: {link}"
            );
            anyhow::Ok(delegate)
        })
        .await
    }

    async fn reported_delegates(&self, region: &str) -> Result<Vec<usize>> {
        let mut reported_delegates = Vec::new();
        for n in self.gateways_in(region) {
            if let Ok(link) = self.gateways[n].process.link().await {
                let name = link.delegate()?;
                let found = self
                    .gateways
                    .iter()
                    .position(|node| node.process.name == name);
                reported_delegates.push(found.with_context(|| format!("unknown node {name}"))?);
            }
        }
        Ok(reported_delegates)
    }

    /// Waits until `region` receives at most one copy of the log per hub that its nodes are connected to.
    pub async fn wait_one_copy_per_hub(&self, region: &str) -> Result<()> {
        eventually(
            SETTLE_TIMEOUT,
            &format!("{region} receives one copy per hub"),
            || async {
                let mut copies = 0;
                let mut hubs = BTreeSet::new();
                for n in self.gateways_in(region) {
                    let link = self.gateways[n].process.link().await?;
                    hubs.insert(link.hub()?.to_owned());
                    copies += usize::from(link.source()? == "hub");
                }
                ensure!(copies <= hubs.len(), "{copies} copies from {hubs:?}");
                anyhow::Ok(())
            },
        )
        .await
    }

    /// Returns a node of `region` other than its delegate.
    pub async fn member(&self, region: &str) -> Result<usize> {
        let delegate = self.delegate(region).await?;
        let mut others = self
            .gateways_in(region)
            .into_iter()
            .filter(|n| *n != delegate);
        others.next().context("the region has one node only")
    }

    /// Waits until the delegate of `region` reads from a hub and all other nodes read from it. Returns its
    /// index.
    pub async fn wait_for_delegate(&self, region: &str) -> Result<usize> {
        eventually(SETTLE_TIMEOUT, &format!("{region} is settled"), || async {
            let reported_delegates = self.reported_delegates(region).await?;
            let delegate = *reported_delegates
                .first()
                .context("no node reports a delegate")?;
            ensure!(
                reported_delegates.len() == self.gateways_in(region).len(),
                "some nodes do not respond"
            );
            ensure!(
                reported_delegates.iter().all(|n| *n == delegate),
                "nodes disagree: {reported_delegates:?}"
            );
            let link = self.gateways[delegate].process.link().await?;
            ensure!(
                link.source()? == "hub",
                "the delegate does not read from a hub: {link}"
            );
            for n in self
                .gateways_in(region)
                .into_iter()
                .filter(|n| *n != delegate)
            {
                let link = self.gateways[n].process.link().await?;
                ensure!(
                    link.source()?.starts_with("delegate"),
                    "{}: {link}",
                    self.gateways[n].process.name
                );
            }
            anyhow::Ok(delegate)
        })
        .await
    }

    /// Waits until the replica of node `n` has reached `revision`.
    pub async fn wait_for_replica(
        &self,
        n: usize,
        revision: i64,
        deadline: Duration,
    ) -> Result<()> {
        let node = &self.gateways[n].process;
        let what = format!("{} reaches revision {revision}", node.name);
        eventually(deadline, &what, || async {
            let status = node.status().await?;
            let at = status["revision"]
                .as_i64()
                .context("the status has no revision")?;
            ensure!(at >= revision, "stuck at revision {at}");
            Ok(())
        })
        .await
    }

    /// Drops all traffic between two gateways.
    pub fn partition(&self, one: usize, other: usize) {
        self.gateways[one]
            .wan()
            .cut(self.gateways[other].wan(), true);
    }

    /// Undoes [`Self::partition`].
    pub fn rejoin(&self, one: usize, other: usize) {
        self.gateways[one]
            .wan()
            .cut(self.gateways[other].wan(), false);
    }

    /// Returns what the hubs have sent to the gateways of `region` so far.
    pub fn wan_traffic(&self, region: &str) -> Volume {
        let gateways = self.gateways_in(region).into_iter();
        gateways.fold(Volume::default(), |sum, n| {
            sum + self.gateways[n].wan().received()
        })
    }
}

/// Checks that every replica has exactly the home's keys, values and metadata. Writers must have stopped.
/// Returns the number of keys and the revision.
pub async fn compare_replicas(regions: &Installation, deadline: Duration) -> Result<(usize, i64)> {
    let home = regions.home()?;
    let mut tries = 0;
    loop {
        tries += 1;
        let mut expected = read_all(&home, RangeRequest::default()).await?;
        // Gateways hide the reserved keys.
        expected.kvs.retain(|kv| !kv.key.starts_with(b"meridian/"));
        let revision = expect::revision(expected.header.as_ref())?;
        let result = compare_nodes(regions, &expected, revision, deadline).await;
        let now = home.range(request::get("any")).await?;
        // A write that timed out at its client may have been committed just now.
        let has_changed = expect::revision(now.header.as_ref())? != revision;
        if result.is_ok() || !has_changed || tries == 3 {
            return result.map(|()| (expected.kvs.len(), revision));
        }
    }
}

async fn compare_nodes(
    regions: &Installation,
    expected: &RangeResponse,
    revision: i64,
    deadline: Duration,
) -> Result<()> {
    for (n, node) in regions.gateways.iter().enumerate() {
        regions
            .wait_for_replica(n, revision, deadline.max(TIMEOUT))
            .await?;
        let local = RangeRequest {
            serializable: true,
            ..Default::default()
        };
        let replica = read_all(&node.connect()?, local).await?;
        let at = expect::revision(replica.header.as_ref())?;
        ensure!(
            at == revision,
            "{} is at {at}, not {revision}",
            node.process.name
        );
        compare_kvs(&replica.kvs, &expected.kvs).with_context(|| node.process.name.clone())?;
    }
    Ok(())
}

async fn read_all(client: &Client, request: RangeRequest) -> Result<RangeResponse> {
    let request = RangeRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        ..request
    };
    Ok(client.range(request).await?)
}

fn compare_kvs(replica: &[KeyValue], expected: &[KeyValue]) -> Result<()> {
    for (ours, theirs) in replica.iter().zip(expected) {
        if ours != theirs {
            bail!(
                "the replica has {}, the home has {}",
                describe(ours),
                describe(theirs)
            );
        }
    }
    expect::same("keys", replica.len(), expected.len())
}

fn describe(kv: &KeyValue) -> String {
    format!(
        "{:?} created {} modified {} version {} lease {} of {} bytes",
        kv.key,
        kv.create_revision,
        kv.mod_revision,
        kv.version,
        kv.lease,
        kv.value.len()
    )
}
