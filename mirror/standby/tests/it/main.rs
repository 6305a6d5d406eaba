//! Tests of the mirror against real etcd clusters and embedded homes.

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
