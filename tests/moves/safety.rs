//! Moves and restarts that would lose writes are refused, rolled back or drained.

use std::{fs, time::Duration};

use anyhow::{Context, Result, ensure};
use meridian_etcd_api::{
    etcdserverpb::{
        AlarmRequest, AlarmType, CompactionRequest, LeaseRevokeRequest, alarm_request::AlarmAction,
    },
    v3lockpb::{LockRequest, UnlockRequest},
};
use meridian_tests::{
    gateway::binary,
    link::Site,
    ports,
    process::clean_command,
    request,
    sites::{REGIONS, STAGE_TIMEOUT, Sites, SitesPlan, cluster_revision},
    wait::{TIMEOUT, eventually, within},
    wan::Conditions,
};

use crate::{load::Writer, permit};

const DRY_RUN: &str = "switchover --to eu --dry-run";

async fn succeeds(site: &Site, command: &str) -> Result<String> {
    site.run_move(&command.split(' ').collect::<Vec<_>>())
        .await?
        .expect_success()
}

async fn fails(site: &Site, command: &str, reason: &str) -> Result<String> {
    let result = site
        .run_move(&command.split(' ').collect::<Vec<_>>())
        .await?;
    ensure!(
        !result.success && result.output.contains(reason),
        "`{command}` should fail with {reason:?}:\n{}",
        result.output
    );
    Ok(result.output)
}

