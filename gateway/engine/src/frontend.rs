//! The part of a node's status document that each protocol frontend fills in: its ports, clients and requests.

use std::{collections::BTreeMap, net::SocketAddr};

use meridian_runtime::accept::Server;
use serde::{Deserialize, Serialize};

/// The state of a frontend.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct FrontendStatus {
    /// The bound addresses, by the name of their setting.
    pub ports: BTreeMap<String, SocketAddr>,
    /// Open client connections.
    pub connections: u64,
    /// Successful requests, if the frontend counts them.
    pub requests: Option<RequestCounts>,
    /// Other counts, by name.
    pub figures: BTreeMap<String, u64>,
    /// A problem that needs an operator's attention.
    pub problem: Option<String>,
}

/// Successful requests since the start.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct RequestCounts {
    /// Reads served from the replica.
    pub reads_local: u64,
    /// Reads forwarded to the home.
    pub reads_home: u64,
    /// Writes.
    pub writes: u64,
}

impl FrontendStatus {
    /// Returns the status of `server`, without request counts or a problem.
    pub fn new<'a>(
        server: &Server,
        ports: impl IntoIterator<Item = (&'a str, SocketAddr)>,
        figures: impl IntoIterator<Item = (&'a str, u64)>,
    ) -> Self {
        let figures = figures
            .into_iter()
            .chain([("refused_connections", server.refused_connections())]);
        Self {
            ports: ports
                .into_iter()
                .map(|(name, address)| (name.to_owned(), address))
                .collect(),
            connections: server.open_connections(),
            figures: figures
                .map(|(name, count)| (name.to_owned(), count))
                .collect(),
            ..Self::default()
        }
    }
}
