//! Goal: the home goes from region to region and no client of a gateway meets an error, a gap or a duplicate;
//! when it is lost, each lost revision is told, and nothing else is lost.
//!
//! Method: three sites with an etcd cluster each, three gateways, writers and watchers at each, and the
//! command as an operator gives it. What clients were told is compared with what the clusters hold.
//!
//! `MERIDIAN_MOVES` sets how many switchovers follow one another; `MERIDIAN_SEED` where they go,
//! `MERIDIAN_RTT_MS` how far apart the regions are, `MERIDIAN_USERS=1` that the clusters have authentication enabled;
//! `cargo xtask moves` is for long runs.
#![allow(clippy::print_stdout, reason = "a test tells what it saw")]

mod campaign;
mod failover;
mod failures;
mod held;
mod hostile;
mod load;
mod safety;
mod switchover;
mod users;

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use meridian_tests::{
    ask,
    client::Client,
    regions::Watcher,
    sites::{Access, Sites, SitesPlan},
};

use crate::load::PREFIX;

/// One test at a time: each has three clusters and six processes.
pub(crate) async fn permit() -> tokio::sync::MutexGuard<'static, ()> {
    static MACHINE: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    MACHINE.lock().await
}

/// Runs of a test without faults, of which all but the last may be spoiled by a machine that stands still.
const RUNS: usize = 3;

/// A `test` of sites that nobody hurts; a run that fails after a node has lost a hub tells nothing and is made again.
///
/// What the sites are told lets a switchover last as long as a busy machine needs.
pub(crate) async fn without_faults(test: impl AsyncFn(&Sites) -> Result<()>) -> Result<()> {
    run_without_faults(SitesPlan::new(1), test).await
}

/// The same of sites whose clusters have authentication enabled.
pub(crate) async fn without_faults_with_auth(test: impl AsyncFn(&Sites) -> Result<()>) -> Result<()> {
    let plan = SitesPlan {
        access: Access::Users,
        ..SitesPlan::new(1)
    };
    run_without_faults(plan, test).await
}

async fn run_without_faults(plan: SitesPlan, test: impl AsyncFn(&Sites) -> Result<()>) -> Result<()> {
    let plan = SitesPlan {
        move_lines: "max_pause = \"15s\"\nlease_hold = \"10m\"".to_owned(),
        ..plan
    };
    for _ in 1..RUNS {
        let sites = Sites::start(&plan).await?;
        match test(&sites).await {
            Err(error) if sites.has_lost_a_hub() => {
                println!("void, for a hub was silent: {error:#}");
            }
            result => return result,
        }
    }
    test(&Sites::start(&plan).await?).await
}

/// A watcher of what writers write, at each gateway.
pub(crate) fn start_watchers(world: &Sites, from: i64) -> Vec<Watcher> {
    let nodes = world.nodes.iter();
    nodes
        .map(|node| Watcher::start(&node.machine.name, &node.endpoint(), PREFIX, from))
        .collect()
}

/// A key's value, create and mod revision, version and lease.
pub(crate) type Fields = (Vec<u8>, i64, i64, i64, i64);

/// Everything a cluster holds but what mirrors keep for themselves.
pub(crate) async fn contents(client: &Client, revision: i64) -> Result<BTreeMap<Vec<u8>, Fields>> {
    let mut all = ask::list(&"".into());
    (all.key, all.range_end) = (vec![0].into(), vec![0].into());
    all.revision = revision;
    let response = client.range(all).await.context("read everything")?;
    let own = |key: &[u8]| key.starts_with(b"meridian/v1/mirror/");
    let kvs = response.kvs.into_iter().filter(|kv| !own(&kv.key));
    Ok(kvs
        .map(|kv| {
            let fields = (
                kv.value.to_vec(),
                kv.create_revision,
                kv.mod_revision,
                kv.version,
                kv.lease,
            );
            (kv.key.to_vec(), fields)
        })
        .collect())
}

/// Two clusters hold the same at `revision`.
pub(crate) async fn assert_equal(one: &Client, other: &Client, revision: i64) -> Result<()> {
    let (one, other) = (
        contents(one, revision).await?,
        contents(other, revision).await?,
    );
    for (key, fields) in &one {
        let name = String::from_utf8_lossy(key);
        ensure!(
            other.get(key) == Some(fields),
            "{name}: {fields:?} here, {:?} there",
            other.get(key)
        );
    }
    ensure!(
        one.len() == other.len(),
        "{} and {}",
        one.len(),
        other.len()
    );
    Ok(())
}
