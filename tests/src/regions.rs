//! A deployment with one home cluster, its hubs, and regions of nodes behind an emulated WAN.

mod watcher;
mod writers;

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use meridian_etcd_api::{
    etcdserverpb::{RangeRequest, RangeResponse},
    mvccpb::KeyValue,
};
use tempfile::TempDir;

use crate::{
    client::Client,
    cluster::{Cluster, EtcdConfig},
    expect,
    link::{Hub, HubPlan, Node, NodePlan},
    pki::Authority,
    release::Release,
    request,
    wait::{TIMEOUT, eventually},
    wan::{Conditions, Volume},
};

pub use watcher::{EventDigest, Watcher, compare, home_events};
pub use writers::{PREFIX, Writers};

/// A node that keeps losing its delegate reads from the hub, and retries the delegate after up to 16 s. A
/// timer tick and a failed attempt add 0.65 s. This allows four such rounds, because attempts can fail on an
/// overloaded machine.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(67);

/// Configuration of [`Regions`].
#[derive(Clone, Debug)]
pub struct RegionsPlan {
    pub release: &'static Release,
    /// Size of the home cluster.
    pub members: usize,
    /// Flags of every etcd member.
    pub flags: Vec<String>,
    pub hubs: usize,
    /// The name and the number of nodes of each region.
    pub regions: Vec<(String, usize)>,
    /// WAN conditions between each node and each hub, per direction.
    pub conditions: Conditions,
    /// Lines added to `[link]` of all hubs and nodes.
    pub link: String,
    /// Lines added to every node's `[gateway.etcd]`.
    pub etcd: String,
    /// Seed of the WAN emulators.
    pub seed: u64,
}

impl RegionsPlan {
    /// Returns a plan with one etcd member, one hub and a round-trip time of 10 ms.
    pub fn new(regions: &[(&str, usize)]) -> Result<Self> {
        Ok(Self {
            release: Release::newest()?,
            members: 1,
            flags: Vec::new(),
            hubs: 1,
            regions: regions
                .iter()
                .map(|(name, nodes)| ((*name).to_owned(), *nodes))
                .collect(),
            conditions: Conditions::half_of(Duration::from_millis(10)),
            link: String::new(),
            etcd: String::new(),
            seed: 1,
        })
    }

    pub fn hubs(self, hubs: usize) -> Self {
        Self { hubs, ..self }
    }

    pub fn with_wan(self, conditions: Conditions) -> Self {
        Self { conditions, ..self }
    }

    pub fn with_link(self, lines: &str) -> Self {
        Self {
            link: lines.to_owned(),
            ..self
        }
    }
}

/// A running deployment. Set `MERIDIAN_KEEP_LOGS` to keep its directory after the test.
#[derive(Debug)]
pub struct Regions {
    pub nodes: Vec<Node>,
    /// In the order in which nodes prefer them.
    pub hubs: Vec<Hub>,
    pub cluster: Cluster,
    pub authority: Authority,
    plan: RegionsPlan,
    dir: TempDir,
}

impl Regions {
    /// Starts all processes and waits until every node is ready.
    pub async fn start(plan: &RegionsPlan) -> Result<Self> {
        let mut regions = Self::start_hubs(plan).await?;
        for (region, nodes) in &plan.regions {
            for _ in 0..*nodes {
                regions.add(region)?;
            }
        }
        regions.ready().await?;
        Ok(regions)
    }

    /// Starts only the home cluster and its hubs.
    pub async fn start_hubs(plan: &RegionsPlan) -> Result<Self> {
        let mut dir = TempDir::with_prefix("meridian-regions-")?;
        dir.disable_cleanup(std::env::var_os("MERIDIAN_KEEP_LOGS").is_some());
        let authority = Authority::new(dir.path(), "link-ca")?;
        let cluster = Cluster::start(&EtcdConfig {
            flags: plan.flags.clone(),
            ..EtcdConfig::new(plan.release, plan.members)
        })
        .await?;
        let mut hubs = Vec::new();
        for n in 0..plan.hubs {
            let hub = HubPlan {
                name: format!("hub-{n}"),
                link: plan.link.clone(),
                ..HubPlan::new(cluster.endpoints())
            };
            hubs.push(Hub::start(&hub, &authority, dir.path()).await?);
        }
        Ok(Self {
            nodes: Vec::new(),
            hubs,
            cluster,
            authority,
            plan: plan.clone(),
            dir,
        })
    }

    pub fn dir(&self) -> &std::path::Path {
        self.dir.path()
    }

    /// Returns the default plan for the next node of `region`.
    pub fn node_plan(&self, region: &str) -> NodePlan {
        let index = self.nodes.len();
        NodePlan {
            conditions: self.plan.conditions,
            link: self.plan.link.clone(),
            etcd: self.plan.etcd.clone(),
            seed: self.plan.seed.wrapping_add(index as u64 * 1_000),
            ..NodePlan::new(region, &format!("gw-{index}"))
        }
    }

    /// Starts another node without waiting for it, and returns its index.
    pub fn add(&mut self, region: &str) -> Result<usize> {
        self.add_with(&self.node_plan(region))
    }

