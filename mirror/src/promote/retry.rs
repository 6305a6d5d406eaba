//! Calls of a promotion that are made again until they have an outcome.
//!
//! Invariant: only calls that may be repeated come here: reads, and moves guarded by their note. It
//! ends, so that a person sees why it does not go on.

use std::time::Duration;

use meridian_home::{CallError, Outcome};
use meridian_runtime::Backoff;
use tonic::Code;

/// Together about 15 s of pauses: a standby that elects a leader is back by then.
const ATTEMPTS: u32 = 10;
const PAUSE: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(4));

/// The outcome of `call`, made up to [`ATTEMPTS`] times.
pub(super) async fn settled<T, F>(mut call: impl FnMut() -> F) -> Result<T, CallError>
where
    F: Future<Output = Result<T, CallError>>,
{
    let mut backoff = Backoff::new(PAUSE.0, PAUSE.1);
    for _ in 1..ATTEMPTS {
        match call().await {
            Err(error) if may_pass(&error) => backoff.pause().await,
            settled => return settled,
        }
    }
    call().await
}

fn may_pass(error: &CallError) -> bool {
    match error.outcome {
        Outcome::NotSent | Outcome::Unknown => true,
        Outcome::Rejected => error.code == Code::Unavailable,
    }
}
