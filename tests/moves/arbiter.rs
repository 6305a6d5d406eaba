//! Automatic failover in synchronous mode.

use std::time::Duration;

use anyhow::{Result, ensure};

use meridian_tests::{
    expect,
    installation::{Installation, Plan, REGIONS, Roles, has_diverged},
    pki::{Authority, NodeCertificate},
    request,
    wait::poll,
    watching::{self, WatchStream},
};
use serde_json::Value;
use tokio::time::timeout;

use crate::with_roles;

/// How long a test observes that something does not happen. Longer than a failover and `standby_timeout`.
const OBSERVATION: Duration = Duration::from_secs(11);

async fn assert_value(
    sites: &Installation,
    region: usize,
    key: &'static str,
    expected: Option<&str>,
) -> Result<()> {
    let client = sites.gateways[region].connect()?;
    let found = poll("a read", || async {
        Ok(client.range(request::get(key)).await?)
    })
    .await?;
    expect::same(
        key,
        found.kvs.first().map(|kv| &kv.value[..]),
        expected.map(str::as_bytes),
    )
}

#[tokio::test]
async fn standby_takes_over_when_the_home_or_only_its_etcd_is_killed() -> Result<()> {
    with_roles(Plan::automatic()?, async |sites, Roles { mut home, .. }| {
        for key in ["site", "etcd"] {
            let client = sites.gateways[home].connect()?;
            let (mut watch, _) = WatchStream::start(&client, watching::of_key("after")).await?;
            sites.gateways[home].write(key, "acknowledged").await?;
            if key == "site" {
                sites.hubs[home].process.kill();
            }
            sites.clusters[home].kill(0);
            sites.gateways[home].write("after", key).await?;
            watch.batch().await?;
            assert_value(sites, home, key, Some("acknowledged")).await?;
            sites.repair()?;
            let former = std::mem::replace(&mut home, sites.settle().await?.home);
            ensure!(home != former, "the former home leads again");
        }
        Ok(())
    })
    .await
}

#[tokio::test]
async fn resumed_home_serves_nothing_stale_and_lists_its_extra_revisions() -> Result<()> {
    with_roles(
        Plan::automatic()?,
        async |sites, Roles { home, in_sync, .. }| {
            let client = sites.hubs[home].connect()?;
            sites.hubs[home].write("k", "old").await?;
            poll("the hub serves reads", || client.revision()).await?;
            sites.hubs[home].process.freeze()?;
            sites.gateways[in_sync].write("k", "new").await?;
            sites.hubs[home]
                .site_etcd()?
                .write("extra-key", "x")
                .await?;

            // Both requests wait in the hub's socket when it resumes.
            let mut calls = std::pin::pin!(async {
                tokio::join!(client.range(request::get("k")), client.write("late", "x"))
            });
            ensure!(
                timeout(Duration::from_millis(200), &mut calls)
                    .await
                    .is_err(),
                "the hub is not frozen"
            );
            sites.repair()?;
            let (read, write) = calls.await;
            if let Ok(read) = read {
                ensure!(read.kvs[0].value == "new", "a stale read: {read:?}");
            }
            if write.is_ok() {
                assert_value(sites, in_sync, "late", Some("x")).await?;
            }

            sites.hubs[home]
                .wait_until("the former home reports its divergence", has_diverged)
                .await?;
            let tail = poll("the lost tail", || sites.hubs[home].run(&["lost-writes"])).await?;
            ensure!(tail.contains("extra-key"), "{tail}");
            assert_value(sites, home, "extra-key", None).await
        },
    )
    .await
}

#[tokio::test]
async fn only_an_operator_can_promote_a_standby_that_is_not_in_sync() -> Result<()> {
    with_roles(
        Plan::automatic()?,
        async |sites, Roles { home, in_sync, .. }| {
            sites.hubs[in_sync].process.freeze()?;
            sites.gateways[home].write("k", "only at the home").await?;
            sites.hubs[home].process.kill();
            sites.hubs[in_sync].process.thaw()?;
            let write = timeout(OBSERVATION, sites.gateways[in_sync].write("after", "x")).await;
            ensure!(write.is_err(), "a standby took over");
            let status = sites.hubs[in_sync].site_status().await?;
            ensure!(status["home"] == REGIONS[home], "{status}");
            sites.hubs[in_sync]
                .run(&[
                    "move",
                    "failover",
                    "--to",
                    REGIONS[in_sync],
                    "--accept-loss",
                    "any",
                ])
                .await?;
            sites.gateways[in_sync].write("after", "x").await.map(drop)
        },
    )
    .await
}

#[tokio::test]
async fn idle_home_stops_waiting_for_a_standby_whose_etcd_is_down() -> Result<()> {
    with_roles(
        Plan::three_sites()?,
        async |sites, Roles { home, in_sync, .. }| {
            let client = sites.gateways[home].connect()?;
            let revision = client.revision().await?;
            let other = REGIONS.len() - home - in_sync;
            for (victim, successor) in [(in_sync, Some(REGIONS[other])), (other, None)] {
                sites.clusters[victim].kill(0);
                poll("a lease is granted", || client.grant(600)).await?;
                let is_replaced =
                    |status: &Value| status["failover"]["in_sync"].as_str() == successor;
                sites.hubs[home]
                    .wait_until("the standby is replaced", is_replaced)
                    .await?;
            }
            expect::same("the revision", client.revision().await?, revision)
        },
    )
    .await
}

#[tokio::test]
async fn standby_that_cannot_sign_does_not_depose_a_stalled_home() -> Result<()> {
    with_roles(
        Plan::automatic()?,
        async |sites,
               Roles {
                   home,
                   in_sync,
                   epoch,
               }| {
            let authority = Authority::of_hub(&sites.hubs[0].dir, sites.dir())?;
            let standby = &sites.hubs[in_sync];
            let of_gateway = NodeCertificate::node(&standby.region, &standby.name);

            // Open links survive this, as they survive the expiry of a certificate.
            standby.replace_certificate(&authority, &of_gateway)?;
            let reports = async |pointer: &str, text: &str| {
                let status = sites.hubs[in_sync].status().await?;
                let part = status.pointer(pointer).map(Value::to_string);
                ensure!(part.is_some_and(|part| part.contains(text)), "{status}");
                Ok(())
            };
            poll("the standby reports its certificate", || {
                reports("/takeover/obstacle", "cannot sign")
            })
            .await?;
            sites.clusters[home].pause(0)?;
            poll("the standby refuses to take over", || {
                reports("/problems", "automatic failover refused")
            })
            .await?;
            sites.repair()?;
            sites.gateways[home].write("k", "new").await?;
            let status = sites.hubs[home].site_status().await?;
            ensure!(
                status["stage"] == "leading" && status["epoch"] == epoch,
                "{status}"
            );
            Ok(())
        },
    )
    .await
}
