//! Carries etcd calls from a node to its hub (the node next to the home cluster), with one QUIC stream per call.
//!
//! `client` is the node's end and `server` is the hub's end. `duplex` implements streaming calls for both ends, and
//! `read_index` combines requests for the home's current revision.
//!
//! Messages and metadata pass unchanged. A call with side effects is never sent twice, and dropping a call cancels it at the home.

pub(crate) mod client;
pub(crate) mod convert;
mod duplex;
pub(crate) mod read_index;
pub(crate) mod server;

#[cfg(test)]
mod tests;
