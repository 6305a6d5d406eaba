//! How far other regions are, taken from a node's links, as a Consul door wants to know it.
//!
//! A node behind a hub measures the hub on their link and other regions' nodes on links of their own; a hub
//! measures the regions on the links that they have to it. It decides no order.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use meridian_delegate::{LinkStatus, Node, NodeName};
use meridian_gateway_consul::rtt::{NoRttSource, RttSource, RttTarget};

use super::Upstream;

impl Upstream {
    /// What measures the way to other regions.
    pub(crate) fn rtt(&self) -> Arc<dyn RttSource> {
        match self {
            Self::Direct(_) => Arc::new(NoRttSource),
            Self::Hub(..) | Self::Linked(_) | Self::Site(_) => Arc::new(LinkRanging(self.clone())),
        }
    }
}

struct LinkRanging(Upstream);

impl LinkRanging {
    fn node(&self) -> Option<&Node> {
        match &self.0 {
            Upstream::Linked(node) => Some(node),
            Upstream::Site(site) => Some(&site.node),
            Upstream::Direct(_) | Upstream::Hub(..) => None,
        }
    }
}

impl RttSource for LinkRanging {
    fn address(&self) -> Option<String> {
        match &self.0 {
            Upstream::Linked(node) => Some(node.rtt_address().to_owned()),
            Upstream::Site(site) => Some(site.node.rtt_address().to_owned()),
            // Whoever is not of a hub's region is linked to it anyway.
            Upstream::Direct(_) | Upstream::Hub(..) => None,
        }
    }

    fn set_targets(&self, stations: &[RttTarget]) {
        let Some(node) = self.node() else {
            return;
        };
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
        for peer in self.0.status().iter().flat_map(LinkStatus::wan_peers) {
            let region = peer.peer.split('/').next().unwrap_or_default();
            if let Ok(rtt) = Duration::try_from_secs_f64(peer.rtt_ms / 1e3) {
                add(region, rtt);
            }
        }
        if let Some(node) = self.node() {
            for (name, rtt) in node.rtt_monitor().measured() {
                add(&name.region, rtt);
            }
        }
        measured
    }
}
