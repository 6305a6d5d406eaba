//! Connects the machines of an installation through one TCP port each (decision 0044).
//!
//! The rest of the code knows a service by the address that it has in its own region. The [`Router`] turns that into a
//! connection: to the machine's port, to its site's address, or through a third machine. A connection starts with a
//! header that names the machine and the service. What follows is TLS or QUIC between the two ends.

mod dial;
mod header;
mod history;
mod port;
mod proxy;
mod router;
mod search;
mod table;

pub(crate) use dial::{Connection, Driver, Request, Target};
pub use header::Service;
pub use port::open_port;
pub use proxy::open_proxy;
pub use router::{Incoming, Router};
pub(crate) use search::{Goal, Handshake, Outcome};
pub use table::{Peer, PeerKind, Routes, Signer};

pub use crate::error::{RouteError, RouteFailure};

#[cfg(test)]
mod tests;
