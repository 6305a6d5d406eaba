//! A cluster of four that lost two: what its survivors have is told, and the commands told for it do
//! make a cluster again.
//!
//! Method: the commands are taken from the report and run as they stand, with the release's own tools.

use std::{
    path::Path,
    process::{Command, Output},
};

use anyhow::{Context, Result, bail, ensure};
use meridian_etcd_api::etcdserverpb::RangeRequest;
use meridian_tests::{
    ask,
    client::Client,
    cluster::{Cluster, ClusterPlan},
    expect, gateway,
    process::Process,
    release::Release,
    wait::{SOON, eventually},
};
use serde_json::Value;

const KEYS: i64 = 40;

/// The report on `endpoints`, and the exit code.
fn survey(endpoints: &[String], more: &[&str]) -> Result<(Value, Option<i32>)> {
    let Output {
        status,
        stdout,
        stderr,
    } = Command::new(gateway::binary())
        .args(["move", "survey", "--json", "--endpoints"])
        .arg(endpoints.join(","))
        .args(more)
        .output()?;
    let report = serde_json::from_slice(&stdout);
    let report = report.with_context(|| String::from_utf8_lossy(&stderr).into_owned())?;
    Ok((
        meridian_tests::expect::exact_numbers(report)?,
        status.code(),
    ))
}

/// The same, once `answered` of them have: one that is starved for a moment is late.
async fn answered_by(endpoints: &[String], more: &[&str], answered: i64) -> Result<Value> {
    eventually(SOON, "all that live answer", || async {
        let (report, _) = survey(endpoints, more)?;
        expect::same("answered", report["answered"].as_i64(), Some(answered))?;
        anyhow::Ok(report)
    })
    .await
}

/// Whether member `n` knows no leader.
async fn leaderless(cluster: &Cluster, n: usize) -> Result<()> {
    eventually(SOON, "the survivor has no leader", || async {
        let (report, code) = survey(&[cluster.endpoint(n)], &[])?;
        ensure!(report["verdict"] == "lost", "{report}");
        expect::same("exit code", code, Some(1))
    })
    .await
}

/// Runs the lines of one way until the one that starts etcd, which is left running.
fn follow(commands: &Value, release: &Release, log: &Path) -> Result<Process> {
    let folder = release.etcd.parent().context("a folder")?;
    let path = format!("{}:{}", folder.display(), std::env::var("PATH")?);
    for line in commands.as_array().context("a list")? {
        let line = line.as_str().context("a text")?;
        if line.starts_with('#') {
            continue;
        }
        let words: Vec<&str> = line.split(' ').collect();
        if words[0] == "etcd" {
            return Process::start("the rebuilt etcd", &release.etcd, &words[1..], &[], log);
        }
        let out = Command::new(words[0])
            .args(&words[1..])
            .env("PATH", &path)
            .output()
            .with_context(|| line.to_owned())?;
        let told = String::from_utf8_lossy(&out.stderr).into_owned();
        ensure!(out.status.success(), "{line}: {told}");
    }
    bail!("no etcd is started: {commands}")
}

/// Waits until the member at `url` serves all keys at `revision`, alone.
async fn whole(url: &str, revision: i64) -> Result<()> {
    let client = Client::connect(url)?;
    eventually(SOON, "the rebuilt cluster serves", || async {
        let all = RangeRequest {
            count_only: true,
            ..ask::list(&"k".into())
        };
        let answer = client.range(all).await?;
        expect::same("keys", answer.count, KEYS)?;
        let at = answer.header.context("a header")?.revision;
        expect::same("revision", at, revision)
    })
    .await
}

async fn rebuilt(release: &'static Release) -> Result<()> {
    let mut cluster = Cluster::start(&ClusterPlan::new(release, 4)).await?;
    let client = cluster.connect(0)?;
    let mut revision = 0;
    for n in 0..KEYS {
        let put = client.put(ask::put(format!("k{n:02}"), "value")).await?;
        revision = put.header.context("a header")?.revision;
    }
    eventually(SOON, "it serves", || async {
        let (report, code) = survey(&cluster.endpoints(), &[])?;
        ensure!(report["verdict"] == "serving", "{report}");
        expect::same("exit code", code, Some(0))
    })
    .await?;

    cluster.kill(2);
    cluster.kill(3);
    let survivors = [cluster.endpoint(0), cluster.endpoint(1)];
    for n in [0, 1] {
        leaderless(&cluster, n).await?;
    }
    let dead = cluster.endpoint(2);
    let asked: Vec<_> = survivors.iter().cloned().chain([dead]).collect();
    let standby = (revision - 3).to_string();
    let report = answered_by(&asked, &["--standby-revision", &standby], 2).await?;
    let told = |key: &str| report[key].as_i64();
    expect::same("voters", told("voters"), Some(4))?;
    expect::same("quorum", told("quorum"), Some(3))?;
    expect::same("lacking", told("standby_lacks"), Some(3))?;
    ensure!(report["asked"][2]["answer"]["Err"].is_string(), "{report}");
    let last: Vec<String> = (KEYS - 3..KEYS).map(|n| format!("k{n:02}")).collect();
    ensure!(
        report["changed"]["Ok"]["keys"] == Value::from(last),
        "{report}"
    );

    let newest = told("newest").and_then(|n| usize::try_from(n).ok());
    let newest = newest.context("the newest")?;
    let dir = cluster.dir().join(format!("m{newest}"));
    let dir = dir.to_str().context("a path in UTF-8")?;
    let report = answered_by(&survivors, &["--data-dir", dir], 2).await?;
    for n in [0, 1] {
        cluster.stop(n).await?;
    }
    // First the restore, which leaves the survivor's own directory as it is.
    for way in [1, 0] {
        let log = cluster.dir().join(format!("rebuilt-{way}.log"));
        let commands = &report["rebuild"][way]["commands"];
        let mut etcd = follow(commands, release, &log)?;
        let serves = whole(&survivors[newest], revision).await;
        serves.with_context(|| etcd.log_tail())?;
        etcd.signal(rustix::process::Signal::TERM)?;
        etcd.ends(SOON).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_cluster_that_lost_its_quorum_is_rebuilt_by_the_commands_told() -> Result<()> {
    for release in Release::installed()? {
        rebuilt(release)
            .await
            .with_context(|| release.version.to_string())?;
    }
    Ok(())
}

#[test]
fn a_survey_of_nobody_says_so() -> Result<()> {
    let nobody = "http://127.0.0.1:1".to_owned();
    let out = Command::new(gateway::binary())
        .args(["move", "survey", "--endpoints", &nobody])
        .output()?;
    let told = String::from_utf8_lossy(&out.stderr).into_owned();
    expect::same("exit code", out.status.code(), Some(1))?;
    ensure!(told.contains("no endpoint answered"), "{told}");
    Ok(())
}
