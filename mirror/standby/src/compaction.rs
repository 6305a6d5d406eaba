//! Polls the home's compacted revision, because the log does not contain compactions. Every mirror runs this task.
//!
//! - In parity mode, where the standby has the home's revision numbers, the task repeats each compaction on the standby.
//! - A mirror cannot delay a compaction, and cannot continue after the home has compacted revisions that it still needs. So the
//!   task predicts the next compaction, and warns if the mirror is too far behind.

use std::time::Duration;

use meridian_home::cluster::{Cluster, is_compacted};
use meridian_keyspace::Revision;
use tokio::time::sleep;

use crate::status::tracker::{CompactionStatus, Mode, StatusTracker};

/// Homes compact every few minutes at most, so this gives several samples between compactions.
const POLL_INTERVAL: Duration = Duration::from_secs(30);
const STARTUP_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A lag of fewer revisions is normal: they are queued or in flight.
const NORMAL_LAG: i64 = 2000;

pub(crate) const RETENTION_ADVICE: &str = "Make sure that the home keeps its history for longer than a bootstrap takes \
     (etcd: --auto-compaction-mode=periodic --auto-compaction-retention=24h; \
     kube-apiserver: --etcd-compaction-interval=24h)";

pub(crate) async fn track_compactions(tracker: StatusTracker, home: Cluster, standby: Cluster) {
    let mut compactions = Compactions::default();
    loop {
        let status = tracker.status();
        if status.mirrored_revision == 0 {
            sleep(STARTUP_POLL_INTERVAL).await;
            continue;
        }
        match home.compacted_revision().await {
            Ok(compacted) => compactions.observe(compacted.get(), status.home_revision),
            Err(error) => tracing::debug!(%error, "cannot read the home's compacted revision"),
        }
        let status = tracker.status();
        let mirrored = status.mirrored_revision;
        // Keep the history of a broken standby for the operator to inspect.
        let may_compact = status.mode == Mode::Parity && !status.state.needs_bootstrap();
        if may_compact && let Some(revision) = compactions.standby_target(mirrored) {
            match standby.compact(Revision::new(revision), false).await {
                Err(error) if !is_compacted(&error) => {
                    tracing::warn!(%error, revision, "standby compaction failed")
                }
                _ => compactions.standby = revision,
            }
        }
        let warning = compactions.warning(mirrored);
        match (&status.compaction.warning, &warning) {
            (None, Some(warning)) => tracing::warn!(mirror = %status.name, "{warning}"),
            (Some(_), None) => tracing::info!(mirror = %status.name, "compaction warning cleared"),
            _ => {}
        }
        tracker.set_compaction(CompactionStatus {
            home_compacted: compactions.home.unwrap_or(0),
            standby_compacted: compactions.standby,
            warning,
        });
        sleep(POLL_INTERVAL.mul_f64(0.8 + 0.4 * fastrand::f64())).await;
    }
}

/// The compacted revisions of both clusters, and a prediction of the home's next compaction.
#[derive(Default)]
struct Compactions {
    home: Option<i64>,
    standby: i64,
    /// The home's current revision in the last sample.
    head: i64,
    /// The home's revision at the time of its last compaction. Kubernetes and etcd's periodic mode
    /// compact up to it next time.
    head_at_compaction: Option<i64>,
    /// The initial estimate for `head_at_compaction`: the home's revision in the first sample.
    /// `None` if the home had never compacted by then. It is used only from the second sample on,
    /// so that a new mirror has time to catch up before it warns.
    first_head: Option<i64>,
    /// etcd's revision mode retains a fixed number of revisions. This is the largest estimate so far.
    retained: Option<i64>,
}

impl Compactions {
    fn observe(&mut self, compacted: i64, head: i64) {
        match self.home {
            None => self.first_head = if compacted > 0 { Some(head) } else { None },
            Some(last) if compacted > last => {
                self.head_at_compaction = Some(head);
                let retained = NORMAL_LAG.max(self.head - compacted);
                self.retained = self.retained.max(Some(retained));
            }
            Some(_) => self.head_at_compaction = self.head_at_compaction.or(self.first_head),
        }
        self.home = self.home.max(Some(compacted));
        self.head = self.head.max(head);
    }

    /// Returns the home's compacted revision, if the standby has passed it and is not compacted that far yet.
    fn standby_target(&self, mirrored: i64) -> Option<i64> {
        self.home
            .filter(|home| self.standby < *home && *home < mirrored)
    }

    fn warning(&self, mirrored: i64) -> Option<String> {
        let compacted = self.home?;
        if mirrored < compacted {
            return Some(format!(
                "the home has compacted up to revision {compacted}, but the mirror is at \
                 {mirrored}. It can only continue while the hub still buffers the missing \
                 revisions"
            ));
        }
        let by_count = self.retained.map(|retained| self.head - retained);
        let next = self.head_at_compaction.max(by_count)?;
        let is_at_risk = mirrored < next;
        is_at_risk.then(|| {
            format!(
                "the home's next compaction may reach revision {next}, but the mirror is at \
             {mirrored}. Check whether the standby is slow or down, or delay the \
             compaction"
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn observed(samples: &[(i64, i64)]) -> Compactions {
        let mut compactions = Compactions::default();
        for (compacted, head) in samples {
            compactions.observe(*compacted, *head);
        }
        compactions
    }

    #[track_caller]
    fn assert_warns_below(revision: i64, samples: &[(i64, i64)]) {
        assert!(observed(samples).warning(revision - 1).is_some());
        assert_eq!(observed(samples).warning(revision), None);
    }

    #[test]
    fn predicts_periodic_compactions() {
        assert_eq!(observed(&[(0, 100), (0, 300)]).warning(60), None);
        assert_warns_below(50, &[(50, 100)]);
        assert_warns_below(100, &[(50, 100), (50, 300)]);
        assert_warns_below(200, &[(50, 100), (90, 200), (90, 300)]);
    }

    #[test]
    fn predicts_compactions_that_retain_a_number_of_revisions() {
        let samples = [
            (10_000, 50_000),
            (50_000, 60_500),
            (50_000, 95_000),
            (90_000, 100_500),
            (90_000, 130_000),
        ];
        assert_warns_below(93_000, &samples[..3]);
        assert_warns_below(125_000, &samples);
    }

    #[test]
    fn normal_lag_after_an_idle_period_causes_no_warning() {
        assert_warns_below(7_000, &[(50, 100), (100, 103), (103, 106), (103, 9_000)]);
    }

    #[test]
    fn standby_is_compacted_only_after_it_has_passed_the_revision() {
        // The second sample comes from a lagging member.
        let mut compactions = observed(&[(90, 200), (50, 210)]);
        assert_eq!(compactions.standby_target(90), None);
        assert_eq!(compactions.standby_target(91), Some(90));
        compactions.standby = 90;
        assert_eq!(compactions.standby_target(91), None);
    }
}
