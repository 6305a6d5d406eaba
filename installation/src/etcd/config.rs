//! The configuration of a managed etcd member (one that Meridian runs), and the command-line flags that follow from it.
//!
//! A machine has up to two members: one of its site's cluster, and one of the arbiter. `directory/layout.rs` derives their
//! configuration from the installation's list of machines.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    path::{Path, PathBuf},
    sync::Arc,
};

use meridian_etcd_client::version::{SEPARATE_HTTP_FIXED, Version};
use meridian_home::cluster::Credentials;
use meridian_link::route::Router;
use meridian_runtime::{address::HostPort, tls::Identity};

/// The DNS name that a certificate needs to connect to a site's member.
const SITE_NAME: &str = "hub.meridian.internal";
/// The DNS name that a certificate needs to connect to a member of the arbiter.
pub(crate) const ARBITER_NAME: &str = "arbiter.meridian.internal";

const QUOTA_FLAG: &str = "--quota-backend-bytes=";
/// The largest quota that etcd recommends.
const DEFAULT_QUOTA: u64 = 8 << 30;
/// What a quota of zero means to etcd.
const ETCD_DEFAULT_QUOTA: u64 = 2 << 30;
/// Room above the quota: for what clients write until the hub next measures the database, and for Meridian's own writes.
const RESERVE_BYTES: u64 = 1 << 30;

/// Returns the quota in bytes that the hub enforces for a site's member with these additional `flags`.
///
/// Returns `None` if the operator's flag disables the quota or is not a decimal number. That flag is then left to etcd.
pub fn space_quota(flags: &[String]) -> Option<u64> {
    let mut values = flags
        .iter()
        .filter_map(|flag| flag.strip_prefix(QUOTA_FLAG));
    let Some(value) = values.next_back() else {
        return Some(DEFAULT_QUOTA);
    };
    match value.parse::<i64>().ok()? {
        0 => Some(ETCD_DEFAULT_QUOTA),
        bytes => bytes.try_into().ok(),
    }
}

/// Returns the flag for etcd's own limit, which is above the quota that the hub enforces. A database that already exceeds
/// the quota also gets the whole reserve.
fn limit_flag(flags: &[String], database_bytes: u64) -> Option<String> {
    let limit = space_quota(flags)?.max(database_bytes) + RESERVE_BYTES;
    Some(format!("{QUOTA_FLAG}{limit}"))
}

/// The sockets in a member's directory.
pub(super) const GRPC_SOCKET: &str = "grpc.sock";
pub(super) const HTTP_SOCKET: &str = "http.sock";

/// Returns the socket at which the site's member in `dir` serves its own node, if the directory allows one.
pub fn site_socket(dir: &Path) -> PathBuf {
    dir.join(Kind::Site.name()).join(GRPC_SOCKET)
}

/// The cluster that a member belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The cluster of the node's site.
    Site,
    /// The arbiter.
    Arbiter,
}

impl Kind {
    /// The name of the member's directory.
    pub fn name(self) -> &'static str {
        match self {
            Self::Site => "site",
            Self::Arbiter => "arbiter",
        }
    }
}

/// What a machine's settings contribute to its members.
#[derive(Clone, Default)]
pub struct MemberOptions {
    /// The etcd program, unless it is the program in Meridian's package or in `PATH`.
    pub binary: Option<PathBuf>,
    /// More flags for the site's member.
    pub flags: Vec<String>,
    /// A user with the role root in the site's cluster.
    pub login: Option<Credentials>,
}

/// A member that this node runs.
#[derive(Clone)]
pub struct MemberConfig {
    /// A change of these settings restarts the member.
    pub launch: Launch,
    /// The client ports of the cluster's other machines.
    pub others: Vec<HostPort>,
    /// The names or peer URLs of members to remove from the cluster.
    pub removed: Vec<String>,
    /// When this number changes, the cluster's members restart, one at a time.
    pub restart_version: i64,
    /// A user with the role root, if the cluster has users.
    pub login: Option<Credentials>,
    /// Reaches the cluster's members.
    pub router: Arc<Router>,
}

