//! The services, nodes and health checks of all regions, and the prepared queries that select among them.
//!
//! The records are ordinary etcd keys. This crate has no listener: a frontend
//! translates its protocol into calls of a [`store::Store`]. From the bottom up, the layers are:
//!
//! 1. Data: [`keys`], [`model`], [`query`] and `stamp` define what is stored, and [`format`](mod@format) its version.
//! 2. State: [`catalog`] indexes the replica and the region's pending changes. [`store`] enforces read levels, and
//!    commits each [`draft`] as pending changes, or as one transaction at the home.
//! 3. Background tasks, which [`start`] runs: `regional`, [`nodes`], [`owners`], [`checks`] and [`rtt`].

pub mod access;
pub mod catalog;
pub mod checks;
mod config;
pub mod draft;
pub mod duration;
pub mod error;
pub mod format;
pub mod isolation;
pub mod keys;
pub mod lookup;
pub mod metrics;
pub mod model;
pub mod nodes;
pub mod owners;
pub mod permissions;
mod presence;
pub mod query;
pub mod regex;
mod regional;
pub mod regions;
pub mod registration;
pub mod rtt;
pub mod stamp;
pub mod store;
mod string_map;
#[cfg(any(test, all(feature = "testing", debug_assertions)))]
pub mod testing;

use std::sync::Arc;

pub use self::metrics::METRICS;
pub use config::{CatalogConfig, CheckRules};
use futures_util::{StreamExt, stream::BoxStream};
use meridian_engine::Engine;
use meridian_runtime::TaskGroup;
pub use presence::Gateways;
pub use regional::Neighbour;

use crate::{
    catalog::Catalog,
    checks::Checks,
    owners::Owners,
    regions::{Regions, RegionsConfig},
    rtt::RttSource,
    store::Store,
};

/// A catalog that has not started.
pub struct CatalogSetup {
    /// The index. The engine must have it as derived state.
    pub catalog: Arc<Catalog>,
    /// When a region is stale, and what follows from that.
    pub regions: RegionsConfig,
    /// The other settings.
    pub config: CatalogConfig,
}

/// A node's catalog, which all its frontends share.
#[derive(Clone)]
pub struct CatalogHandle {
    /// Reads and writes the records.
    pub store: Arc<Store>,
    /// The health checks that this gateway runs.
    pub checks: Arc<Checks>,
    /// The instances that end with their clients.
    pub owners: Arc<Owners>,
    /// The background tasks. They finish their work once [`Store::draining`] is cancelled.
    pub tasks: TaskGroup,
}

/// Starts the background tasks. `neighbours` yields each new channel to another gateway of the region, and is `None`
/// for a gateway without links.
pub fn start(
    CatalogSetup {
        catalog,
        regions,
        config,
    }: CatalogSetup,
    engine: &Arc<Engine>,
    rtt: Arc<dyn RttSource>,
    neighbours: Option<BoxStream<'static, Neighbour>>,
    parent: &TaskGroup,
) -> CatalogHandle {
    let tasks = parent.child("catalog");
    let weak = Arc::downgrade(engine);
    let staleness = move || weak.upgrade()?.staleness();
    let store = Store::new(
        Arc::clone(engine),
        catalog,
        Regions::new(regions, &engine.region().to_lowercase(), staleness),
        config,
        neighbours.is_some(),
        &tasks,
    );
    let checks = Arc::new(Checks::new(Arc::clone(&store)));
    if let Some(neighbours) = neighbours {
        let store = Arc::clone(&store);
        let exchange = move |neighbour| regional::exchange(Arc::clone(&store), neighbour);
        tasks.spawn_until_stopped("neighbours", neighbours.for_each_concurrent(None, exchange));
    }
    tasks.spawn_until_stopped("index", Arc::clone(&store.catalog).work_off_backlog());
    tasks.spawn_until_stopped("migration", format::migration::run(Arc::clone(&store)));
    tasks.spawn_until_stopped("outages", regional::monitor(Arc::clone(&store)));
    tasks.spawn_until_stopped("changes", regional::write_to_home(Arc::clone(&store)));
    tasks.spawn_until_stopped("regions", rtt::follow(Arc::clone(&store)));
    tasks.spawn("rtt", rtt::report(Arc::clone(&store), rtt));
    tasks.spawn("announce", nodes::announce(Arc::clone(&store)));
    tasks.spawn("nodes", nodes::monitor(Arc::clone(&store)));
    tasks.spawn(
        "checks",
        checks::run(Arc::clone(&checks), tasks.child("probes")),
    );
    tasks.spawn("results", checks::write_results(Arc::clone(&checks)));
    let owners = Arc::new(Owners::new(Arc::clone(&store)));
    tasks.spawn("owners", Arc::clone(&owners).run());
    CatalogHandle {
        store,
        checks,
        owners,
        tasks,
    }
}
