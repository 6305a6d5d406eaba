//! Tests of the mirror against real etcd clusters and embedded homes.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod faults;
mod leases;
mod logical;
mod parity;
mod promote;
mod support;
mod verify;
