//! Decides what a health check may connect to and send.
//!
//! A definition is validated at registration and again before every run, because it may have been
//! written directly to etcd. Every connection uses addresses from [`Access::resolve`], so host names
//! and redirects are checked by the addresses that they resolve to.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket},
    sync::Arc,
    time::Duration,
};

use http::Uri;
use ipnet::IpNet;
use meridian_home::cluster::Cluster;
use meridian_runtime::accept;
use parking_lot::RwLock;
use tokio::{net::lookup_host, time::timeout};

use super::limits::Slot;
use crate::{
    config::CheckRules,
    model::{CheckDefinition, CheckRecord, is_localhost, or_default},
};

/// Cloud metadata services outside the link-local networks: Alibaba, Azure, Oracle, AWS, Google.
const METADATA_ADDRESSES: [IpAddr; 5] = [
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)),
    IpAddr::V4(Ipv4Addr::new(168, 63, 129, 16)),
    IpAddr::V4(Ipv4Addr::new(192, 0, 0, 192)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)),
    IpAddr::V6(Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254)),
];

/// Headers that would allow request smuggling.
const FRAMING_HEADERS: [&str; 3] = ["content-length", "transfer-encoding", "upgrade"];

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// The configured rules, and the resolved addresses of Meridian and etcd, which checks must not reach.
pub struct Policy {
    rules: CheckRules,
    protected: RwLock<BTreeSet<SocketAddr>>,
}

/// The policy as it applies to the checks of one machine.
#[derive(Clone, Copy)]
pub struct Access<'a> {
    policy: &'a Policy,
    machine: Option<IpAddr>,
    is_local: bool,
    slot: Option<&'a Arc<Slot>>,
}

impl Policy {
    pub(crate) fn new(rules: CheckRules) -> Self {
        let literal = rules
            .protected
            .iter()
            .filter_map(|url| authority(url)?.parse().ok());
        Self {
            protected: RwLock::new(literal.collect()),
            rules,
        }
    }

    /// Returns the policy for one machine's checks. `machine` replaces `localhost` in targets. `is_local` permits
    /// the loopback addresses of the gateway's own machine.
    pub fn access(&self, machine: Option<IpAddr>, is_local: bool) -> Access<'_> {
        Access {
            policy: self,
            machine,
            is_local,
            slot: None,
        }
    }

    /// Resolves the protected endpoints and the home's members again. Returns whether the home answered.
    pub(crate) async fn refresh(&self, home: &Cluster) -> bool {
        let members = timeout(LOOKUP_TIMEOUT, home.members_serializable()).await;
        let members = members.ok().and_then(Result::ok);
        let mut urls = self.rules.protected.clone();
        for member in members.iter().flatten() {
            urls.extend_from_slice(&member.client_urls);
            urls.extend_from_slice(&member.peer_urls);
        }
        let mut found = BTreeSet::new();
        let mut complete = members.is_some();
        for url in urls {
            let Some(target) = authority(&url) else {
                continue;
            };
            match timeout(LOOKUP_TIMEOUT, lookup_host(target)).await {
                Ok(Ok(addresses)) => found.extend(addresses),
                _ => complete = false,
            }
        }
        let mut protected = self.protected.write();
        if complete {
            protected.clear();
        }
        protected.extend(found);
        members.is_some()
    }

    fn is_protected(&self, target: SocketAddr) -> bool {
        // A server on this machine may listen on all of its addresses.
        let is_local = |ip: IpAddr| ip.is_loopback() || UdpSocket::bind((ip, 0)).is_ok();
        let covers = |protected: &SocketAddr| {
            let ip = protected.ip().to_canonical();
            protected.port() == target.port()
                && (ip == target.ip() || (is_local(ip) && is_local(target.ip())))
        };
        accept::bound_addresses().iter().any(covers) || self.protected.read().iter().any(covers)
    }
}

