//! Tests of the ZooKeeper frontend with real processes: etcd, gateways and Debian's ZooKeeper.
#![allow(clippy::print_stdout, reason = "tests report progress")]

mod differential;
mod fixture;
mod limits;
mod monitoring;
mod moves;
mod programs;
mod recipes;
mod restore;
mod sasl;
mod sessions;
