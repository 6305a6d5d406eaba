//! Regions behind hubs: what crosses the WAN, how fast a fault mends, what weather does, how a node joins,
//! who is let in, and what becomes of calls.
//!
//! Every test has a world of its own and the machine for itself: several at once on two cores would measure
//! each other.
#![allow(clippy::print_stdout, reason = "a test tells what it saw")]

mod bytes;
mod calls;
mod certificates;
mod hubs;
mod joining;
mod kernel_bytes;
mod moved;
mod recovery;
mod rights;
mod weather;

use std::time::Duration;

use anyhow::Result;
use meridian_tests::regions::{Watcher, PREFIX, Regions, Writers};
use tokio::sync::{Mutex, MutexGuard};

/// What has not happened by then does not happen.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The machine, for one test at a time.
pub(crate) async fn exclusive() -> MutexGuard<'static, ()> {
    static MACHINE: Mutex<()> = Mutex::const_new(());
    MACHINE.lock().await
}

/// A watcher on every node, from a first revision on that all will see.
pub(crate) async fn watch_all(regions: &Regions) -> Result<(Vec<Watcher>, i64)> {
    let from = write_marker(regions).await?;
    let followers = regions
        .nodes
        .iter()
        .map(|node| Watcher::start(&node.machine.name, &node.endpoint(), PREFIX, from));
    let followers: Vec<Watcher> = followers.collect();
    for follower in &followers {
        follower.wait_for(from, STALL_TIMEOUT).await?;
    }
    Ok((followers, from))
}

/// One more revision of the home.
pub(crate) async fn write_marker(regions: &Regions) -> Result<i64> {
    Writers::mark(&regions.cluster.endpoints()).await
}

/// Every watcher saw all, once and in order, and every replica is the home's.
pub(crate) async fn verify_watchers(regions: &Regions, followers: Vec<Watcher>, from: i64) -> Result<usize> {
    use meridian_tests::regions::{compare, compare_replicas, home_events};
    let until = write_marker(regions).await?;
    for follower in &followers {
        follower.wait_for(until, STALL_TIMEOUT).await?;
    }
    let expected = home_events(&regions.home()?, PREFIX, from, until).await?;
    for follower in followers {
        let name = follower.name.clone();
        compare(&name, &follower.stop().await?, &expected)?;
    }
    compare_replicas(regions, STALL_TIMEOUT).await?;
    Ok(expected.len())
}
