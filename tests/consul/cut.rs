//! Regions that lose the home. [`campaign`] cuts and splits them at random.

mod campaign;

use std::{net::SocketAddr, time::Duration};

use anyhow::{Result, ensure};
use hickory_proto::{op::ResponseCode, rr::RecordType};
use http::{Method, StatusCode};
use meridian_tests::{
    consul::Consul,
    expect,
    installation::{Installation, Machine, Plan},
    ports,
    wait::{TIMEOUT, eventually, within},
    wan::{Conditions, Gate},
};
use serde_json::{Value, json};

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
        resolve(self.dns, name).await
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

async fn resolve(server: SocketAddr, name: &str) -> Result<Vec<String>> {
    let reply = over_udp(server, &question(name, RecordType::A, true)?).await?;
    ensure!(
        reply.metadata.response_code != ResponseCode::ServFail,
        "{name}: SERVFAIL"
    );
    Ok(rendered(&reply))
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
                "meridian/v1/catalog/members/eu",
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
