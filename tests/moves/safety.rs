//! Moves and restarts that would lose writes are refused, rolled back or drained.

use std::{fs, time::Duration};

use anyhow::{Result, ensure};
use meridian_etcd_api::{
    etcdserverpb::{
        AlarmRequest, AlarmType, CompactionRequest, LeaseRevokeRequest, alarm_request::AlarmAction,
    },
    v3lockpb::{LockRequest, UnlockRequest},
};
use meridian_tests::{
    installation::{Installation, Machine, Plan, TOLERANT},
    ports, request,
    wait::{TIMEOUT, eventually, poll, within},
    wan::Conditions,
};

use crate::{load::Writer, permit};

const DRY_RUN: &str = "move switchover --to eu --dry-run";

async fn succeeds(site: &Machine, command: &str) -> Result<String> {
    site.attempt(&command.split(' ').collect::<Vec<_>>())
        .await?
        .expect_success()
}

async fn fails(site: &Machine, command: &str, reason: &str) -> Result<String> {
    let result = site
        .attempt(&command.split(' ').collect::<Vec<_>>())
        .await?;
    ensure!(
        !result.success && result.output.contains(reason),
        "`{command}` should fail with {reason:?}:\n{}",
        result.output
    );
    Ok(result.output)
}

async fn nospace(site: &Machine, action: AlarmAction) -> Result<()> {
    let request = AlarmRequest {
        action: action.into(),
        member_id: 1,
        alarm: AlarmType::Nospace.into(),
    };
    site.site_etcd()?.alarm(request).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn direct_writes_block_a_switchover_and_are_all_reported_as_lost_after_a_failover()
-> Result<()> {
    let _permit = permit().await;
    let mut sites = Installation::start(&Plan::two_sites()?).await?;
    let us = sites.site("us");
    let eu = sites.site("eu");
    let gateway = sites.gateways[1].connect()?;
    let direct = us.site_etcd()?;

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
    poll("the checks pass", || succeeds(us, DRY_RUN)).await?;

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
        .wait_for_revision(&sites.sites(), us.site_etcd()?.revision().await?)
        .await?;
    fails(
        us,
        "move switchover --to eu",
        r#"such as "old/001", "direct"."#,
    )
    .await?;
    succeeds(us, &format!("{DRY_RUN} --allow-direct-writes")).await?;
    us.wait_until("the status reports the direct writes", |status| {
        status["direct_writes"].as_u64() > Some(0)
    })
    .await?;

    fails(
        eu,
        "move failover --to eu --accept-loss any",
        "has a quorum",
    )
    .await?;
    sites.site_mut("us").process.kill();
    direct.put(request::put("lost/first", "x")).await?;
    let base = sites.revision("us").await?;
    for option in [" --dry-run", ""] {
        let command = format!("move failover --to eu --accept-loss any{option}");
        let output = succeeds(sites.site("eu"), &command).await?;
        ensure!(
            output.contains("us does not respond or has no quorum; last response"),
            "{output}"
        );
    }
    sites.site_mut("us").process.launch()?;

    // The saved tail grows with later writes, and outlives a compaction.
    let file = sites
        .site("us")
        .process
        .file()
        .with_file_name(format!("site/lost-tail-{base}.jsonl"));
    let saved = async |lines: usize| {
        eventually(TIMEOUT, "the lost tail is saved", || async {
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
    let output = succeeds(sites.site("us"), "lost-writes").await?;
    ensure!(output.contains("11 revisions are lost"), "{output}");

    // A list that has a gap, or whose end cannot be confirmed, is never presented as complete.
    sites.site_mut("us").process.kill();
    write_ten().await?;
    compact(base + 15).await?;
    sites.site_mut("us").process.launch()?;
    saved(16).await?;
    fails(
        sites.site("us"),
        "lost-writes",
        "21 revisions are lost, but etcd compacted 5",
    )
    .await?;
    sites.cluster_mut("us").kill(0);
    let output = fails(sites.site("us"), "lost-writes", "the list is incomplete").await?;
    let listed = output.lines().filter(|line| line.starts_with("revision "));
    ensure!(listed.count() == 16, "{output}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switchover_is_refused_for_an_alarm_but_not_for_a_waiting_lock() -> Result<()> {
    let _permit = permit().await;
    let sites = Installation::start(&Plan::two_sites()?).await?;
    let us = sites.site("us");
    let eu = sites.site("eu");
    let gateway = sites.gateways[2].connect()?;

    nospace(eu, AlarmAction::Activate).await?;
    eventually(TIMEOUT, "the target's alarm is reported", || {
        fails(us, DRY_RUN, "NOSPACE")
    })
    .await?;
    fails(eu, "move failover --to eu --accept-loss any", "NOSPACE").await?;
    nospace(eu, AlarmAction::Deactivate).await?;
    nospace(us, AlarmAction::Activate).await?;
    fails(us, DRY_RUN, "us's etcd is out of space").await?;
    nospace(us, AlarmAction::Deactivate).await?;
    eventually(TIMEOUT, "the alarms are gone", || succeeds(us, DRY_RUN)).await?;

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
    us.site_etcd()?.put(request::put("direct", "x")).await?;
    let held = us.site_etcd()?.revision().await?;
    let switch = async {
        sites.wait_for_revision(&sites.sites(), held + 1).await?;
        succeeds(
            us,
            "move switchover --to eu --max-pause 30s --allow-direct-writes",
        )
        .await?;
        sites.wait_settled("eu").await?;
        gateway.unlock(UnlockRequest { key }).await?;
        anyhow::Ok(())
    };
    tokio::try_join!(switch, async { anyhow::Ok(lock(0).await?) })?;
    sites.switch_over("eu", "us", &[]).await?;
    poll("the checks pass", || succeeds(us, DRY_RUN))
        .await
        .map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_duplicate_hub_exits_and_restarting_the_only_hub_leaves_no_write_in_doubt() -> Result<()>
{
    let _permit = permit().await;
    let plan = Plan::two_sites()?
        .set(TOLERANT)
        .with_wan(Conditions::half_of(Duration::from_millis(60)));
    let mut sites = Installation::start(&plan).await?;
    for site in &sites.hubs {
        second_hub_is_refused(site).await?;
    }

    let start = sites.write_marker("us").await?;
    let endpoints = [sites.gateways[2].endpoint(), sites.site("eu").endpoint()];
    let writers: Vec<Writer> = (0..12)
        .map(|n| Writer::start(&n.to_string(), &endpoints[n % 2]))
        .collect();
    sites.wait_for_revision(&["us"], start + 50).await?;
    sites.site_mut("us").restart_with("").await?;
    let restarted = sites.revision("us").await?;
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
    ensure!(sites.revision("us").await? == start + acknowledged);
    Ok(())
}

/// The second hub runs from a copy of the first one's directory, as a cloned machine does.
async fn second_hub_is_refused(site: &Machine) -> Result<()> {
    let copy = site.dir.with_extension("copy");
    fs::create_dir(&copy)?;
    for entry in fs::read_dir(&site.dir)?
        .flatten()
        .filter(|entry| entry.path().is_file())
    {
        fs::copy(entry.path(), copy.join(entry.file_name()))?;
    }
    let file = copy.join("meridian.toml");
    let text = fs::read_to_string(&file)?;
    fs::write(
        file,
        text.replace(&*site.dir.to_string_lossy(), &copy.to_string_lossy()),
    )?;
    let mut command = site.command(&["run"]);
    for (table, address) in ["HUB", "LINK", "ADMIN", "GATEWAY__ETCD"]
        .iter()
        .zip(ports::free::<4>()?)
    {
        command.env(format!("MERIDIAN__{table}__LISTEN"), address.to_string());
    }
    let output = within(
        TIMEOUT,
        "the second hub exits",
        command.env("MERIDIAN_DIR", copy).output(),
    )
    .await??;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(
        !output.status.success() && stderr.contains("already has a hub"),
        "{stderr}"
    );
    Ok(())
}
