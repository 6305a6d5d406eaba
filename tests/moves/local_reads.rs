//! Linearizable reads without a round trip, with authentication and across a move.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::{TryStreamExt, stream};
use meridian_tests::{
    client::Client,
    installation::{Installation, Machine, Plan},
    request, users,
    wait::{TIMEOUT, eventually, within},
    wan::Conditions,
    watching::{self, WatchStream},
};
use tonic::Code;

use crate::{permit, without_faults};

const KEY: &str = "flags/beta";
const METRIC: &str = "meridian_local_reads_total";

/// Waits until `node` answers a read of `client` without a probe of its own.
async fn wait_until_local(node: &Machine, client: &Client) -> Result<()> {
    let before = node.process.metric(METRIC).await?;
    eventually(TIMEOUT, "a read is local", || async {
        client.range(request::get(KEY)).await?;
        ensure!(
            node.process.metric(METRIC).await? > before,
            "{}",
            node.process.log_tail()
        );
        Ok(())
    })
    .await
}

/// Each read follows a write through the home's hub, which is acknowledged before the log can have arrived.
async fn check_fresh(sites: &Installation, home: &str) -> Result<()> {
    let writer = sites.site(home).connect()?;
    for node in &sites.gateways {
        let reader = node.connect()?;
        wait_until_local(node, &reader).await?;
        for _ in 0..2 {
            let written = writer.write(KEY, "x").await?;
            let found = reader.range(request::list(&"flags/".into())).await?.kvs;
            ensure!(
                found[0].mod_revision == written,
                "{found:?} after {written}"
            );
            let written = writer.write("other", "x").await?;
            let reads = [KEY, "other"].map(|key| request::op_range(request::get(key)));
            let header = reader.txn(request::txn(reads.into())).await?.header;
            ensure!(
                header.context("no header")?.revision >= written,
                "a read of another key was local"
            );
        }
    }
    Ok(())
}

/// Runs `check` while `load` starts several times per round trip.
async fn during(
    load: impl AsyncFn() -> Result<()>,
    check: impl Future<Output = Result<()>>,
) -> Result<()> {
    let mut interval = tokio::time::interval(Duration::from_millis(20));
    let ticks = stream::poll_fn(|cx| interval.poll_tick(cx).map(|_| Some(Ok(()))));
    tokio::select! {
        result = ticks.try_for_each_concurrent(64, |()| load()) => result,
        result = within(TIMEOUT, "reads continue while users change", check) => result?,
    }
}

/// Changes of users that etcd refuses must not suspend local reads, and a series of real ones must not delay watches.
async fn check_changes_of_users(node: &Machine, admin: &Client, intruder: &Client) -> Result<()> {
    let reader = node.connect()?;
    let refused = async || {
        ensure!(users::delete(intruder, "root").await.is_err());
        ensure!(users::delete(admin, "nobody").await.is_err());
        Ok(())
    };
    let reads = async {
        for _ in 0..20 {
            wait_until_local(node, &reader).await?;
        }
        Ok(())
    };
    during(refused, reads).await?;

    let (mut watch, _) = WatchStream::start(&reader, watching::of_key("watched")).await?;
    let change = async || users::grant_role(admin, "reset", "reset").await;
    let events = async {
        for _ in 0..5 {
            reader.range(request::get(KEY)).await?;
            admin.write("watched", "x").await?;
            watch.batch().await?;
        }
        Ok(())
    };
    during(change, events).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn local_reads_miss_no_write_and_no_revocation() -> Result<()> {
    let _permit = permit().await;
    let plan = Plan::two_sites()?
        .with_users()
        .with_wan(Conditions::half_of(Duration::from_millis(60)));
    without_faults(plan, async |sites| {
        let hub = sites.site("eu");
        let node = &sites.gateways[2];
        let run = async |args: &[&str]| hub.attempt(&[&["config"], args].concat()).await;
        let refused = run(&["set", "local_reads.prefixes=flags/", "local_reads.wait=2s"]).await?;
        ensure!(
            !refused.success && refused.output.contains("local_reads.wait"),
            "{}",
            refused.output
        );
        run(&[
            "set",
            "local_reads.prefixes=flags/",
            "local_reads.wait=300ms",
        ])
        .await?
        .expect_success()?;
        check_fresh(sites, "us").await?;
        ensure!(
            sites
                .site("us")
                .run(&["status", "--details"])
                .await?
                .contains("flags/; a change waits 300 ms")
        );

        let admin = sites.site("us").connect()?;
        let anonymous = node.connect_anonymously()?;
        for user in ["revoked", "reset"] {
            users::add_reader(&admin, user, &[KEY]).await?;
            let reader = users::login(&anonymous, user).await?;
            wait_until_local(node, &reader).await?;
            match user {
                "revoked" => users::revoke(&admin, user, KEY, "").await?,
                _ => users::reset_password(&admin, user).await?,
            }
            let code = reader
                .range(request::get(KEY))
                .await
                .map_err(|status| status.code());
            ensure!(
                matches!(code, Err(Code::PermissionDenied | Code::Unauthenticated)),
                "{user}: {code:?}"
            );
        }
        ensure!(anonymous.range(request::get(KEY)).await.is_err());

        check_changes_of_users(node, &admin, &users::login(&anonymous, "reset").await?).await?;

        sites.switch_over("us", "eu", &[]).await?;
        check_fresh(sites, "eu").await?;
        eventually(TIMEOUT, "doctor warns of the cost", || async {
            for _ in 0..5 {
                admin.write(KEY, "often").await?;
            }
            let report = hub.attempt(&["doctor"]).await?.output;
            ensure!(report.contains("local reads change so often"), "{report}");
            Ok(())
        })
        .await?;

        run(&["set", "local_reads.prefixes=meridian/v1/consul/"])
            .await?
            .expect_success()?;
        eventually(TIMEOUT, "Consul's ACLs are covered too", || async {
            let setting = hub.site_status().await?["local_reads"].to_string();
            ensure!(setting.contains("meridian/v1/catalog/acl/"), "{setting}");
            Ok(())
        })
        .await?;

        run(&["unset", "local_reads"]).await?.expect_success()?;
        eventually(TIMEOUT, "local reads are off", || async {
            ensure!(hub.site_status().await?["local_reads"].is_null());
            Ok(())
        })
        .await?;
        let written = admin.write(KEY, "last").await?;
        ensure!(node.connect()?.range(request::get(KEY)).await?.kvs[0].mod_revision == written);
        Ok(())
    })
    .await
}
