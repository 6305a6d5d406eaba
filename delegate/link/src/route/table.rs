//! Where each machine is, and who carries what for whom. It does no I/O.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc};

use aws_lc_rs::digest::{SHA256, digest};
use meridian_runtime::dns;

use super::header::{Header, Service};
use crate::name::NodeName;

/// Limits the work of one attempt to connect. The next one draws other detours.
const DETOURS_MAX: usize = 4;

/// The [`Header::hops`] that asks for a detour.
pub(super) const DETOUR_HOPS: u32 = 2;

/// What a machine runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PeerKind {
    /// A machine of a site.
    Hub,
    /// Only a member of the arbiter.
    Witness,
    /// Only its own region can reach it.
    Gateway,
}

/// A machine of the installation.
#[derive(Clone, Debug)]
pub struct Peer {
    /// Its region and name.
    pub name: NodeName,
    /// What it runs.
    pub kind: PeerKind,
    /// Its DNS name or IP address in its region.
    pub host: String,
    /// An address that stands for `host` in the peer URLs of the arbiter. Nobody dials it.
    pub placeholder: Option<IpAddr>,
    /// Its first port. See [`Service::offset`].
    pub port: u16,
    /// The `HOST:PORT` for other regions, unless they use `host`.
    pub site_address: Option<String>,
    /// Its public key, for [`Signer::verify`].
    pub key: Vec<u8>,
    /// Whether it has started and has not left. Only then is it asked to carry connections.
    pub is_active: bool,
}

/// Signs with this machine's key, and checks the signatures of others.
pub trait Signer: Send + Sync {
    /// Returns the signature of `message`.
    fn sign(&self, message: &[u8]) -> String;
    /// Whether the holder of `key` has signed `message`.
    fn verify(&self, key: &[u8], message: &[u8], signature: &str) -> bool;
}

/// The installation, as one machine sees it.
pub struct Routes {
    /// This machine.
    pub me: Peer,
    /// The address on which it listens.
    pub listen: IpAddr,
    /// All other machines. Of several with the same name or address, the first counts.
    pub others: Vec<Peer>,
    /// Its key.
    pub signer: Arc<dyn Signer>,
    /// The SHA-256 hashes of the valid tokens' tickets. See [`Router::set_ticket`](super::Router::set_ticket).
    pub tokens: Vec<Vec<u8>>,
}

impl Peer {
    /// The `HOST:PORT` of its TCP port, in its region.
    pub(super) fn address(&self) -> String {
        self.address_of(match self.kind {
            PeerKind::Hub | PeerKind::Witness => Service::Hub,
            PeerKind::Gateway => Service::Relay,
        })
    }

    pub(super) fn address_of(&self, service: Service) -> String {
        let port = self.port.saturating_add(service.offset());
        if self.host.contains(':') {
            format!("[{}]:{port}", self.host)
        } else {
            format!("{}:{port}", self.host)
        }
    }

    pub(super) fn has_host(&self, host: &str) -> bool {
        // An IPv6 address has several spellings.
        let is_same = |own| host.parse::<IpAddr>() == Ok(own);
        self.host == host || host.contains(':') && self.host.parse().is_ok_and(is_same)
    }

    /// The name of whoever may receive a connection to this machine. A load balancer picks any machine of a site.
    pub(super) fn receiver(&self) -> String {
        match self.kind {
            PeerKind::Hub => self.name.region.clone(),
            PeerKind::Witness | PeerKind::Gateway => self.name.to_string(),
        }
    }

    pub(super) fn shares_site_with(&self, other: &Self) -> bool {
        self.is_near(other) && self.kind == PeerKind::Hub && other.kind == PeerKind::Hub
    }

    fn is_near(&self, other: &Self) -> bool {
        self.name.region == other.name.region
    }
}

impl Routes {
    fn all(&self) -> impl Iterator<Item = &Peer> {
        std::iter::once(&self.me).chain(&self.others)
    }

    pub(super) fn named(&self, name: &NodeName) -> Option<&Peer> {
        self.all().find(|peer| peer.name == *name)
    }

