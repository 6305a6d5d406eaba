//! `cargo xtask campaign consul-cut`: discovery follows the service instances while regions are cut off and split.
//!
//! A timed campaign has 1,000 instances in three regions of five gateways. A short one has one small region.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use futures_util::{StreamExt, TryStreamExt, future::try_join_all, stream};
use meridian_tests::{
    consul::Consul,
    installation::{Installation, Plan},
    runner::{Action::*, Direction::*, Fault, Preset, Round, Runner, Target, World},
    wait::{TIMEOUT, eventually},
    wan::Conditions,
};
use serde_json::json;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
};

use super::{Gateway, OUTAGE_TIMEOUT, ROUND_TRIP, resolve};
use crate::fixture::REGISTER;

const CHANGES_PER_WAVE: usize = 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn discovery_follows_the_instances_through_cuts() -> Result<()> {
    let plan = Plan::automatic()?.managed().without_gateways();
    let sites = Installation::start(&plan.with_wan(Conditions::half_of(ROUND_TRIP))).await?;
    Runner::new(World::new(sites)?).run(Fleet::start).await
}

/// What a round does to the region whose instances change.
struct Outage {
    region: usize,
    /// Whether the region's first gateway has lost its neighbours.
    is_split: bool,
    /// Whether a gateway restarts during the outage.
    has_restart: bool,
}

impl Preset for Fleet {
    type Plan = Outage;

    async fn next_round(&mut self, runner: &mut Runner) -> Result<Option<Round<Outage>>> {
        if !runner.has_rounds_left(1) {
            return Ok(None);
        }
        let region = runner.rng.usize(..self.regions);
        let sites = &mut runner.world.installation;
        let home = sites.settle().await?.home;
        let failover = Fault::new(Kill, Target::Node, [sites.hubs[home].number]);
        let all: Vec<_> = self.members(region).map(|agent| agent.machine).collect();
        let (first, others) = all.split_at(1);
        let cut = |direction, machines| Fault::new(Blackhole(direction), Target::Uplink, machines);
        let split = Fault::new(Blackhole(Both), Target::Links, first).towards(others);
        let turn = runner.summary.rounds % 6;
        let (name, faults) = match turn {
            0 => ("a cut with a restart", vec![cut(Both, &all[..])]),
            1 => ("an outbound cut", vec![cut(Outbound, &all)]),
            2 => ("a split", vec![split.clone(), cut(Both, first)]),
            3 => ("a failover", vec![failover]),
            4 => ("an inbound cut", vec![cut(Inbound, &all)]),
            _ => ("a cut and a split", vec![split.clone(), cut(Both, &all)]),
        };
        let outage = Outage {
            region,
            is_split: faults.contains(&split),
            has_restart: turn == 0,
        };
        Ok(Some(Round::new(name, faults, outage)))
    }

    async fn during_faults(&mut self, runner: &mut Runner, round: &Round<Outage>) -> Result<()> {
        let waves = if runner.campaign.is_timed() { 4 } else { 3 };
        for wave in 0..waves {
            if round.plan.has_restart && wave == 1 {
                let members: Vec<_> = self.members(round.plan.region).collect();
                let gateway = runner.rng.choice(members).context("no gateway")?;
                let kill = Fault::new(Kill, Target::Node, [gateway.machine]);
                runner.inject(&kill).await?;
                runner.undo(&kill).await?;
                let list = || gateway.consul.get("/v1/catalog/nodes");
                eventually(TIMEOUT, "the gateway serves again", list).await?;
            }
            self.change_some(runner, &round.plan).await?;
        }
        Ok(())
    }

