//! The processes of one scenario: sites `us` (the home) and `eu`, and a region `ap` with two gateways.
//!
//! The first gateway is the delegate of `ap`, and the clients use the second. A scenario that restores the home also has
//! a gateway that is connected directly to the home cluster.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use anyhow::{Result, ensure};
use meridian_tests::{
    client::Client,
    cluster::{Cluster, EtcdConfig},
    contents::{Fields, contents},
    gateway::{Gateway, GatewayPlan},
    installation::{ASYNCHRONOUS, Group, Installation, Machine, Plan},
    plain_http,
    release::Release,
    request,
    runner::{Action, Fault, Target, World},
    standby,
    wait::{poll, within},
    wan::{Conditions, TcpWan},
};

use super::table::{Scenario, Step};

/// A row of the table in `docs/failures.md`, named by its role at the start of the scenario.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Component {
    /// A follower in the home's etcd.
    Member,
    Leader,
    /// All members of the home's etcd.
    Home,
    Hub,
    Delegate,
    Gateway,
    /// All members of the standby's etcd.
    Standby,
    /// Two of its three members.
    StandbyQuorum,
    StandbyHub,
    /// The network between the sites. Its inbound direction leads to `us`.
    Link,
}

impl Component {
    /// Returns the index of its site.
    pub(super) fn site(self) -> usize {
        usize::from(matches!(
            self,
            Self::Standby | Self::StandbyQuorum | Self::StandbyHub
        ))
    }

    /// Returns the machine that is, or is next to, this component.
    pub(super) fn machine(self, world: &World) -> &Machine {
        match self {
            Self::Delegate => &world.installation.gateways[0],
            Self::Gateway => &world.installation.gateways[1],
            _ => &world.installation.hubs[self.site()],
        }
    }

    /// Returns the fault that applies `action` to this component. `leader` is the home's leading member.
    pub(super) fn fault(self, action: Action, world: &World, leader: usize) -> Fault {
        let machine = [self.machine(world).number];
        match (action, self.members(leader)) {
            // An etcd member is cut off from its hub only.
            (Action::Blackhole(_), Some(_)) => Fault::new(action, Target::Proxy, [0]),
            (_, Some(members)) => Fault::new(action, Target::Member(self.site()), members),
            (Action::Blackhole(_), None) => {
                let peers = match self {
                    Self::Link => world.region("eu"),
                    _ => world.alive(|_| true),
                };
                Fault::new(action, Target::Links, machine).towards(peers)
            }
            (_, None) => Fault::new(action, Target::Node, machine),
        }
    }

    /// Returns the etcd members that it consists of, or `None` if it is not etcd.
    fn members(self, leader: usize) -> Option<Vec<usize>> {
        match self {
            Self::Member => Some(vec![(leader + 1) % 3]),
            Self::Leader => Some(vec![leader]),
            Self::Home | Self::Standby => Some(vec![0]),
            Self::StandbyQuorum => Some(vec![0, 1]),
            Self::Hub | Self::Delegate | Self::Gateway | Self::StandbyHub | Self::Link => None,
        }
    }
}

/// Starts the processes. Also returns the member that leads the home's etcd.
pub(super) async fn launch(scenario: &Scenario) -> Result<(World, usize)> {
    let plan = |components: &[Component]| {
        let mut faults = scenario.faults();
        let needs_three = faults.any(|(component, _)| components.contains(&component));
        cluster_plan(if needs_three { 3 } else { 1 })
    };
    let home = Cluster::start(&plan(&[Component::Member, Component::Leader])?).await?;
    home.connect(0)?.put(request::put("first", "")).await?;
    let standby = standby::start_from_snapshot(&home, &plan(&[Component::StandbyQuorum])?).await?;
    let leader = home.leader().await?;
    let mut direct_gateways = Vec::new();
    if scenario.steps.contains(&Step::Restore(Component::Home)) {
        direct_gateways.push(Gateway::start(&GatewayPlan::new(home.endpoints())).await?);
    }
    let groups = [
        Group::site("us", 1),
        Group::site("eu", 1),
        Group::gateways("ap", 2),
    ];
    let sites = Plan::new(&groups)
        .with_wan(Conditions::default())
        .set(ASYNCHRONOUS);
    let mut world = World::new(Installation::launch(&sites, vec![home, standby]).await?)?;
    world.direct_gateways = direct_gateways;
    Ok((world, leader))
}

