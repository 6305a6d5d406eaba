//! Single connections to etcd: gRPC on the client port, and raft messages on the peer port.

pub(crate) mod dial;
pub(crate) mod grpc;
pub(crate) mod http2;
pub(crate) mod pause;
pub(crate) mod peer_port;
pub(crate) mod timeouts;
pub(crate) mod version_page;
