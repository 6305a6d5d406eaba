//! End-to-end tests of the Consul frontend, with real gateways and a real etcd.
#![allow(clippy::print_stdout, reason = "tests report measurements")]

mod acl;
mod agent;
mod auth;
mod blocking;
mod checks;
mod compatibility;
mod contention;
mod cut;
mod dns;
mod fields;
mod fixture;
mod groups;
mod hostile;
mod http_api;
mod import;
mod machines;
mod parameters;
mod probes;
mod queries;
mod races;
mod sessions;
