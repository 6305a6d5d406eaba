//! `meridian move survey` on a cluster that lost two of four members. The test runs the recovery commands of
//! the report unchanged.

use std::{
    path::Path,
    process::{Command, Output},
};

use anyhow::{Context, Result, bail, ensure};
use meridian_etcd_api::etcdserverpb::RangeRequest;
use meridian_tests::{
    client::Client,
    cluster::{Cluster, EtcdConfig},
    expect, gateway,
    process::Process,
    process::clean_command,
    release::Release,
    request,
    wait::{TIMEOUT, eventually},
};
use serde_json::Value;

const KEYS: i64 = 40;

/// Returns the report and the exit code.
fn survey(endpoints: &[String], extra_args: &[&str]) -> Result<(Value, Option<i32>)> {
    let Output {
        status,
        stdout,
        stderr,
    } = clean_command(&gateway::binary())
        .args(["move", "survey", "--json", "--endpoints"])
        .arg(endpoints.join(","))
        .args(extra_args)
        .output()?;
    let report = serde_json::from_slice(&stdout);
    let report = report.with_context(|| String::from_utf8_lossy(&stderr).into_owned())?;
    Ok((
        meridian_tests::expect::require_safe_integers(report)?,
        status.code(),
    ))
}

/// Repeats the survey until `answered` members respond in time.
async fn wait_for_responses(
    endpoints: &[String],
    extra_args: &[&str],
    answered: i64,
) -> Result<Value> {
    eventually(TIMEOUT, "all surviving members respond", || async {
        let (report, _) = survey(endpoints, extra_args)?;
        expect::same("answered", report["answered"].as_i64(), Some(answered))?;
        anyhow::Ok(report)
    })
    .await
}

/// Waits until member `n` has no leader.
async fn wait_for_no_leader(cluster: &Cluster, n: usize) -> Result<()> {
    eventually(TIMEOUT, "the survivor has no leader", || async {
        let (report, code) = survey(&[cluster.endpoint(n)], &[])?;
        ensure!(report["verdict"] == "lost", "{report}");
        expect::same("exit code", code, Some(1))
    })
    .await
}

/// Runs the commands of one recovery method. The last one starts etcd, which is returned.
fn run_commands(commands: &Value, release: &Release, log: &Path) -> Result<Process> {
    let bin_dir = release.etcd.parent().context("no parent directory")?;
    let path = format!("{}:{}", bin_dir.display(), std::env::var("PATH")?);
    for line in commands.as_array().context("expected a list")? {
        let line = line.as_str().context("expected a string")?;
        if line.starts_with('#') {
            continue;
        }
        let args: Vec<&str> = line.split(' ').collect();
        if args[0] == "etcd" {
            return Process::start("the rebuilt etcd", &release.etcd, &args[1..], &[], log);
        }
        let out = Command::new(args[0])
            .args(&args[1..])
            .env("PATH", &path)
            .output()
            .with_context(|| line.to_owned())?;
        let stderr = String::from_utf8_lossy(&out.stderr).into_owned();
        ensure!(out.status.success(), "{line}: {stderr}");
    }
    bail!("no etcd is started: {commands}")
}

/// Waits until the member at `url` serves all keys at `revision`.
async fn wait_for_data(url: &str, revision: i64) -> Result<()> {
    let client = Client::connect(url)?;
    eventually(TIMEOUT, "the rebuilt cluster serves", || async {
        let all = RangeRequest {
            count_only: true,
            ..request::list(&"k".into())
        };
        let response = client.range(all).await?;
        expect::same("keys", response.count, KEYS)?;
        let at = response.header.context("no header")?.revision;
        expect::same("revision", at, revision)
    })
    .await
}

async fn lose_quorum_and_rebuild(release: &'static Release) -> Result<()> {
    let mut cluster = Cluster::start(&EtcdConfig::new(release, 4)).await?;
    let client = cluster.connect(0)?;
    let mut revision = 0;
    for n in 0..KEYS {
        let put = client
            .put(request::put(format!("k{n:02}"), "value"))
            .await?;
        revision = put.header.context("no header")?.revision;
    }
    eventually(TIMEOUT, "the cluster serves requests", || async {
        let (report, code) = survey(&cluster.endpoints(), &[])?;
        ensure!(report["verdict"] == "serving", "{report}");
        expect::same("exit code", code, Some(0))
    })
    .await?;

    cluster.kill(2);
    cluster.kill(3);
    let survivors = [cluster.endpoint(0), cluster.endpoint(1)];
    for n in [0, 1] {
        wait_for_no_leader(&cluster, n).await?;
    }
    let dead = cluster.endpoint(2);
    let endpoints: Vec<_> = survivors.iter().cloned().chain([dead]).collect();
    let standby = (revision - 3).to_string();
    let report = wait_for_responses(&endpoints, &["--standby-revision", &standby], 2).await?;
    let field = |key: &str| report[key].as_i64();
    expect::same("voters", field("voters"), Some(4))?;
    expect::same("quorum", field("quorum"), Some(3))?;
    expect::same("lacking", field("standby_lacks"), Some(3))?;
    ensure!(report["probes"][2]["answer"]["Err"].is_string(), "{report}");
    let last: Vec<String> = (KEYS - 3..KEYS).map(|n| format!("k{n:02}")).collect();
    ensure!(
        report["changed"]["Ok"]["keys"] == Value::from(last),
        "{report}"
    );

    let newest = field("newest").and_then(|n| usize::try_from(n).ok());
    let newest = newest.context("the report names no newest member")?;
    let dir = cluster.dir().join(format!("m{newest}"));
    let dir = dir.to_str().context("the path is not UTF-8")?;
    let report = wait_for_responses(&survivors, &["--data-dir", dir], 2).await?;
    for n in [0, 1] {
        cluster.stop(n).await?;
    }
    // Try the restore first, because it does not modify the survivor's data directory.
    for method in [1, 0] {
        let log = cluster.dir().join(format!("rebuilt-{method}.log"));
        let commands = &report["rebuild"][method]["commands"];
        let mut etcd = run_commands(commands, release, &log)?;
        let serves = wait_for_data(&survivors[newest], revision).await;
        serves.with_context(|| etcd.log_tail())?;
        etcd.signal(rustix::process::Signal::TERM)?;
        etcd.wait_exit(TIMEOUT).await?;
    }
    Ok(())
}

#[tokio::test]
async fn reported_commands_rebuild_a_cluster_without_quorum() -> Result<()> {
    for release in Release::installed()? {
        lose_quorum_and_rebuild(release)
            .await
            .with_context(|| release.version.to_string())?;
    }
    Ok(())
}

#[test]
fn survey_fails_if_no_endpoint_responds() -> Result<()> {
    let unreachable = "http://127.0.0.1:1".to_owned();
    let out = clean_command(&gateway::binary())
        .args(["move", "survey", "--endpoints", &unreachable])
        .output()?;
    let stderr = String::from_utf8_lossy(&out.stderr).into_owned();
    expect::same("exit code", out.status.code(), Some(1))?;
    ensure!(stderr.contains("no endpoint responded"), "{stderr}");
    Ok(())
}
