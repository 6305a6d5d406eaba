//! The Consul door over a real etcd: what Consul's clients rely on, with faults of gateways, regions
//! and the home, and side by side with a real Consul where one is installed.
#![allow(clippy::print_stdout, reason = "a test tells what it saw")]

mod agent;
mod answers;
mod checks;
mod clients;
mod cut;
mod dns;
mod flows;
mod gone;
mod hostile;
mod indexes;
mod live;
mod machines;
mod near;
mod oracle;
mod queries;
mod sessions;
mod target;
mod txn;
mod users;
mod world;
