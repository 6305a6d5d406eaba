//! Three sites with an etcd cluster each, whose home moves, and a gateway in each region.

use std::{net::SocketAddr, time::Duration};

use crate::{
    ask,
    campaign::number,
    client::Client,
    cluster::{Cluster, ClusterPlan},
    expect,
    link::{Machine, Node, NodePlan, Place, Site, SitePlan},
    pki::Authority,
    release::Release,
    standby, users,
    wait::{SOON, eventually, within},
    wan::Conditions,
};
use anyhow::{Context, Result, ensure};
use meridian_etcd_api::etcdserverpb::AuthRoleAddRequest;
use tempfile::TempDir;

/// The regions, the first home first.
pub const REGIONS: [&str; 3] = ["us", "eu", "ap"];

/// What a mirror adds to a request.
const RAISED: &str = "--max-request-bytes=1577000";

/// How long a site may take to be what it is to be, on a machine that is shared.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// One call of a test's own.
const CALL: Duration = Duration::from_secs(3);

/// All of it; it goes when this goes.
#[derive(Debug)]
pub struct Sites {
    /// The sites, in the order of [`REGIONS`].
    pub sites: Vec<Site>,
    /// A gateway of each region, in the same order.
    pub nodes: Vec<Node>,
    /// The authority of all links.
    pub authority: Authority,
    dir: TempDir,
}

/// Who may call the clusters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Anybody.
    Open,
    /// Root: authentication is enabled at each, and each site locks direct clients out.
    Users,
}

/// What to start.
#[derive(Clone, Debug)]
pub struct SitesPlan {
    /// Members of each cluster.
    pub members: usize,
    /// Between any two regions, each direction.
    pub between: Conditions,
    /// Lines added to `[move]`.
    pub moving: String,
    /// Who may call the clusters.
    pub access: Access,
}

impl SitesPlan {
    /// Regions as far apart as `MERIDIAN_RTT_MS` says, or not at all; clusters of `MERIDIAN_MEMBERS`, or of
    /// so many; with authentication enabled if `MERIDIAN_USERS` is 1.
    #[must_use]
    pub fn new(members: usize) -> Self {
        Self {
            members: number("MERIDIAN_MEMBERS").unwrap_or(members),
            between: Conditions::half_of(Duration::from_millis(
                number("MERIDIAN_RTT_MS").unwrap_or(0),
            )),
            moving: String::new(),
            access: match number("MERIDIAN_USERS") {
                None | Some(0) => Access::Open,
                Some(_) => Access::Users,
            },
        }
    }
}

impl Sites {
    /// A home that has some history, its standbys restored from it, and all sites at their places.
    ///
    /// # Errors
    /// When that does not come to be in time.
    pub async fn start(plan: &SitesPlan) -> Result<Self> {
        let release = Release::newest()?;
        let cluster = ClusterPlan::new(release, plan.members).flag(RAISED);
        let home = Cluster::start(&cluster).await?;
        history(&home.connect(0)?).await?;
        let mut clusters = Vec::new();
        for _ in 1..REGIONS.len() {
            clusters.push(standby::restored(&home, &cluster).await?);
        }
        clusters.insert(0, home);
        let mut dir = tempfile::Builder::new()
            .prefix("meridian-moves-")
            .tempdir()
            .context("make a folder")?;
        // Who looks for a fault wants the logs.
        dir.disable_cleanup(std::env::var_os("MERIDIAN_KEEP_LOGS").is_some());
        let authority = Authority::new(dir.path(), "link-ca")?;
        let (mut home, mut moving) = (String::new(), plan.moving.clone());
        if plan.access == Access::Users {
            for cluster in &mut clusters {
                let name = "meridian-direct".to_owned();
                let role = AuthRoleAddRequest { name };
                users::enable(cluster).await?.role_add(role).await?;
                cluster.now_has_users();
            }
            home = users::lines(dir.path(), "root", users::PASSWORD)?;
            moving.push_str("\nlockout = true");
        }
        let mut places = Vec::new();
        for ((region, cluster), seed) in REGIONS.iter().zip(clusters).zip(1..) {
            places.push(Place::of(region, cluster, plan.between, seed)?);
        }
        let hubs: Vec<SocketAddr> = places.iter().map(Place::hub).collect();
        let told = SitePlan {
            first: REGIONS[0].to_owned(),
            home,
            moving,
            between: plan.between,
        };
        let sites = Site::launch(places, &told, &authority, dir.path())?;
        let mut nodes = Vec::new();
        for region in REGIONS {
            // The ways to the hubs are emulated by the sites'.
            let node = NodePlan::of(region, "gw-0");
            let mut node = Node::launch(&node, &hubs, &authority, dir.path())?;
            if plan.access == Access::Users {
                node.now_has_users();
            }
            nodes.push(node);
        }
        let mut world = Self {
            sites,
            nodes,
            authority,
            dir,
        };
        world.settled("us").await?;
        for node in &mut world.nodes {
            node.machine.ready().await?;
        }
        Ok(world)
    }

