//! `[gateway.limits]`: what clients may hold in a gateway.

use serde::Serialize;

/// The limit of one resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Limit {
    /// For one IPv4 address or IPv6 /64 network.
    pub per_client: u64,
    /// For all clients together.
    pub total: u64,
}

/// Limits on clients, shared by the etcd, Consul and DNS ports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Limits {
    /// Large DNS responses over UDP per second to one network; 0 for no limit.
    pub dns_responses_per_second: u64,
    /// TCP connections on all client ports.
    pub connections: Limit,
    /// Requests in progress, including open gRPC streams.
    pub streams: Limit,
    /// Calls that stay open at the home: locks, elections, relayed streams.
    pub home_streams: Limit,
    /// etcd watches and Consul blocking queries.
    pub watches: Limit,
    /// Bytes of requests that are partly received or in progress.
    pub request_bytes: Limit,
    /// Bytes of responses that are being built or have not been read.
    pub response_bytes: Limit,
    /// Bytes of events queued for streams.
    pub event_bytes: Limit,
}
