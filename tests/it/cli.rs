//! `meridian status`, `meridian doctor`, `meridian config check`, and errors at startup.

use std::{fs, net::TcpListener};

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
fn status_names_an_unreachable_node() -> Result<()> {
    let (code, text) = run_cli(&["status", "--admin", "http://127.0.0.1:1"], &[])?;
    ensure!(
        code != Some(0) && text.contains("http://127.0.0.1:1"),
        "{text}"
    );
    ensure!(text.contains("the node is running"), "no remedy: {text}");
    Ok(())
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

fn file(text: &str) -> Result<(tempfile::TempDir, String)> {
    let dir = tempfile::tempdir()?;
    let path = dir.path().join("gateway.toml");
    fs::write(&path, text)?;
    Ok((
        dir,
        path.to_str().context("the path is not UTF-8")?.to_owned(),
    ))
}

const INVALID: &str = r#"
[node]
name = "gw"
region = 5
[home]
endpoints = []
[gateway.etcd]
listen = "nowhere"
lisen = "127.0.0.1:1"
[gateway.replica]
history_revisions = -1
[log]
format = "xml"
[nobody]
knows = "this"
"#;

#[test]
fn all_configuration_errors_are_reported_with_exit_code_2() -> Result<()> {
    let (_dir, path) = file(INVALID)?;
    for args in [
        ["run", "--config", path.as_str()],
        ["config", "check", path.as_str()],
    ] {
        let (code, text) = run_cli(&args, &[])?;
        expect::same("exit code", code, Some(2))?;
        for key in [
            "node.region",
            "home.endpoints",
            "gateway.etcd.listen",
            "lisen",
            "history_revisions",
            "log.format",
            "nobody",
        ] {
            ensure!(text.contains(key), "{args:?} does not name {key}: {text}");
        }
    }
    Ok(())
}

#[test]
fn error_names_a_missing_file() -> Result<()> {
    let (code, text) = run_cli(&["run", "--config", "/nowhere/gateway.toml"], &[])?;
    ensure!(
        code != Some(0) && text.contains("/nowhere/gateway.toml"),
        "{code:?} {text}"
    );
    Ok(())
}

#[test]
fn environment_overrides_the_file() -> Result<()> {
    let example = concat!(env!("CARGO_MANIFEST_DIR"), "/../conf/examples/gateway.toml");
    let env = [("MERIDIAN__GATEWAY__ETCD__LISTEN", "127.0.0.1:43210")];
    let (code, text) = run_cli(&["config", "check", example], &env)?;
    expect::same("exit code", code, Some(0))?;
    ensure!(text.contains("127.0.0.1:43210"), "{text}");
    let env = [("MERIDIAN__GATEWAY__ETCD__LISTEN", "nowhere")];
    let (code, text) = run_cli(&["config", "check", example], &env)?;
    expect::same("exit code", code, Some(2))?;
    ensure!(
        text.contains("gateway.etcd.listen") || text.contains("MERIDIAN__GATEWAY__ETCD__LISTEN"),
        "{text}"
    );
    Ok(())
}

#[test]
fn error_names_a_busy_port() -> Result<()> {
    let taken = TcpListener::bind("127.0.0.1:0")?;
    let address = taken.local_addr()?;
    let text = format!(
        "[node]\nname = \"gw\"\nregion = \"eu\"\n[home]\nendpoints = [\"http://127.0.0.1:1\"]\n\
         [gateway.etcd]\nlisten = \"{address}\"\n[admin]\nlisten = \"127.0.0.1:0\"\n"
    );
    let (_dir, path) = file(&text)?;
    let (code, text) = run_cli(&["run", "--config", &path], &[])?;
    ensure!(
        code.is_some_and(|code| code != 0) && text.contains(&address.to_string()),
        "{code:?} {text}"
    );
    Ok(())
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
        ["ports", "error", "cannot connect to hub"],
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
