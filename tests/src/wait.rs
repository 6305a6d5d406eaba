//! Waits and retries that tolerate a test machine that stalls.

use std::time::{Duration, Instant};

use anyhow::{Error, Result, bail};
use meridian_testkit::wait::POLL_INTERVAL;
pub use meridian_testkit::wait::{TIMEOUT, eventually, within};
use tonic::{Code, Status};

const TIMING_ROUNDS: usize = 5;
const TEST_ATTEMPTS: usize = 3;

/// Checks that at least one of several rounds takes less than `limit`. A stall slows one round; slow code slows all.
pub async fn faster_than<F: Future<Output = Result<()>>>(
    limit: Duration,
    what: &str,
    mut round: impl FnMut() -> F,
) -> Result<()> {
    let mut fastest = Duration::MAX;
    for _ in 0..TIMING_ROUNDS {
        let started = Instant::now();
        round().await?;
        fastest = fastest.min(started.elapsed());
        if fastest < limit {
            return Ok(());
        }
    }
    bail!(
        "{what}: the fastest of {TIMING_ROUNDS} rounds took {fastest:?}, expected less than {limit:?}"
    )
}

/// Repeats an idempotent call while it fails with UNAVAILABLE, for at most [`TIMEOUT`].
pub async fn retry_unavailable<T, F>(mut call: impl FnMut() -> F) -> Result<T, Status>
where
    F: Future<Output = Result<T, Status>>,
{
    let started = Instant::now();
    loop {
        match call().await {
            Err(status) if status.code() == Code::Unavailable && started.elapsed() < TIMEOUT => {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            result => return result,
        }
    }
}

/// Runs `test`, and repeats it a few times while it fails with an error that a stall explains.
pub async fn retry_if(
    is_inconclusive: fn(&Error) -> bool,
    mut test: impl AsyncFnMut() -> Result<()>,
) -> Result<()> {
    for _ in 1..TEST_ATTEMPTS {
        match test().await {
            Err(error) if is_inconclusive(&error) => {
                println!("repeating an inconclusive run: {error:#}")
            }
            result => return result,
        }
    }
    test().await
}
