//! Synchronous mode: clients see only what a standby has stored.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::{FutureExt, future::join_all};
use meridian_etcd_api::etcdserverpb::{PutRequest, RangeRequest};
use meridian_tests::{
    client::Client,
    installation::{ASYNCHRONOUS, Installation, Plan, SYNCHRONOUS},
    request,
    wait::{TIMEOUT, eventually},
    watcher::{Watcher, compare, home_events},
};
use tokio::time::timeout;
use tonic::Code;

use crate::{load::PREFIX, permit};

const DURABILITY: &str = "meridian-durability";

/// How long a call must stay without a response to count as held back.
const HELD: Duration = Duration::from_millis(700);

async fn start(durability: &str) -> Result<Installation> {
    let mut sites = Installation::start(&Plan::two_sites()?.set(durability)).await?;
    // A home that waits for a standby could not let the first one join.
    for hub in &mut sites.hubs {
        hub.restart_with("move.on_standby_loss = 'wait'").await?;
    }
    sites.settle().await?;
    Ok(sites)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_gateway_shows_a_revision_before_a_standby_has_stored_it() -> Result<()> {
    let _permit = permit().await;
    let mut sites = start(SYNCHRONOUS).await?;
    let hubs = sites.hubs.iter().map(|site| site.endpoint());
    let urls: Vec<_> = hubs
        .chain(sites.gateways.iter().map(|node| node.endpoint()))
        .collect();
    let key = format!("{PREFIX}key");
    let home = Client::connect(&urls[0])?;
    sites.write_marker("us").await?;
    let lease = home.grant(600).await?;
    let stored = home.write(key.clone(), "stored").await?;
    let watchers: Vec<_> = urls
        .iter()
        .map(|url| Watcher::start(url, url, PREFIX, stored))
        .collect();
    for watcher in &watchers {
        watcher.wait_for(stored, TIMEOUT).await?;
    }

    // The standby's hub receives the deletion, but cannot store it.
    sites.cluster("eu").pause(0)?;
    let weak = home.with(DURABILITY, "home")?;
    let deleted = key.clone();
    let deletion = tokio::spawn(async move { weak.remove(deleted).await });
    sites.wait_for_revision(&["us"], stored + 1).await?;
    let checks = urls.iter().map(|url| {
        check_hidden(url, &key, lease, stored).map(move |result| result.context(url.clone()))
    });
    join_all(checks).await.into_iter().collect::<Result<()>>()?;
    ensure!(
        !deletion.is_finished() || deletion.await?.is_err(),
        "the deletion was acknowledged"
    );

    // A restarted hub loads its replica from etcd, which has the deletion.
    sites.site_mut("us").process.kill();
    sites.site_mut("us").process.launch()?;
    sites.site("us").wait_for_stage("leading").await?;
    let read = timeout(HELD, Client::connect(&urls[0])?.range(local_read(&key))).await;
    ensure!(
        !matches!(read, Ok(Ok(_))),
        "the restarted hub responded: {read:?}"
    );
    ensure!(
        watchers.iter().all(|watcher| watcher.revision() == stored),
        "a watch delivered the deletion"
    );

    // The standby confirms, although its mirror has to start while nothing is released.
    sites.site_mut("eu").process.kill();
    sites.cluster("eu").resume(0)?;
    sites.site_mut("eu").process.launch()?;
    sites.write_marker("us").await?;
    let home = Client::connect(&urls[0])?;
    let granted = home.grant(600).await?;
    home.revoke(lease).await?;
    let last = home.write(key, "last").await?;
    sites.site("us").process.freeze()?;

    let failover = ["failover", "--to", "eu", "--accept-loss", "any"];
    sites
        .site("eu")
        .run_move(&failover)
        .await?
        .expect_success()?;
    let eu = sites.site("eu").site_etcd()?;
    let kept = eu.range(request::get(format!("{PREFIX}key"))).await?;
    ensure!(
        kept.kvs.iter().any(|kv| kv.mod_revision == last),
        "the acknowledged revision {last} was lost: {kept:?}"
    );
    // The new home waits for a standby too.
    sites.site("us").process.thaw()?;
    // Without an arbiter, the former home executes writes until it learns of the failover, and would then need a rebuild.
    sites.site("us").wait_for_stage("following").await?;

    sites
        .write_marker("ap")
        .await
        .with_context(|| sites.log_tails())?;
    ensure!(
        has_lease(&eu, granted).await? && !has_lease(&eu, lease).await?,
        "a grant or revocation was lost"
    );
    let history = home_events(&eu, PREFIX, stored, last).await?;
    ensure!(history.len() == 3, "{history:?}");
    for watcher in watchers.into_iter().skip(1) {
        watcher.wait_for(last, TIMEOUT).await?;
        compare(&watcher.name.clone(), &watcher.stop().await?, &history)?;
    }
    Ok(())
}

/// Checks that no call reveals the deletion of `key`, which follows revision `stored`.
async fn check_hidden(url: &str, key: &str, lease: i64, stored: i64) -> Result<()> {
    let client = Client::connect(url)?;
    let get = || request::get(key.to_owned());
    let update = PutRequest {
        ignore_value: true,
        lease,
        ..request::put(key.to_owned(), "")
    };
    let calls = [
        (
            "a linearizable read",
            client.range(get()).map(Result::err).boxed(),
        ),
        (
            "a read of old history",
            client
                .range(RangeRequest {
                    revision: 2,
                    ..local_read(key)
                })
                .map(Result::err)
                .boxed(),
        ),
        (
            "a write that fails with \"key not found\"",
            client.put(update).map(Result::err).boxed(),
        ),
        (
            "a lease grant",
            client
                .lease_grant(request::lease(600))
                .map(Result::err)
                .boxed(),
        ),
    ];
    for (name, result) in
        join_all(calls.map(|(name, call)| timeout(HELD, call).map(move |result| (name, result))))
            .await
    {
        if let Ok(error) = result {
            ensure!(
                error
                    .as_ref()
                    .is_some_and(|error| error.code() == Code::Unavailable),
                "{name} ended with {error:?}"
            );
        }
    }
    let local = client.range(local_read(key)).await?;
    ensure!(
        local.count == 1 && local.header.unwrap_or_default().revision == stored,
        "{local:?}"
    );
    Ok(())
}

fn local_read(key: &str) -> RangeRequest {
    RangeRequest {
        serializable: true,
        ..request::get(key.to_owned())
    }
}

async fn has_lease(cluster: &Client, id: i64) -> Result<bool> {
    Ok(cluster
        .lease_leases(Default::default())
        .await?
        .leases
        .iter()
        .any(|lease| lease.id == id))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_write_waits_for_a_standby_on_request() -> Result<()> {
    let _permit = permit().await;
    let sites = start(ASYNCHRONOUS).await?;
    sites
        .wait_for_revision(&sites.sites(), sites.write_marker("ap").await?)
        .await?;
    sites.cluster("eu").pause(0)?;
    // Through a gateway, and through a standby's hub.
    let gateway = sites.gateways[2].connect()?.with(DURABILITY, "standby")?;
    let hub = sites.site("eu").connect()?.with(DURABILITY, "standby")?;
    for client in [&gateway, &hub] {
        let write = timeout(HELD, client.write("durable", "1")).await;
        ensure!(
            !matches!(write, Ok(Ok(_))),
            "acknowledged without a standby"
        );
    }
    sites
        .write_marker("ap")
        .await
        .context("other writes do not wait")?;
    let refused = gateway
        .compact_at(2)
        .await
        .err()
        .context("a compaction was confirmed")?;
    ensure!(refused.message().contains(DURABILITY), "{refused}");

    sites.cluster("eu").resume(0)?;
    let eu = sites.site("eu").site_etcd()?;
    let revision = eventually(TIMEOUT, "a durable write", || gateway.write("durable", "2")).await?;
    ensure!(eu.revision().await? >= revision);
    let lease = eventually(TIMEOUT, "a durable grant", || gateway.grant(600)).await?;
    ensure!(has_lease(&eu, lease).await?);
    Ok(())
}
