//! The sites of an installation: their clusters and their roles.

use std::fs;

use anyhow::{Context, Result, bail, ensure};
use meridian_etcd_api::etcdserverpb::AuthRoleAddRequest;
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

use super::{Installation, Machine, NODE_USER, Plan};
use crate::{
    client::Client,
    cluster::Cluster,
    request, standby, users,
    wait::{TIMEOUT, poll, within},
};

/// The roles of the sites in one epoch, as indexes in the order in which the sites joined.
#[derive(Clone, Copy, Debug)]
pub struct Roles {
    pub home: usize,
    /// The standby that may take over.
    pub in_sync: usize,
    pub epoch: u64,
}

impl Installation {
    /// Returns the regions that have a site.
    pub fn sites(&self) -> Vec<&'static str> {
        self.plan.sites()
    }

    pub(super) fn site_index(&self, region: &str) -> Option<usize> {
        self.sites().iter().position(|site| *site == region)
    }

    /// Returns the first hub of `region`.
    pub fn site(&self, region: &str) -> &Machine {
        let found = self.hubs.iter().find(|hub| hub.region == region);
        found.expect("the region has a site")
    }

    pub fn site_mut(&mut self, region: &str) -> &mut Machine {
        let found = self.hubs.iter_mut().find(|hub| hub.region == region);
        found.expect("the region has a site")
    }

    /// Returns the external cluster of `region`.
    pub fn cluster(&self, region: &str) -> &Cluster {
        &self.clusters[self.site_index(region).expect("the region has a site")]
    }

    pub fn cluster_mut(&mut self, region: &str) -> &mut Cluster {
        let site = self.site_index(region).expect("the region has a site");
        &mut self.clusters[site]
    }

    /// Sets whether the links between `region` and all other regions are cut.
    pub fn isolate(&self, region: &str, is_cut: bool) {
        let (inside, outside): (Vec<_>, Vec<_>) = self
            .machines()
            .into_iter()
            .partition(|machine| machine.region == region);
        for one in inside {
            outside
                .iter()
                .for_each(|other| one.wan().cut(other.wan(), is_cut));
        }
    }

    /// Starts or resumes all nodes and external clusters. Fails if a node has ended by itself.
    pub fn repair(&mut self) -> Result<()> {
        for cluster in &mut self.clusters {
            for member in 0..cluster.size() {
                match cluster.pid(member) {
                    Ok(_) => cluster.resume(member)?,
                    Err(_) => cluster.restart(member)?,
                }
            }
        }
        self.machines_mut().try_for_each(|machine| {
            machine.check_running()?;
            machine.signal_node(Signal::CONT)?;
            machine.process.launch()
        })
    }

    /// Writes a marker key through a gateway of `region`, or else through its hub. Returns the revision.
    pub async fn write_marker(&self, region: &str) -> Result<i64> {
        let gateway = self
            .gateways
            .iter()
            .find(|gateway| gateway.region == region);
        gateway
            .unwrap_or_else(|| self.site(region))
            .write("mark", "x")
            .await
    }

    /// Returns the revision of a site's etcd.
    pub async fn revision(&self, region: &str) -> Result<i64> {
        self.site(region).site_etcd()?.revision().await
    }

    /// Waits until the clusters of `regions` have reached `revision`.
    pub async fn wait_for_revision(&self, regions: &[&str], revision: i64) -> Result<()> {
        for region in regions {
            let what = format!("the cluster of {region} has revision {revision}");
            let reached = poll(&what, || async {
                let current = self.revision(region).await?;
                ensure!(current >= revision, "stuck at revision {current}");
                Ok(())
            });
            reached.await.with_context(|| self.log_tails())?;
        }
        Ok(())
    }

    pub(super) async fn wait_started(&mut self) -> Result<()> {
        self.ready().await?;
        if self.sites().len() > 1 {
            self.settle().await?;
        }
        Ok(())
    }

    /// Waits until `home` leads and all other sites follow it.
    pub async fn wait_settled(&self, home: &str) -> Result<()> {
        self.site(home).wait_for_stage("leading").await?;
        for region in self.sites().into_iter().filter(|region| *region != home) {
            let standby = self.site(region);
            standby
                .wait_until("it follows", |status| follows(status, 1))
                .await?;
        }
        Ok(())
    }

    /// Waits until the checks of a switchover pass, makes one that must succeed, and waits until the sites have settled.
    pub async fn switch_over(&self, from: &str, to: &str, options: &[&str]) -> Result<()> {
        let command = [&["move", "switchover", "--to", to], options].concat();
        let home = self.site(from);
        let dry_run = [&command[..], &["--dry-run"]].concat();
        poll("the checks pass", || home.run(&dry_run)).await?;
        println!("{}", self.explain(home.run(&command).await)?);
        self.wait_settled(to).await
    }

    /// Waits until any site leads, the others follow, and one of them can take over. Rebuilds external clusters that
    /// have diverged.
    pub async fn settle(&mut self) -> Result<Roles> {
        let sites = self.sites();
        for _ in &sites {
            let revision = self.write_marker(sites[0]).await?;
            match poll("the sites settle", || self.roles(revision)).await? {
                Ok(roles) => return Ok(roles),
                Err(diverged) => self.rebuild(sites[diverged]).await?,
            }
        }
        bail!("sites keep diverging")
    }

    /// Returns the roles, or a site that needs a rebuild. Fails in any other state.
    async fn roles(&self, revision: i64) -> Result<Result<Roles, usize>> {
        let sites = self.sites();
        let mut statuses = Vec::new();
        for region in &sites {
            statuses.push(self.site(region).site_status().await?);
        }
        let leads =
            |status: &Value| status["stage"] == "leading" && status["record"]["phase"] == "open";
        let home = statuses
            .iter()
            .position(leads)
            .with_context(|| format!("no site leads: {}", Value::from(&statuses[..])))?;
        let leader = &statuses[home];
        let mut in_sync = None;
        for (site, status) in statuses
            .iter()
            .enumerate()
            .filter(|(site, _)| *site != home)
        {
            ensure!(
                status["stage"] == "following" && status["epoch"] == leader["epoch"],
                "{status}"
            );
            if has_diverged(status) && !self.clusters.is_empty() {
                return Ok(Err(site));
            }
            // A mirror detects a divergence only when it writes.
            ensure!(follows(status, revision), "{status}");
            let agrees = |view: &Value| {
                view["failover"]["in_sync"] == sites[site]
                    && view["failover"]["arbiter_reachable"] == true
            };
            if !self.plan.has_arbiter() || agrees(leader) && agrees(status) {
                in_sync = Some(site);
            }
        }
        Ok(Ok(Roles {
            home,
            in_sync: in_sync.with_context(|| format!("no standby is in sync: {leader}"))?,
            epoch: leader["epoch"].as_u64().context("no epoch")?,
        }))
    }

    /// Rebuilds an external cluster of one member, as the runbook describes. Its hubs keep running.
    pub async fn rebuild(&mut self, region: &str) -> Result<()> {
        println!("rebuilding {region}");
        let hub = self.site(region);
        let cluster = self.cluster(region);
        let scratch = TempDir::new_in(cluster.dir())?;
        let old = cluster.data_dir(0);
        let new = scratch.path().join("new");
        let (name, peer) = &cluster.members()[0];
        let command = [
            "mirror",
            "bootstrap",
            &format!("--config={}", hub.process.file().display()),
            &format!("--member={name}={peer}"),
            &format!("--data-dir={}", new.display()),
            &format!("--tool={}", cluster.release().restore_tool().display()),
        ];
        poll("the rebuild succeeds", || hub.run(&command)).await?;
        self.cluster_mut(region).kill(0);
        fs::remove_dir_all(&old)?;
        fs::rename(new, old)?;
        self.cluster_mut(region).restart(0)?;
        let rebuilt = self
            .site(region)
            .wait_until("it follows again", |status| follows(status, 1));
        rebuilt.await.map(drop)
    }
}