/// The settings of a member's process.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "each is a flag of etcd")]
pub struct Launch {
    pub kind: Kind,
    /// `NAME@REGION`.
    pub name: String,
    /// Changes when a recovery replaces the cluster. A member runs only with data and peers of this generation.
    pub generation: i64,
    pub dir: PathBuf,
    pub binary: Option<PathBuf>,
    pub flags: Vec<String>,
    pub ca: PathBuf,
    pub identity: Identity,
    pub crl: Option<PathBuf>,
    pub client: HostPort,
    pub peer: HostPort,
}

/// A node's members.
#[derive(Clone, Default)]
pub struct Members {
    /// The member of the site's cluster.
    pub site: Option<MemberConfig>,
    /// The member of the arbiter.
    pub arbiter: Option<MemberConfig>,
}

/// What a node needs for calls to a member.
pub(crate) struct Access {
    pub(crate) ca: PathBuf,
    pub(crate) identity: Identity,
    pub(crate) login: Option<Credentials>,
    pub(crate) router: Arc<Router>,
}

impl Members {
    pub(crate) fn get(&self, kind: Kind) -> Option<&MemberConfig> {
        let config = match kind {
            Kind::Site => self.site.as_ref(),
            Kind::Arbiter => self.arbiter.as_ref(),
        };
        config.filter(|config| !config.removed.contains(&config.launch.name))
    }
}

impl MemberConfig {
    pub(crate) fn access(&self) -> Access {
        Access {
            ca: self.launch.ca.clone(),
            identity: self.launch.identity.clone(),
            login: self.login.clone(),
            router: self.router.clone(),
        }
    }
}

/// Splits the name of a member into the name of its machine and its generation.
pub(crate) fn split_name(member: &str) -> (&str, i64) {
    let parts = member.rsplit_once('/');
    let parts = parts.and_then(|(machine, generation)| Some((machine, generation.parse().ok()?)));
    parts.unwrap_or((member, 0))
}

impl Launch {
    /// The member's name in the cluster. The name includes the generation, so that machines that want to join can check it.
    pub(crate) fn member_name(&self) -> String {
        match self.generation {
            0 => self.name.clone(),
            generation => format!("{}/{generation}", self.name),
        }
    }

    pub(crate) fn peer_url(&self) -> String {
        format!("https://{}", self.peer)
    }

    /// Returns the flags for etcd `version`, apart from the data directory and the initial cluster. If `socket_dir` is
    /// given, etcd also listens on Unix sockets there.
    pub(super) fn arguments(
        &self,
        version: &str,
        database_bytes: u64,
        socket_dir: Option<&Path>,
    ) -> Vec<String> {
        let socket_url = |name| Some(format!("unix://{}", socket_dir?.join(name).display()));
        let mut client_urls = vec![listen_url(&self.client, self.client.port())];
        client_urls.extend(socket_url(GRPC_SOCKET));
        let mut flags = vec![
            format!("--listen-client-urls={}", client_urls.join(",")),
            format!("--advertise-client-urls=https://{}", self.client),
            format!("--client-cert-allowed-hostname={}", self.allowed_name()),
            "--enable-grpc-gateway=false".to_owned(),
            "--logger=zap".to_owned(),
        ];
        // Move HTTP to a socket of its own. On a TLS port that also serves HTTP, etcd needs 50 % more CPU time per write.
        if allows_separate_http(version)
            && let Some(url) = socket_url(HTTP_SOCKET)
        {
            flags.push(format!("--listen-client-http-urls={url}"));
        }
        flags.extend(self.tls_flags("", "client"));
        flags.extend(self.member_flags(minor(version).unwrap_or_default()));
        if self.kind == Kind::Site {
            // This overrides the operator's quota flag, because etcd uses the last occurrence of a flag.
            flags.extend(limit_flag(&self.flags, database_bytes));
        }
        flags
    }

    /// The flags with which a site's member continues as plain etcd 3.`minor`, apart from those of its client port.
    pub(crate) fn plain_arguments(&self, minor: u32, data: &Path) -> Vec<String> {
        let mut flags = vec![
            format!("--data-dir={}", data.display()),
            // Without its data, the member must not start an empty cluster.
            format!(
                "--initial-cluster={}={}",
                self.member_name(),
                self.peer_url()
            ),
            "--initial-cluster-state=existing".to_owned(),
            // The hub has compacted the cluster and enforced its quota until now.
            "--auto-compaction-retention=1h".to_owned(),
            format!("{QUOTA_FLAG}{DEFAULT_QUOTA}"),
        ];
        flags.extend(self.member_flags(minor));
        flags
    }

