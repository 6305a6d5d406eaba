//! Clients of S3, Google Cloud Storage, Azure Blob Storage and local directories.
//!
//! [`connect`] turns a URL and the provider's environment variables into a client, for the archive. The arbiter needs
//! only a read and a compare-and-swap of small objects, which is a [`ConditionalStore`].

mod client;
mod conditional;
mod connector;
mod credentials;
mod probe;

pub use client::{connect, explain};
pub use conditional::{ConditionalStore, Object, ObjectVersion, in_memory, open};
pub use connector::PrivateCa;
pub use probe::{WRITE_INTERVAL, probe};
