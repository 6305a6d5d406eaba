//! The seed and the time limit of randomized tests: `MERIDIAN_SEED` and `MERIDIAN_MINUTES`.

use std::{
    env,
    str::FromStr,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};

use crate::release::Release;

/// The default seed is fixed, so that CI runs are comparable. `cargo xtask campaign soak` tries other seeds.
pub const SEED: u64 = 20_261_121;

#[derive(Clone, Copy, Debug)]
pub struct Campaign {
    pub seed: u64,
    limit: Option<Duration>,
}

impl Campaign {
    pub fn from_env() -> Self {
        let minutes: Option<u64> = env_number("MERIDIAN_MINUTES");
        Self {
            seed: env_number("MERIDIAN_SEED").unwrap_or(SEED),
            limit: minutes.map(|minutes| Duration::from_secs(minutes.saturating_mul(60))),
        }
    }

    /// Whether a time limit is set.
    pub fn is_timed(&self) -> bool {
        self.limit.is_some()
    }

    /// Caps `length` at the time limit.
    pub fn at_most(&self, length: Duration) -> Duration {
        self.limit.map_or(length, |limit| limit.min(length))
    }

    /// Whether the time limit has passed since `started`.
    pub fn is_over(&self, started: Instant) -> bool {
        self.limit.is_some_and(|limit| started.elapsed() >= limit)
    }
}

/// Returns the release of etcd whose version starts with `MERIDIAN_ETCD`, or the newest.
pub fn etcd_release() -> Result<&'static Release> {
    let Ok(prefix) = env::var("MERIDIAN_ETCD") else {
        return Release::newest();
    };
    let mut installed = Release::installed()?.iter();
    let found = installed.find(|release| release.version.to_string().starts_with(&prefix));
    found.with_context(|| format!("no etcd {prefix} is installed"))
}

/// Parses an environment variable. Returns `None` if it is unset or malformed.
pub fn env_number<T: FromStr>(variable: &str) -> Option<T> {
    env::var(variable).ok()?.trim().parse().ok()
}