impl<'a> Access<'a> {
    /// Makes each DNS lookup hold the probe's slot until the lookup ends. A lookup cannot be cancelled, so checks
    /// with short timeouts could otherwise occupy all blocking threads of the process.
    pub(super) fn with_slot(self, slot: &'a Arc<Slot>) -> Self {
        Self {
            slot: Some(slot),
            ..self
        }
    }

    /// Validates a check as far as possible without a DNS lookup.
    pub fn validate(self, check: &CheckRecord) -> Result<(), String> {
        let definition = &check.definition;
        let target = match check.kind.as_str() {
            "http" => {
                self.validate_request(definition)?;
                &definition.http
            }
            "tcp" => &definition.tcp,
            "udp" => &definition.udp,
            "grpc" => definition.grpc.split('/').next().unwrap_or_default(),
            "h2ping" => &definition.h2ping,
            _ => return Ok(()),
        };
        let target = authority(target).unwrap_or_default().to_lowercase();
        match target.replace("localhost:", "127.0.0.1:").parse() {
            Ok(address) => self.permit(address).map(drop),
            Err(_) => Ok(()),
        }
    }

    fn validate_request(self, definition: &CheckDefinition) -> Result<(), String> {
        let rules = &self.policy.rules;
        let listed = |list: &[String], name: &str| {
            list.iter()
                .any(|entry| entry == "*" || entry.eq_ignore_ascii_case(name))
        };
        let method = or_default(&definition.method, "GET");
        if !listed(&rules.allow_methods, method) {
            return Err(format!(
                "method {method:?} is not allowed; add it to gateway.consul.checks.allow_methods"
            ));
        }
        let read_only = ["GET", "HEAD", "OPTIONS"].contains(&method.to_uppercase().as_str());
        if read_only && !definition.body.is_empty() {
            return Err(format!(
                "a body is not allowed with method {method:?}; remove it"
            ));
        }
        for name in definition.header.keys() {
            let lower = name.to_lowercase();
            if lower.starts_with("x-meridian-") || FRAMING_HEADERS.contains(&lower.as_str()) {
                return Err(format!("header {name:?} is not allowed; remove it"));
            }
            if !listed(&rules.allow_headers, name) {
                return Err(format!(
                    "header {name:?} is not allowed; add it to gateway.consul.checks.allow_headers"
                ));
            }
        }
        Ok(())
    }

    /// The permitted addresses of `host:port`: at least one.
    pub(super) async fn resolve(self, target: &str) -> Result<Vec<SocketAddr>, String> {
        if self.policy.rules.allow_networks.is_empty() {
            return Err(format!(
                "target {target} is not allowed: gateway.consul.checks.allow_networks is empty"
            ));
        }
        if let Ok(address) = target.parse() {
            return Ok(vec![self.permit(address)?]);
        }
        let name = target.to_owned();
        let slot = self.slot.cloned();
        let lookup = tokio::task::spawn_blocking(move || {
            let _slot = slot;
            name.to_socket_addrs()
        });
        let found = lookup
            .await
            .unwrap_or_else(|error| Err(error.into()))
            .map_err(|error| format!("lookup {target}: {error}"))?;
        let mut permitted = Vec::new();
        let mut problem = format!("lookup {target}: no such host");
        for address in found {
            match self.permit(address) {
                Ok(address) => permitted.push(address),
                Err(refused) => problem = refused,
            }
        }
        if permitted.is_empty() {
            Err(problem)
        } else {
            Ok(permitted)
        }
    }

