//! Finds and starts etcd, and other child processes, for tests and benchmarks.
//!
//! This crate depends on no other Meridian crate, so every crate's tests can use it.

mod etcd;
pub mod ports;
pub mod prerequisite;
pub mod process;
pub mod release;
pub mod wait;

pub use etcd::{Etcd, EtcdConfig, EtcdTls, Identity, MemberLayout};
pub use release::Release;
