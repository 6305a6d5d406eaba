//! A mirror that needs an operator explains why, writes nothing, and resumes after the fix.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use meridian_etcd_api::etcdserverpb::LeaseTimeToLiveRequest;
use meridian_tests::{
    client::Client,
    cluster::{Cluster, EtcdConfig},
    expect,
    gateway::{binary, run_cli},
    mirror::{Mirror, STANDBY_LIMIT_FLAG, compare},
    process::{Process, clean_command},
    release::Release,
    request, standby,
    wait::{TIMEOUT, eventually},
    wan::Gate,
};
use tempfile::TempDir;
use tokio::task::spawn_blocking;
use tonic::Code;

use crate::STALL_TIMEOUT;

/// How long a stopped mirror is observed. It checks the standby again every five seconds.
const OBSERVATION_TIME: Duration = Duration::from_secs(6);

/// The processes of one test. They are killed on drop.
struct Fixture {
    /// The first mirror uses the standby's peer ports, and the second does not.
    mirrors: [Mirror; 2],
    home: Cluster,
    standby: Cluster,
    _dir: TempDir,
}

/// Starts two single-member clusters, without starting the mirror.
async fn pair(flags: &[&str]) -> Result<Fixture> {
    let plan = EtcdConfig::new(Release::newest()?, 1);
    let home = Cluster::start(&plan).await?;
    write(&home.connect(0)?, "before", 50).await?;
    let plan = flags.iter().fold(plan, |plan, flag| plan.flag(flag));
    let standby = standby::start_from_snapshot(&home, &plan).await?;
    let mut dir = TempDir::with_prefix("meridian-mirror-")?;
    dir.disable_cleanup(std::env::var_os("MERIDIAN_KEEP_LOGS").is_some());
    Ok(Fixture {
        mirrors: Mirror::prepare_two(&home, &standby, true, dir.path()).await?,
        home,
        standby,
        _dir: dir,
    })
}

/// Writes keys and returns the last revision.
async fn write(client: &Client, prefix: &str, keys: u32) -> Result<i64> {
    let mut revision = 0;
    for n in 0..keys {
        let put = client
            .put(request::put(format!("{prefix}/{n}"), "v"))
            .await?;
        revision = expect::revision(put.header.as_ref())?;
    }
    Ok(revision)
}

/// Asserts that writes to the home change neither the standby nor the mirror's state.
async fn assert_stays_stopped(fixture: &Fixture, state: &str) -> Result<()> {
    let before = fixture.standby.revision().await?;
    write(&fixture.home.connect(0)?, "later", 20).await?;
    tokio::time::sleep(OBSERVATION_TIME).await;
    expect::same(
        "the standby's revision",
        fixture.standby.revision().await?,
        before,
    )?;
    let status = fixture.mirrors[0].status().await?;
    ensure!(status["state"] == state, "{status}");
    Ok(())
}

