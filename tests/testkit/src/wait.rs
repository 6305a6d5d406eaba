//! Waits for a condition, with a timeout.

use std::{
    fmt::Display,
    time::{Duration, Instant},
};

use anyhow::{Result, anyhow, bail};

/// Default timeout. It allows for a busy machine that stalls for seconds; only a failing test reaches it.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Time between two attempts of [`eventually`].
pub const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Calls `check` until it succeeds. After `timeout`, fails with the last error.
pub async fn eventually<T, E, F>(
    timeout: Duration,
    what: &str,
    mut check: impl FnMut() -> F,
) -> Result<T>
where
    E: Display,
    F: Future<Output = Result<T, E>>,
{
    let started = Instant::now();
    loop {
        match check().await {
            Ok(value) => return Ok(value),
            Err(error) if started.elapsed() > timeout => {
                bail!("timed out after {timeout:?}: {what}: {error:#}")
            }
            Err(_) => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits for `future` for at most `timeout`.
pub async fn within<T>(
    timeout: Duration,
    what: &str,
    future: impl Future<Output = T>,
) -> Result<T> {
    let result = tokio::time::timeout(timeout, future).await;
    result.map_err(|_| anyhow!("timed out after {timeout:?}: {what}"))
}
