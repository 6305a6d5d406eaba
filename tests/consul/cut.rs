//! Regions that lose the home. `cargo xtask campaign consul-cut` runs the campaign at full size.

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
use hickory_proto::{op::ResponseCode, rr::RecordType};
use http::{Method, StatusCode};
use meridian_tests::{
    campaign::Campaign,
    consul::Consul,
    expect,
    installation::{Installation, Machine, Plan},
    ports,
    wait::{TIMEOUT, eventually, within},
    wan::{Conditions, Gate, Network},
};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
};

use crate::{
    dns::{over_udp, question, rendered},
    fixture::{REGISTER, create_session, wait_for_regions},
};

/// Long enough for a region to count as silent, and for a hub to be found again.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(90);

const ROUND_TRIP: Duration = Duration::from_millis(40);

struct Gateway {
    node: Machine,
    consul: Consul,
    dns: SocketAddr,
}

impl Gateway {
    async fn launch(installation: &mut Installation, region: &str, name: &str) -> Result<Self> {
        let [http, dns] = ports::free()?;
        let mut node = installation.new_gateway(region, Some(name), &[]).await?;
        node.set(&format!(
            "[gateway.consul]\nhttp = '{http}'\ndns = '{dns}'\nglobal_prefixes = ['global/']\n\
             translate_wan_addrs = true\nwan_address = '203.0.113.7'"
        ))?;
        node.start()?;
        Ok(Self {
            node,
            consul: Consul { address: http },
            dns,
        })
    }

    async fn resolve(&self, name: &str) -> Result<Vec<String>> {
        let reply = over_udp(self.dns, &question(name, RecordType::A, true)?).await?;
        ensure!(
            reply.metadata.response_code != ResponseCode::ServFail,
            "{name}: SERVFAIL"
        );
        Ok(rendered(&reply))
    }

    async fn status(&self, method: Method, path: &str) -> Result<StatusCode> {
        Ok(self.consul.request(method, path, "").await?.status)
    }

    async fn acquire(&self, key: &str, session: &str) -> Result<bool> {
        Ok(self
            .consul
            .put(&format!("/v1/kv/{key}?acquire={session}"), session)
            .await?
            .trim()
            == "true")
    }
}

