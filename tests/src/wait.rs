//! Waits for a condition, with a timeout.

use meridian_testkit::wait::POLL_INTERVAL;
pub use meridian_testkit::wait::{TIMEOUT, eventually, within};
use std::time::{Duration, Instant};
use tonic::{Code, Status};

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

/// Like [`eventually`] for [`TIMEOUT`], with fewer attempts. Frequent polling of many processes would be most of a test's load.
pub async fn poll<T, F: Future<Output = anyhow::Result<T>>>(
    what: &str,
    check: impl Fn() -> F,
) -> anyhow::Result<T> {
    eventually(TIMEOUT, what, || async {
        let result = check().await;
        if result.is_err() {
            tokio::time::sleep(Duration::from_millis(150)).await;
        }
        result
    })
    .await
}
