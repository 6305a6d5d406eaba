//! Health checks: which gateway runs them, and what happens while the home is unreachable.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use http::Method;
use meridian_tests::{
    consul::Consul,
    expect,
    wait::{TIMEOUT, eventually},
    wan::Network,
};
use rustix::process::Signal;
use serde_json::json;

use crate::fixture::{Target, TwoRegions};

/// Long enough for a dead gateway's lease to expire and for its checks to run again.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(40);

async fn register(consul: Consul, id: &str, target: &Target, checks: usize) -> Result<()> {
    let checks: Vec<_> = (0..checks)
        .map(|n| {
            let http = format!("http://{}/{n}", target.address);
            json!({"HTTP": http, "Interval": "1s", "Timeout": "5s"})
        })
        .collect();
    let service = json!({"Name": id, "ID": id, "Port": 80, "Checks": checks});
    let body = service.to_string();
    consul.put("/v1/agent/service/register", &body).await?;
    Ok(())
}

async fn wait_for_status(consuls: &[Consul], service: &str, status: &str) -> Result<()> {
    let what = format!("every gateway has {service} {status}");
    eventually(TAKEOVER_TIMEOUT, &what, || async {
        for consul in consuls {
            consul.expect_status(service, status).await?;
        }
        anyhow::Ok(())
    })
    .await
}

#[tokio::test]
async fn results_apply_locally_during_a_partition_and_are_written_afterwards() -> Result<()> {
    let regions = TwoRegions::start().await?;
    let us: Vec<Consul> = regions.us.iter().map(|gateway| gateway.consul).collect();
    let target = Target::start().await?;
    register(us[0], "web", &target, 6).await?;
    wait_for_status(&us, "web", "passing").await?;
    let eu = regions.eu.consul;
    let home_has = |status: &'static str| async move {
        let found = eu.get("/v1/health/checks/web?dc=us").await?;
        let all = found.as_array().context("expected a list")?;
        let right = all.iter().all(|check| check["Status"] == status);
        ensure!(right && !all.is_empty(), "{found}");
        anyhow::Ok(())
    };
    eventually(TIMEOUT, "the home has it passing", || home_has("passing")).await?;

    regions.wan.set(Network::Cut);
    let at = us[0].index("/v1/health/service/web?stale").await?;
    let path = format!("/v1/health/service/web?stale&index={at}&wait=60s");
    let one = us[0];
    let watching = tokio::spawn(async move { one.request(Method::GET, &path, "").await });
    target.set_status(500);
    // Without links, only the gateway that runs the checks has their results.
    wait_for_status(&us[..1], "web", "critical").await?;
    let woken = meridian_tests::wait::within(TIMEOUT, "a watch wakes", watching).await???;
    ensure!(
        meridian_tests::consul::index(&woken)? > at,
        "its index has not moved"
    );
    let stale = eu.get("/v1/health/checks/web?dc=us&stale").await?;
    expect::same(
        "during the partition",
        &stale[0]["Status"],
        &json!("passing"),
    )?;

    regions.wan.set(Network::Normal);
    eventually(Duration::from_secs(40), "the home has it critical", || {
        home_has("critical")
    })
    .await?;
    wait_for_status(&us, "web", "critical").await
}

#[tokio::test]
async fn each_check_is_run_by_one_gateway_and_by_another_when_that_dies() -> Result<()> {
    let mut regions = TwoRegions::start().await?;
    let us: Vec<Consul> = regions.us.iter().map(|gateway| gateway.consul).collect();
    let target = Target::start().await?;
    register(us[0], "web", &target, 6).await?;
    wait_for_status(&us, "web", "passing").await?;
    // Six checks run once per second each. The rate would double if both gateways ran them.
    let before = target.requests();
    let began = Instant::now();
    eventually(TIMEOUT, "each check has been run four times", || async {
        let requests = target.requests() - before;
        ensure!(requests >= 24, "{requests}");
        anyhow::Ok(())
    })
    .await?;
    let took = began.elapsed();
    ensure!(
        took > Duration::from_millis(2500),
        "24 runs within {took:?}"
    );

    regions.us[0].gateway.process().signal(Signal::STOP)?;
    target.set_status(500);
    wait_for_status(&us[1..], "web", "critical")
        .await
        .context("one gateway frozen")?;
    regions.us[0].gateway.process().signal(Signal::CONT)?;
    wait_for_status(&us, "web", "critical")
        .await
        .context("thawed")?;
    regions.us[1].gateway.process().kill();
    target.set_status(200);
    wait_for_status(&us[..1], "web", "passing")
        .await
        .context("the other killed")
}

#[tokio::test]
async fn ttl_expires_after_heartbeats_to_different_gateways() -> Result<()> {
    let regions = TwoRegions::start().await?;
    let us: Vec<Consul> = regions.us.iter().map(|gateway| gateway.consul).collect();
    let service = json!({"Name": "job", "ID": "job", "Check": {"TTL": "3s"}});
    us[0]
        .put("/v1/agent/service/register", &service.to_string())
        .await?;
    wait_for_status(&us, "job", "critical").await?;
    let mut renewals = tokio::time::interval(Duration::from_millis(700));
    for n in 0..8 {
        renewals.tick().await;
        // Retried, because the TTL can expire on an overloaded machine.
        let renewed = || async {
            let path = "/v1/agent/check/pass/service:job";
            us[n % 2].put(path, "").await?;
            for consul in &us {
                consul.expect_status("job", "passing").await?;
            }
            anyhow::Ok(())
        };
        eventually(TAKEOVER_TIMEOUT, "it is renewed", renewed).await?;
    }
    wait_for_status(&us, "job", "critical").await?;
    let reported = us[0].get("/v1/agent/checks").await?;
    expect::same(
        "output",
        &reported["service:job"]["Output"],
        &json!("TTL expired"),
    )
}

#[tokio::test]
async fn script_checks_are_refused() -> Result<()> {
    let (_cluster, gateway) = crate::fixture::single().await?;
    for check in [
        json!({"Args": ["true"], "Interval": "1s"}),
        json!({"DockerContainerID": "x", "Args": ["true"], "Interval": "1s"}),
        json!({"OSService": "x", "Interval": "1s"}),
    ] {
        let service = json!({"Name": "x", "Check": check}).to_string();
        let response = gateway
            .consul
            .request(Method::PUT, "/v1/agent/service/register", &service)
            .await?;
        let text = String::from_utf8_lossy(&response.body);
        ensure!(
            text.starts_with("Scripts are disabled on this agent"),
            "{text}"
        );
        ensure!(!response.status.is_success(), "{check} was taken");
    }
    Ok(())
}
