//! Restoring a backup, and the maintenance of etcd.

use std::{fs, path::Path};

use anyhow::{Context, Result, ensure};
use meridian_etcd_api::etcdserverpb::{AlarmRequest, LeaseTimeToLiveRequest};
use meridian_tests::{
    cluster::{Cluster, EtcdConfig},
    installation::{ASYNCHRONOUS, Installation, Plan, REGIONS, Roles, TOLERANT},
    process::{clean_command, stdout_of},
    release::Release,
    request,
    wait::poll,
    watching::{self, WatchStream},
};

use crate::{permit, with_roles};

const BUMP: &[&str] = &["--bump-revision=1000000000", "--mark-compacted"];

/// Restarts a cluster from `backup`, which is restored with `flags`. It keeps its cluster id.
fn restore(cluster: &mut Cluster, backup: &Path, flags: &[&str]) -> Result<()> {
    cluster.kill(0);
    fs::remove_dir_all(cluster.data_dir(0))?;
    let (name, peer) = &cluster.members()[0];
    let mut command = clean_command(&cluster.release().restore_tool());
    command
        .args(["snapshot", "restore"])
        .arg(backup)
        .args(flags);
    command.args(["--name", name, "--initial-advertise-peer-urls", peer]);
    command.arg(format!("--initial-cluster={name}={peer}"));
    command.arg("--initial-cluster-token").arg(cluster.dir());
    stdout_of(command.arg("--data-dir").arg(cluster.data_dir(0)))?;
    cluster.restart(0)
}

#[tokio::test]
async fn snapshot_from_a_gateway_has_leases_that_expire_in_plain_etcd() -> Result<()> {
    let _permit = permit().await;
    for release in Release::tested()? {
        let config = EtcdConfig::new(release, 1);
        let plan = Plan::one_site(&[("eu", 1)])?.with_etcd(config.clone());
        let mut sites = Installation::start(&plan.set(TOLERANT)).await?;
        let checked = back_up_leases(&mut sites, &config).await;
        sites.explain(checked)?;
    }
    Ok(())
}

