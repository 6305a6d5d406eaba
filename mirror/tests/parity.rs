//! Goal: whatever the home does becomes the same on the standby, key by key and revision by revision,
//! whatever becomes of the guarded transactions on their way; and what others write is found.
//!
//! Method: two clusters that begin empty (embedded homes, and an etcd where one is here), a mirror
//! between them in this process. Transactions to the standby can go through [`hostile::Hostile`],
//! which holds, repeats, loses and delays them as a seed says. `PROPTEST_CASES` makes
//! the property's run longer.

#![allow(
    clippy::unwrap_used,
    clippy::print_stderr,
    reason = "a test may stop at a broken expectation, and says what it skipped"
)]

#[path = "support/ports.rs"]
mod ports;

mod parity {
    mod again;
    mod etcd;
    mod foreign;
    mod gap;
    mod guarded;
    mod handed;
    mod hostile;
    mod operations;
    mod pair;
    mod property;
    mod stores;
}
