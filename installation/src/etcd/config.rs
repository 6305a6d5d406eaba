//! What a managed member is, and the flags that follow from it.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    path::PathBuf,
};

use meridian_home::cluster::Credentials;
use meridian_runtime::{address::HostPort, tls::Identity};

/// The DNS name that a certificate needs to connect to a site's member.
const SITE_NAME: &str = "hub.meridian.internal";
/// The DNS name that a certificate needs to connect to a member of the arbiter.
pub(crate) const ARBITER_NAME: &str = "arbiter.meridian.internal";

/// The cluster that a member belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The cluster of the node's site.
    Site,
    /// The arbiter.
    Arbiter,
}

impl Kind {
    /// The name of the member's directory and configuration table.
    pub fn name(self) -> &'static str {
        match self {
            Self::Site => "site",
            Self::Arbiter => "arbiter",
        }
    }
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
    /// A user with the role root, if the cluster has users.
    pub login: Option<Credentials>,
}

/// The settings of a member's process.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the keys of `[etcd]`")]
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
    /// That of its site's cluster.
    pub site: Option<MemberConfig>,
    /// That of the arbiter.
    pub arbiter: Option<MemberConfig>,
}

/// What a node needs for calls to a member.
pub(crate) struct Access {
    pub(crate) ca: PathBuf,
    pub(crate) identity: Identity,
    pub(crate) login: Option<Credentials>,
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
        }
    }
}

/// Splits the name of a member into that of its machine and its generation.
pub(crate) fn split_name(member: &str) -> (&str, i64) {
    let parts = member.rsplit_once('/');
    let parts = parts.and_then(|(machine, generation)| Some((machine, generation.parse().ok()?)));
    parts.unwrap_or((member, 0))
}

impl Launch {
    /// The name in the cluster. It shows the generation to machines that want to join.
    pub(crate) fn member_name(&self) -> String {
        match self.generation {
            0 => self.name.clone(),
            generation => format!("{}/{generation}", self.name),
        }
    }

    pub(crate) fn peer_url(&self) -> String {
        format!("https://{}", self.peer)
    }

    /// The flags for etcd 3.`minor`, apart from the data directory and the initial cluster.
    pub(super) fn arguments(&self, minor: u32) -> Vec<String> {
        let (Identity { cert, key }, ca) = (&self.identity, self.ca.display());
        let (cert, key) = (cert.display(), key.display());
        let (allowed, limits) = match self.kind {
            // etcd's default request size plus 4 KiB for the mirror's guard, and its largest recommended quota.
            Kind::Site => (
                SITE_NAME,
                "--max-request-bytes=1577000 --quota-backend-bytes=8589934592",
            ),
            Kind::Arbiter => (ARBITER_NAME, "--auto-compaction-retention=1h"),
        };
        // Behind NAT a peer's source address is not in its certificate.
        let prefix = if minor < 6 { "experimental-" } else { "" };
        let mut flags = vec![
            format!("--name={}", self.member_name()),
            format!("--listen-client-urls={}", listen_url(&self.client)),
            format!("--advertise-client-urls=https://{}", self.client),
            format!("--listen-peer-urls={}", listen_url(&self.peer)),
            format!("--initial-advertise-peer-urls={}", self.peer_url()),
            format!("--client-cert-allowed-hostname={allowed}"),
            format!("--peer-cert-allowed-hostname={allowed}"),
            format!("--{prefix}peer-skip-client-san-verification"),
        ];
        for port in ["", "peer-"] {
            flags.extend([
                format!("--{port}cert-file={cert}"),
                format!("--{port}key-file={key}"),
                format!("--{port}trusted-ca-file={ca}"),
                format!("--{port}client-cert-auth"),
            ]);
        }
        if let Some(crl) = &self.crl {
            flags.extend(
                ["client", "peer"].map(|port| format!("--{port}-crl-file={}", crl.display())),
            );
        }
        let fixed = ["--pre-vote", "--enable-grpc-gateway=false", "--logger=zap"];
        flags.extend(fixed.into_iter().chain(limits.split(' ')).map(String::from));
        flags.extend_from_slice(&self.flags);
        flags
    }
}

/// Listens on the advertised address if this machine has it, and otherwise on all addresses.
fn listen_url(address: &HostPort) -> String {
    let local = address.ip().filter(|ip| UdpSocket::bind((*ip, 0)).is_ok());
    let any = match address.ip() {
        Some(IpAddr::V6(_)) => Ipv6Addr::UNSPECIFIED.into(),
        Some(IpAddr::V4(_)) | None => Ipv4Addr::UNSPECIFIED.into(),
    };
    let ip = local.unwrap_or(any);
    format!("https://{}", SocketAddr::new(ip, address.port()))
}