    /// Returns the machine whose `service` has `address`.
    pub(super) fn find(&self, address: &str, service: Service) -> Option<&Peer> {
        let (host, port) = dns::split(address)?;
        let first_port = port.checked_sub(service.offset())?;
        // The private addresses of gateways repeat between regions.
        let offers = |peer: &Peer| {
            peer.kind != PeerKind::Gateway || service == Service::Relay && peer.is_near(&self.me)
        };
        let has_host = |peer: &Peer| match peer.placeholder {
            Some(ip) if service == Service::ArbiterPeer => host.parse() == Ok(ip),
            Some(_) | None => peer.has_host(host),
        };
        (self.all()).find(|peer| peer.port == first_port && has_host(peer) && offers(peer))
    }

    /// The address that this machine has to use instead of `peer`'s own.
    pub(super) fn site_address<'a>(&self, peer: &'a Peer) -> Option<&'a str> {
        (peer.site_address.as_deref()).filter(|_| !peer.is_near(&self.me))
    }

    /// The `HOST:PORT` that this machine dials for `peer`.
    pub(super) fn entry(&self, peer: &Peer) -> String {
        (self.site_address(peer)).map_or_else(|| peer.address(), str::to_owned)
    }

    /// How many machines may accept a connection to `peer`.
    pub(super) fn backends(&self, peer: &Peer) -> usize {
        let shared = self.site_address(peer);
        let is_behind = |other: &&Peer| other.is_active && other.site_address.as_deref() == shared;
        shared.map_or(1, |_| self.all().filter(is_behind).count().max(1))
    }

    /// Draws the machines through which to try `target`: a gateway's `neighbour`, and then one of each site or witness.
    pub(super) fn detours(&self, target: &Peer, neighbour: Option<&NodeName>) -> Vec<&Peer> {
        planted!(NoDetours, return Vec::new());
        let me = &self.me;
        let is_usable = |via: &&Peer| match (me.kind, via.kind) {
            _ if !via.is_active || via.name == target.name || me.name == target.name => false,
            _ if self.site_address(via).is_some() && via.site_address == target.site_address => {
                false
            }
            (PeerKind::Gateway, PeerKind::Gateway) => Some(&via.name) == neighbour,
            (PeerKind::Gateway, _) => true,
            // Whether sites reach each other is an input of failover, so it must not depend on a gateway.
            (_, PeerKind::Gateway) => false,
            // If sites reach another hub of a site better, that one should be elected.
            _ => !me.is_near(target) && !via.is_near(me) && !via.is_near(target),
        };
        let mut usable: Vec<_> = self.others.iter().filter(is_usable).collect();
        // A fixed order would let one machine that accepts and then stalls hide all others.
        fastrand::shuffle(&mut usable);
        usable.sort_by_key(|via| Some(&via.name) != neighbour);
        let mut seen = BTreeSet::new();
        usable.retain(|via| seen.insert((&via.name.region, via.kind)));
        usable.truncate(DETOURS_MAX);
        usable
    }

    /// Returns the machine that has signed `header` for this one, or `None` for a stranger.
    pub(super) fn sender_of(&self, header: &Header) -> Option<&Peer> {
        let message = header.signed_part(&self.me.receiver());
        let has_signed = |peer: &&Peer| self.signer.verify(&peer.key, &message, &header.signature);
        self.named(&header.sender).filter(has_signed)
    }

    /// Returns a name for the token whose ticket is in `header`, if that token is valid.
    pub(super) fn token_of(&self, header: &Header) -> Option<String> {
        let hash = digest(&SHA256, &header.ticket);
        let token = self.tokens.iter().find(|it| *it == hash.as_ref())?;
        Some(format!("token {}", token.escape_ascii()))
    }

    /// Whether this machine serves or passes on a connection of `sender`.
    pub(super) fn permits(
        &self,
        sender: Option<&Peer>,
        service: Service,
        target: &Peer,
        hops: u32,
    ) -> bool {
        let me = &self.me;
        let is_local = target.name == me.name || hops > 0 && me.shares_site_with(target);
        let Some(sender) = sender else {
            // It may want to join again, or has to learn that it was removed.
            return is_local && matches!(service, Service::Installation | Service::Ping);
        };
        if service.is_arbiter() && [sender.kind, me.kind].contains(&PeerKind::Gateway) {
            return false;
        }
        // A gateway chooses its own address, and could make this machine connect to any other.
        let is_detour = hops >= DETOUR_HOPS && target.kind != PeerKind::Gateway;
        is_local || is_detour && (me.kind != PeerKind::Gateway || sender.is_near(me))
    }
}
