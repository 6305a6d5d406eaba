//! Settings of the etcd API.

use std::sync::Arc;

use meridian_runtime::telemetry::Metrics;

/// What etcd adds to `--max-request-bytes` to get its limit for a gRPC message.
const GRPC_OVERHEAD_BYTES: usize = 512 << 10;

/// Settings of the etcd API.
pub struct ApiConfig {
    /// Returns the region's gateways. The list may include this one; the first entry of a name counts.
    pub peers: Arc<dyn Fn() -> Vec<Peer> + Send + Sync>,
    /// The largest unary request that is passed to the home, which then applies its own limit.
    pub max_request_bytes: usize,
    /// What `/metrics` serves; without it the path does not exist.
    pub metrics: Option<Metrics>,
    /// Gives every client access to the reserved keys. Only for a port that stands in for an etcd cluster.
    pub expose_reserved_keys: bool,
}

/// A gateway in the member list.
#[derive(Clone, Debug)]
pub struct Peer {
    /// Its node name, from which its member id is derived.
    pub name: String,
    /// Its client URLs.
    pub urls: Vec<String>,
}

impl Default for ApiConfig {
    /// A single gateway with etcd's default request limit.
    fn default() -> Self {
        Self {
            peers: Arc::new(Vec::new),
            max_request_bytes: 1536 << 10,
            metrics: None,
            expose_reserved_keys: false,
        }
    }
}

impl ApiConfig {
    pub(crate) fn max_message_bytes(&self) -> usize {
        self.max_request_bytes.saturating_add(GRPC_OVERHEAD_BYTES)
    }
}
