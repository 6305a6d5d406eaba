//! Reads a [`Log`]: drops duplicates, and turns gaps and stalls into errors. The caller retries.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use meridian_keyspace::{Commit, Revision};
use meridian_revlog::{Commits, Continuity, Epoch, Log, LogError, RevisionOrder};
use tokio::time::timeout;

/// A stream of commits with consecutive revisions.
pub struct Follower {
    commits: Commits,
    continuity: Continuity,
    on_anomaly: fn(Anomaly),
}

/// A revision that arrived out of sequence.
#[derive(Clone, Copy, Debug)]
pub enum Anomaly {
    /// It was delivered before. This is normal after a relay changes its source.
    Duplicate,
    /// Revisions before it are missing.
    Gap,
}

impl Follower {
    /// Calls [`Log::follow`] with a timeout.
    pub async fn open(
        log: &dyn Log,
        from: Revision,
        epoch: Option<Epoch>,
        limit: Duration,
    ) -> Result<Self, LogError> {
        let commits = timeout(limit, log.follow(from, epoch)).await;
        Ok(Self::new(
            commits.map_err(|_| LogError::Unavailable("opening the log timed out".into()))??,
            from,
        ))
    }

    fn new(commits: Commits, from: Revision) -> Self {
        Self {
            commits,
            continuity: Continuity::at(from.previous()),
            on_anomaly: drop,
        }
    }

    /// Sets a callback for metrics.
    pub fn on_anomaly(self, on_anomaly: fn(Anomaly)) -> Self {
        Self { on_anomaly, ..self }
    }

    /// Returns the next non-empty batch. Cancel-safe. Do not call it again after an error.
    pub async fn next(&mut self) -> Result<Vec<Commit>, LogError> {
        loop {
            let ended = || LogError::Unavailable("the log stream ended".into());
            let mut batch = self.commits.next().await.ok_or_else(ended)??;
            batch.retain(|commit| {
                let verdict = self.continuity.admit(commit.revision);
                match verdict {
                    Ok(RevisionOrder::Next) => {}
                    Ok(RevisionOrder::Duplicate) => (self.on_anomaly)(Anomaly::Duplicate),
                    // The commits before the gap are delivered first.
                    Err(gap) => {
                        let on_anomaly = self.on_anomaly;
                        let error = stream::iter([Err(LogError::Unavailable(gap.to_string()))]);
                        self.commits = error.inspect(move |_| on_anomaly(Anomaly::Gap)).boxed();
                    }
                }
                verdict == Ok(RevisionOrder::Next)
            });
            if !batch.is_empty() {
                return Ok(batch);
            }
        }
    }
}

/// Detects a log that delivers nothing although the home is ahead. For example, an etcd member that is
/// partitioned from its cluster keeps its watches open.
pub struct Watchdog {
    interval: Duration,
    min: Duration,
    max: Duration,
}

impl Watchdog {
    /// The interval starts at `min` and doubles up to `max` with each consecutive stall, because a very large
    /// revision on a slow link looks like a stall too.
    pub const fn new(min: Duration, max: Duration) -> Self {
        Self {
            interval: min,
            min,
            max,
        }
    }

    /// Like [`Follower::next`], but calls `home_revision` after each idle interval. Fails if the home is ahead
    /// and the following interval is idle too.
    pub async fn next<F: Future<Output = Option<Revision>>>(
        &mut self,
        follower: &mut Follower,
        home_revision: impl Fn() -> F,
    ) -> Result<Vec<Commit>, LogError> {
        let mut missing = None;
        loop {
            if let Ok(batch) = timeout(self.interval, follower.next()).await {
                return batch.inspect(|_| self.interval = self.min);
            }
            if let Some(revision) = missing {
                self.interval = (self.interval * 2).min(self.max);
                return Err(LogError::Unavailable(format!(
                    "the log stalled before revision {revision}"
                )));
            }
            missing = home_revision()
                .await
                .filter(|home| *home >= follower.continuity.expected());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn commits(revisions: &[i64]) -> Result<Vec<Commit>, LogError> {
        Ok(revisions
            .iter()
            .map(|n| Commit {
                revision: Revision::new(*n),
                records: Vec::new(),
            })
            .collect())
    }

    #[tokio::test]
    async fn duplicates_are_dropped_and_a_gap_is_an_error() {
        let batches = [
            commits(&[4, 5, 6]),
            commits(&[5, 6]),
            commits(&[7, 9]),
            commits(&[8]),
        ];
        let mut follower = Follower::new(stream::iter(batches).boxed(), Revision::new(5));
        assert_eq!(follower.next().await, commits(&[5, 6]));
        assert_eq!(follower.next().await, commits(&[7]));
        assert!(follower.next().await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn idle_log_is_a_stall_only_if_the_home_is_ahead() {
        let second = Duration::from_secs(1);
        let mut watchdog = Watchdog::new(second, second * 2);
        let mut follower = Follower::new(stream::pending().boxed(), Revision::new(5));
        for (home, seconds) in [
            (None, 60),
            (Some(4), 60),
            (Some(5), 2),
            (Some(5), 4),
            (Some(5), 4),
        ] {
            let start = tokio::time::Instant::now();
            let _ = timeout(
                second * 60,
                watchdog.next(&mut follower, || async { home.map(Revision::new) }),
            )
            .await;
            assert_eq!(start.elapsed().as_secs(), seconds);
        }
    }
}