async fn nospace(site: &Site, action: AlarmAction) -> Result<()> {
    let request = AlarmRequest {
        action: action.into(),
        member_id: 1,
        alarm: AlarmType::Nospace.into(),
    };
    site.cluster.connect(0)?.alarm(request).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn direct_writes_block_a_switchover_and_are_all_reported_as_lost_after_a_failover()
-> Result<()> {
    let _permit = permit().await;
    let mut sites = Sites::start(&SitesPlan::new(1)).await?;
    let (us, eu) = (sites.site("us"), sites.site("eu"));
    let (gateway, direct) = (sites.nodes[1].connect()?, us.cluster.connect(0)?);

    // No kind of write through a gateway counts as direct, nor does the end of a lease.
    sites.write_marker("eu").await?;
    let lease = gateway.lease_grant(request::lease(600)).await?.id;
    let lock = LockRequest {
        name: "lock".into(),
        lease,
    };
    let key = gateway.lock(lock.clone()).await?.key;
    gateway.unlock(UnlockRequest { key }).await?;
    gateway.lock(lock).await?;
    gateway
        .lease_revoke(LeaseRevokeRequest { id: lease })
        .await?;
    gateway.delete(request::delete("old/000")).await?;
    for op in [
        request::op_put("k", "v"),
        request::op_delete(request::delete("k")),
    ] {
        let ops = vec![
            request::op_range(request::get("k")),
            request::op_txn(request::txn(vec![op])),
        ];
        gateway.txn(request::txn(ops)).await?;
    }
    succeeds(us, DRY_RUN).await?;

    // Calls that change nothing return the direct write's revision, and must not hide it.
    direct.put(request::put("direct", "x")).await?;
    gateway.delete(request::delete("absent")).await?;
    direct.delete(request::delete("old/001")).await?;
    gateway
        .txn(request::txn(vec![request::op_delete(request::delete(
            "absent",
        ))]))
        .await?;
    sites
        .wait_for_revision(&REGIONS, cluster_revision(&us.cluster).await?)
        .await?;
    fails(us, "switchover --to eu", r#"such as "old/001", "direct"."#).await?;
    succeeds(us, &format!("{DRY_RUN} --allow-direct-writes")).await?;

    fails(eu, "failover --to eu --accept-loss any", "has a quorum").await?;
    sites.site_mut("us").process.kill();
    direct.put(request::put("lost/first", "x")).await?;
    let base = cluster_revision(&sites.site("us").cluster).await?;
    let output = succeeds(sites.site("eu"), "failover --to eu --accept-loss any").await?;
    ensure!(output.contains("us does not respond"), "{output}");
    sites.site_mut("us").process.launch()?;

    // The saved tail grows with later writes, and outlives a compaction.
    let file = sites
        .site("us")
        .process
        .file()
        .with_file_name(format!("us-state/lost-tail-{base}.jsonl"));
    let saved = async |lines: usize| {
        eventually(STAGE_TIMEOUT, "the lost tail is saved", || async {
            ensure!(fs::read_to_string(&file)?.lines().count() == lines);
            anyhow::Ok(())
        })
        .await
    };
    let write_ten = async || {
        for n in 0..10 {
            direct.put(request::put(format!("lost/{n}"), "x")).await?;
        }
        anyhow::Ok(())
    };
    let compact = |revision| {
        direct.compact(CompactionRequest {
            revision,
            physical: true,
        })
    };
    saved(1).await?;
    write_ten().await?;
    saved(11).await?;
    compact(base + 10).await?;
    let output = succeeds(sites.site("us"), "lost-tail").await?;
    ensure!(output.contains("11 revisions are lost"), "{output}");

    // A list that has a gap, or whose end cannot be confirmed, is never presented as complete.
    sites.site_mut("us").process.kill();
    write_ten().await?;
    compact(base + 15).await?;
    sites.site_mut("us").process.launch()?;
    saved(16).await?;
    fails(
        sites.site("us"),
        "lost-tail",
        "21 revisions are lost, but etcd compacted 5",
    )
    .await?;
    sites.site_mut("us").cluster.kill(0);
    let rebuild = format!(
        "rebuild --member a=http://127.0.0.1:1 --config {}",
        sites.site("us").process.file().display()
    );
    fails(sites.site("us"), &rebuild, "at least 16 revisions").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switchover_that_cannot_finish_in_time_is_refused_or_rolled_back() -> Result<()> {
    let _permit = permit().await;
    let sites = Sites::start(&SitesPlan::new(1)).await?;
    let (us, eu) = (sites.site("us"), sites.site("eu"));
    let gateway = sites.nodes[2].connect()?;

    nospace(eu, AlarmAction::Activate).await?;
    eventually(TIMEOUT, "the target's alarm is reported", || {
        fails(us, DRY_RUN, "NOSPACE")
    })
    .await?;
    fails(eu, "failover --to eu --accept-loss any --force", "NOSPACE").await?;
    nospace(eu, AlarmAction::Deactivate).await?;
    nospace(us, AlarmAction::Activate).await?;
    fails(us, DRY_RUN, "us's etcd is out of space").await?;
    nospace(us, AlarmAction::Deactivate).await?;
    eventually(TIMEOUT, "the alarms are gone", || succeeds(us, DRY_RUN)).await?;

    // The home fills up behind the fence. It cannot store the rollback, yet clients can free space.
    eu.cluster.pause(0)?;
    let fill = async {
        us.wait_for_stage("draining", STAGE_TIMEOUT).await?;
        nospace(us, AlarmAction::Activate).await?;
        within(
            STAGE_TIMEOUT,
            "a delete",
            gateway.delete(request::delete("old/000")),
        )
        .await??;
        anyhow::Ok(())
    };
    tokio::try_join!(
        fails(us, "switchover --to eu --max-pause 3s", "space exceeded"),
        fill
    )?;
    eu.cluster.resume(0)?;
    nospace(us, AlarmAction::Deactivate).await?;
    sites.wait_settled("us").await?;

    // A client that waits for a lock without a lease does not block the move, and gets the lock later.
    let lock = |lease| {
        gateway.lock(LockRequest {
            name: "lock".into(),
            lease,
        })
    };
    let key = lock(gateway.lease_grant(request::lease(600)).await?.id)
        .await?
        .key;
    // A direct write counts only in the epoch in which it was made.
    us.cluster
        .connect(0)?
        .put(request::put("direct", "x"))
        .await?;
    let held = cluster_revision(&us.cluster).await?;
    let switch = async {
        sites.wait_for_revision(&REGIONS, held + 1).await?;
        succeeds(
            us,
            "switchover --to eu --max-pause 30s --allow-direct-writes",
        )
        .await?;
        sites.wait_settled("eu").await?;
        gateway.unlock(UnlockRequest { key }).await?;
        anyhow::Ok(())
    };
    tokio::try_join!(switch, async { anyhow::Ok(lock(0).await?) })?;
    succeeds(eu, "switchover --to us --max-pause 30s").await?;
    sites.wait_settled("us").await?;
    succeeds(us, &format!("{DRY_RUN} --max-pause 30s")).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_duplicate_hub_exits_and_restarting_the_only_hub_leaves_no_write_in_doubt() -> Result<()>
{
    let _permit = permit().await;
    let plan = SitesPlan {
        conditions: Conditions::half_of(Duration::from_millis(60)),
        ..SitesPlan::new(1)
    };
    let mut sites = Sites::start(&plan).await?;
    for site in &sites.sites[..2] {
        second_hub_is_refused(site).await?;
    }

    let start = sites.write_marker("us").await?;
    let endpoints = [sites.nodes[0].endpoint(), sites.site("eu").endpoint()];
    let writers: Vec<Writer> = (0..12)
        .map(|n| Writer::start(&n.to_string(), &endpoints[n % 2]))
        .collect();
    sites.wait_for_revision(&["us"], start + 50).await?;
    let hub = &mut sites.site_mut("us").process;
    hub.terminate()?;
    hub.wait_stopped().await?;
    hub.launch()?;
    let restarted = cluster_revision(&sites.site("us").cluster).await?;
    sites.wait_for_revision(&["us"], restarted + 50).await?;
    let mut acknowledged = 0;
    for writer in writers {
        let outcomes = writer.end().await?;
        acknowledged += outcomes.acknowledged.len() as i64;
        // A slow restart may fail calls, but only with the error that means "not sent".
        for error in outcomes.refused {
            ensure!(
                error.message() == "there is no connection available",
                "{error}\n{}",
                sites.log_tails()
            );
        }
    }
    ensure!(cluster_revision(&sites.site("us").cluster).await? == start + acknowledged);
    Ok(())
}

/// The second hub has the first one's certificate, and lists only its own address for the site.
async fn second_hub_is_refused(site: &Site) -> Result<()> {
    let addresses = ports::free::<4>()?;
    let mut free = addresses.iter();
    let mut config = String::new();
    for line in fs::read_to_string(site.process.file())?.lines() {
        config += &match line.split_once(" = ") {
            Some(("listen", _)) => format!("listen = \"{}\"\n", free.next().context("a port")?),
            Some((key, _)) if key == site.region => format!("{key} = [\"{}\"]\n", addresses[0]),
            _ => line.replace("-state", "-second-state") + "\n",
        };
    }
    let file = site.process.file().with_file_name("second.toml");
    fs::write(&file, config)?;
    let mut command = tokio::process::Command::from(clean_command(&binary()));
    command
        .args(["run", "--config"])
        .arg(file)
        .kill_on_drop(true);
    let output = within(STAGE_TIMEOUT, "the second hub exits", command.output()).await??;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(
        !output.status.success() && stderr.contains("already has a hub"),
        "{stderr}"
    );
    Ok(())
}
