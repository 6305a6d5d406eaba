//! Turns on the features that only tests need, in every build of the whole workspace. It has no code.
//!
//! Cargo leaves out the features of dev-dependencies unless it builds tests. Without this crate, the tests would
//! compile Tokio and everything above it again after `cargo run`. Packages, benchmarks and `cargo install` leave it out.
