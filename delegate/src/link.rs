//! QUIC connections between nodes.
//!
//! Both ends of a [`Link`] authenticate with a certificate that names them. Each request has its own stream,
//! whose first byte is a [`StreamKind`]. Length-prefixed [`wire`] messages follow. Stream priorities keep bulk
//! transfers from delaying control traffic.

mod config;
mod connection;
mod endpoint;
mod frame;
mod identity;
mod peers;
mod quota;
mod signing;
#[cfg(feature = "simulation")]
pub mod simulation;
mod stream;
mod tls;
pub(crate) mod tunnel;
mod verify;
pub mod wire;

pub use config::{Congestion, LinkConfig, WINDOW_BYTES};
pub(crate) use connection::AcceptedStream;
pub use connection::Link;
pub use endpoint::{Endpoint, LinkError, OpenError};
pub use frame::{FrameBuffer, FrameDecoder, FrameError};
pub use identity::{NodeIdentity, member_line, prefix_uri};
pub(crate) use peers::LinkSlots;
pub use quota::QuotaExceeded;
#[cfg(test)]
pub(crate) use quota::Quotas;
pub(crate) use quota::{Quota, Reservation};
pub use stream::{CloseReason, RecvStream, SendStream, StreamError, StreamKind};

#[cfg(test)]
mod tests;
