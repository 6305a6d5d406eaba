//! The standby's leases and a promotion, against real etcd of every version that is here, and the
//! embedded home as a standby.
//!
//! etcd is looked for in PATH and in /opt/etcd/*/; without any, each test says so and passes.

#![allow(
    clippy::unwrap_used,
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a test may stop at a broken expectation, and says what it skipped or measured"
)]

#[path = "support/ports.rs"]
mod ports;

mod leases {
    mod clusters;
    mod cut;
    mod keeping;
    mod original;
    mod promoting;
    mod sweeping;
}
