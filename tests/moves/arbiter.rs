//! Automatic failover in synchronous mode.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use meridian_etcd_api::etcdserverpb::RangeRequest;
use meridian_tests::{
    deployment::{
        Component::{self, Arbiter, Etcd, Gateway},
        Deployment, Roles, has_diverged, poll,
    },
    expect, plain_http, request,
    sites::REGIONS,
    watching::{self, WatchStream},
};
use serde_json::Value;
use tokio::time::timeout;

use crate::permit;

const HUB: Component = Component::Hub(0);

/// How long a test observes that something does not happen. Longer than a failover and `standby_timeout`.
const OBSERVATION: Duration = Duration::from_secs(9);

/// Runs `test` on sites that have acknowledged the key `k` with the value `old`.
async fn run(
    move_lines: &str,
    test: impl AsyncFnOnce(&mut Deployment, Roles) -> Result<()>,
) -> Result<()> {
    let _permit = permit().await;
    let mut sites =
        Deployment::start(1, &format!("durability = \"standby\"\n{move_lines}"), None).await?;
    let result = async {
        for region in 0..REGIONS.len() {
            sites.write(region, "k", "old").await?;
        }
        let roles = sites.settle().await?;
        test(&mut sites, roles).await
    };
    result.await.with_context(|| sites.keep_logs())
}

