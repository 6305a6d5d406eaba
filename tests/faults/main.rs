//! The campaigns of `cargo xtask campaign`, as presets of [`meridian_tests::runner`], and the tests in [`paths`].
#![allow(clippy::print_stdout, reason = "tests report progress")]

mod failures;
mod losses;
mod mirror;
mod moves;
mod paths;
mod relay;
mod sites;

/// Each test needs about one core, so they take turns.
static EXCLUSIVE: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