    /// The directory with configurations, logs and state.
    #[must_use]
    pub fn dir(&self) -> &std::path::Path {
        self.dir.path()
    }

    /// The site of `region`.
    ///
    /// # Panics
    /// When the plan has no such region.
    #[must_use]
    pub fn site(&self, region: &str) -> &Site {
        let found = self.sites.iter().find(|site| site.region == region);
        found.expect("a region of the plan")
    }

    /// The same, to be changed.
    ///
    /// # Panics
    /// When the plan has no such region.
    pub fn site_mut(&mut self, region: &str) -> &mut Site {
        let found = self.sites.iter_mut().find(|site| site.region == region);
        found.expect("a region of the plan")
    }

    /// Waits until `home` leads, and every other site follows it.
    ///
    /// # Errors
    /// When that does not come to be in time.
    pub async fn settled(&self, home: &str) -> Result<()> {
        self.site(home).comes_to("leading", PATIENCE).await?;
        for site in self.sites.iter().filter(|site| site.region != home) {
            site.comes_to("following", PATIENCE).await?;
            let what = format!("the mirror of {} follows", site.region);
            let follows = eventually(PATIENCE, &what, || async {
                let standing = site.standing().await?;
                ensure!(standing["mirror"]["state"] == "following", "{standing}");
                ensure!(standing["position"].as_i64() > Some(0), "{standing}");
                anyhow::Ok(())
            });
            follows.await.with_context(|| self.log_tails())?;
        }
        Ok(())
    }

    /// Writes a key more through the gateway of `region`; its revision.
    ///
    /// # Errors
    /// When that does not come to be in time.
    pub async fn mark(&self, region: &str) -> Result<i64> {
        let node = self.nodes.iter().find(|node| node.region == region);
        let node = node.context("a region of the plan")?;
        eventually(PATIENCE, "a write is taken", || async {
            let put = node.connect()?.put(ask::put("mark", "x")).await?;
            expect::revision(put.header.as_ref())
        })
        .await
    }

    /// Waits until the cluster of every site in `regions` has `revision`.
    ///
    /// # Errors
    /// When that does not come to be in time.
    pub async fn all_have(&self, regions: &[&str], revision: i64) -> Result<()> {
        for region in regions {
            let what = format!("the cluster of {region} has revision {revision}");
            let site = self.site(region);
            let reached = eventually(PATIENCE, &what, || async {
                let at = at(&site.cluster).await?;
                ensure!(at >= revision, "it is at {at}");
                anyhow::Ok(())
            });
            reached.await.with_context(|| self.log_tails())?;
        }
        Ok(())
    }

    /// Whether anybody has given up a hub ([`crate::link::Machine::has_lost_a_hub`]).
    #[must_use]
    pub fn has_lost_a_hub(&self) -> bool {
        let sites = self.sites.iter().map(|site| &site.machine);
        let mut machines = sites.chain(self.nodes.iter().map(|node| &node.machine));
        machines.any(Machine::has_lost_a_hub)
    }

    /// The last log lines of all that may have gone wrong.
    #[must_use]
    pub fn log_tails(&self) -> String {
        let sites = self.sites.iter().map(|site| site.machine.log_tail());
        let nodes = self.nodes.iter().map(|node| node.machine.log_tail());
        sites.chain(nodes).collect::<Vec<_>>().join("\n")
    }
}

/// A cluster's revision, from whatever member answers linearizably.
///
/// # Errors
/// When no member answers.
pub async fn at(cluster: &Cluster) -> Result<i64> {
    let mut refusal = anyhow::anyhow!("it has no member");
    for member in 0..cluster.size() {
        let client = cluster.connect(member)?;
        match within(CALL, "a read", client.range(ask::get("any"))).await {
            Ok(Ok(answer)) => return expect::revision(answer.header.as_ref()),
            Ok(Err(status)) => refusal = status.into(),
            Err(late) => refusal = late,
        }
    }
    Err(refusal)
}

/// What the home has before the standbys begin.
async fn history(home: &Client) -> Result<()> {
    for n in 0..50 {
        home.put(ask::put(format!("old/{n:03}"), format!("value {n}")))
            .await?;
    }
    home.delete(ask::delete_all(&"old/01".into())).await?;
    let lease = within(SOON, "a lease", home.lease_grant(ask::lease(3_600)))
        .await??
        .id;
    let mut put = ask::put("old/leased", "leased");
    put.lease = lease;
    home.put(put).await?;
    Ok(())
}
