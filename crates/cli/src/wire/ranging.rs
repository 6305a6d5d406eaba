//! How far other regions are, taken from a node's links, as a Consul door wants to know it.
//!
//! A node behind a hub measures the hub on their link and other regions' nodes on links of their own; a hub
//! measures the regions on the links that they have to it. It decides no order.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use meridian_delegate::NodeName;
use meridian_gateway_consul::rtt::{RttSource, RttTarget};

use super::way::Links;

/// Gives the Consul frontend the round-trip times that the links measure.
pub(super) struct LinkRtt(pub(super) Arc<dyn Links>);

impl RttSource for LinkRtt {
    /// A hub needs no address, because all other regions have a link to it.
    fn address(&self) -> Option<String> {
        Some(self.0.node()?.rtt_address().to_owned())
    }

    fn set_targets(&self, stations: &[RttTarget]) {
        let Some(node) = self.0.node() else { return };
        let targets = stations.iter().map(|station| {
            let name = NodeName {
                region: station.region.clone(),
                name: station.name.clone(),
            };
            (name, station.address.clone())
        });
        node.rtt_monitor().set_targets(targets.collect());
    }

    fn measured(&self) -> BTreeMap<Arc<str>, Duration> {
        let mut measured = BTreeMap::new();
        let mut add = |region: &str, rtt: Duration| {
            let least: &mut Duration = measured.entry(Arc::from(region)).or_insert(rtt);
            *least = rtt.min(*least);
        };
        for peer in self.0.link_status().wan_peers() {
            let region = peer.peer.split('/').next().unwrap_or_default();
            if let Ok(rtt) = Duration::try_from_secs_f64(peer.rtt_ms / 1e3) {
                add(region, rtt);
            }
        }
        if let Some(node) = self.0.node() {
            for (name, rtt) in node.rtt_monitor().measured() {
                add(&name.region, rtt);
            }
        }
        measured
    }
}
