//! Golden files: this build reads what an older one wrote.
#![allow(
    clippy::unwrap_used,
    reason = "a test may stop at a broken expectation"
)]

#[path = "wire/golden.rs"]
mod golden;
#[path = "wire/log.rs"]
mod log;
