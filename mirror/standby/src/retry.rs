//! The retry policies of this crate, and the classification of failed calls to the standby.
//!
//! A mirror retries after an outage, but must stop and name the fix if the standby is full or rejects a request. [`Failure`] tells
//! those cases apart.

use std::time::Duration;

use meridian_home::{CallError, EtcdError, Outcome};
use meridian_runtime::Backoff;
use tokio::time::{Instant, timeout};
use tonic::Code;

pub(crate) const NO_SPACE_MESSAGE: &str = "the standby's database is full. Raise its --quota-backend-bytes, or compact \
     and defragment it. Then run `etcdctl alarm disarm`";

/// How often and how fast to repeat an operation.
#[derive(Clone, Copy)]
pub(crate) struct Retry {
    first_delay: Duration,
    max_delay: Duration,
    attempts: u64,
    timeout: Duration,
}

impl Retry {
    /// The policy for a cluster that is unavailable, for example during an election.
    pub(crate) const OUTAGE: Self = Self::with_delays(50, 3000);

    /// The policy for polling a state that is expected soon.
    pub(crate) const POLL: Self = Self::with_delays(20, 500);

    /// Repeats forever, with exponential backoff.
    pub(crate) const fn with_delays(first_ms: u64, max_ms: u64) -> Self {
        Self {
            first_delay: Duration::from_millis(first_ms),
            max_delay: Duration::from_millis(max_ms),
            attempts: u64::MAX,
            timeout: Duration::MAX,
        }
    }

    pub(crate) const fn attempts(self, attempts: u64) -> Self {
        Self { attempts, ..self }
    }

    /// Stops repeating after `timeout`. A running attempt is not cancelled.
    pub(crate) const fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    pub(crate) fn backoff(self) -> Backoff {
        Backoff::new(self.first_delay, self.max_delay)
    }

    /// Runs `operation` while `should_repeat` and the limits allow it. Returns the last result.
    pub(crate) async fn run<T, F: Future<Output = T>>(
        self,
        mut operation: impl FnMut() -> F,
        mut should_repeat: impl FnMut(&T) -> bool,
    ) -> T {
        let started = Instant::now();
        let mut backoff = self.backoff();
        for _ in 1..self.attempts {
            let result = operation().await;
            if started.elapsed() >= self.timeout || !should_repeat(&result) {
                return result;
            }
            backoff.pause().await;
        }
        operation().await
    }
}

/// Makes a call that is safe to repeat, and retries it for long enough to outlast an election.
pub(crate) async fn with_retries<T, F>(call: impl FnMut() -> F) -> Result<T, CallError>
where
    F: Future<Output = Result<T, CallError>>,
{
    let retry = Retry::with_delays(50, 4000).attempts(10);
    retry
        .run(call, |result| result.as_ref().is_err_and(is_retryable))
        .await
}

pub(crate) fn is_retryable(error: &CallError) -> bool {
    error.outcome != Outcome::Rejected || error.code == Code::Unavailable
}

/// Fails `call` with an unknown outcome if it takes longer than `limit`.
pub(crate) async fn call_within<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, CallError>>,
) -> Result<T, CallError> {
    let result = timeout(limit, call).await;
    result.unwrap_or_else(|_| Err(CallError::deadline_exceeded(Outcome::Unknown)))
}

pub(crate) fn unavailable(message: &str) -> CallError {
    CallError::new(Code::Unavailable, message, Outcome::Rejected)
}

/// The cause of a failed call to the standby.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    TooLarge,
    TooManyOps,
    DuplicateKey,
    LeaseMissing,
    NoSpace,
    Denied,
    /// Any other failure of the member or the connection.
    Unavailable,
}

impl Failure {
    pub(crate) fn of(error: &CallError) -> Self {
        let known = [
            (EtcdError::REQUEST_TOO_LARGE.message(), Self::TooLarge),
            // gRPC's own limit, which etcd sets 512 KiB above --max-request-bytes.
            ("received message larger than", Self::TooLarge),
            (EtcdError::TOO_MANY_OPS.message(), Self::TooManyOps),
            (EtcdError::DUPLICATE_KEY.message(), Self::DuplicateKey),
            (EtcdError::LEASE_NOT_FOUND.message(), Self::LeaseMissing),
            (EtcdError::NO_SPACE.message(), Self::NoSpace),
        ];
        if error.is_auth_required() || error.message.contains("permission denied") {
            return Self::Denied;
        }
        match known.iter().find(|(text, _)| error.message.contains(text)) {
            Some((_, failure)) if error.outcome == Outcome::Rejected => *failure,
            _ => Self::Unavailable,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn retry_stops_at_success_or_at_a_limit() {
        let retry = Retry::with_delays(0, 0);
        for (retry, expected) in [
            (retry, 5),
            (retry.attempts(3), 3),
            (retry.timeout(Duration::ZERO), 1),
        ] {
            let mut attempts = 1..;
            let attempt = || std::future::ready(attempts.next());
            assert_eq!(retry.run(attempt, |n| *n < Some(5)).await, Some(expected));
        }
    }
}
