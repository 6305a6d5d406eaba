//! WAN emulation on loopback: TCP and UDP proxies that add delay, loss, bandwidth limits and partitions.
//!
//! The forward direction is from the client to the server. All random decisions come from a seed.

mod counters;
mod mesh;
mod model;
mod queue;
mod tcp;
mod udp;

pub use counters::{Traffic, Volume};
pub use mesh::{Host, Mesh, Port};
pub use model::{Conditions, Gate, Network};
pub use tcp::TcpWan;
pub use udp::UdpWan;