async fn back_up_leases(sites: &mut Installation, config: &EtcdConfig) -> Result<()> {
    /// Their encodings have one to five bytes.
    const TTLS: [i64; 5] = [127, 600, 86_400, 3_000_000, 400_000_000];
    let gateway = sites.gateways.last().context("there is a gateway")?;
    let client = gateway.connect()?;
    let endpoint = sites.plaintext(gateway.client_address()).await?;
    // The database keeps a few leases in its root page, and many in pages of their own.
    for count in [TTLS.len(), 400] {
        let mut granted = Vec::new();
        for ttl in TTLS.into_iter().cycle().take(count) {
            granted.push((client.lease_grant(request::lease(ttl)).await?.id, ttl));
        }
        let mut leader = request::put(format!("leader/{count}"), vec![b'x'; 100_000]);
        leader.lease = client.lease_grant(request::lease(10)).await?.id;
        client.put(leader).await?;

        let file = sites.dir().join("backup.db");
        let mut save = clean_command(&config.release.etcdctl);
        save.arg(format!("--endpoints={endpoint}"));
        save.args(["snapshot", "save"]).arg(&file);
        // The proxy runs on this thread.
        tokio::task::spawn_blocking(move || stdout_of(&mut save)).await??;
        // This checks the database's structure, and the restore checks its hash.
        let mut status = clean_command(&config.release.restore_tool());
        stdout_of(status.args(["snapshot", "status"]).arg(&file))?;
        let mut plain = Cluster::single(config.release).await?;
        restore(&mut plain, &file, &[])?;
        plain.wait_healthy(0).await?;

        let direct = plain.connect(0)?;
        for (id, ttl) in granted {
            let lookup = LeaseTimeToLiveRequest { id, keys: false };
            let restored = direct.lease_time_to_live(lookup).await?.granted_ttl;
            ensure!(restored == ttl, "a lease of {ttl} s has {restored} s");
        }
        poll("the dead leader's key expires", || async {
            let found = direct
                .range(request::get(format!("leader/{count}")))
                .await?;
            ensure!(found.count == 0, "it still exists");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_restored_cluster_is_adopted_with_or_without_a_pause_and_new_revisions() -> Result<()> {
    with_roles(Plan::automatic()?, async |sites, roles| {
        let roles = restore_and_adopt(sites, roles, true, &[]).await?;
        let Roles { home, in_sync, .. } = restore_and_adopt(sites, roles, false, BUMP).await?;
        sites.hubs[home].run(&["move", "pause"]).await?;
        let backup = sites.clusters[home].snapshot()?;
        restore(&mut sites.clusters[home], &backup, BUMP)?;
        let warns = |status: &serde_json::Value| {
            let mut problems = status["problems"].as_array().into_iter().flatten();
            problems.any(|problem| problem["code"] == "restore-not-adopted")
        };
        sites.hubs[in_sync]
            .wait_until("a standby reports the restore", warns)
            .await
            .map(drop)
    })
    .await
}

async fn restore_and_adopt(
    sites: &mut Installation,
    Roles { home, in_sync, .. }: Roles,
    pauses: bool,
    flags: &[&str],
) -> Result<Roles> {
    sites.gateways[home].write("k", "kept").await?;
    let backup = sites.clusters[home].snapshot()?;
    let mut watches = Vec::new();
    for gateway in &sites.gateways[..REGIONS.len()] {
        let client = gateway.connect()?;
        watches.push(
            WatchStream::start(&client, watching::of_key("lost"))
                .await?
                .0,
        );
    }
    sites.gateways[home]
        .write("lost", "after the backup")
        .await?;
    for watch in &mut watches {
        watch.events(1).await?;
    }
    sites.settle().await?;
    if pauses {
        sites.hubs[in_sync].run(&["move", "pause"]).await?;
    } else {
        sites.clusters[home].kill(0);
        sites.gateways[in_sync]
            .write("lost", "after the failover")
            .await?;
    }
    restore(&mut sites.clusters[home], &backup, flags)?;
    // A recovery is refused while a machine with later writes runs.
    sites.hubs[in_sync].kill().await?;
    poll("the cluster is adopted", || {
        sites.hubs[home].run(&["recover", "--yes"])
    })
    .await?;
    sites.repair()?;
    sites.hubs[in_sync].wait_for_stage("following").await?;
    poll("the pause ends", || {
        sites.hubs[home].run(&["move", "resume"])
    })
    .await?;

    for (region, mut watch) in watches.into_iter().enumerate() {
        while !watch.next().await?.canceled {}
        sites.gateways[region].write("after", "the restore").await?;
        let client = sites.gateways[region].connect()?;
        for (key, count) in [("k", 1), ("lost", 0)] {
            let read = || async { Ok(client.range(request::get(key)).await?) };
            ensure!(poll("a read", read).await?.count == count, "{key}");
        }
        if region == in_sync {
            let has_diverged = |status: &serde_json::Value| !status["divergence"].is_null();
            sites.hubs[region]
                .wait_until("it diverges", has_diverged)
                .await?;
            let tail = sites.hubs[region].run(&["lost-writes"]).await?;
            ensure!(tail.contains("after the backup"), "{tail}");
        }
    }
    let roles = sites.settle().await?;
    ensure!(roles.home == home, "the home has moved");
    Ok(roles)
}

#[tokio::test]
async fn backup_of_the_former_home_is_adopted_while_that_site_is_down() -> Result<()> {
    let _permit = permit().await;
    let mut sites = Installation::start(&Plan::two_sites()?).await?;
    sites.site("us").write("k", "kept").await?;
    let backup = sites.cluster_mut("us").snapshot()?;
    sites.switch_over("us", "eu", &[]).await?;
    sites.site("eu").write("k", "lost").await?;
    sites.site_mut("us").kill().await?;
    restore(sites.cluster_mut("eu"), &backup, BUMP)?;
    let eu = sites.site("eu");
    poll("the cluster is adopted", || eu.run(&["recover", "--yes"])).await?;
    eu.write("after", "the restore").await?;
    let client = eu.connect()?;
    let read = || async { Ok(client.range(request::get("k")).await?) };
    ensure!(poll("a read", read).await?.kvs[0].value == "kept");
    Ok(())
}

#[tokio::test]
async fn maintenance_frees_a_full_home_without_a_failover() -> Result<()> {
    const QUOTA: usize = 8 << 20;
    let plan = Plan::automatic()?
        .set(ASYNCHRONOUS)
        .set("move.maintenance = true");
    with_roles(plan, async |sites, _| {
        sites.hubs[0].run(&["move", "pause"]).await?;
        let home = sites.settle().await?.home;
        sites.clusters[home].add_flag(&format!("--quota-backend-bytes={QUOTA}"));
        sites.clusters[home].restart(0)?;
        let before = sites.settle().await?;
        sites.hubs[0].run(&["move", "resume"]).await?;

        // Each write is repeated until it succeeds, so this ends only if the history is removed.
        let value = "x".repeat(QUOTA / 16);
        for _ in 0..40 {
            sites.gateways[home].write("history", &value).await?;
        }
        // Live data fills the cluster until a client deletes it.
        let client = sites.gateways[home].connect()?;
        let direct = sites.hubs[home].site_etcd()?;
        let mut count = 0;
        while direct
            .alarm(AlarmRequest::default())
            .await?
            .alarms
            .is_empty()
        {
            count += 1;
            ensure!(count < 1_000, "no alarm");
            let _ = client
                .put(request::put(format!("live/{count}"), value.clone()))
                .await;
        }
        let delete = || async { Ok(client.delete(request::delete_all(&"live/".into())).await?) };
        poll("the keys are deleted", delete).await?;
        let after = sites.settle().await?;
        ensure!(after.epoch == before.epoch, "the home has moved");
        Ok(())
    })
    .await
}
