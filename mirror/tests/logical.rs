//! The logical mirror against real etcd of every version that is here, on both sides: the first
//! copy, deletes made while it is down, kills at any point, compaction, several mirrors, a standby
//! that loses its leader or stops answering.
//!
//! etcd is looked for in PATH and in /opt/etcd/*/; without any, each test says so and passes.
//! `cargo test -p meridian-mirror --test logical -- --ignored --nocapture` measures.

#![allow(
    clippy::unwrap_used,
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a test may stop at a broken expectation, and says what it skipped or measured"
)]

#[path = "support/ports.rs"]
mod ports;

mod logical {
    mod copying;
    mod etcd;
    mod faults;
    mod following;
    mod measure;
    mod mute;
    mod promoted;
    mod restored;
    mod several;
    mod world;
}
