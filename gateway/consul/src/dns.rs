//! Consul's DNS interface. A [`Zone`] answers queries from the catalog, and [`serve`] runs its sockets.
//! `hickory-proto` encodes and decodes the messages.

mod config;
mod forward;
mod name;
mod packet;
mod records;
mod server;
mod zone;

pub use config::{Ttls, ZoneConfig};
pub use forward::Resolvers;
pub use packet::Transport;
pub use server::{DnsPorts, TlsPort, serve};
pub use zone::{Disposition, Zone};
