//! QUIC connections between nodes: their identities, their carriers, the paths between machines and each machine's port.
//!
//! Both ends of a [`Link`] authenticate with a certificate that names them. Each request has its own stream,
//! whose first byte is a [`StreamKind`]. Length-prefixed messages follow, which the `relay` crate defines. Stream
//! priorities keep bulk transfers from delaying control traffic. The packets travel over UDP where that works, and
//! otherwise along a TCP [`route`].
//!
//! Terms used in this crate, in addition to the glossaries in `docs/concepts.md` and `ARCHITECTURE.md`:
//!
//! | term | meaning |
//! |---|---|
//! | hub right | The entry in a certificate that permits a node to act as a hub |
//! | carrier | The UDP flow or TCP connection in which the packets of a link travel |
//! | detour | A path through a neighbour, another site or a witness |

/// Runs a statement while a simulation has planted the bug.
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
