//! Turns on the features that only tests need, in every build of the whole workspace. It has no code.
//!
//! Cargo leaves out the features of dev-dependencies unless it builds tests. Without this crate, the tests would
//! compile Tokio and everything above it again after `cargo run`. Packages, benchmarks and `cargo install` leave it out.
//!
//! `cargo build --release` includes this crate, because features cannot depend on the profile. The code behind the
//! features therefore also requires `debug_assertions`, which `tidy` checks.

// Cargo warns about a dependency that no code names.
use {meridian_catalog as _, meridian_link as _, meridian_runtime as _};
