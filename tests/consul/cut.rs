//! The home freezes for a while and instances die and come back meanwhile: what a region sees counts
//! there, and is written home when that answers again.
//!
//! Twenty seconds; `MERIDIAN_MINUTES` makes it longer, as `cargo xtask consul-cut --minutes 10` does.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use http::{Method, StatusCode};
use meridian_tests::{
    consul::Consul,
    wait::{TIMEOUT, eventually},
};
use serde_json::json;

use crate::{target::Target, world::TwoRegions};

const LENGTH: Duration = Duration::from_secs(20);

/// Both gateways of a region know a state within this: a check runs once a second.
const DETECT_TIMEOUT: Duration = Duration::from_secs(40);

/// What waits is written, a few at a time, once the home is back.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// What the instances answer in turn.
const STATES: [(u16, &str); 3] = [(500, "critical"), (429, "warning"), (200, "passing")];

fn length() -> Result<Duration> {
    let Ok(minutes) = std::env::var("MERIDIAN_MINUTES") else {
        return Ok(LENGTH);
    };
    let minutes: u64 = minutes.parse().context("MERIDIAN_MINUTES is a number")?;
    Ok(Duration::from_secs(minutes * 60))
}

fn name(n: usize) -> String {
    format!("cut-{n}")
}

async fn register(consul: Consul, n: usize, target: &Target) -> Result<()> {
    let http = format!("http://{}/", target.address);
    let check = json!({"HTTP": http, "Interval": "1s", "Timeout": "5s"});
    let service = json!({"Name": name(n), "ID": name(n), "Port": 80, "Check": check});
    let body = service.to_string();
    consul.put("/v1/agent/service/register", &body).await?;
    Ok(())
}

/// Waits until all of these have a service so, and says how long that took.
async fn wait_for_status(consuls: &[Consul], n: usize, status: &str, limit: Duration) -> Result<Duration> {
    let began = Instant::now();
    let what = format!("{} is {status}", name(n));
    eventually(limit, &what, || async {
        for consul in consuls {
            consul.expect_status(&name(n), status).await?;
        }
        anyhow::Ok(())
    })
    .await?;
    Ok(began.elapsed())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn results_are_written_after_a_frozen_home_resumes() -> Result<()> {
    let length = length()?;
    let world = TwoRegions::start().await?;
    let us: Vec<Consul> = world.us.iter().map(|gateway| gateway.consul).collect();
    let eu = world.eu.consul;
    let mut targets = Vec::new();
    for n in 0..6 {
        let target = Target::start().await?;
        register(us[n % 2], n, &target).await?;
        targets.push((target, "passing"));
    }
    let query = json!({"Name": "cut", "Service": {"Service": "cut-0", "OnlyPassing": true}});
    us[0]
        .request(Method::POST, "/v1/query", &query.to_string())
        .await?;
    for n in 0..targets.len() {
        wait_for_status(&us, n, "passing", TIMEOUT).await?;
    }
    eventually(TIMEOUT, "the home has them passing", || async {
        for n in 0..6 {
            let found = eu
                .get(&format!("/v1/health/checks/{}?dc=us&stale", name(n)))
                .await?;
            ensure!(found[0]["Status"] == "passing", "{found}");
        }
        anyhow::Ok(())
    })
    .await?;

    world.cluster.pause(0)?;
    let began = Instant::now();
    let (mut changes, mut slowest) = (0, Duration::ZERO);
    while began.elapsed() < length {
        let n = changes % targets.len();
        let (status, new_status) = STATES[(changes / targets.len()) % STATES.len()];
        let (target, expected) = &mut targets[n];
        target.set_status(status);
        *expected = new_status;
        slowest = slowest.max(
            wait_for_status(&us, n, new_status, DETECT_TIMEOUT)
                .await
                .context("the home is frozen")?,
        );
        changes += 1;
        // Prepared queries go by what is seen too.
        let wanted = usize::from(targets[0].1 == "passing");
        eventually(DETECT_TIMEOUT, "a query goes by what is seen", || async {
            let executed = us[1].get("/v1/query/cut/execute?stale").await?;
            let found = executed["Nodes"].as_array().map_or(0, Vec::len);
            ensure!(found == wanted, "{found} instances, not {wanted}");
            anyhow::Ok(())
        })
        .await?;
    }
    // Nobody may have slipped: all that was seen still counts, and the home has none of it.
    for (n, (_, expected)) in targets.iter().enumerate() {
        wait_for_status(&us, n, expected, DETECT_TIMEOUT)
            .await
            .context("before the home is back")?;
        let remote = eu
            .get(&format!("/v1/health/checks/{}?dc=us&stale", name(n)))
            .await?;
        ensure!(remote[0]["Status"] == "passing", "eu cannot know: {remote}");
    }
    let leader = us[0].request(Method::GET, "/v1/catalog/nodes", "").await?;
    ensure!(
        leader.status == StatusCode::INTERNAL_SERVER_ERROR,
        "{}",
        leader.status
    );

    world.cluster.resume(0)?;
    let back = Instant::now();
    for (n, (_, expected)) in targets.iter().enumerate() {
        let path = format!("/v1/health/checks/{}?dc=us", name(n));
        eventually(WRITE_TIMEOUT, "the home has what was seen", || async {
            let found = eu.get(&path).await?;
            ensure!(
                found[0]["Status"] == **expected,
                "{} for {expected}",
                found[0]["Status"]
            );
            anyhow::Ok(())
        })
        .await?;
        wait_for_status(&us, n, expected, DETECT_TIMEOUT)
            .await
            .context("after the home is back")?;
    }
    println!(
        "{changes} changes in {} s without the home, each known to both gateways within {slowest:?}; \
         written {:?} after it was back",
        length.as_secs(),
        back.elapsed()
    );
    Ok(())
}