    async fn after_healing(&mut self, runner: &mut Runner, round: &Round<Outage>) -> Result<()> {
        let healed = Instant::now();
        let compare = || self.compare(&runner.world);
        eventually(OUTAGE_TIMEOUT, "all gateways converge", compare).await?;
        let label = format!("converging after {}", round.name);
        runner.summary.add_time(label, healed.elapsed());
        Ok(())
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum State {
    Absent,
    Passing,
    Failing,
    Maintenance,
}

/// The Consul frontend of a machine.
struct Agent {
    machine: usize,
    consul: Consul,
    dns: SocketAddr,
}

/// Instance `n` belongs to gateway `n % gateways.len()`. Ten of a region share a service.
struct Fleet {
    gateways: Vec<Agent>,
    regions: usize,
    interval: Duration,
    targets: SocketAddr,
    is_healthy: Arc<Vec<AtomicBool>>,
    states: Vec<State>,
}

impl Fleet {
    /// Starts the gateways, and registers all instances.
    async fn start(runner: &mut Runner) -> Result<Self> {
        let (regions, per_region, instances, interval) = if runner.campaign.is_timed() {
            (3, 5, 1000, 5)
        } else {
            (1, 3, 30, 1)
        };
        let sites = &mut runner.world.installation;
        let mut gateways = Vec::new();
        for n in 0..regions * per_region {
            let region = format!("r{}", n % regions);
            let Gateway { node, consul, dns } =
                Gateway::launch(sites, &region, &format!("gw-{n}")).await?;
            gateways.push(Agent {
                machine: node.number,
                consul,
                dns,
            });
            sites.gateways.push(node);
        }
        sites.ready().await?;
        let is_healthy = (0..instances).map(|_| AtomicBool::new(true));
        let is_healthy = Arc::new(is_healthy.collect::<Vec<_>>());
        let mut fleet = Self {
            gateways,
            regions,
            interval: Duration::from_secs(interval),
            targets: serve_targets(Arc::clone(&is_healthy)).await?,
            is_healthy,
            states: vec![State::Absent; instances],
        };
        let world = &runner.world;
        stream::iter(0..instances)
            .map(|n| fleet.change(world, n, State::Passing, &[]))
            .buffer_unordered(16)
            .try_collect::<Vec<_>>()
            .await?;
        fleet.states.fill(State::Passing);
        let compare = || fleet.compare(world);
        eventually(OUTAGE_TIMEOUT, "all instances are registered", compare).await?;
        runner.note(format!(
            "{instances} instances are checked every {interval} s"
        ));
        Ok(fleet)
    }

    fn members(&self, region: usize) -> impl Iterator<Item = &Agent> {
        self.gateways.iter().skip(region).step_by(self.regions)
    }

    /// Changes random instances of the region at once. Each change must show on its own side of a split.
    async fn change_some(&mut self, runner: &mut Runner, outage: &Outage) -> Result<()> {
        let rng = &mut runner.rng;
        let instances = (outage.region..self.states.len()).step_by(self.regions);
        let mut changes = Vec::new();
        for n in rng.choose_multiple(instances, CHANGES_PER_WAVE) {
            let to = match self.states[n] {
                State::Passing => {
                    [State::Absent, State::Failing, State::Maintenance][rng.usize(..3)]
                }
                State::Failing | State::Maintenance if rng.u8(..4) == 0 => State::Absent,
                State::Absent | State::Failing | State::Maintenance => State::Passing,
            };
            changes.push((n, to));
        }
        let first = self.gateways[outage.region].machine;
        let is_isolated = |agent: &Agent| outage.is_split && agent.machine == first;
        let change = async |&(n, to): &(usize, State)| {
            let owner = &self.gateways[n % self.gateways.len()];
            let members = self.members(outage.region);
            let side = members.filter(|other| is_isolated(other) == is_isolated(owner));
            self.change(&runner.world, n, to, &side.collect::<Vec<_>>())
                .await
        };
        let times = try_join_all(changes.iter().map(change)).await?;
        for ((n, to), time) in changes.into_iter().zip(times) {
            let cause = match (self.states[n], to) {
                (_, State::Failing) | (State::Failing, State::Passing) => "a change of health",
                _ => "a request",
            };
            let label = format!("DNS was wrong after {cause}");
            runner.summary.add_time(label, time);
            self.states[n] = to;
        }
        Ok(())
    }

    fn names(&self, n: usize) -> (String, String) {
        (
            format!("s{}", n / (10 * self.regions)),
            format!("10.1.{}.{}", n / 256, n % 256),
        )
    }

    /// Changes an instance, and returns how long DNS was wrong at `observers`.
    async fn change(
        &self,
        world: &World,
        n: usize,
        to: State,
        observers: &[&Agent],
    ) -> Result<Duration> {
        let consul = self.gateways[n % self.gateways.len()].consul;
        let (service, address) = self.names(n);
        let started = Instant::now();
        self.is_healthy[n].store(to != State::Failing, SeqCst);
        let check = json!({"HTTP": format!("http://{}/{n}", self.targets), "Interval": format!("{:?}", self.interval), "Status": "passing"});
        let registration =
            json!({"Name": service, "ID": format!("i{n}"), "Address": address, "Check": check});
        match (self.states[n], to) {
            (State::Absent, _) => consul.put(REGISTER, &registration.to_string()).await?,
            (_, State::Absent) => {
                consul
                    .put(&format!("/v1/agent/service/deregister/i{n}"), "")
                    .await?
            }
            (_, State::Maintenance) => {
                consul
                    .put(
                        &format!("/v1/agent/service/maintenance/i{n}?enable=true"),
                        "",
                    )
                    .await?
            }
            (State::Maintenance, _) => {
                consul
                    .put(
                        &format!("/v1/agent/service/maintenance/i{n}?enable=false"),
                        "",
                    )
                    .await?
            }
            _ => String::new(),
        };
        for gateway in observers {
            let shown = eventually(
                TIMEOUT,
                &format!("{} shows i{n} as {to:?}", world.machine(gateway.machine).id),
                || async {
                    let found = resolve(gateway.dns, &format!("{service}.service.consul.")).await?;
                    ensure!(found.contains(&address) == (to == State::Passing));
                    // Proxies use the default consistency mode.
                    gateway
                        .consul
                        .get(&format!("/v1/health/service/{service}"))
                        .await
                },
            )
            .await;
            if let Err(error) = shown {
                return Err(error.context(self.describe(world, n, observers).await));
            }
        }
        Ok(started.elapsed())
    }

    /// What each of `observers` knows about an instance, for the report of a failure.
    async fn describe(&self, world: &World, n: usize, observers: &[&Agent]) -> String {
        let mut report = format!("i{n} was {:?}", self.states[n]);
        let path = format!("/v1/health/state/any?filter=ServiceID==i{n}");
        for gateway in observers {
            let checks = match gateway.consul.get(&path).await {
                Ok(checks) => checks.to_string(),
                Err(error) => format!("{error:#}"),
            };
            report += &format!(
                "\n{}\nchecks: {checks}",
                world.machine(gateway.machine).process.log_tail()
            );
        }
        report
    }

    /// Fails unless every gateway shows the true state of every region, and has nothing left to write.
    async fn compare(&self, world: &World) -> Result<()> {
        for gateway in &self.gateways {
            ensure!(
                world
                    .machine(gateway.machine)
                    .process
                    .metric("meridian_consul_pending_changes")
                    .await?
                    == 0.0,
                "changes are pending"
            );
        }
        for (gateway, region) in self
            .gateways
            .iter()
            .flat_map(|gateway| (0..self.regions).map(move |region| (gateway, region)))
        {
            let checks = gateway
                .consul
                .get(&format!("/v1/health/state/any?dc=r{region}&consistent"))
                .await?;
            let mut found = vec![State::Absent; self.states.len()];
            for check in checks.as_array().context("a list")? {
                let Some(id) = check["ServiceID"]
                    .as_str()
                    .and_then(|id| id.strip_prefix('i'))
                else {
                    ensure!(check["Status"] == "passing", "{check}");
                    continue;
                };
                let state = &mut found[id.parse::<usize>()?];
                *state = match (
                    check["Type"] == "maintenance" || *state == State::Maintenance,
                    check["Status"] == "passing",
                ) {
                    (true, _) => State::Maintenance,
                    (false, true) => State::Passing,
                    (false, false) => State::Failing,
                };
            }
            for n in (region..found.len()).step_by(self.regions) {
                ensure!(
                    found[n] == self.states[n],
                    "{} has i{n} as {:?}, not {:?}",
                    world.machine(gateway.machine).id,
                    found[n],
                    self.states[n]
                );
            }
        }
        Ok(())
    }
}

/// Serves `/N` with the health of instance N.
async fn serve_targets(is_healthy: Arc<Vec<AtomicBool>>) -> Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let is_healthy = Arc::clone(&is_healthy);
            tokio::spawn(async move {
                let mut request = [0; 1024];
                let length = stream.read(&mut request).await.ok()?;
                let n: usize = str::from_utf8(&request[..length])
                    .ok()?
                    .split([' ', '/'])
                    .nth(2)?
                    .parse()
                    .ok()?;
                let status = if is_healthy[n].load(SeqCst) { 200 } else { 500 };
                stream
                    .write_all(
                        format!("HTTP/1.1 {status} X\r\nContent-Length: 0\r\n\r\n").as_bytes(),
                    )
                    .await
                    .ok()
            });
        }
    });
    Ok(address)
}
