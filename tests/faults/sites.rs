//! The campaigns on an installation from `init` and `join`, with a network namespace for each machine.
//!
//! [`faults`], [`machines`], [`restore`] and [`upgrade`] are the presets. They share the [`deployment`] and the [`workload`].

mod clients;
mod deployment;
mod expiry;
mod faults;
mod machines;
mod nacos;
mod operator;
mod probes;
mod progress;
mod requests;
mod restore;
mod upgrade;
mod users;
mod workload;

use std::time::Duration;

use anyhow::{Context, Result};
use meridian_tests::{
    campaign::{Campaign, env_number},
    installation::Network,
};

type Runner = meridian_tests::runner::Runner<deployment::Deployment>;

/// Runs the test `name` again in private namespaces. Returns the network there, and `None` in the first process.
fn isolate(name: &str) -> Result<Option<Network>> {
    Network::check_support().context("install iproute2, and run as root")?;
    let round_trip = Duration::from_millis(env_number("MERIDIAN_RTT_MS").unwrap_or(40));
    Network::isolate_test(name, round_trip, Campaign::from_env().seed)
}
