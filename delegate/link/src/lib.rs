//! Authenticated QUIC connections (*links*) between the nodes of an installation, over whatever path the network allows.
//!
//! Firewalls and load balancers often pass no UDP, and two regions may have no direct route to each other. This crate hides
//! that from its callers. It does not interpret the data on a link: the `relay` crate defines the messages.
//!
//! # How a link works
//!
//! 1. A node dials through its [`Endpoint`]. The endpoint tries UDP first, then TCP to the peer's port, and then TCP
//!    through a third machine (see [`route`]). Over TCP, the same QUIC packets travel inside the connection. The first
//!    handshake to complete wins.
//! 2. Both ends present a certificate that states the node's region, name and rights ([`NodeIdentity`]).
//! 3. Each request opens its own stream on the [`Link`]. The first byte is a [`StreamKind`], and length-prefixed messages
//!    follow. Stream priorities keep bulk transfers from delaying control traffic.
//! 4. When the path fails or a better path starts to work, the dialling end moves the link to the new path. Open streams continue.
//!
//! # What must never happen
//!
//! - A link is established with a peer whose certificate was not verified, or stays open after that certificate was revoked.
//! - A machine that passes a connection on can read or change the contents.
//! - One peer uses up this node's memory or connections. Each peer has [`Quotas`].
//!
//! # Terms
//!
//! | term | meaning |
//! |---|---|
//! | site | A region that has an etcd cluster |
//! | home | The site whose etcd cluster accepts all writes |
//! | hub | A node of a site that serves the site's etcd to the other nodes |
//! | hub right | The entry in a certificate that permits a node to act as a hub |
//! | arbiter | A small etcd cluster that records which site accepts writes, so that failover can be automatic |
//! | witness | A machine that runs only a member of the arbiter |
//! | carrier | The UDP flow or TCP connection in which the packets of a link travel |
//! | detour | A path through another node of the region, another site or a witness |

/// Runs a statement only while a simulation has switched on the named deliberate bug. Tests use this to prove that they
/// detect the bug.
#[cfg(all(feature = "simulation", debug_assertions))]
#[macro_export]
macro_rules! planted {
    ($bug:ident, $statement:stmt) => {
        if $crate::simulation::is_planted(stringify!($bug)) {
            $statement
        }
    };
}

/// Expands to nothing, because only a build with simulations can plant a bug.
#[cfg(not(all(feature = "simulation", debug_assertions)))]
#[macro_export]
macro_rules! planted {
    ($bug:ident, $statement:stmt) => {};
}

mod config;
mod connection;
mod dialler;
mod endpoint;
mod error;
mod flows;
mod frame;
mod identity;
mod metrics;
mod name;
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
pub mod task;
#[cfg(any(test, all(feature = "testing", debug_assertions)))]
pub mod testing;
mod timeouts;
mod tls;
mod tunnel;
mod verify;

pub use config::{Congestion, LinkConfig, WINDOW_BYTES};
pub use connection::{AcceptedStream, Link};
pub use endpoint::{Endpoint, OpenError};
pub use error::LinkError;
pub use frame::{FrameBuffer, FrameDecoder, FrameError};
pub use identity::{NodeIdentity, member_line, prefix_uri};
pub use metrics::METRICS;
pub use name::NodeName;
pub use peers::LinkSlots;
pub use quota::{Quota, QuotaExceeded, Quotas, Reservation};
pub use signing::{MessageSignature, SigningHub, SigningKeys};
pub use socket::Path;
pub use stream::{CloseReason, RecvStream, SendStream, StreamError, StreamKind};

#[cfg(test)]
mod tests;
