//! The regions: in which order they are looked at, and how fresh what is known of them is.
//!
//! Owns the choice between measurements that jitter ([`Order`]), the record that each region tells its
//! distances in, the task that measures and tells for a region, and what a gateway knows of all regions
//! ([`Regions`]). What measures is plugged in from outside ([`RttSource`]).

mod order;
mod record;
mod regions;
mod tell;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

pub use order::Order;
pub use regions::{Regions, RegionsConfig};
pub(crate) use tell::{follow, report};

/// Another region's gateway, to which the way is to be measured.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RttTarget {
    /// Its region.
    pub region: String,
    /// Its name.
    pub name: String,
    /// Where it can be measured (host:port).
    pub address: String,
}

/// Measures round trips to other regions: links, as a rule.
pub trait RttSource: Send + Sync + 'static {
    /// Where others can measure the way to here (host:port); none if they cannot.
    fn address(&self) -> Option<String>;

    /// Measures the way to these from now on.
    fn set_targets(&self, targets: &[RttTarget]);

    /// What was measured lately, by region.
    fn measured(&self) -> BTreeMap<Arc<str>, Duration>;
}

/// Measures nothing: for a gateway without links, whose regions are in the order of their names.
pub struct NoRttSource;

impl RttSource for NoRttSource {
    fn address(&self) -> Option<String> {
        None
    }

    fn set_targets(&self, _targets: &[RttTarget]) {}

    fn measured(&self) -> BTreeMap<Arc<str>, Duration> {
        BTreeMap::new()
    }
}
