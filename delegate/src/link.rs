//! QUIC connections between nodes.
//!
//! Both ends of a [`Link`] authenticate with a certificate that names them. Each request has its own stream,
//! whose first byte is a [`StreamKind`]. Length-prefixed [`wire`] messages follow. Stream priorities keep bulk
//! transfers from delaying control traffic. The packets travel over UDP where that works, and otherwise along a TCP [`route`].

mod config;
mod connection;
mod dialler;
mod endpoint;
mod flows;
mod frame;
mod identity;
mod net;
mod peers;
mod pool;
mod quota;
pub mod route;
mod signing;
#[cfg(all(feature = "simulation", debug_assertions))]
pub mod simulation;
mod socket;
mod stream;
mod tls;
mod tunnel;
mod verify;
pub mod wire;

pub use config::{Congestion, LinkConfig, WINDOW_BYTES};
pub(crate) use connection::AcceptedStream;
pub use connection::Link;
pub use dialler::LinkError;
pub use endpoint::{Endpoint, OpenError};
pub use frame::{FrameBuffer, FrameDecoder, FrameError};
pub use identity::{NodeIdentity, member_line, prefix_uri};
pub(crate) use peers::LinkSlots;
pub use quota::QuotaExceeded;
#[cfg(test)]
pub(crate) use quota::Quotas;
pub(crate) use quota::{Quota, Reservation};
pub(crate) use socket::Path;
pub use stream::{CloseReason, RecvStream, SendStream, StreamError, StreamKind};

#[cfg(test)]
mod tests;