    /// The flags that do not concern the client port. The operator's flags come last, so that they override the other flags.
    fn member_flags(&self, minor: u32) -> Vec<String> {
        let limit = match self.kind {
            // etcd's default request size plus 4 KiB for the guard, the key that the mirror adds to each transaction.
            Kind::Site => "--max-request-bytes=1577000",
            Kind::Arbiter => "--auto-compaction-retention=1h",
        };
        // The check of a peer's address is skipped below, because behind NAT a peer's source address is not in its
        // certificate. Before 3.6, that flag has a prefix.
        let prefix = if minor < 6 { "experimental-" } else { "" };
        let mut flags = vec![
            format!("--name={}", self.member_name()),
            // Listen on the host of the client address, because the host in the peer URL may be a placeholder that no machine has.
            format!(
                "--listen-peer-urls={}",
                listen_url(&self.client, self.peer.port())
            ),
            format!("--initial-advertise-peer-urls={}", self.peer_url()),
            format!("--peer-cert-allowed-hostname={}", self.allowed_name()),
            format!("--{prefix}peer-skip-client-san-verification"),
            "--pre-vote".to_owned(),
            limit.to_owned(),
        ];
        flags.extend(self.tls_flags("peer-", "peer"));
        flags.extend_from_slice(&self.flags);
        flags
    }

    /// The flags for mutual TLS on one `port`. etcd starts most of them with `prefix`.
    fn tls_flags(&self, prefix: &str, port: &str) -> Vec<String> {
        let Identity { cert, key } = &self.identity;
        let mut flags = vec![
            format!("--{prefix}cert-file={}", cert.display()),
            format!("--{prefix}key-file={}", key.display()),
            format!("--{prefix}trusted-ca-file={}", self.ca.display()),
            format!("--{prefix}client-cert-auth"),
        ];
        let crl = self.crl.as_ref();
        flags.extend(crl.map(|crl| format!("--{port}-crl-file={}", crl.display())));
        flags
    }

    fn allowed_name(&self) -> &'static str {
        match self.kind {
            Kind::Site => SITE_NAME,
            Kind::Arbiter => ARBITER_NAME,
        }
    }
}

/// The minor version of a release of etcd 3.
pub(crate) fn minor(version: &str) -> Option<u32> {
    version.strip_prefix("3.")?.split('.').next()?.parse().ok()
}

/// Whether etcd `version` still refuses revoked certificates if HTTP has a socket of its own.
fn allows_separate_http(version: &str) -> bool {
    version
        .parse::<Version>()
        .is_ok_and(|version| version >= SEPARATE_HTTP_FIXED)
}

/// Returns the URL to listen on: the advertised address if this machine has that address, and otherwise all addresses.
fn listen_url(address: &HostPort, port: u16) -> String {
    let local = address.ip().filter(|ip| UdpSocket::bind((*ip, 0)).is_ok());
    let any = match address.ip() {
        Some(IpAddr::V6(_)) => Ipv6Addr::UNSPECIFIED.into(),
        Some(IpAddr::V4(_)) | None => Ipv4Addr::UNSPECIFIED.into(),
    };
    let ip = local.unwrap_or(any);
    format!("https://{}", SocketAddr::new(ip, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn http_gets_no_socket_where_that_would_turn_revocation_off() {
        let versions = ["3.5.37", "3.6.0", "3.6.12", "3.6.13", "3.7.5"];
        assert_eq!(
            versions.map(allows_separate_http),
            [false, false, false, true, true]
        );
    }

    #[test]
    fn etcd_starts_with_a_reserve_above_the_quota_and_above_its_data() {
        let flag = |bytes: i64| format!("{QUOTA_FLAG}{bytes}");
        for (flags, database_bytes, limit) in [
            (vec![], 0, Some(9 << 30)),
            (vec![flag(0)], 0, Some(3 << 30)),
            (vec![flag(5), flag(4 << 30)], 0, Some(5 << 30)),
            (vec![flag(5)], 6 << 30, Some(7 << 30)),
            (vec![flag(-1)], 0, None),
        ] {
            assert_eq!(limit_flag(&flags, database_bytes), limit.map(flag));
        }
    }
}
