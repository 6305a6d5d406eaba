//! Verification against pairs of real etcd clusters, of every version that is here.
//!
//! A standby is made by etcd's own snapshot and restore, and follows by a small replay of the log
//! that writes the guard as a mirror does; faults are planted in that replay. Without etcd (in PATH
//! or /opt/etcd/*/) each test says so and passes.

#![allow(
    clippy::unwrap_used,
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a test may stop at a broken expectation, and says what it skipped"
)]

#[path = "support/ports.rs"]
mod ports;

mod verify {
    mod auth;
    mod etcd;
    mod hashkv;
    mod keys;
    mod logical;
    mod pair;
    mod replay;
}