fn assert_reason(status: &serde_json::Value, fragments: &[&str]) -> Result<()> {
    let reason = status["reason"].as_str().context("a reason")?;
    for fragment in fragments {
        ensure!(reason.contains(fragment), "no {fragment:?} in: {reason}");
    }
    println!("{reason}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_write_stops_the_mirror_permanently() -> Result<()> {
    let mut fixture = pair(&[STANDBY_LIMIT_FLAG]).await?;
    fixture.mirrors[0].process.launch()?;
    fixture.mirrors[0].process.ready().await?;
    let home = fixture.home.connect(0)?;
    let standby = fixture.standby.connect(0)?;
    let caught_up = write(&home, "a", 100).await?;
    fixture
        .standby
        .wait_for_revision(caught_up, STALL_TIMEOUT)
        .await?;
    let foreign = write(&standby, "foreign", 1).await?;
    expect::same("the foreign revision", foreign, caught_up + 1)?;
    write(&home, "b", 100).await?;
    let status = fixture.mirrors[0]
        .wait_for_state("diverged", STALL_TIMEOUT)
        .await?;
    let first = format!("the first foreign revision is {foreign} (1 put, 0 deleted;");
    ensure!(!format!("{status:?}").contains("foreign/0"), "{status:?}");
    let written = fixture.standby.revision().await?;
    let revisions = format!("matched the home at revision {caught_up}, but not at {written}");
    assert_reason(&status, &[&first])?;
    if written != foreign {
        assert_reason(&status, &[&revisions])?;
    }
    ensure!(written <= foreign + 1, "{written} after {foreign}");
    assert_stays_stopped(&fixture, "diverged").await?;
    fixture.mirrors[0].process.kill();
    fixture.mirrors[0].process.launch()?;
    let status = fixture.mirrors[0]
        .wait_for_state("diverged", STALL_TIMEOUT)
        .await?;
    assert_reason(&status, &[&first, "meridian mirror bootstrap"])?;
    assert_stays_stopped(&fixture, "diverged").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn promoted_standby_keeps_its_keys_and_gets_the_original_ttls() -> Result<()> {
    const TTL: i64 = 300;
    let mut fixture = pair(&[STANDBY_LIMIT_FLAG]).await?;
    fixture.mirrors[0].process.launch()?;
    fixture.mirrors[0].process.ready().await?;
    let home = fixture.home.connect(0)?;
    let standby = fixture.standby.connect(0)?;
    let mut put = request::put("leased", "v");
    put.lease = home.grant(TTL).await?;
    let lookup = LeaseTimeToLiveRequest {
        id: put.lease,
        keys: true,
    };
    let written = expect::revision(home.put(put).await?.header.as_ref())?;
    fixture
        .standby
        .wait_for_revision(written, STALL_TIMEOUT)
        .await?;
    ensure!(standby.lease_time_to_live(lookup).await?.granted_ttl > TTL);

    let config = fixture.mirrors[0].process.file().display().to_string();
    let promote = async || {
        let config = config.clone();
        spawn_blocking(move || run_cli(&["mirror", "promote", "--config", &config], &[])).await?
    };
    let (code, output) = promote().await?;
    ensure!(code == Some(1), "promoted while the mirror runs: {output}");
    fixture.mirrors[0].process.kill();
    fixture.home.kill(0);
    let (code, output) = promote().await?;
    ensure!(code == Some(0), "{output}");

    let lease = standby.lease_time_to_live(lookup).await?;
    expect::same("the TTL", lease.granted_ttl, TTL)?;
    ensure!(lease.keys == ["leased"], "{lease:?}");
    let kept = standby.range(request::list(&"before/".into())).await?;
    expect::same("keys from before the mirror", kept.count, 50)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bootstrap_waits_longer_for_a_connection_than_one_call() -> Result<()> {
    let fixture = pair(&[]).await?;
    let mirror = &fixture.mirrors[0];
    let dir = tempfile::tempdir()?;
    mirror.gate_home(Gate::Cut);
    let mut command = clean_command(&binary());
    command
        .args(["mirror", "bootstrap", "--dry-run", "--config"])
        .arg(mirror.process.file())
        .arg("--member=s1=http://127.0.0.1:2380")
        .current_dir(&dir);
    let mut bootstrap = Process::spawn("bootstrap", &mut command, &dir.path().join("log"))?;
    eventually(TIMEOUT, "its first call fails", || async {
        ensure!(bootstrap.log().contains("Waiting"), bootstrap.log_tail());
        Ok(())
    })
    .await?;
    mirror.gate_home(Gate::Open);
    let status = bootstrap.wait_exit(TIMEOUT).await?;
    ensure!(status.success(), bootstrap.log_tail());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unrelated_cluster_is_refused_as_a_standby() -> Result<()> {
    let mut fixture = pair(&[STANDBY_LIMIT_FLAG]).await?;
    let home = fixture.home.connect(0)?;
    let standby = fixture.standby.connect(0)?;
    // The standby is ahead of the home.
    let ahead = write(&standby, "theirs", 3).await?;
    fixture.mirrors[0].process.launch()?;
    let status = fixture.mirrors[0]
        .wait_for_state("needs-bootstrap", STALL_TIMEOUT)
        .await?;
    assert_reason(
        &status,
        &["ahead", &ahead.to_string(), &(ahead - 3).to_string()],
    )?;
    expect::same(
        "the standby's revision",
        fixture.standby.revision().await?,
        ahead,
    )?;
    // Now it has the same revision and number of keys, but different keys.
    write(&home, "ours", 5).await?;
    let reported = eventually(STALL_TIMEOUT, "the difference is reported", || async {
        let status = fixture.mirrors[0].status().await?;
        assert_reason(&status, &["a key is absent on the home and present"]).map(|()| status)
    });
    ensure!(
        reported.await?["state"] == "needs-bootstrap",
        "it is refused"
    );
    assert_stays_stopped(&fixture, "needs-bootstrap").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn comparison_detects_a_different_byte_version_or_order() -> Result<()> {
    let fixture = pair(&[]).await?;
    let home = fixture.home.connect(0)?;
    let standby = fixture.standby.connect(0)?;
    let mut compared = fixture.home.revision().await?;
    for (ours, theirs) in MISMATCHES {
        for (key, value) in ours {
            home.put(request::put(*key, *value)).await?;
        }
        for (key, value) in theirs {
            standby.put(request::put(*key, *value)).await?;
        }
        let until = fixture.home.revision().await?;
        expect::same("revisions", fixture.standby.revision().await?, until)?;
        let output =
            compare::equal(&fixture.home, &fixture.standby, compared + 1, until, until).await;
        ensure!(
            output.is_err(),
            "{ours:?} and {theirs:?} are not the same: {output:?}"
        );
        println!("{:#}", output.unwrap_err());
        compared = until;
    }
    Ok(())
}

type Puts = &'static [(&'static str, &'static str)];

/// Slightly different writes for the home and the standby.
const MISMATCHES: [(Puts, Puts); 3] = [
    (&[("x", "one byte")], &[("x", "ono byte")]),
    (&[("y", "v"), ("z", "v")], &[("z", "v"), ("y", "v")]),
    (
        &[("p", "v"), ("p", "v"), ("q", "v")],
        &[("p", "v"), ("q", "v"), ("q", "v")],
    ),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revision_beyond_the_standbys_limit_waits_until_it_is_raised() -> Result<()> {
    let mut fixture = pair(&[]).await?;
    // The other mirror has peer ports, which have no limit.
    fixture.mirrors[1].process.launch()?;
    fixture.mirrors[1].process.ready().await?;
    let home = fixture.home.connect(0)?;
    let before = write(&home, "a", 10).await?;
    let largest = largest(&home).await?;
    ensure!(largest == before + 1, "one revision");
    write(&home, "b", 10).await?;
    let status = fixture.mirrors[1]
        .wait_for_state("blocked", STALL_TIMEOUT)
        .await?;
    assert_reason(&status, &["--max-request-bytes=", &largest.to_string()])?;
    expect::same(
        "the standby's revision",
        fixture.standby.revision().await?,
        before,
    )?;
    let needed = status["reason"].as_str().unwrap_or_default();
    let needed = needed
        .split("--max-request-bytes=")
        .nth(1)
        .context("a value")?;
    let needed: String = needed.chars().take_while(char::is_ascii_digit).collect();
    fixture.standby.stop(0).await?;
    fixture
        .standby
        .add_flag(&format!("--max-request-bytes={needed}"));
    fixture.standby.restart(0)?;
    fixture.standby.wait_healthy(0).await?;
    let caught_up = write(&home, "c", 10).await?;
    fixture
        .standby
        .wait_for_revision(caught_up, STALL_TIMEOUT)
        .await?;
    fixture.mirrors[1]
        .wait_for_state("following", STALL_TIMEOUT)
        .await?;
    println!(
        "{}",
        compare::equal(&fixture.home, &fixture.standby, 2, before, caught_up).await?
    );
    Ok(())
}

/// Puts the largest value that the home accepts, and returns the revision.
async fn largest(home: &Client) -> Result<i64> {
    // Start at etcd's default request limit, minus the overhead of a put.
    for overhead in 8..200 {
        let value = vec![b'v'; 1_572_864 - overhead];
        match home.put(request::put("largest", value)).await {
            Ok(response) => return expect::revision(response.header.as_ref()),
            Err(status) => expect::same("the refusal", status.code(), Code::InvalidArgument)?,
        }
    }
    anyhow::bail!("the home rejected every size")
}
