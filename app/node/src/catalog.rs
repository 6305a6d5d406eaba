//! Starts the service catalog, and connects it to the node's links.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::stream::{self, BoxStream, StreamExt};
use meridian_catalog::{
    CatalogHandle, CatalogSetup, Neighbour,
    rtt::{NoRttSource, RttSource, RttTarget},
};
use meridian_engine::Engine;
use meridian_link::NodeName;
use meridian_relay::NeighbourChannel;
use meridian_runtime::TaskGroup;
use meridian_site::Links;
use tokio::sync::mpsc;

use crate::{NodeSpec, Upstream, protocols::stored_logins};

pub(crate) fn start(
    mut setup: CatalogSetup,
    spec: &NodeSpec,
    engine: &Arc<Engine>,
    upstream: &Upstream,
    tasks: &TaskGroup,
) -> CatalogHandle {
    let checks = &mut setup.config.checks;
    checks.protected.extend(protected_addresses(spec));
    let rtt: Arc<dyn RttSource> = match upstream.links.clone() {
        Some(links) => Arc::new(LinkRtt(links)),
        None => Arc::new(NoRttSource),
    };
    let neighbours = upstream.take_neighbour_channels().map(neighbours);
    let catalog = meridian_catalog::start(setup, engine, rtt, neighbours, tasks);
    let recording = stored_logins::record_settings(catalog.store.clone());
    catalog.tasks.spawn_until_stopped("acl", recording);
    catalog
}

fn neighbours(mut channels: mpsc::Receiver<NeighbourChannel>) -> BoxStream<'static, Neighbour> {
    let convert = |NeighbourChannel {
                       name,
                       outgoing,
                       incoming,
                   }| Neighbour {
        name,
        outgoing,
        incoming,
    };
    stream::poll_fn(move |cx| channels.poll_recv(cx))
        .map(convert)
        .boxed()
}

/// The configured etcd clusters and link ports, which health checks may not connect to.
fn protected_addresses(spec: &NodeSpec) -> Vec<String> {
    let clusters = [
        spec.conf.home.as_ref(),
        spec.conf.mirror.as_ref().map(|mirror| &mirror.standby),
        spec.layout.site().and_then(|site| site.arbiter_cluster()),
    ];
    let endpoints = clusters.into_iter().flatten().flat_map(|cluster| {
        let peers = cluster.peers.iter().flat_map(|peers| &peers.endpoints);
        cluster.endpoints.iter().chain(peers)
    });
    let links = [spec.hub_address(), spec.relay_address()];
    endpoints
        .map(ToString::to_string)
        .chain(links.iter().flatten().map(ToString::to_string))
        .collect()
}

/// Gives the catalog the round-trip times that the links measure.
struct LinkRtt(Links);

impl RttSource for LinkRtt {
    fn address(&self) -> Option<String> {
        Some(self.0.node().rtt_address().to_owned())
    }

    fn set_targets(&self, targets: &[RttTarget]) {
        let targets = targets.iter().map(|target| {
            let name = NodeName {
                region: target.region.clone(),
                name: target.name.clone(),
            };
            (name, target.address.clone())
        });
        self.0.node().rtt_monitor().set_targets(targets.collect());
    }

    fn measured(&self) -> BTreeMap<Arc<str>, Duration> {
        let mut measured = BTreeMap::new();
        let mut add = |region: &str, rtt: Duration| {
            let least: &mut Duration = measured.entry(Arc::from(region)).or_insert(rtt);
            *least = rtt.min(*least);
        };
        for peer in self.0.status().wan_peers() {
            let region = peer.peer.split('/').next().unwrap_or_default();
            if let Ok(rtt) = Duration::try_from_secs_f64(peer.rtt_ms / 1e3) {
                add(region, rtt);
            }
        }
        for (name, rtt) in self.0.node().rtt_monitor().measured() {
            add(&name.region, rtt);
        }
        measured
    }
}

#[cfg(test)]
mod tests {
    use meridian_installation::{Layout, LinkLayout, SiteLayout};

    use super::*;

    #[test]
    fn checks_cannot_reach_any_etcd_in_the_configuration() {
        let parse = |tables: &str| {
            let text = format!("node = {{ name = 'hub', region = 'us' }}\n{tables}\n[gateway]");
            meridian_conf::parse(&text, "test".as_ref(), Default::default()).unwrap()
        };
        let arbiter = "home.endpoints = ['http://10.0.2.1:2379', 'http://10.0.2.2:2379']";
        let others = "home.endpoints = ['http://10.0.0.1:2379']
            mirror.name = 'standby'
            mirror.standby.endpoints = ['http://10.0.3.1:2379']
            mirror.standby.peers.endpoints = ['http://10.0.3.1:2380']";
        let listen = "127.0.0.1:7379".parse().unwrap();
        let site = SiteLayout {
            links: LinkLayout {
                router: Default::default(),
                ca: "ca".into(),
                identity: meridian_runtime::tls::Identity {
                    cert: "cert".into(),
                    key: "key".into(),
                },
                members: None,
                listen,
                advertise: String::new(),
                hubs: BTreeMap::new(),
            },
            listen,
            first_home: "us".into(),
            state_dir: "site".into(),
            member: None,
            arbiter: parse(arbiter).home.map(|members| {
                meridian_installation::ArbiterLayout::Cluster {
                    members: Box::new(members),
                    generation: 0,
                }
            }),
            recovery: None,
        };
        let protected = protected_addresses(&NodeSpec {
            conf: parse(others),
            layout: Layout::Site(Box::new(site)),
        });
        let parts = arbiter.split('\'').chain(others.split('\''));
        for url in parts.filter(|part| part.starts_with("http://")) {
            assert!(protected.contains(&url.to_owned()), "{url}: {protected:?}");
        }
    }
}
