//! A parity mirror with real processes: its logins, and the states in which it needs an operator.
//!
//! `cargo xtask campaign mirror-faults` has its faults.
#![allow(clippy::print_stdout, reason = "tests print what they observe")]

mod auth;
mod operator;

use std::time::Duration;

pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(60);