/// Whether a site has revisions that the home lacks: from before a failover, or because a lease expired there.
pub fn has_diverged(status: &Value) -> bool {
    let mirror = status["mirror"]["state"].as_str();
    !status["divergence"].is_null() || matches!(mirror, Some("diverged" | "needs-bootstrap"))
}

fn follows(status: &Value, revision: i64) -> bool {
    status["stage"] == "following"
        && status["mirror"]["state"] == "following"
        && status["position"].as_i64() >= Some(revision)
        && !has_diverged(status)
}

/// Starts the external clusters. If there are standbys, the home gets some history, and they are restored from it.
pub(super) async fn start_clusters(plan: &Plan) -> Result<Vec<Cluster>> {
    let Some(config) = &plan.etcd else {
        return Ok(Vec::new());
    };
    let mut clusters = vec![Cluster::start(config).await?];
    if plan.sites().len() > 1 {
        write_history(&clusters[0].connect(0)?).await?;
    }
    for _ in 1..plan.sites().len() {
        clusters.push(standby::start_from_snapshot(&clusters[0], config).await?);
    }
    if plan.has_users {
        for cluster in clusters.iter_mut() {
            let root = users::enable(cluster).await?;
            users::add(&root, NODE_USER, "root").await?;
            // For `move.lockout`.
            let name = "meridian-direct".to_owned();
            root.role_add(AuthRoleAddRequest { name }).await?;
            cluster.log_in_as_root();
        }
    }
    Ok(clusters)
}

async fn write_history(home: &Client) -> Result<()> {
    for n in 0..50 {
        home.put(request::put(format!("old/{n:03}"), format!("value {n}")))
            .await?;
    }
    home.delete(request::delete_all(&"old/01".into())).await?;
    // The tests of the archive expect the id of a lease to be its TTL.
    let mut grant = request::lease(3_600);
    grant.id = grant.ttl;
    let lease = within(TIMEOUT, "a lease", home.lease_grant(grant))
        .await??
        .id;
    let mut put = request::put("old/leased", "leased");
    put.lease = lease;
    home.put(put).await?;
    Ok(())
}
