//! Security settings of listeners.

use std::{fmt, net::SocketAddr, path::PathBuf};

use serde::{Serialize, Serializer};

use super::ServerTls;

/// Whether a client must present a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ClientAuth {
    /// Clients without a certificate are rejected.
    Required,
    /// A certificate is verified if the client presents one.
    Optional,
}

/// The web pages and host names that an HTTP port accepts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Browsers {
    /// Origins of the pages that may call the port, or `*`; default none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub allowed_origins: Vec<String>,
    /// Domain names accepted in the `Host` header: `NAME`, `*.DOMAIN` or `*`; default all with TLS,
    /// otherwise only the advertised ones.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub allowed_hosts: Vec<String>,
}

/// The port for DNS over TLS.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct DnsTls {
    /// Its address; no default.
    pub listen: SocketAddr,
    /// Its certificates.
    #[serde(flatten)]
    pub tls: ServerTls,
}

/// Where the admin port listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdminAddress {
    /// `ADDRESS:PORT`.
    Tcp(SocketAddr),
    /// `unix:PATH`.
    Unix(PathBuf),
}

impl AdminAddress {
    /// Returns the TCP address, if it is one.
    pub fn tcp(&self) -> Option<SocketAddr> {
        match self {
            Self::Tcp(address) => Some(*address),
            Self::Unix(_) => None,
        }
    }
}

impl fmt::Display for AdminAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) => address.fmt(f),
            Self::Unix(path) => write!(f, "unix:{}", path.display()),
        }
    }
}

impl Serialize for AdminAddress {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}
