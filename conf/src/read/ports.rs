//! Checks a node's TCP listeners: none shares a port, and none exposes plaintext by accident.

use std::net::{IpAddr, SocketAddr};

use super::roles::Parts;
use crate::{
    schema::Admin,
    section::{Section, Wrong},
};

struct Listener {
    key: &'static str,
    address: SocketAddr,
    /// If it is restricted to loopback, how to lift that restriction.
    restricted: Option<&'static str>,
}

pub(super) fn check(root: &Section<'_>, parts: &Parts, admin: &Admin) {
    let listeners = listeners(parts, admin);
    for (
        index,
        &Listener {
            key,
            address,
            restricted,
        },
    ) in listeners.iter().enumerate()
    {
        if let Some(other) = listeners[..index]
            .iter()
            .find(|other| clash(other.address, address))
        {
            let problem = match other.address == address {
                true => format!("{address} is taken by {}", other.key),
                false => format!(
                    "{address} is taken by {}, which is {}",
                    other.key, other.address
                ),
            };
            root.report(
                key,
                false,
                Wrong::new(problem, "give one of the two another port"),
            );
        }
        if let Some(fix) = restricted.filter(|_| !address.ip().to_canonical().is_loopback()) {
            let problem = format!("{address} is reachable from other machines and has no TLS");
            root.report(key, false, Wrong::new(problem, fix));
        }
    }
}

fn listeners(parts: &Parts, admin: &Admin) -> Vec<Listener> {
    let mut listeners = Vec::new();
    let mut add = |key, address: Option<SocketAddr>, restricted| {
        listeners.extend(address.map(|address| Listener {
            key,
            address,
            restricted,
        }));
    };
    let gateway = parts.gateway.as_ref().and_then(Option::as_ref);
    if let Some(etcd) = gateway.map(|gateway| &gateway.etcd) {
        let fix = "add [gateway.etcd.tls], or set gateway.etcd.allow_plaintext = true";
        let restricted = etcd.tls.is_none() && !etcd.allow_plaintext;
        add(
            "gateway.etcd.listen",
            Some(etcd.listen),
            restricted.then_some(fix),
        );
    }
    let fix = "add [admin.tls], or listen on 127.0.0.1 or on \"unix:PATH\"";
    add(
        "admin.listen",
        admin.listen.tcp(),
        admin.tls.is_none().then_some(fix),
    );
    if let Some(consul) = gateway.and_then(|gateway| gateway.consul.as_ref()) {
        let fix = "add [gateway.consul.tls], or set gateway.consul.allow_plaintext = true";
        let restricted = consul.tls.is_none() && !consul.allow_plaintext;
        add(
            "gateway.consul.http",
            Some(consul.http),
            restricted.then_some(fix),
        );
        let fix =
            "use [gateway.consul.dns_tls] instead, or set gateway.consul.allow_plaintext = true";
        add(
            "gateway.consul.dns",
            consul.dns,
            (!consul.allow_plaintext).then_some(fix),
        );
        let dns_tls = consul.dns_tls.as_ref().map(|dns| dns.listen);
        add("gateway.consul.dns_tls.listen", dns_tls, None);
    }
    listeners
}

/// Whether the system would refuse the second of the two.
fn clash(one: SocketAddr, other: SocketAddr) -> bool {
    let covers = |wide: IpAddr, narrow: IpAddr| match (wide, narrow) {
        _ if wide == narrow => true,
        // [::] takes the port for IPv4 too, as Linux has it; 0.0.0.0 takes no IPv6 address.
        (IpAddr::V6(_), _) | (IpAddr::V4(_), IpAddr::V4(_)) => wide.is_unspecified(),
        (IpAddr::V4(_), IpAddr::V6(_)) => false,
    };
    one.port() == other.port()
        && one.port() != 0
        && (covers(one.ip(), other.ip()) || covers(other.ip(), one.ip()))
}
