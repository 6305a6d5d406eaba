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
mod bucket;
mod certificate_users;
mod failover;
mod hostile;
mod hubs;
mod kubernetes;
mod leases;
mod local_reads;
mod logs;
mod machines;
mod managed;
mod monitoring;
mod overview;
mod restore;
mod safety;
mod secrets;
mod slow_disks;
mod switchover;
mod synchronous;
mod upgrade;
mod users;

use anyhow::Result;
use meridian_tests::{
    contents::{Fields, assert_equal, contents},
    installation::{Installation, Plan, Roles, TOLERANT},
    load::{self, PREFIX},
    watcher::Watcher,
};
use tokio::sync::{Semaphore, SemaphorePermit};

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
    sites.start_watchers(PREFIX, from)
}
