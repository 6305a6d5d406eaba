//! Harness for end-to-end tests: real etcd clusters, `meridian` processes and an emulated WAN, all on loopback.
//!
//! Tests use only the external interfaces of a process. Dropping a handle kills its processes.
#![allow(clippy::print_stdout, reason = "tests report progress")]
#![allow(missing_docs, reason = "only tests and benchmarks use this crate")]

pub use meridian_testkit::{ports, prerequisite, process, release};

pub mod campaign;
pub mod client;
pub mod cluster;
pub mod compactions;
pub mod consul;
pub mod contents;
pub mod effects;
pub mod expect;
pub mod gateway;
pub mod hostile;
pub mod inserts;
pub mod installation;
pub mod leased;
pub mod linearize;
mod linux;
pub mod load;
pub mod mirror;
pub mod nacos;
pub mod namespaces;
pub mod node;
pub mod pki;
pub mod plain_http;
pub mod registers;
pub mod request;
pub mod runner;
pub mod s3;
pub mod slowdown;
pub mod standby;
pub mod stream;
pub mod target;
pub mod tls_proxy;
pub mod users;
pub mod wait;
pub mod wan;
pub mod watcher;
pub mod watching;
pub mod write_probe;
pub mod writers;
