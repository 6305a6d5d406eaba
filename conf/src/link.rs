//! `[hub]` and `[link]`: the QUIC connections between nodes.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use crate::{
    address::HostPort,
    cluster::FilePair,
    listener::check_advertised,
    section::{Section, tables},
    values::{address, check_name, duration, file, host_port, list, one_of, string},
};

tables! {
    /// The hub role.
    pub struct Hub {
        /// UDP address for the nodes of all regions.
        listen: SocketAddr = or("127.0.0.1:7379", address()),
        /// Lets a gateway act for an etcd user that its clients' certificates name. `NAME`, `REGION/NAME` and `USER` can
        /// be `*`.
        certificate_users: Vec<(String, String)> = or_empty(list(string("REGION/NAME=USER", certificate_user))),
    }

    /// The keys of `[link]` that all nodes have.
    pub struct Link {
        /// CA certificates (PEM) that all nodes trust.
        ca: PathBuf = required(file()),
        /// This node's certificate, which contains its region and name.
        identity: FilePair = flatten(FilePair::read),
        /// Certificate revocation lists (PEM).
        crl: Option<PathBuf> = optional(file()),
        /// The only nodes that are accepted, with their public keys. `meridian init` and `join` maintain this file.
        members: Option<PathBuf> = optional(file()),
        /// Congestion control algorithm. Use "bbr" on paths that lose packets.
        congestion: Congestion = or("cubic", one_of(CONGESTION)),
        /// Added to the second or less after which a silent hub or delegate is replaced. Raise it if the
        /// WAN or the machines stall. With an arbiter, raise `move.home_lease` by as much.
        // The maximum is below QUIC's idle timeout.
        failure_grace: Duration = or("0s", duration("0s", "8s")),
    }

    /// The keys of `[link]` that only nodes behind a hub have.
    pub struct Uplink checked by check {
        /// Addresses of the hubs. The first reachable one is used. Not allowed on a hub.
        hubs: Vec<HostPort> = required(list(host_port())),
        /// UDP address on which this node relays the log while it is the delegate. Not allowed on a hub.
        listen: SocketAddr = or("127.0.0.1:7380", address()),
        /// Address announced to the region's other nodes. Defaults to `listen`. Not allowed on a hub.
        advertise: Option<HostPort> = optional(host_port()),
        /// Addresses of other nodes of the region, or a DNS name for them. Needed only so that a node with a new
        /// address can start while no hub is reachable. Only gateways use it.
        neighbours: Vec<HostPort> = or_empty(list(host_port())),
    }
}

/// A congestion control algorithm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Congestion {
    /// CUBIC, which shares a path fairly with TCP.
    Cubic,
    /// BBR, which keeps its rate despite random packet loss.
    Bbr,
}

const CONGESTION: &[(&str, Congestion)] = &[("cubic", Congestion::Cubic), ("bbr", Congestion::Bbr)];

fn certificate_user(text: &str) -> Option<(String, String)> {
    let (nodes, user) = text.split_once('=')?;
    let is_valid =
        |(region, name)| check_name(region).is_ok() && (name == "*" || check_name(name).is_ok());
    let is_valid = nodes == "*" || nodes.split_once('/').is_some_and(is_valid);
    (is_valid && !user.is_empty()).then(|| (nodes.to_owned(), user.to_owned()))
}

impl Uplink {
    fn check(&self, section: &mut Section<'_>) {
        check_advertised(section, self.listen, self.advertise.is_some());
        let advertised = self.advertise.as_ref().map(HostPort::to_string);
        let own = advertised.unwrap_or(self.listen.to_string());
        if self.hubs.iter().any(|hub| hub.to_string() == own) {
            section.report(
                "hubs",
                format!("{own} is this node's own address; list only hubs"),
            );
        }
    }
}

pub(crate) fn read_link(section: &mut Section<'_>, is_hub: bool) -> Option<(Link, Option<Uplink>)> {
    if !is_hub {
        let uplink = Uplink::read(section);
        return Some((Link::read(section)?, Some(uplink?)));
    }
    for key in ["hubs", "listen", "advertise", "neighbours"] {
        section.forbid(key, "is not allowed on a hub; remove it, or remove [hub]");
    }
    Some((Link::read(section)?, None))
}
