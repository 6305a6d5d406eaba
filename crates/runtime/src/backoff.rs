//! Exponential backoff with jitter.

use std::time::Duration;

/// Delays between retries. The n-th delay is 50 % to 100 % of `min(first * 2^n, max)`.
#[derive(Clone, Debug)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    ceiling: Duration,
}

impl Backoff {
    /// Creates a backoff that doubles from `first` up to `max`.
    pub fn new(first: Duration, max: Duration) -> Self {
        let ceiling = first.min(max);
        Self {
            first,
            max,
            ceiling,
        }
    }

    /// Returns the next delay.
    #[expect(clippy::should_implement_trait, reason = "it never returns None")]
    pub fn next(&mut self) -> Duration {
        let ceiling = self.ceiling;
        self.ceiling = ceiling.saturating_mul(2).min(self.max);
        ceiling.mul_f64(0.5 + fastrand::f64() / 2.0)
    }

    /// Sleeps for the next delay.
    pub async fn pause(&mut self) {
        tokio::time::sleep(self.next()).await;
    }

    /// Returns to the first delay. Call it after a successful attempt.
    pub fn reset(&mut self) {
        self.ceiling = self.first.min(self.max);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: Duration = Duration::from_millis(100);
    const MAX: Duration = Duration::from_secs(5);

    #[test]
    fn delays_double_with_jitter_up_to_the_maximum() {
        for _ in 0..200 {
            let mut backoff = Backoff::new(FIRST, MAX);
            for n in 0..20 {
                let ceiling = (FIRST * 2u32.pow(n.min(10))).min(MAX);
                let pause = backoff.next();
                assert!(
                    pause >= ceiling / 2 && pause <= ceiling,
                    "pause {n}: {pause:?} of {ceiling:?}"
                );
            }
        }
    }

    #[test]
    fn reset_starts_over() {
        let mut backoff = Backoff::new(FIRST, MAX);
        for _ in 0..10 {
            backoff.next();
        }
        backoff.reset();
        assert!(backoff.next() <= FIRST);
    }
}
