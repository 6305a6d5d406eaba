//! What a managed member is, and the flags that follow from it.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr, UdpSocket},
    path::PathBuf,
};

use meridian_home::{CallError, cluster::Credentials};
use meridian_runtime::{address::HostPort, tls::Identity};

/// The DNS name that a certificate needs to connect to a site's member.
pub const SITE_NAME: &str = "hub.meridian.internal";
/// The DNS name that a certificate needs to connect to a member of the arbiter.
pub const ARBITER_NAME: &str = "arbiter.meridian.internal";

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
    /// The names of members to remove from the cluster.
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
    pub dir: PathBuf,
    pub binary: Option<PathBuf>,
    pub flags: Vec<String>,
    pub ca: PathBuf,
    pub identity: Identity,
    pub crl: Option<PathBuf>,
    pub client: HostPort,
    pub peer: HostPort,
}

/// Why a member cannot run.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum EtcdError {
    #[error(
        "{0}. Install etcd 3.5 or later with its tools (Debian 13: apt install etcd-server etcd-client; others: \
         https://etcd.io/docs/latest/install/), or set etcd.binary"
    )]
    Binary(String),
    #[error("cannot use {0}: {1}")]
    Disk(PathBuf, io::Error),
    #[error("a request to etcd failed: {0}")]
    Call(#[from] CallError),
    #[error("{0}")]
    Waiting(String),
}

impl Launch {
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
            format!("--name={}", self.name),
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
    let ip = local.unwrap_or(Ipv4Addr::UNSPECIFIED.into());
    format!("https://{}", SocketAddr::new(ip, address.port()))
}
