//! The routing table: the address of each machine, and the rules for which machine passes on which connections. It does no I/O.
//!
//! The `installation` crate builds [`Routes`] from the installation's list of machines. The dialling side uses the table to
//! choose addresses and detours (paths through a third machine). The TCP port uses it to check signatures and permissions.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc};

use aws_lc_rs::digest::{SHA256, digest};
use meridian_runtime::dns;

use super::header::{Header, Service};
use crate::name::NodeName;

/// The most detours that one search tries, which limits its work. The next search picks its detours at random again.
const DETOURS_MAX: usize = 4;

/// The [`Header::hops`] that asks for a detour.
pub(super) const DETOUR_HOPS: u32 = 2;

/// What a machine runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PeerKind {
    /// A machine of a site, which is a region with an etcd cluster.
    Hub,
    /// A machine that runs only a member of the arbiter, the etcd cluster that decides on failovers.
    Witness,
    /// A machine that only serves clients. Only its own region can reach it.
    Gateway,
}

/// A machine of the installation.
#[derive(Clone, Debug)]
pub struct Peer {
    /// The machine's region and name.
    pub name: NodeName,
    /// What the machine runs.
    pub kind: PeerKind,
    /// The machine's DNS name or IP address in its region.
    pub host: String,
    /// An address that replaces `host` in the peer URLs of the arbiter, so that etcd does not look up names of other
    /// regions. The address is never dialled.
    pub placeholder: Option<IpAddr>,
    /// The machine's first port. See [`Service::offset`].
    pub port: u16,
    /// The `HOST:PORT` that other regions dial, such as a load balancer. If it is `None`, they dial `host`.
    pub site_address: Option<String>,
    /// The machine's public key, for [`Signer::verify`].
    pub key: Vec<u8>,
    /// Whether the machine has started and has not left. Only active machines are used for detours.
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
    /// The address on which this machine listens.
    pub listen: IpAddr,
    /// All other machines. If several have the same name or address, lookups return the first.
    pub others: Vec<Peer>,
    /// Signs with this machine's key.
    pub signer: Arc<dyn Signer>,
    /// The SHA-256 hashes of the valid tokens' tickets. See [`Router::set_ticket`](super::Router::set_ticket).
    pub tokens: Vec<Vec<u8>>,
}

impl Peer {
    /// The `HOST:PORT` of the machine's TCP port, inside its region.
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

    /// The name for which a header to this machine is signed. For a hub that is the region, because a load balancer may
    /// give the connection to any machine of the site.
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
        // A gateway matches only within this region, because gateways of different regions may have the same private address.
        let offers = |peer: &Peer| {
            peer.kind != PeerKind::Gateway || service == Service::Relay && peer.is_near(&self.me)
        };
        let has_host = |peer: &Peer| match peer.placeholder {
            Some(ip) if service == Service::ArbiterPeer => host.parse() == Ok(ip),
            Some(_) | None => peer.has_host(host),
        };
        (self.all()).find(|peer| peer.port == first_port && has_host(peer) && offers(peer))
    }

    /// The address of `peer`'s site, if this machine has to dial that instead of `peer`'s own address.
    pub(super) fn site_address<'a>(&self, peer: &'a Peer) -> Option<&'a str> {
        if peer.is_near(&self.me) {
            return None;
        }
        peer.site_address.as_deref()
    }

    /// The `HOST:PORT` that this machine dials for `peer`.
    pub(super) fn entry(&self, peer: &Peer) -> String {
        (self.site_address(peer)).map_or_else(|| peer.address(), str::to_owned)
    }

    /// How many machines may accept a connection to `peer`.
    pub(super) fn backends(&self, peer: &Peer) -> usize {
        let shared = self.site_address(peer);
        let is_behind =
            |machine: &&Peer| machine.is_active && machine.site_address.as_deref() == shared;
        shared.map_or(1, |_| self.all().filter(is_behind).count().max(1))
    }

    /// Picks the machines through which to try a detour to `target`: first a gateway's `neighbour`, and then one random
    /// machine of each site or witness.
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
            // A hub or witness takes a detour only through a third region. If another hub of the same site is easier to
            // reach, that hub should be elected instead.
            _ => !me.is_near(target) && !via.is_near(me) && !via.is_near(target),
        };
        let mut usable: Vec<_> = self.others.iter().filter(is_usable).collect();
        // Shuffle, because with a fixed order one machine that accepts connections and then stalls would hide all other
        // machines of its site.
        fastrand::shuffle(&mut usable);
        usable.sort_by_key(|via| Some(&via.name) != neighbour);
        let mut seen = BTreeSet::new();
        usable.retain(|via| seen.insert((&via.name.region, via.kind)));
        usable.truncate(DETOURS_MAX);
        usable
    }

    /// Returns the machine that has signed `header` for this machine, or `None` for a stranger (a caller without a valid
    /// signature).
    pub(super) fn sender_of(&self, header: &Header) -> Option<&Peer> {
        let message = header.signed_part(&self.me.receiver());
        let has_signed = |peer: &&Peer| self.signer.verify(&peer.key, &message, &header.signature);
        self.named(&header.sender).filter(has_signed)
    }

    /// Returns a name for the token whose ticket is in `header`, if that token is valid.
    pub(super) fn token_of(&self, header: &Header) -> Option<String> {
        let hash = digest(&SHA256, &header.ticket);
        let token = self.tokens.iter().find(|token| *token == hash.as_ref())?;
        Some(format!("token {}", token.escape_ascii()))
    }

    /// Whether this machine serves or passes on a connection from `sender` to `target`. `sender` is `None` for a stranger.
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
            // A stranger may be a former machine that wants to join again, or that has yet to be informed of its removal.
            return is_local && matches!(service, Service::Installation | Service::Ping);
        };
        if service.is_arbiter() && [sender.kind, me.kind].contains(&PeerKind::Gateway) {
            return false;
        }
        // No detour leads to a gateway. A gateway chooses its own address, so it could make this machine connect to any host.
        let is_detour = hops >= DETOUR_HOPS && target.kind != PeerKind::Gateway;
        is_local || is_detour && (me.kind != PeerKind::Gateway || sender.is_near(me))
    }
}
