//! Carries calls from a node to its hub, one stream per call.
//!
//! Messages and metadata pass unchanged. A call with side effects is never sent twice, and dropping a call
//! cancels it at the home.

pub(crate) mod client;
pub(crate) mod convert;
mod duplex;
pub(crate) mod read_index;
pub(crate) mod server;

#[cfg(test)]
mod tests;
