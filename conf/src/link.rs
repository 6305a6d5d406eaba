//! `[hub]` and `[link]`: the QUIC connections between nodes.

use std::{net::SocketAddr, time::Duration};

use crate::{
    address::HostPort,
    section::tables,
    values::{address, check_name, duration, host_port, list, one_of, string},
};

tables! {
    /// The hub role.
    pub struct Hub {
        /// Where the hub listens, if a NAT or a proxy forwards the machine's `--port` to another address.
        listen: Option<SocketAddr> = optional(address()),
        /// Lets a gateway act for an etcd user that its clients' certificates name. `NAME`, `REGION/NAME` and `USER` can
        /// be `*`.
        certificate_users: Vec<(String, String)> = or_empty(list(string("REGION/NAME=USER", certificate_user))),
    }

    /// A machine's links.
    pub struct Link {
        /// Where the node listens for its region, if a NAT or a proxy forwards the port after `--port` to another address.
        listen: Option<SocketAddr> = optional(address()),
        /// Congestion control algorithm. Use "bbr" on paths that lose packets.
        congestion: Congestion = or("cubic", one_of(CONGESTION)),
        /// Added to the second or less after which a silent hub or delegate is replaced. Raise it if the
        /// WAN or the machines stall. With an arbiter, raise `move.home_lease` by as much.
        // The maximum is below QUIC's idle timeout.
        failure_grace: Duration = or("0s", duration("0s", "8s")),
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
    if is_valid && !user.is_empty() {
        Some((nodes.to_owned(), user.to_owned()))
    } else {
        None
    }
}
