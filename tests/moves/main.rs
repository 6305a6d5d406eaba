//! Moves the home between real sites, with writers and watchers at every gateway.
//!
//! In a switchover no client may see an error, a gap or a duplicate. A failover must report every revision
//! that it loses.
//!
//! `MERIDIAN_MOVES` sets the number of switchovers, `MERIDIAN_SEED` their targets, and `MERIDIAN_RTT_MS` the
//! distance between regions. `MERIDIAN_USERS=1` enables authentication.
#![allow(clippy::print_stdout, reason = "tests print what they observe")]

mod arbiter;
mod archive;
mod campaign;
mod certificate_users;
mod failover;
mod failures;
mod hostile;
mod hubs;
mod kubernetes;
mod leases;
mod load;
mod local_reads;
mod machines;
mod managed;
mod monitoring;
mod overview;
mod restore;
mod safety;
mod switchover;
mod synchronous;
mod upgrade;
mod users;

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use meridian_tests::{
    client::Client,
    installation::{Installation, Plan, Roles, TOLERANT},
    request,
    watcher::Watcher,
};
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::load::PREFIX;

/// Limits how many tests run at once: each has about ten processes.
///
/// This works under `cargo test`. `.config/nextest.toml` has the same limits for cargo-nextest.
const PARALLEL_TESTS: u32 = 2;
static PERMITS: Semaphore = Semaphore::const_new(PARALLEL_TESTS as usize);

pub(crate) async fn permit() -> SemaphorePermit<'static> {
    PERMITS.acquire().await.expect("it is never closed")
}

/// Runs a test alone. Name the test in `.config/nextest.toml` too.
pub(crate) async fn all_permits() -> SemaphorePermit<'static> {
    let permits = PERMITS.acquire_many(PARALLEL_TESTS).await;
    permits.expect("it is never closed")
}

/// Runs a test that injects no faults, with timeouts that a slow machine does not reach.
pub(crate) async fn without_faults(
    plan: Plan,
    test: impl AsyncFn(&Installation) -> Result<()>,
) -> Result<()> {
    let patient = plan
        .set(TOLERANT)
        .set("move = { home_lease = '20s', standby_timeout = '20s' }");
    let sites = Installation::start(&patient).await?;
    sites.explain(test(&sites).await)
}

/// Runs `test` on sites that have settled.
pub(crate) async fn with_roles(
    plan: Plan,
    test: impl AsyncFnOnce(&mut Installation, Roles) -> Result<()>,
) -> Result<()> {
    let _permit = permit().await;
    let mut sites = Installation::start(&plan).await?;
    let roles = sites.settle().await?;
    let result = test(&mut sites, roles).await;
    sites.explain(result)
}

/// Starts a watcher of the writers' keys at each gateway.
pub(crate) fn start_watchers(sites: &Installation, from: i64) -> Vec<Watcher> {
    let nodes = sites.gateways.iter();
    nodes
        .map(|node| Watcher::start(&node.process.name, &node.endpoint(), PREFIX, from))
        .collect()
}

/// A key's value, create and mod revision, version and lease.
pub(crate) type Fields = (Vec<u8>, i64, i64, i64, i64);

/// Returns all keys except the mirrors' own.
pub(crate) async fn contents(client: &Client, revision: i64) -> Result<BTreeMap<Vec<u8>, Fields>> {
    let mut all = request::list(&"".into());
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

pub(crate) async fn assert_equal(one: &Client, other: &Client, revision: i64) -> Result<()> {
    let one = contents(one, revision).await?;
    let other = contents(other, revision).await?;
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