async fn assert_value(
    sites: &Deployment,
    region: usize,
    key: &'static str,
    expected: Option<&str>,
) -> Result<()> {
    let client = sites.connect(region, Gateway)?;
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

fn standbys(home: usize) -> [usize; 2] {
    [1, 2].map(|n| (home + n) % REGIONS.len())
}

#[tokio::test]
async fn standby_takes_over_when_the_home_or_only_its_etcd_is_killed() -> Result<()> {
    run("", async |sites, Roles { mut home, .. }| {
        for (key, victims) in [("site", &[HUB, Etcd][..]), ("etcd", &[Etcd])] {
            let client = sites.connect(home, Gateway)?;
            let (mut watch, _) = WatchStream::start(&client, watching::of_key("after")).await?;
            sites.write(home, key, "acknowledged").await?;
            victims
                .iter()
                .for_each(|part| sites.server(home, *part).kill());
            sites.write(home, "after", key).await?;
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
    run("", async |sites, Roles { home, in_sync, .. }| {
        let client = sites.connect(home, HUB)?;
        poll("the hub serves reads", || client.revision()).await?;
        sites.server(home, HUB).freeze()?;
        sites.write(in_sync, "k", "new").await?;
        sites.connect(home, Etcd)?.write("extra-key", "x").await?;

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

        sites
            .wait_until(home, "the former home reports its divergence", has_diverged)
            .await?;
        let tail = poll("the lost tail", || sites.run_move(home, &["lost-tail"])).await?;
        ensure!(tail.contains("extra-key"), "{tail}");
        assert_value(sites, home, "extra-key", None).await
    })
    .await
}

#[tokio::test]
async fn writes_restarts_and_switchovers_work_without_the_arbiter() -> Result<()> {
    run(
        "",
        async |sites,
               Roles {
                   home,
                   in_sync,
                   epoch,
               }| {
            sites.server(0, Arbiter).kill();
            let moved = sites.wait_until(in_sync, "a move", |status| status["epoch"] != epoch);
            ensure!(timeout(OBSERVATION, moved).await.is_err(), "the home moved");
            sites
                .write(in_sync, "k", "after the last lease from the arbiter")
                .await?;
            sites.server(home, HUB).restart().await?;
            sites.write(in_sync, "k", "after a restart").await?;
            let args = ["switchover", "--to", REGIONS[in_sync]];
            poll("a switchover", || sites.run_move(home, &args)).await?;
            sites.write(home, "k", "after a switchover").await?;
            sites.repair()?;
            let reachable = |status: &Value| status["failover"]["arbiter_reachable"] == true;
            sites
                .wait_until(in_sync, "the arbiter returns", reachable)
                .await?;
            expect::same("the home", sites.settle().await?.home, in_sync)?;
            assert_value(sites, home, "k", Some("after a switchover")).await
        },
    )
    .await
}

#[tokio::test]
async fn only_an_operator_can_promote_a_standby_that_is_not_in_sync() -> Result<()> {
    run("", async |sites, Roles { home, in_sync, .. }| {
        for region in standbys(home) {
            sites.server(region, HUB).freeze()?;
        }
        sites.write(home, "k", "only at the home").await?;
        sites.server(home, HUB).kill();
        for region in standbys(home) {
            sites.server(region, HUB).start()?;
        }
        let write = timeout(OBSERVATION, sites.write(in_sync, "after", "x")).await;
        ensure!(write.is_err(), "a standby took over");
        for region in standbys(home) {
            let (_, status) = sites
                .wait_until(region, "a hub is elected", |_| true)
                .await?;
            ensure!(status["home"] == REGIONS[home], "{status}");
        }
        sites
            .run_move(
                in_sync,
                &["failover", "--to", REGIONS[in_sync], "--accept-loss", "any"],
            )
            .await?;
        sites.write(in_sync, "after", "x").await.map(drop)
    })
    .await
}

#[tokio::test]
async fn wait_stops_writes_until_a_standby_returns() -> Result<()> {
    run(
        "on_standby_loss = \"wait\"",
        async |sites, Roles { home, .. }| {
            for region in standbys(home) {
                sites.server(region, Etcd).kill();
            }
            let write = timeout(OBSERVATION, sites.write(home, "k", "new")).await;
            ensure!(write.is_err(), "a write was acknowledged without a standby");
            for part in [Gateway, HUB] {
                let local = RangeRequest {
                    serializable: true,
                    ..request::get("k")
                };
                let found = sites.connect(home, part)?.range(local).await?;
                ensure!(
                    found.kvs[0].value == "old",
                    "{part:?} serves a write that no standby has"
                );
            }
            sites.server(standbys(home)[1], Etcd).start()?;
            sites.write(home, "k", "new").await.map(drop)
        },
    )
    .await
}

#[tokio::test]
async fn idle_home_stops_waiting_for_a_standby_whose_etcd_is_down() -> Result<()> {
    run("", async |sites, Roles { home, in_sync, .. }| {
        let client = sites.connect(home, Gateway)?;
        let revision = client.revision().await?;
        let other = REGIONS.len() - home - in_sync;
        for (victim, successor) in [(in_sync, Some(REGIONS[other])), (other, None)] {
            sites.server(victim, Etcd).kill();
            poll("a lease is granted", || client.grant(600)).await?;
            let is_replaced = |status: &Value| status["failover"]["in_sync"].as_str() == successor;
            sites
                .wait_until(home, "the standby is replaced", is_replaced)
                .await?;
        }
        expect::same("the revision", client.revision().await?, revision)
    })
    .await
}

#[tokio::test]
async fn standby_that_cannot_sign_does_not_depose_a_stalled_home() -> Result<()> {
    run(
        "",
        async |sites,
               Roles {
                   home,
                   in_sync,
                   epoch,
               }| {
            let file = |name: &str, extension: &str| {
                sites
                    .dir()
                    .join(format!("link-ca-{}-{name}.{extension}", REGIONS[in_sync]))
            };
            // Open links survive this, as they survive the expiry of a certificate.
            for extension in ["key", "crt"] {
                std::fs::copy(file("gateway", extension), file("hub-0", extension))?;
            }
            poll("the standby reports its certificate", || async {
                let status =
                    plain_http::admin_json(sites.admin(in_sync, HUB), "/status.json").await?;
                ensure!(
                    status["takeover"]["obstacle"]
                        .to_string()
                        .contains("cannot sign"),
                    "{status}"
                );
                Ok(())
            })
            .await?;
            sites.server(home, Etcd).freeze()?;
            let refusal = || async {
                let status =
                    plain_http::admin_json(sites.admin(in_sync, HUB), "/status.json").await?;
                ensure!(
                    status["problems"]
                        .to_string()
                        .contains("automatic failover refused"),
                    "{status}"
                );
                Ok(())
            };
            poll("the standby refuses to take over", refusal).await?;
            sites.repair()?;
            sites.write(home, "k", "new").await?;
            let (_, status) = sites.status(home).await?;
            ensure!(
                status["stage"] == "leading" && status["epoch"] == epoch,
                "{status}"
            );
            Ok(())
        },
    )
    .await
}