/// Starts a hub, a gateway in `us` and two in `eu`.
async fn three_gateways() -> Result<(Installation, [Gateway; 3])> {
    let plan = Plan::one_site(&[])?.with_wan(Conditions::half_of(ROUND_TRIP));
    let mut regions = Installation::start(&plan).await?;
    let mut gateways = [
        Gateway::launch(&mut regions, "us", "main").await?,
        Gateway::launch(&mut regions, "eu", "one").await?,
        Gateway::launch(&mut regions, "eu", "two").await?,
    ];
    for gateway in &mut gateways {
        gateway.node.process.ready().await?;
        wait_for_regions(gateway.consul, &[&gateway.node.region]).await?;
    }
    let home = regions.home()?;
    eventually(TIMEOUT, "eu has two members", || async {
        let members = home
            .range(meridian_tests::request::get(
                "meridian/v1/consul/members/eu",
            ))
            .await?;
        ensure!(
            members
                .kvs
                .iter()
                .any(|members| members.value == r#"["one","two"]"#)
        );
        wait_for_regions(gateways[0].consul, &["us", "eu"]).await
    })
    .await?;
    Ok((regions, gateways))
}

#[tokio::test]
async fn a_cut_keeps_the_regions_own_locks_and_releases_its_global_ones() -> Result<()> {
    let (_regions, [us, one, two]) = three_gateways().await?;
    let with_ttl = json!({"TTL": "10s", "LockDelay": "0s"});
    let without_ttl = json!({"LockDelay": "0s"});
    let regional = create_session(one.consul, &with_ttl).await?;
    let global = create_session(one.consul, &with_ttl).await?;
    let endless = create_session(two.consul, &without_ttl).await?;
    let rival = create_session(two.consul, &without_ttl).await?;
    let remote = create_session(us.consul, &without_ttl).await?;
    ensure!(one.acquire("leader", &regional).await? && us.acquire("leader", &remote).await?);
    ensure!(one.acquire("global/a", &global).await? && two.acquire("global/b", &endless).await?);
    ensure!(!us.acquire("global/a", &remote).await? && !two.acquire("leader", &rival).await?);
    expect::same(
        "keys",
        us.consul.get("/v1/kv/?keys&dc=eu").await?,
        json!(["global/a", "global/b", "leader"]),
    )?;
    one.consul.put(REGISTER, r#"{"Name": "web"}"#).await?;
    let watch = format!(
        "/v1/kv/global/b?consistent&index={}",
        two.consul.index("/v1/kv/global/b").await?
    );
    let consul = two.consul;
    let watching = tokio::spawn(async move { consul.request(Method::GET, &watch, "").await });
    let renew = |session| format!("/v1/session/renew/{session}");

    [&one, &two]
        .iter()
        .for_each(|gateway| gateway.node.wan().gate_uplink(Gate::Blackhole));
    eventually(OUTAGE_TIMEOUT, "eu renews on its own", || async {
        two.consul.put(&renew(&regional), "").await
    })
    .await?;
    ensure!(one.status(Method::PUT, &renew(&global)).await? == 500);
    eventually(OUTAGE_TIMEOUT, "us has the global locks", || async {
        ensure!(us.acquire("global/a", &remote).await? && us.acquire("global/b", &remote).await?);
        Ok(())
    })
    .await?;
    ensure!(
        watching.is_finished(),
        "the holder of a global lock was not told"
    );
    ensure!(within(TIMEOUT, "the watch", watching).await???.status == 500);
    one.consul.put(&renew(&regional), "").await?;
    ensure!(
        us.status(Method::GET, "/v1/health/service/web?dc=eu&consistent")
            .await?
            == 500
    );
    ensure!(us.status(Method::PUT, "/v1/kv/other?dc=eu").await? == 500);
    let old = us
        .consul
        .request(Method::GET, "/v1/health/service/web?dc=eu", "")
        .await?;
    ensure!(
        old.headers["x-consul-lastcontact"]
            .to_str()?
            .parse::<u64>()?
            >= 30_000
            && old.headers["x-consul-knownleader"] == "false"
    );
    expect::same(
        "translated",
        &old.json()?[0]["Node"]["Address"],
        &json!("203.0.113.7"),
    )?;
    expect::same(
        "translated in DNS",
        us.resolve("web.service.eu.consul.").await?,
        vec!["203.0.113.7".to_owned()],
    )?;
    expect::same(
        "in its own region",
        two.resolve("web.service.consul.").await?,
        vec!["127.0.0.1".to_owned()],
    )?;

    [&one, &two]
        .iter()
        .for_each(|gateway| gateway.node.wan().gate_uplink(Gate::Open));
    eventually(OUTAGE_TIMEOUT, "eu has the home", || {
        one.consul.put("/v1/kv/back", "")
    })
    .await?;
    // The session's lease has expired at the home, and only a renewal replaces it.
    ensure!(one.acquire("leader", &regional).await? && one.acquire("second", &regional).await?);
    one.consul.put(&renew(&regional), "").await?;
    ensure!(
        !eventually(OUTAGE_TIMEOUT, "the rival asks", || two
            .acquire("leader", &rival))
        .await?
    );
    ensure!(one.status(Method::PUT, &renew(&global)).await? == 404);
    Ok(())
}

#[tokio::test]
async fn force_leave_removes_a_dead_machine_and_a_dead_region() -> Result<()> {
    let (mut regions, [us, mut one, mut two]) = three_gateways().await?;
    let nodes = async || {
        let nodes = us.consul.get("/v1/catalog/nodes?dc=eu").await?;
        anyhow::Ok(
            nodes
                .as_array()
                .into_iter()
                .flatten()
                .map(|node| node["Node"].clone())
                .collect::<Value>(),
        )
    };
    us.consul.put("/v1/kv/config", "us").await?;
    one.consul.put("/v1/kv/config?dc=eu", "eu").await?;
    one.consul.put("/v1/agent/force-leave/two", "").await?;
    ensure!(
        us.status(Method::PUT, "/v1/agent/force-leave/two.eu")
            .await?
            == 500
    );
    eventually(TIMEOUT, "live nodes stay", || async {
        expect::same("nodes", nodes().await?, json!(["one", "two"]))
    })
    .await?;
    two.node.process.terminate()?;
    eventually(TIMEOUT, "two has left", || async {
        one.consul.put("/v1/agent/force-leave/two", "").await?;
        expect::same("nodes", nodes().await?, json!(["one"]))
    })
    .await?;
    one.consul
        .request(Method::DELETE, "/v1/kv/?recurse&dc=eu", "")
        .await?;
    // A gateway with a new name cannot tell whether the last member is dead or cut off.
    one.node.process.kill();
    let mut three = Gateway::launch(&mut regions, "eu", "three").await?;
    for expected in [1.0, 0.0] {
        eventually(
            OUTAGE_TIMEOUT,
            "expiry is blocked until force-leave",
            || async {
                if expected == 0.0 {
                    three.consul.put("/v1/agent/force-leave/one", "").await?;
                }
                expect::same(
                    "blocked",
                    three
                        .node
                        .process
                        .metric("meridian_consul_session_expiry_blocked")
                        .await?,
                    expected,
                )
            },
        )
        .await?;
    }
    three.node.process.terminate()?;
    eventually(TIMEOUT, "eu is silent", || {
        us.consul.put("/v1/agent/force-leave/three.eu", "")
    })
    .await?;
    expect::same(
        "regions",
        us.consul.get("/v1/catalog/datacenters").await?,
        json!(["us"]),
    )?;
    expect::same(
        "us",
        &us.consul
            .request(Method::GET, "/v1/kv/config?raw", "")
            .await?
            .body[..],
        &b"us"[..],
    )
}

#[tokio::test]
async fn first_write_after_a_restart_in_a_cut_sees_the_regions_changes() -> Result<()> {
    let (_regions, [_us, one, mut two]) = three_gateways().await?;
    let maintenance = |enable| format!("/v1/agent/service/maintenance/web?enable={enable}");
    let wait_for_passing = async |count| {
        eventually(TIMEOUT, "the neighbour shows the change", || async {
            let found = one.resolve("web.service.consul.").await?;
            expect::same("passing instances", found.len(), count)
        })
        .await
    };
    two.consul.put(REGISTER, r#"{"Name": "web"}"#).await?;
    wait_for_passing(1).await?;
    one.node.wan().gate_uplink(Gate::Blackhole);
    two.node.wan().gate_uplink(Gate::Blackhole);

    // The replica and the pending changes arrive separately, and in either order.
    for _ in 0..8 {
        two.consul.put(&maintenance(true), "").await?;
        wait_for_passing(0).await?;
        two.node.process.kill();
        two.node.process.launch()?;
        let first_write = async { while two.consul.put(&maintenance(false), "").await.is_err() {} };
        within(TIMEOUT, "the gateway accepts a write", first_write).await?;
        wait_for_passing(1).await?;
    }
    Ok(())
}

#[tokio::test]
async fn consistent_discovery_needs_a_majority_of_the_region_and_not_the_home() -> Result<()> {
    const CONSISTENT: &str = "/v1/health/state/any?consistent";
    let (_regions, [_us, one, mut two]) = three_gateways().await?;
    one.node.wan().gate_uplink(Gate::Blackhole);
    two.node.wan().gate_uplink(Gate::Blackhole);
    for (n, (writer, reader)) in [(&one, &two), (&two, &one)]
        .repeat(10)
        .into_iter()
        .enumerate()
    {
        let service = json!({"Name": format!("web{n}"), "Check": {"TTL": "10m"}});
        writer.consul.put(REGISTER, &service.to_string()).await?;
        let checks = reader.consul.get(CONSISTENT).await?.to_string();
        ensure!(
            checks.contains(&format!("\"service:web{n}\"")),
            "{n}: {checks}"
        );
    }

    two.node.process.kill();
    let refused = one.consul.request(Method::GET, CONSISTENT, "").await?;
    expect::same("status", refused.status, StatusCode::INTERNAL_SERVER_ERROR)?;
    ensure!(
        refused.body.starts_with(b"No cluster leader"),
        "{refused:?}"
    );
    one.consul.get("/v1/health/state/any").await?;

    two.node.process.launch()?;
    eventually(TIMEOUT, "a majority again", || two.consul.get(CONSISTENT)).await?;
    one.consul.get(CONSISTENT).await.map(drop)
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum State {
    Absent,
    Passing,
    Failing,
    Maintenance,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    CutAndRestart,
    CutOutgoing,
    CutIncoming,
    /// The first gateway loses its neighbours and the home.
    Split,
    CutAndSplit,
    Failover,
}

/// Instance `n` belongs to gateway `n % gateways.len()`. Ten of a region share a service.
struct Fleet {
    gateways: Vec<Gateway>,
    regions: usize,
    interval: Duration,
    targets: SocketAddr,
    is_healthy: Arc<Vec<AtomicBool>>,
    states: Vec<State>,
}

impl Fleet {
    fn names(&self, n: usize) -> (String, String) {
        (
            format!("s{}", n / (10 * self.regions)),
            format!("10.1.{}.{}", n / 256, n % 256),
        )
    }

    /// Changes an instance, and returns how long DNS was wrong at `observers`.
    async fn change(&self, n: usize, to: State, observers: &[&Gateway]) -> Result<Duration> {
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
                &format!("{} shows i{n} as {to:?}", gateway.node.process.name),
                || async {
                    let found = gateway
                        .resolve(&format!("{service}.service.consul."))
                        .await?;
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
                return Err(error.context(self.describe(n, observers).await));
            }
        }
        Ok(started.elapsed())
    }

    /// What each of `observers` knows about an instance, for the report of a failure.
    async fn describe(&self, n: usize, observers: &[&Gateway]) -> String {
        let mut report = format!("i{n} was {:?}", self.states[n]);
        let path = format!("/v1/health/state/any?filter=ServiceID==i{n}");
        for gateway in observers {
            let checks = match gateway.consul.get(&path).await {
                Ok(checks) => checks.to_string(),
                Err(error) => format!("{error:#}"),
            };
            report += &format!("\n{}\nchecks: {checks}", gateway.node.process.log_tail());
        }
        report
    }

    /// Fails unless every gateway shows the true state of every region, and has nothing left to write.
    async fn compare(&self) -> Result<()> {
        for gateway in &self.gateways {
            ensure!(
                gateway
                    .node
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
                    gateway.node.process.name,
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

fn set_partition(gateways: &[&Gateway], is_split: bool) {
    for other in &gateways[1..] {
        gateways[0].node.wan().cut(other.node.wan(), is_split);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn discovery_follows_the_instances_through_cuts() -> Result<()> {
    use Fault::*;
    let campaign = Campaign::from_env();
    let (regions, per_region, instances, interval) = if campaign.is_timed() {
        (3, 5, 1000, 5)
    } else {
        (1, 3, 30, 1)
    };
    let plan = Plan::automatic()?.managed().without_gateways();
    let mut sites = Installation::start(&plan.with_wan(Conditions::half_of(ROUND_TRIP))).await?;
    let mut gateways = Vec::new();
    for n in 0..regions * per_region {
        let region = format!("r{}", n % regions);
        gateways.push(Gateway::launch(&mut sites, &region, &format!("gw-{n}")).await?);
    }
    let is_healthy = Arc::new(
        (0..instances)
            .map(|_| AtomicBool::new(true))
            .collect::<Vec<_>>(),
    );
    let mut fleet = Fleet {
        gateways,
        regions,
        interval: Duration::from_secs(interval),
        targets: serve_targets(Arc::clone(&is_healthy)).await?,
        is_healthy,
        states: vec![State::Absent; instances],
    };
    for gateway in &mut fleet.gateways {
        gateway.node.process.ready().await?;
    }
    let registrations = stream::iter(0..instances).map(|n| fleet.change(n, State::Passing, &[]));
    registrations
        .buffer_unordered(16)
        .try_collect::<Vec<_>>()
        .await?;
    fleet.states.fill(State::Passing);
    eventually(OUTAGE_TIMEOUT, "all instances are registered", || {
        fleet.compare()
    })
    .await?;

    let mut random = fastrand::Rng::with_seed(campaign.seed);
    let started = Instant::now();
    let mut by_check = Vec::new();
    let mut by_request = Vec::new();
    for fault in [
        CutAndRestart,
        CutOutgoing,
        Split,
        Failover,
        CutIncoming,
        CutAndSplit,
    ]
    .into_iter()
    .cycle()
    {
        let region = random.usize(..regions);
        let home = sites.settle().await?.home;
        let members: Vec<_> = (region..fleet.gateways.len()).step_by(regions).collect();
        let is_split = matches!(fault, Split | CutAndSplit);
        set_partition(
            &members
                .iter()
                .map(|n| &fleet.gateways[*n])
                .collect::<Vec<_>>(),
            is_split,
        );
        for n in &members {
            let node = &fleet.gateways[*n].node;
            let open = node.wan().conditions;
            let closed = Network::Blackhole.into();
            let (outgoing, incoming) = match fault {
                CutOutgoing => (closed, open),
                CutIncoming => (open, closed),
                Failover => (open, open),
                Split if *n != members[0] => (open, open),
                CutAndRestart | Split | CutAndSplit => (closed, closed),
            };
            node.wan().set_uplink_directions(outgoing, incoming);
        }
        if fault == Failover {
            sites.hubs[home].process.kill();
        }
        for wave in 0..if campaign.is_timed() { 4 } else { 3 } {
            if (fault, wave) == (CutAndRestart, 1) {
                let gateway = &mut fleet.gateways[members[random.usize(..per_region)]];
                gateway.node.process.kill();
                gateway.node.process.launch()?;
                eventually(TIMEOUT, "it serves again", || {
                    gateway.consul.get("/v1/catalog/nodes")
                })
                .await?;
            }
            let chosen = random.choose_multiple((region..instances).step_by(regions), 20);
            let changes: Vec<_> = chosen
                .into_iter()
                .map(|n| match fleet.states[n] {
                    State::Passing => (
                        n,
                        [State::Absent, State::Failing, State::Maintenance][random.usize(..3)],
                    ),
                    State::Failing | State::Maintenance if random.u8(..4) == 0 => {
                        (n, State::Absent)
                    }
                    _ => (n, State::Passing),
                })
                .collect();
            let change = async |&(n, to): &(usize, State)| {
                let is_isolated = |gateway: usize| is_split && gateway == members[0];
                let side = members
                    .iter()
                    .filter(|other| is_isolated(**other) == is_isolated(n % fleet.gateways.len()));
                fleet
                    .change(
                        n,
                        to,
                        &side
                            .map(|other| &fleet.gateways[*other])
                            .collect::<Vec<_>>(),
                    )
                    .await
            };
            let times = try_join_all(changes.iter().map(change)).await;
            for ((n, to), time) in changes
                .iter()
                .zip(times.with_context(|| format!("{fault:?}: {}", sites.log_tails()))?)
            {
                let is_probed = *to == State::Failing
                    || (fleet.states[*n], *to) == (State::Failing, State::Passing);
                if is_probed {
                    &mut by_check
                } else {
                    &mut by_request
                }
                .push(time);
                fleet.states[*n] = *to;
            }
        }

        set_partition(
            &members
                .iter()
                .map(|n| &fleet.gateways[*n])
                .collect::<Vec<_>>(),
            false,
        );
        fleet
            .gateways
            .iter()
            .for_each(|gateway| gateway.node.wan().restore_uplink());
        if fault == Failover {
            sites.hubs[home].start()?;
        }
        let healed = Instant::now();
        let converged =
            eventually(OUTAGE_TIMEOUT, "all gateways converge", || fleet.compare()).await;
        converged.with_context(|| format!("{fault:?}: {}", sites.log_tails()))?;
        println!(
            "{fault:?} in r{region}: converged after {:.1?}",
            healed.elapsed()
        );
        if !campaign.is_timed() || campaign.is_over(started) {
            break;
        }
    }
    for (cause, mut times) in [("a request", by_request), ("a change of health", by_check)] {
        times.sort();
        let [p50, p99] = [50, 99].map(|percent| times[times.len() * percent / 100]);
        println!(
            "DNS was wrong after {cause}: p50 {p50:.2?}, p99 {p99:.2?} of {} (checks every {interval} s)",
            times.len()
        );
    }
    Ok(())
}
