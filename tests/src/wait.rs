//! Waiting for a level to be reached, with a deadline: the one place where tests let time pass.

use std::{
    fmt::Display,
    future::Future,
    time::{Duration, Instant},
};

use anyhow::{Result, bail};
use tonic::{Code, Status};

/// How often a level is looked at: often enough not to be felt, seldom enough for two cores.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Enough for anything on one busy machine that is not meant to take long, even if that machine stands still
/// for seconds now and then. Nobody waits it out: only what has failed takes so long.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Rounds of a work that is to be quick, before it is called slow.
const ROUNDS: usize = 5;

/// Looks again and again until `look` answers `Ok`, and gives that; after `deadline`, what it last said.
///
/// # Errors
/// The last refusal of `look`, when the deadline has passed.
pub async fn eventually<T, E, F>(
    deadline: Duration,
    what: &str,
    mut look: impl FnMut() -> F,
) -> Result<T>
where
    E: Display,
    F: Future<Output = Result<T, E>>,
{
    let started = Instant::now();
    loop {
        let refusal = match look().await {
            Ok(value) => return Ok(value),
            Err(refusal) => refusal,
        };
        if started.elapsed() > deadline {
            bail!("not within {deadline:?}: {what}: {refusal:#}");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// One round of a work takes less than `bound`: a machine that stands still for a moment lengthens one round, what
/// is slow itself all of them.
///
/// # Errors
/// When none of a few did, or one fails.
pub async fn faster_than<F: Future<Output = Result<()>>>(
    bound: Duration,
    what: &str,
    mut round: impl FnMut() -> F,
) -> Result<()> {
    let mut shortest = Duration::MAX;
    for _ in 0..ROUNDS {
        let started = Instant::now();
        round().await?;
        shortest = shortest.min(started.elapsed());
        if shortest < bound {
            return Ok(());
        }
    }
    bail!("{what}: the shortest of {ROUNDS} took {shortest:?}, not less than {bound:?}")
}

/// Makes a call that may be made twice until the answer is another than UNAVAILABLE, which is all that a node can say
/// whose link has just ended.
///
/// # Errors
/// The other refusal; after [`TIMEOUT`], that one.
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
            told => return told,
        }
    }
}

/// Waits for `future`, at most `deadline`.
///
/// # Errors
/// When the deadline passes first.
pub async fn within<T>(
    deadline: Duration,
    what: &str,
    future: impl Future<Output = T>,
) -> Result<T> {
    match tokio::time::timeout(deadline, future).await {
        Ok(value) => Ok(value),
        Err(_) => bail!("not within {deadline:?}: {what}"),
    }
}
