//! `meridian status`, `meridian doctor` and `meridian config check`.

use std::fs;

use anyhow::{Context, Result, ensure};
use meridian_tests::{
    expect,
    gateway::{binary, run_cli},
    installation::{Group, Installation, PRIVATE_PORT, Plan},
    plain_http,
    process::clean_command,
    request,
    wait::{TIMEOUT, eventually},
    wan::Network,
    watching::{self, WatchStream},
};
use serde_json::Value;

use crate::region::Region;

fn stdout_of(args: &[&str]) -> Result<String> {
    meridian_tests::process::stdout_of(clean_command(&binary()).args(args))
}

fn number(status: &Value, path: &str) -> Result<i64> {
    let value = status
        .pointer(path)
        .with_context(|| format!("no {path} in {status}"))?;
    value.as_i64().with_context(|| format!("{path} is {value}"))
}

#[tokio::test]
async fn status_reports_identity_and_contents() -> Result<()> {
    let region = Region::start("").await?;
    let client = region.gateway.connect()?;
    let put = client.put(request::put("k", "v")).await?;
    let revision = expect::revision(put.header.as_ref())?;
    let (_watching, _) = WatchStream::start(&client, watching::of_key("k")).await?;
    let admin = format!("http://{}", region.gateway.admin);
    let status = eventually(TIMEOUT, "the replica has the write", || async {
        let status: Value =
            serde_json::from_str(&stdout_of(&["status", "--admin", &admin, "--json"])?)?;
        expect::same("revision", number(&status, "/revision")?, revision)?;
        anyhow::Ok(status)
    })
    .await?;
    for (path, expected) in [
        ("/node", "gw-1"),
        ("/region", "eu"),
        ("/role", "gateway"),
        ("/home/endpoints/0/url", &region.wan.endpoint()),
        (
            "/home/endpoints/0/version",
            &region.cluster.release().version.to_string(),
        ),
    ] {
        let found = status.pointer(path).and_then(Value::as_str);
        expect::same(path, found, Some(expected))?;
    }
    let healthy = status.pointer("/home/endpoints/0/healthy");
    expect::same("healthy", healthy.and_then(Value::as_bool), Some(true))?;
    expect::same("watchers", number(&status, "/watchers")?, 1)?;
    expect::same("keys", number(&status, "/keys")?, 1)?;
    ensure!(
        number(&status, "/connections")? >= 1,
        "no connection: {status}"
    );
    ensure!(
        number(&status, "/staleness_ms")? < 30_000,
        "stale: {status}"
    );
    number(&status, "/epoch")?;
    let page = stdout_of(&["status", "--details", "--admin", &admin])?;
    for expected in [
        "gw-1",
        "eu",
        "gateway",
        "epoch",
        "staleness",
        "watchers",
        "connections",
        "healthy",
    ] {
        ensure!(
            page.contains(expected),
            "no {expected} on the page:\n{page}"
        );
    }
    Ok(())
}

#[tokio::test]
async fn status_reports_an_unreachable_home() -> Result<()> {
    let region = Region::start("").await?;
    region.wan.set(Network::Cut);
    let admin = format!("http://{}", region.gateway.admin);
    eventually(TIMEOUT, "the status reports the outage", || async {
        let page = stdout_of(&["status", "--details", "--admin", &admin])?;
        let is_reported = page.contains("NOT HEALTHY") && page.contains("NO LEADER");
        ensure!(is_reported, "no outage reported:\n{page}");
        anyhow::Ok(())
    })
    .await
}

#[test]
fn config_check_output_round_trips() -> Result<()> {
    let example = concat!(env!("CARGO_MANIFEST_DIR"), "/../conf/examples/gateway.toml");
    let text = stdout_of(&["config", "check", example])?;
    for expected in [
        "name = \"gateway-1\"",
        "listen = \"127.0.0.1:12379\"",
        // Defaults are printed too.
        "progress_notify_interval = \"5s\"",
        "ready_staleness = \"10s\"",
        "drain_timeout = \"10s\"",
    ] {
        ensure!(text.contains(expected), "no {expected} in\n{text}");
    }
    let dir = tempfile::tempdir()?;
    let again = dir.path().join("again.toml");
    fs::write(&again, &text)?;
    let path = again.to_str().context("the path is not UTF-8")?;
    expect::same("read again", stdout_of(&["config", "check", path])?, text)
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_checks_peers_whether_or_not_the_node_runs() -> Result<()> {
    let mut sites = Installation::start(
        &Plan::two_sites()?
            .without_gateways()
            .with(Group::site("us", 1)),
    )
    .await?;
    let config = sites.site("eu").process.file().display().to_string();
    let doctor = |env: &[(&str, &str)], exit: i32, expected: &[[&str; 3]]| {
        let (code, text) = run_cli(&["doctor", "--config", &config, "--output", "json"], env)?;
        let report: Value = serde_json::from_str(&text)?;
        let findings = report["findings"].as_array().context("no findings")?;
        for [check, level, part] in expected {
            let is_match = |found: &Value| {
                found["check"] == *check
                    && found["level"] == *level
                    && found.to_string().contains(part)
            };
            ensure!(
                findings.iter().any(is_match),
                "no {check} {level} with {part:?}: {text}"
            );
        }
        ensure!(code == Some(exit), "exit code {code:?}: {text}");
        anyhow::Ok(())
    };
    let healthy = [
        "certificates",
        "clocks",
        "disk",
        "mtu",
        "versions",
        "health",
    ]
    .map(|check| [check, "ok", "us/us-1"]);
    eventually(TIMEOUT, "no errors", || async { doctor(&[], 0, &healthy) }).await?;

    sites.site_mut("eu").process.kill();
    sites.machine_mut("us/us-2").process.kill();
    let _taken = std::net::UdpSocket::bind((sites.site("eu").address, PRIVATE_PORT))?;
    let env = [("MERIDIAN__MOVE__HOME_LEASE", "9s")];
    let faults = [
        ["health", "warning", "not running"],
        ["ports", "error", "(hub.listen)"],
        ["health", "error", "eu/eu-1 and us/us-2 do not respond"],
        ["configuration", "warning", "move.home_lease"],
        ["certificates", "ok", "us/us-1"],
    ];
    eventually(TIMEOUT, "all faults are found", || async {
        doctor(&env, 1, &faults)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_without_a_hub_reports_that_and_its_certificate() -> Result<()> {
    let mut all = Installation::start(&Plan::one_site(&[("eu", 1)])?).await?;
    all.kill_all().await?;
    let gateway = &mut all.gateways[0];
    gateway.start()?;
    eventually(TIMEOUT, "the status and the metrics", || async {
        let status = gateway.attempt(&["status", "--details"]).await?.output;
        for part in ["NO HUB, NO LOG", "no hub is reachable: check that they run"] {
            ensure!(status.contains(part), "{status}");
        }
        let metrics = plain_http::get(gateway.admin(), "/metrics").await?.body;
        let metrics = str::from_utf8(&metrics)?;
        let is_expiry = |line: &str| {
            line.starts_with("meridian_certificate_expiry") && line.contains("/node.crt")
        };
        ensure!(metrics.lines().any(is_expiry), "{metrics}");
        Ok(())
    })
    .await?;
    gateway.process.terminate()?;
    gateway.process.wait_stopped().await
}
