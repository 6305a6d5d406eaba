//! Tests of the frontend over real sockets, with an engine and an embedded home in the same process.

mod auth;
mod compaction;
mod failover;
mod harness;
mod json;
mod kv;
mod streams;
mod transport;
