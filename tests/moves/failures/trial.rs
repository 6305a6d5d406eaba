//! The processes of one scenario: sites `us` (the home) and `eu`, and a region `ap` with two gateways.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use anyhow::{Result, ensure};
use meridian_tests::{
    client::Client,
    cluster::{Cluster, EtcdConfig},
    gateway::{Gateway, GatewayPlan},
    installation::{ASYNCHRONOUS, Group, Installation, Machine, Plan},
    node::NodeProcess,
    plain_http,
    release::Release,
    request, standby,
    wait::{poll, within},
    wan::{Conditions, TcpWan},
};

use super::{
    faults::{SmallDisk, Target},
    steps::Step,
    table::Scenario,
};

/// One run of a scenario.
pub(super) struct Trial {
    /// The first gateway is the delegate of `ap`. The clients use the second.
    pub(super) sites: Installation,
    /// A gateway connected directly to the home cluster, in scenarios that restore it.
    pub(super) direct: Option<Gateway>,
    /// The member of `us` that led at the start.
    pub(super) leader: usize,
    /// Forwarders between a hub and the etcd members that are to be cut off.
    pub(super) etcd_paths: Vec<TcpWan>,
    pub(super) disk: Option<SmallDisk>,
}

/// The plan of every etcd cluster.
pub(super) fn cluster_plan(members: usize) -> Result<EtcdConfig> {
    // etcd's default timing, so that elections take as long as in production.
    Ok(EtcdConfig::new(Release::newest()?, members)
        .flag("--max-request-bytes=1577000")
        .flag("--heartbeat-interval=100")
        .flag("--election-timeout=1000"))
}

/// The problems in a node's status, and the reason if it is not ready.
pub(super) async fn problems(admin: SocketAddr) -> Result<Vec<String>> {
    let request = plain_http::get(admin, "/status.json");
    let status = within(Duration::from_secs(3), "status", request)
        .await??
        .json()?;
    let mut problems: Vec<String> = serde_json::from_value(status["problems"].clone())?;
    problems.extend(
        status["not_serving"]
            .as_str()
            .map(|why| format!("not ready: {why}")),
    );
    Ok(problems)
}

/// All keys except the reserved ones, which gateways hide.
async fn client_keys(client: &Client) -> Result<BTreeMap<Vec<u8>, crate::Fields>> {
    let mut keys = crate::contents(client, 0).await?;
    keys.retain(|key, _| !key.starts_with(b"meridian/"));
    Ok(keys)
}

impl Trial {
    pub(super) async fn start(scenario: &Scenario) -> Result<Self> {
        let plan = |targets: &[Target]| {
            let needs_three = scenario
                .faults()
                .any(|(target, _)| targets.contains(&target));
            cluster_plan(if needs_three { 3 } else { 1 })
        };
        let home = Cluster::start(&plan(&[Target::Member, Target::Leader])?).await?;
        home.connect(0)?.put(request::put("first", "")).await?;
        let standby = standby::start_from_snapshot(&home, &plan(&[Target::StandbyQuorum])?).await?;
        let leader = home.leader().await?;
        let direct = if scenario.steps.contains(&Step::Restore(Target::Home)) {
            Some(Gateway::start(&GatewayPlan::new(home.endpoints())).await?)
        } else {
            None
        };
        let groups = [
            Group::site("us", 1),
            Group::site("eu", 1),
            Group::gateways("ap", 2),
        ];
        let sites = Plan::new(&groups)
            .with_wan(Conditions::default())
            .set(ASYNCHRONOUS);
        let mut this = Self {
            sites: Installation::launch(&sites, vec![home, standby]).await?,
            direct,
            leader,
            etcd_paths: Vec::new(),
            disk: None,
        };
        this.wait_healthy(false).await?;
        for (target, fault) in scenario.faults() {
            this.prepare(target, fault).await?;
        }
        this.wait_healthy(false).await?;
        if this.sites.gateways[0].process.link().await?.role()? != "delegate" {
            this.sites.gateways.swap(0, 1);
        }
        Ok(this)
    }

    /// The machine that is, or is next to, `target`.
    pub(super) fn machine(&self, target: Target) -> &Machine {
        match target {
            Target::Delegate => &self.sites.gateways[0],
            Target::Gateway => &self.sites.gateways[1],
            _ => &self.sites.hubs[target.site()],
        }
    }

    pub(super) fn process(&mut self, target: Target) -> &mut NodeProcess {
        let id = self.machine(target).id.clone();
        &mut self.sites.machine_mut(&id).process
    }

    pub(super) fn processes(&self) -> impl Iterator<Item = &NodeProcess> {
        let sites = self.sites.hubs.iter().map(|site| &site.process);
        sites.chain(self.sites.gateways.iter().map(|node| &node.process))
    }

    /// Waits until every node is ready and reports no problem.
    pub(super) async fn wait_healthy(&self, allows_direct_writes: bool) -> Result<()> {
        poll("every node is healthy", async || {
            for process in self.processes() {
                let problems = problems(process.admin).await;
                ensure!(
                    problems.iter().any(|all| all
                        .iter()
                        .all(|one| allows_direct_writes && one.contains("wrote directly"))),
                    "{problems:?}\n{}",
                    process.log_tail()
                );
            }
            Ok(())
        })
        .await
    }

    /// The current home and the current standby.
    pub(super) async fn roles(&self) -> Result<(&Machine, &Machine)> {
        let home = usize::from(self.sites.hubs[1].site_status().await?["stage"] == "leading");
        Ok((&self.sites.hubs[home], &self.sites.hubs[1 - home]))
    }

    /// Checks that every replica and the standby hold the same keys as the home.
    pub(super) async fn check_copies(&self) -> Result<()> {
        for process in self.processes() {
            let rewinds = process.metric("meridian_replica_rollbacks_total").await?;
            ensure!(rewinds <= 1.0, "{} applied a lost tail again", process.name);
        }
        let (home, standby) = self.roles().await?;
        let home = home.site_etcd()?;
        let mut urls = self.sites.cluster(&standby.region).endpoints();
        urls.extend(self.sites.hubs.iter().map(Machine::endpoint));
        urls.extend(self.sites.gateways.iter().map(Machine::endpoint));
        urls.extend(self.direct.iter().map(Gateway::endpoint));
        for url in urls {
            let copy = Client::connect(&url)?;
            poll(&format!("{url} equals the home"), async || {
                let expected = client_keys(&home).await?;
                let actual = client_keys(&copy).await?;
                ensure!(
                    expected == actual,
                    "{} keys at the home, {} here",
                    expected.len(),
                    actual.len()
                );
                Ok(())
            })
            .await?;
        }
        Ok(())
    }
}