    /// The address to connect to for a target, or the reason for refusing it.
    pub(super) fn permit(self, target: SocketAddr) -> Result<SocketAddr, String> {
        let ip = match target.ip().to_canonical() {
            ip if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
            ip => ip,
        };
        let machine = self.machine.map(|machine| machine.to_canonical());
        let ip = match machine {
            Some(machine) if is_localhost(ip) || (ip.is_loopback() && !machine.is_loopback()) => {
                machine
            }
            _ => ip,
        };
        let target = SocketAddr::new(ip, target.port());
        let rules = &self.policy.rules;
        let within = |networks: &[IpNet]| networks.iter().any(|network| network.contains(&ip));
        let problem = if is_always_forbidden(ip) {
            "it is a link-local, multicast or cloud metadata address"
        } else if self.policy.is_protected(target) {
            "it is a port of Meridian or of its etcd"
        } else if ip.is_loopback() && !self.is_local && !machine.is_some_and(|ip| ip.is_loopback())
        {
            "the check belongs to another machine"
        } else if within(&rules.deny_networks) {
            "it is in gateway.consul.checks.deny_networks"
        } else if !within(&rules.allow_networks) {
            "add its network to gateway.consul.checks.allow_networks"
        } else {
            return Ok(target);
        };
        Err(format!("target {target} is not allowed: {problem}"))
    }
}

/// Whether an address is forbidden regardless of the configuration.
fn is_always_forbidden(ip: IpAddr) -> bool {
    METADATA_ADDRESSES.contains(&ip)
        || ip.is_multicast()
        || ip.is_unspecified()
        || match ip {
            IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast(),
            // NAT64 carries an IPv4 address in the last 32 bits.
            IpAddr::V6(ip) if ip.segments()[..2] == [0x64, 0xff9b] => {
                is_always_forbidden(Ipv4Addr::from(ip.to_bits() as u32).into())
            }
            IpAddr::V6(ip) => ip.is_unicast_link_local(),
        }
}

/// The `host:port` of a URL, which may lack the scheme.
pub(super) fn authority(url: &str) -> Option<String> {
    let uri: Uri = url.parse().ok()?;
    let is_https = uri.scheme_str() == Some("https");
    let port = uri.port_u16().unwrap_or(if is_https { 443 } else { 80 });
    Some(format!("{}:{port}", uri.host()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy() -> Policy {
        Policy::new(CheckRules {
            allow_networks: vec!["0.0.0.0/0".parse().unwrap(), "::/0".parse().unwrap()],
            deny_networks: vec!["10.9.0.0/16".parse().unwrap()],
            protected: vec!["https://10.0.0.7:2379".into(), "0.0.0.0:7443".into()],
            ..CheckRules::default()
        })
    }

    #[tokio::test]
    async fn forbidden_targets_are_refused_in_every_spelling() {
        let policy = policy();
        let access = policy.access(None, true);
        for target in [
            "169.254.169.254:80",
            "[::ffff:169.254.169.254]:80",
            "2852039166:80",
            "0xa9.0xfe.0xa9.0xfe:80",
            "[64:ff9b::a9fe:a9fe]:80",
            "[fd00:ec2::254]:80",
            "100.100.100.200:80",
            "[fe80::1]:80",
            "224.0.0.1:80",
            "10.0.0.7:2379",
            "[::ffff:10.0.0.7]:2379",
            "127.0.0.8:7443",
            "0.0.0.0:7443",
            "[::]:7443",
            "localhost:7443",
            "10.9.1.1:80",
        ] {
            let problem = access.resolve(target).await.unwrap_err();
            assert!(problem.contains("not allowed"), "{target}: {problem}");
        }
        assert!(access.resolve("10.0.0.7:80").await.is_ok());
    }

    #[test]
    fn loopback_target_resolves_to_the_checks_machine() {
        let policy = policy();
        for target in ["127.0.0.1:80", "127.0.1.1:80", "[::1]:80", "0.0.0.0:80"] {
            let permit = |machine: &str| {
                policy
                    .access(machine.parse().ok(), false)
                    .permit(target.parse().unwrap())
            };
            assert_eq!(permit("10.0.0.5"), Ok("10.0.0.5:80".parse().unwrap()));
            for forged in ["", "169.254.169.254", "0.0.0.0"] {
                assert!(permit(forged).is_err(), "{target} on {forged}");
            }
        }
    }
}
