//! [`Invitation`]: what the installation's record stores of a token with which machines join.
//!
//! An invitation has only a hash of the token's secret, so the record can go to every machine. This module also has the
//! rules for the host names and addresses that a machine's certificate may contain.

use std::{
    fmt,
    net::{IpAddr, Ipv6Addr},
};

use anyhow::{Result, bail, ensure};
use aws_lc_rs::digest::{SHA256, digest};
use meridian_conf::check_name;
use meridian_runtime::address::Host;
use serde::{Deserialize, Serialize};

/// The size limit of a grant. It is small, because every machine that joins with a token has a copy of the grant in the record.
const GRANT_BYTES_MAX: usize = 320;

/// The network `100::/64`, which nobody routes (RFC 6666).
const DISCARD_PREFIX: u128 = 0x100 << 112;

/// What a machine runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// A hub and a gateway. Unless the site's etcd is external, the machine also runs a member of that etcd.
    #[serde(rename = "site")]
    Site,
    /// Only a member of the arbiter, the etcd cluster that makes failover automatic. A witness receives no data.
    #[serde(rename = "witness")]
    Witness,
    /// A gateway.
    #[serde(rename = "gateway")]
    Gateway,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Tokens start with these names, and are parsed like the stored role.
        f.pad(match self {
            Self::Site => "site",
            Self::Witness => "witness",
            Self::Gateway => "gateway",
        })
    }
}

/// The stored form of a token, which allows machines to join.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    /// The SHA-256 hash of the token's ticket, which is the hash of its secret.
    #[serde(rename = "hash")]
    pub(crate) hash: Vec<u8>,
    /// The token's id, if a migration has changed the hash from which that id was derived.
    #[serde(rename = "id", default, skip_serializing_if = "Option::is_none")]
    pub(crate) kept_id: Option<String>,
    /// The region of the machines that may join.
    #[serde(rename = "region")]
    pub region: String,
    /// The role of the machines that may join.
    #[serde(rename = "role")]
    pub role: Role,
    /// When the token expires, in Unix milliseconds, or [`Self::NEVER`].
    #[serde(rename = "expires")]
    pub expires: i64,
    /// Whether the token admits more than one machine.
    #[serde(rename = "is_reusable", default)]
    pub is_reusable: bool,
    /// What the certificates of those machines contain.
    #[serde(rename = "grant", default)]
    pub grant: Grant,
}

/// What a token adds to every certificate of a machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// If there are any, a gateway receives and serves only the keys with these prefixes.
    #[serde(rename = "prefixes")]
    pub prefixes: Vec<String>,
    /// Further names under which clients reach the machine, such as the name of a load balancer.
    #[serde(rename = "hosts")]
    pub hosts: Vec<String>,
}

/// Whether a machine's certificate may have this IP address or DNS name.
pub(crate) fn is_valid_host(text: &str) -> bool {
    let is_reserved = |ip: IpAddr| {
        let is_placeholder =
            matches!(ip, IpAddr::V6(ip) if ip.to_bits() >> 64 << 64 == DISCARD_PREFIX);
        is_placeholder || ip.to_canonical().is_unspecified()
    };
    let is_usable = |host: Host| *host == *text && !host.ip().is_some_and(is_reserved);
    // Reject names under meridian.internal, because such names in a certificate grant rights.
    text.parse().is_ok_and(is_usable) && !text.contains("meridian.internal")
}

/// Returns the same text for all spellings of a host that TLS clients take as equal.
pub(crate) fn canonical_host(host: &str) -> String {
    match host.parse::<IpAddr>() {
        Ok(ip) => ip.to_canonical().to_string(),
        Err(_) => host.trim_end_matches('.').to_ascii_lowercase(),
    }
}

/// Whether `host` is one of the addresses that all machines of a trial on one computer share.
pub(crate) fn is_localhost(host: &str) -> bool {
    ["127.0.0.1", "::1", "localhost"].contains(&canonical_host(host).as_str())
}

/// Whether `host` is an IP address of a private network (RFC 1918, RFC 6598 and RFC 4193).
pub(crate) fn is_private(host: &str) -> bool {
    match host.parse().map(|ip: IpAddr| ip.to_canonical()) {
        Ok(IpAddr::V4(ip)) => ip.is_private() || matches!(ip.octets(), [100, 64..128, ..]),
        Ok(IpAddr::V6(ip)) => ip.is_unique_local(),
        Err(_) => false,
    }
}

/// Returns the IP address that replaces the DNS name `host` in the arbiter's peer URLs, or `None` if `host` needs no replacement.
///
/// The name may resolve only in its own region, and a joining member in another region would try to look it up for 30 s.
pub(crate) fn placeholder(host: &str) -> Option<IpAddr> {
    if host.parse::<IpAddr>().is_ok() || is_localhost(host) {
        return None;
    }
    let hash = u64::from_be_bytes(*digest(&SHA256, host.as_bytes()).as_ref().first_chunk()?);
    Some(Ipv6Addr::from(DISCARD_PREFIX | u128::from(hash)).into())
}

impl Grant {
    /// Whether `host` is one of the hosts, in any spelling.
    pub(crate) fn has_host(&self, host: &str) -> bool {
        let host = canonical_host(host);
        self.hosts.iter().any(|own| canonical_host(own) == host)
    }

    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub(crate) fn check(&self) -> Result<()> {
        for host in &self.hosts {
            ensure!(
                is_valid_host(host),
                "--host {host:?} is not valid. Use an IP address or a lowercase DNS name, without a port"
            );
        }
        ensure!(
            serde_json::to_vec(self)?.len() <= GRANT_BYTES_MAX,
            "--prefix and --host take more than {GRANT_BYTES_MAX} bytes. Use fewer or shorter ones"
        );
        Ok(())
    }
}

impl Invitation {
    /// The expiry of a reusable token that is valid until it is revoked.
    pub const NEVER: i64 = i64::MAX;

    /// Returns the public name of the token.
    pub fn id(&self) -> String {
        let bytes = self.hash.iter().take(6);
        let derive = || bytes.map(|byte| format!("{byte:02x}")).collect();
        self.kept_id.clone().unwrap_or_else(derive)
    }

    pub(crate) fn check(&self) -> Result<()> {
        check_name(&self.region).or_else(|problem| bail!("the region {problem}"))?;
        ensure!(
            self.grant.prefixes.is_empty() || self.role == Role::Gateway,
            "only a gateway can be restricted with --prefix"
        );
        self.grant.check()
    }
}
