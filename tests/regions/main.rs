//! Real hubs and gateways over an emulated WAN: traffic, recovery, snapshots, certificates and calls.
#![allow(clippy::print_stdout, reason = "tests print their measurements")]

mod bytes;
mod calls;
mod certificates;
mod joining;
mod neighbours;
mod packet_loss;
mod recovery;
mod rights;

use std::time::Duration;

use anyhow::Result;
use meridian_tests::{
    installation::{Installation, compare_replicas},
    watcher::{Watcher, compare, home_events},
    writers::{PREFIX, Writers},
};

pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts a watcher on every node. Returns them with their start revision.
pub(crate) async fn watch_all(regions: &Installation) -> Result<(Vec<Watcher>, i64)> {
    let from = write_marker(regions).await?;
    let watchers = regions
        .gateways
        .iter()
        .map(|node| Watcher::start(&node.process.name, &node.endpoint(), PREFIX, from));
    let watchers: Vec<Watcher> = watchers.collect();
    for watcher in &watchers {
        watcher.wait_for(from, STALL_TIMEOUT).await?;
    }
    Ok((watchers, from))
}

/// Writes to the home and returns the new revision.
pub(crate) async fn write_marker(regions: &Installation) -> Result<i64> {
    Writers::write_marker(&regions.clusters[0].endpoints()).await
}

/// Checks that every watcher saw each event once and in order, and that every replica matches the home.
pub(crate) async fn verify_watchers(
    regions: &Installation,
    watchers: Vec<Watcher>,
    from: i64,
) -> Result<usize> {
    let until = write_marker(regions).await?;
    for watcher in &watchers {
        watcher.wait_for(until, STALL_TIMEOUT).await?;
    }
    let expected = home_events(&regions.home()?, PREFIX, from, until).await?;
    for watcher in watchers {
        let name = watcher.name.clone();
        compare(&name, &watcher.stop().await?, &expected)?;
    }
    compare_replicas(regions, STALL_TIMEOUT).await?;
    Ok(expected.len())
}
