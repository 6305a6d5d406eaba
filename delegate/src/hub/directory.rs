//! The client URLs of the gateways that are linked to a hub, for etcd's member list.

use std::collections::BTreeMap;

use tokio::sync::watch;

use crate::{NodeName, link::wire::GatewayAddress, machine::assign::LinkId};

// With these bounds a region's list fits into one control message (256 KiB).
const GATEWAYS_MAX: usize = 128;
const URLS_MAX: usize = 4;
const URL_BYTES_MAX: usize = 300;

/// Each gateway's URLs, and the link that advertised them (`None` for the hub's own gateway).
type Entries = BTreeMap<NodeName, (Option<LinkId>, Vec<String>)>;

#[derive(Default)]
pub(super) struct GatewayDirectory(watch::Sender<Entries>);

impl GatewayDirectory {
    pub(super) fn insert(&self, node: &NodeName, link: Option<LinkId>, urls: &[String]) {
        let urls = urls.iter().filter(|url| url.len() <= URL_BYTES_MAX);
        let urls = urls.take(URLS_MAX).cloned().collect();
        self.0.send_modify(|entries| {
            entries.insert(node.clone(), (link, urls));
        });
    }

    /// Removes a gateway, unless it has advertised itself over a newer link.
    pub(super) fn remove(&self, node: &NodeName, link: LinkId) {
        self.0.send_if_modified(|entries| {
            entries
                .get(node)
                .is_some_and(|(known, _)| *known == Some(link))
                && entries.remove(node).is_some()
        });
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<Entries> {
        self.0.subscribe()
    }

    pub(super) fn of_region(&self, region: &str) -> Vec<GatewayAddress> {
        let entries = self.0.borrow();
        entries
            .iter()
            .filter(|(node, _)| node.region == region)
            .take(GATEWAYS_MAX)
            .map(|(node, (_, urls))| GatewayAddress {
                name: node.name.clone(),
                urls: urls.clone(),
            })
            .collect()
    }
}