/// Restarts nodes with whatever the scenario's faults need later, and waits until all are healthy.
pub(super) async fn prepare(world: &mut World, scenario: &Scenario, leader: usize) -> Result<()> {
    wait_healthy(world, false).await?;
    for (component, action) in scenario.faults() {
        let mut fault = component.fault(action, world, leader);
        if matches!(component, Component::Delegate | Component::Gateway) {
            // Either gateway may be the delegate after a restart.
            fault.indexes = world.region("ap");
        }
        world.prepare(&fault)?;
        if let (Target::Proxy, Some(members)) = (fault.target, component.members(leader)) {
            let cluster = &world.installation.clusters[component.site()];
            let proxy = TcpWan::start(cluster.address(members[0])).await?;
            let mut endpoints = cluster.endpoints();
            endpoints[members[0]] = proxy.endpoint();
            world.proxies.push(proxy);
            let hub = &mut world.installation.hubs[component.site()];
            hub.set(&format!("home.endpoints = {endpoints:?}"))?;
            hub.restart().await?;
        }
    }
    wait_healthy(world, false).await?;
    let gateways = &mut world.installation.gateways;
    if gateways[0].process.link().await?.role()? != "delegate" {
        gateways.swap(0, 1);
    }
    Ok(())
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
    let listed: Vec<meridian_problems::Description> =
        serde_json::from_value(status["problems"].clone())?;
    let mut problems: Vec<_> = listed.iter().map(ToString::to_string).collect();
    problems.extend(
        status["not_serving"]
            .as_str()
            .map(|why| format!("not ready: {why}")),
    );
    Ok(problems)
}

/// Waits until every node is ready and reports no problem.
pub(super) async fn wait_healthy(world: &World, allows_direct_writes: bool) -> Result<()> {
    let is_allowed = |problem: &String| allows_direct_writes && problem.contains("wrote directly");
    poll("every node is healthy", async || {
        for machine in world.installation.machines() {
            let problems = problems(machine.admin()).await;
            ensure!(
                problems
                    .as_ref()
                    .is_ok_and(|all| all.iter().all(is_allowed)),
                "{problems:?}\n{}",
                machine.process.log_tail()
            );
        }
        Ok(())
    })
    .await
}

/// Returns the hubs of the current home and of the current standby.
pub(super) async fn roles(world: &World) -> Result<(&Machine, &Machine)> {
    let hubs = &world.installation.hubs;
    let home = usize::from(hubs[1].site_status().await?["stage"] == "leading");
    Ok((&hubs[home], &hubs[1 - home]))
}

/// Checks that every replica and the standby hold the same keys as the home.
pub(super) async fn check_copies(world: &World) -> Result<()> {
    let machines = world.installation.machines();
    for Machine { id, process, .. } in &machines {
        let rewinds = process.metric("meridian_replica_rollbacks_total").await?;
        ensure!(rewinds <= 1.0, "{id} applied a lost tail again");
    }
    let (home, standby) = roles(world).await?;
    let home = home.site_etcd()?;
    let mut urls = world.installation.cluster(&standby.region).endpoints();
    urls.extend(machines.into_iter().map(Machine::endpoint));
    urls.extend(world.direct_gateways.iter().map(Gateway::endpoint));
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

/// All keys except the reserved ones, which gateways hide.
async fn client_keys(client: &Client) -> Result<BTreeMap<Vec<u8>, Fields>> {
    let mut keys = contents(client, 0).await?;
    keys.retain(|key, _| !key.starts_with(b"meridian/"));
    Ok(keys)
}
