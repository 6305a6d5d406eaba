//! Health: who runs a check, what a region knows while its home is away, and what is written home.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use http::Method;
use meridian_tests::{
    consul::Consul,
    expect,
    wait::{SOON, eventually},
    wan::Weather,
};
use rustix::process::Signal;
use serde_json::json;

use crate::{target::Target, world::World};

/// Long enough for a dead gateway's lease to expire and for its checks to run again.
const KNOWN: Duration = Duration::from_secs(40);

async fn register(consul: Consul, id: &str, target: &Target) -> Result<()> {
    let checks: Vec<_> = (0..6)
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

async fn all_are(consuls: &[Consul], service: &str, status: &str) -> Result<()> {
    let what = format!("every gateway has {service} {status}");
    eventually(KNOWN, &what, || async {
        for consul in consuls {
            consul.all_are(service, status).await?;
        }
        anyhow::Ok(())
    })
    .await
}

#[tokio::test]
async fn a_state_that_is_seen_counts_at_once_and_goes_home_when_it_can() -> Result<()> {
    let world = World::start().await?;
    let us: Vec<Consul> = world.us.iter().map(|gateway| gateway.consul).collect();
    let target = Target::start().await?;
    register(us[0], "web", &target).await?;
    all_are(&us, "web", "passing").await?;
    let eu = world.eu.consul;
    let home_has = |status: &'static str| async move {
        let found = eu.get("/v1/health/checks/web?dc=us").await?;
        let all = found.as_array().context("a list")?;
        let right = all.iter().all(|check| check["Status"] == status);
        ensure!(right && !all.is_empty(), "{found}");
        anyhow::Ok(())
    };
    eventually(SOON, "the home has it passing", || home_has("passing")).await?;

    world.wan.set(Weather::Cut);
    let at = us[0].index("/v1/health/service/web?stale").await?;
    let path = format!("/v1/health/service/web?stale&index={at}&wait=60s");
    let one = us[0];
    let watching = tokio::spawn(async move { one.ask(Method::GET, &path, "").await });
    target.answers(500);
    all_are(&us, "web", "critical").await?;
    let woken = meridian_tests::wait::within(SOON, "a watch wakes", watching).await???;
    ensure!(
        meridian_tests::consul::index(&woken)? > at,
        "its index has not moved"
    );
    target.answers(429);
    all_are(&us, "web", "warning").await?;
    target.answers(200);
    all_are(&us, "web", "passing").await?;
    target.answers(500);
    all_are(&us, "web", "critical").await?;
    home_has("passing")
        .await
        .context("the home cannot know yet")?;

    world.wan.set(Weather::Clear);
    eventually(Duration::from_secs(40), "the home has it critical", || {
        home_has("critical")
    })
    .await?;
    all_are(&us, "web", "critical").await
}

#[tokio::test]
async fn each_check_is_run_by_one_gateway_and_by_another_when_that_dies() -> Result<()> {
    let mut world = World::start().await?;
    let us: Vec<Consul> = world.us.iter().map(|gateway| gateway.consul).collect();
    let target = Target::start().await?;
    register(us[0], "web", &target).await?;
    all_are(&us, "web", "passing").await?;
    // Six checks once a second each, by whomever: twice as many if both ran them.
    let (before, began) = (target.asked(), Instant::now());
    eventually(SOON, "each check has been run four times", || async {
        let asked = target.asked() - before;
        ensure!(asked >= 24, "{asked}");
        anyhow::Ok(())
    })
    .await?;
    let took = began.elapsed();
    ensure!(
        took > Duration::from_millis(2500),
        "24 runs within {took:?}"
    );

    world.us[0].gateway.process().signal(Signal::STOP)?;
    target.answers(500);
    all_are(&us[1..], "web", "critical")
        .await
        .context("one gateway frozen")?;
    world.us[0].gateway.process().signal(Signal::CONT)?;
    all_are(&us, "web", "critical").await.context("thawed")?;
    world.us[1].gateway.process().kill();
    target.answers(200);
    all_are(&us[..1], "web", "passing")
        .await
        .context("the other killed")
}

#[tokio::test]
async fn a_ttl_that_is_not_renewed_is_critical_wherever_it_was_renewed() -> Result<()> {
    let world = World::start().await?;
    let us: Vec<Consul> = world.us.iter().map(|gateway| gateway.consul).collect();
    let service = json!({"Name": "job", "ID": "job", "Check": {"TTL": "3s"}});
    us[0]
        .put("/v1/agent/service/register", &service.to_string())
        .await?;
    all_are(&us, "job", "critical").await?;
    let mut renewals = tokio::time::interval(Duration::from_millis(700));
    for n in 0..8 {
        renewals.tick().await;
        // Again if need be: a machine that stands still for its TTL lets it end.
        let renewed = || async {
            let path = "/v1/agent/check/pass/service:job";
            us[n % 2].put(path, "").await?;
            for consul in &us {
                consul.all_are("job", "passing").await?;
            }
            anyhow::Ok(())
        };
        eventually(KNOWN, "it is renewed", renewed).await?;
    }
    all_are(&us, "job", "critical").await?;
    let told = us[0].get("/v1/agent/checks").await?;
    expect::same(
        "output",
        &told["service:job"]["Output"],
        &json!("TTL expired"),
    )
}

#[tokio::test]
async fn what_a_gateway_cannot_run_is_refused_with_the_reason() -> Result<()> {
    let (_cluster, gateway) = crate::world::single().await?;
    for check in [
        json!({"Args": ["true"], "Interval": "1s"}),
        json!({"DockerContainerID": "x", "Args": ["true"], "Interval": "1s"}),
        json!({"OSService": "x", "Interval": "1s"}),
    ] {
        let service = json!({"Name": "x", "Check": check}).to_string();
        let answer = gateway
            .consul
            .ask(Method::PUT, "/v1/agent/service/register", &service)
            .await?;
        let text = String::from_utf8_lossy(&answer.body);
        ensure!(
            text.starts_with("Scripts are disabled on this agent"),
            "{text}"
        );
        ensure!(!answer.status.is_success(), "{check} was taken");
    }
    Ok(())
}