    pub fn add_with(&mut self, plan: &NodePlan) -> Result<usize> {
        let hubs: Vec<SocketAddr> = self.hubs.iter().map(|hub| hub.listen).collect();
        let node = Node::launch(plan, &hubs, &self.authority, self.dir.path())?;
        self.nodes.push(node);
        Ok(self.nodes.len() - 1)
    }

    pub async fn ready(&mut self) -> Result<()> {
        for node in &mut self.nodes {
            node.process.ready().await?;
        }
        Ok(())
    }

    /// Returns a client that is connected directly to the home cluster.
    pub fn home(&self) -> Result<Client> {
        self.cluster.connect(0)
    }

    pub fn nodes_in(&self, region: &str) -> Vec<usize> {
        let is_in_region = |n: &usize| self.nodes[*n].region == region;
        (0..self.nodes.len()).filter(is_in_region).collect()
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
            let link = self.nodes[delegate].process.link().await?;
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
        for n in self.nodes_in(region) {
            if let Ok(link) = self.nodes[n].process.link().await {
                let name = link.delegate()?;
                let found = self.nodes.iter().position(|node| node.process.name == name);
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
                let (mut copies, mut hubs) = (0, BTreeSet::new());
                for n in self.nodes_in(region) {
                    let link = self.nodes[n].process.link().await?;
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
        let mut others = self.nodes_in(region).into_iter().filter(|n| *n != delegate);
        others.next().context("the region has one node only")
    }

    /// Waits until the delegate of `region` reads from a hub and all other nodes read from it. Returns its
    /// index.
    pub async fn wait_settled(&self, region: &str) -> Result<usize> {
        eventually(SETTLE_TIMEOUT, &format!("{region} is settled"), || async {
            let reported_delegates = self.reported_delegates(region).await?;
            let delegate = *reported_delegates
                .first()
                .context("no node reports a delegate")?;
            ensure!(
                reported_delegates.len() == self.nodes_in(region).len(),
                "some nodes do not respond"
            );
            ensure!(
                reported_delegates.iter().all(|n| *n == delegate),
                "nodes disagree: {reported_delegates:?}"
            );
            let link = self.nodes[delegate].process.link().await?;
            ensure!(
                link.source()? == "hub",
                "the delegate does not read from a hub: {link}"
            );
            for n in self.nodes_in(region).into_iter().filter(|n| *n != delegate) {
                let link = self.nodes[n].process.link().await?;
                ensure!(
                    link.source()?.starts_with("delegate"),
                    "{}: {link}",
                    self.nodes[n].process.name
                );
            }
            anyhow::Ok(delegate)
        })
        .await
    }

    /// Waits until the replica of node `n` has reached `revision`.
    pub async fn wait_for_revision(
        &self,
        n: usize,
        revision: i64,
        deadline: Duration,
    ) -> Result<()> {
        let node = &self.nodes[n].process;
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

    /// Drops all traffic between two nodes.
    pub fn partition(&self, one: usize, other: usize) {
        let (one, other) = (&self.nodes[one], &self.nodes[other]);
        for address in other.process.udp_addresses() {
            one.lan.sever(address);
        }
        for address in one.process.udp_addresses() {
            other.lan.sever(address);
        }
    }

    /// Undoes [`Self::partition`].
    pub fn rejoin(&self, one: usize, other: usize) {
        let (one, other) = (&self.nodes[one], &self.nodes[other]);
        // A process that has restarted since then has a new outgoing port, which was never blocked.
        for address in other.process.udp_addresses() {
            one.lan.rejoin(address);
        }
        for address in one.process.udp_addresses() {
            other.lan.rejoin(address);
        }
    }

    /// Returns the region's WAN traffic so far: from the hubs, and to the hubs.
    pub fn wan_traffic(&self, region: &str) -> (Volume, Volume) {
        let each = self
            .nodes_in(region)
            .into_iter()
            .map(|n| self.nodes[n].wan_traffic());
        each.fold(<(Volume, Volume)>::default(), |(down, up), (d, u)| {
            (down + d, up + u)
        })
    }

    pub fn log_tails(&self) -> String {
        let hubs = self.hubs.iter().map(|hub| hub.process.log_tail());
        let nodes = self.nodes.iter().map(|node| node.process.log_tail());
        hubs.chain(nodes).collect::<Vec<_>>().join("\n")
    }
}

/// Checks that every replica has exactly the home's keys, values and metadata. Writers must have stopped.
/// Returns the number of keys and the revision.
pub async fn compare_replicas(regions: &Regions, deadline: Duration) -> Result<(usize, i64)> {
    let home = regions.home()?;
    let mut tries = 0;
    loop {
        tries += 1;
        let expected = read_all(&home, RangeRequest::default()).await?;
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
    regions: &Regions,
    expected: &RangeResponse,
    revision: i64,
    deadline: Duration,
) -> Result<()> {
    for (n, node) in regions.nodes.iter().enumerate() {
        regions
            .wait_for_revision(n, revision, deadline.max(TIMEOUT))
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
