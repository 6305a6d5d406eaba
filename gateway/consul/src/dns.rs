//! DNS: names under our domain, answered from the replica.
//!
//! Owns the zone ([`Zone`]), which turns one packet into another, the sockets ([`DnsServer`]), and the
//! passing on of other names to resolvers. Invariants: an answer comes from a complete replica or says
//! SERVFAIL; no packet makes it panic; what is not a query gets no reply. It decides nothing of health
//! or order that prepared queries and HTTP do not decide alike.

mod forward;
mod metrics;
pub mod name;
pub mod packet;
mod records;
mod server;
mod zone;

pub use forward::Resolvers;
pub use metrics::describe as describe_metrics;
pub use server::{DnsServer, Ports, TlsPort};
pub use zone::{Outcome, Ttls, Zone, ZoneConfig};
