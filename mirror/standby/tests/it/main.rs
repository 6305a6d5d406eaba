//! The integration tests of the mirror, which replicates one etcd cluster into another.
//!
//! They run against real etcd processes and against the embedded home, Meridian's in-process implementation of etcd's API.

#![allow(clippy::unwrap_used, clippy::print_stderr, reason = "test code")]

mod bootstrap;
mod faults;
mod leases;
mod logical;
mod parity;
mod promote;
mod support;
mod users;
mod verify;
