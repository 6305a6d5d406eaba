//! The routes between simulated machines: each machine's TCP port and list of peers, and the load balancers and the witness.
//!
//! With these, a test can connect the regions only through one load balancer per site. The witness, a machine without a site, then
//! also passes connections on.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use meridian_link::{
    NodeName,
    route::{Peer, PeerKind, Router, Routes, Service, Signer, open_port},
    simulation::{add_balancer, is_tcp},
};
use meridian_runtime::{TaskGroup, simulation::Process};

use super::{
    network::{address, region_of},
    node::HUB_PORT,
    world::{ARBITER, REGIONS, World},
};

const BALANCER_MACHINE: u8 = 200;
const WITNESS_MACHINE: u8 = 201;

/// Signs with the machine's name. No simulated machine forges a signature.
struct NameSigner(String);

impl Signer for NameSigner {
    fn sign(&self, _: &[u8]) -> String {
        self.0.clone()
    }

    fn verify(&self, key: &[u8], _: &[u8], signature: &str) -> bool {
        key == signature.as_bytes()
    }
}

pub(super) fn balancer(region: usize) -> SocketAddr {
    SocketAddr::new(address(region, BALANCER_MACHINE), HUB_PORT)
}

/// Whether a packet passes if the regions are connected only through their load balancers.
pub(super) fn passes_firewall(from: SocketAddr, to: SocketAddr) -> bool {
    let is_balancer = |end| end == balancer(region_of(end));
    region_of(from) == region_of(to) || is_tcp(from, to) && (is_balancer(from) || is_balancer(to))
}

impl World {
    /// Starts a load balancer for each site, and a witness behind a load balancer of its own.
    pub(super) fn start_balancers(&self) {
        let port = |ip| SocketAddr::new(ip, HUB_PORT);
        for site in 0..self.setup.sites {
            add_balancer(
                balancer(site),
                self.hubs_of(site).map(|hub| port(hub.ip)).collect(),
            );
        }
        let ip = address(ARBITER, WITNESS_MACHINE);
        add_balancer(balancer(ARBITER), vec![port(ip)]);
        Process::new("witness".into(), ip)
            .enter(|| self.open_router(ip, &TaskGroup::root("witness")));
    }

    /// Opens the TCP port of the machine at `ip`.
    pub(super) fn open_router(&self, ip: IpAddr, tasks: &TaskGroup) -> Arc<Router> {
        let mut others = self.peers();
        let index = others.iter().position(|peer| peer.host == ip.to_string());
        let me = others.remove(index.unwrap());
        let service = match me.kind {
            PeerKind::Hub | PeerKind::Witness => Service::Hub,
            PeerKind::Gateway => Service::Relay,
        };
        let router = Arc::<Router>::default();
        router.set_routes(Routes {
            signer: Arc::new(NameSigner(me.name.to_string())),
            me,
            listen: ip,
            others,
            tokens: Vec::new(),
        });
        open_port(
            &router,
            SocketAddr::new(ip, HUB_PORT + service.offset()),
            tasks,
        )
        .unwrap();
        router
    }

    fn peers(&self) -> Vec<Peer> {
        let has_balancers = self.setup.has_balancers;
        let peer = |name: NodeName, kind, region, ip: IpAddr| Peer {
            key: name.to_string().into_bytes(),
            name,
            kind,
            host: ip.to_string(),
            placeholder: None,
            port: HUB_PORT,
            site_address: if has_balancers && kind != PeerKind::Gateway {
                Some(balancer(region).to_string())
            } else {
                None
            },
            is_active: true,
        };
        let mut peers = Vec::new();
        for node in &self.nodes {
            let kind = if node.is_hub {
                PeerKind::Hub
            } else {
                PeerKind::Gateway
            };
            peers.push(peer(node.name.clone(), kind, node.region, node.ip));
        }
        if has_balancers {
            let name = NodeName {
                region: REGIONS[ARBITER].to_owned(),
                name: "witness".to_owned(),
            };
            peers.push(peer(
                name,
                PeerKind::Witness,
                ARBITER,
                address(ARBITER, WITNESS_MACHINE),
            ));
        }
        peers
    }
}
