//! Connects the machines of an installation through one TCP port per machine (decision 0044).
//!
//! Between regions, a firewall may allow only one port, a site (a region with an etcd cluster) may be behind a load
//! balancer, and two regions may not reach each other at all. Callers therefore name a service by the address that it has
//! inside its own region, and the [`Router`] finds a path:
//!
//! 1. The router looks the address up in its list of machines ([`Routes`]).
//! 2. It dials the machine's port, or the load balancer of the machine's site. If that is slow, it also tries a *detour*
//!    through a third machine.
//! 3. It sends a signed header that names the target machine and the [`Service`].
//! 4. The machine that accepts the connection serves it, or passes it on: at most once between regions, and once inside the
//!    target's site. One byte in reply reports the result.
//! 5. The two ends then run TLS or QUIC over the connection, so the machines in between cannot read or change the data.
//!
//! A caller without a valid signature is a *stranger*. A stranger must never get a detour, reach anything but `Ping` and
//! `Installation` at the site that it has dialled, or use up the connections that are reserved for machines.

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
