//! Sites that move the home between them, on real etcds.
//!
//! Goal: nothing acknowledged is lost but what a failover says is lost, both clusters are equal at
//! every revision, and one site at most leads in an epoch, wherever a driver was ended. Method: two
//! clusters of one etcd each, and hubs that are plain state in this process, whose links can be cut.

#![allow(
    clippy::unwrap_used,
    clippy::print_stderr,
    reason = "a test may stop at a broken expectation, and says what it skipped"
)]

#[path = "support/ports.rs"]
mod ports;

mod site {
    mod etcd;
    mod failing;
    mod faulty;
    mod hub;
    mod killing;
    mod link;
    mod lockout;
    mod moving;
    mod troubled;
    mod world;
}
