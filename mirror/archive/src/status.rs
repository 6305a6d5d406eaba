//! What an archiver reports.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, UNIX_EPOCH},
};

use meridian_problems::Problem;
use meridian_revlog::Position;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::{
    catalog::{Catalog, Link, Window, windows},
    format::{RESTORED, TestRestore},
    store::{ArchiveError, Result},
};

/// A lag or an error becomes a problem after this time. A failover takes less.
const GRACE: Duration = Duration::from_secs(15);
/// The node reports an outage of the home itself.
const HOME_GRACE: Duration = Duration::from_secs(120);
/// A gap or a damaged object is a problem for this long. Nothing can repair it.
const REPORTED: Duration = Duration::from_hours(1);
/// The time between two listings, which show what has vanished from the bucket.
pub(crate) const AUDIT_INTERVAL: Duration = Duration::from_secs(15);
/// Nothing is called restorable on the evidence of an older listing.
const LISTING_AGE_MAX: Duration = Duration::from_secs(35);
const WINDOWS_MAX: usize = 32;

/// Activities of an archiver, in the words with which the status reports their errors.
pub(crate) const STORE_LOG: &str = "store the log";
pub(crate) const STORE_DATA: &str = "store a snapshot";
pub(crate) const TIDY: &str = "merge or delete old objects";

/// The archive, as one node sees it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ArchiveStatus {
    /// The value of `archive.url`.
    pub url: String,
    /// The node that wrote the newest object.
    pub writer: String,
    /// What can be restored, oldest first.
    pub windows: Vec<Window>,
    /// Whether the last window still grows, is this node's to continue, and was just seen in the bucket.
    pub is_restorable: bool,
    /// Whether objects have vanished or were found damaged within the last hour, or the archive can no longer be used.
    pub is_damaged: bool,
    /// For how long the node has had a revision that the archive lacks.
    pub lag_seconds: f64,
    /// The last test restore.
    pub last_test: Option<TestRestore>,
    /// What needs an operator's attention.
    pub problems: Vec<Problem>,
}

impl ArchiveStatus {
    /// The windows before and after each gap. The revisions that a restore has skipped are no gap.
    pub fn gaps(&self) -> impl Iterator<Item = (&Window, &Window)> {
        let pairs = self.windows.iter().zip(self.windows.iter().skip(1));
        pairs.filter(|(before, after)| {
            (2..RESTORED).contains(&after.first.saturating_sub(before.last))
        })
    }

    /// Describes what can be restored.
    pub fn describe_windows(&self) -> String {
        describe(&self.windows)
    }

    /// Describes the last test restore.
    pub fn describe_test(&self) -> String {
        self.last_test
            .as_ref()
            .map_or("none yet".to_owned(), |test| {
                let result = match &test.failure {
                    Some(failure) => format!("FAILED: {failure}"),
                    None => format!("{} keys equal the home's", test.keys),
                };
                format!(
                    "revision {} at {}: {result}",
                    test.revision,
                    format_time(test.time_ms)
                )
            })
    }
}

/// Collects the status.
#[derive(Default)]
pub(crate) struct Tracker {
    status: ArchiveStatus,
    archived: Position,
    /// The id of the newest object, and when it was first seen.
    head: Option<(u64, Instant)>,
    /// A position of the replica that the archive has not reached, and since when.
    pending: Option<(Position, Instant)>,
    /// The last error of each activity, and since when it has failed.
    errors: BTreeMap<&'static str, (ArchiveError, Instant)>,
    /// The names of the damaged objects.
    damaged: BTreeSet<String>,
    /// What is wrong with them, and when the last one was found.
    damage: Option<(Vec<String>, Instant)>,
    /// The oldest revision that has vanished before it was to expire, and when.
    vanished: Option<(i64, Instant)>,
    listed: Option<Instant>,
    /// How far the bucket's clock is ahead of the writer's.
    skew_ms: i64,
    /// The last cut of the chain. A new one can take the oldest snapshot with it.
    cut: Option<(u64, i64)>,
}

impl Tracker {
    pub(crate) fn observe_catalog(&mut self, catalog: &Catalog, retention: Duration) {
        let runs = catalog.runs(u64::MAX);
        let head = catalog.chain.last();
        let is_same_head = self.head.map(|(id, _)| id) == head.map(|head| head.header.id);
        let waited_ms = if is_same_head {
            self.head_age().as_millis() as u64
        } else {
            0
        };
        let status = &mut self.status;
        let oldest = status.windows.first().map(|window| window.first);
        status.windows = windows(&runs);
        status
            .windows
            .drain(..status.windows.len().saturating_sub(WINDOWS_MAX));
        status.is_restorable = runs
            .last()
            .is_some_and(|run| run.window().is_some() && run.end().0.last == catalog.end)
            && catalog
                .installation()
                .is_none_or(|name| !catalog.damage.contains_key(&name));
        let mut snapshots = catalog.chain.iter().flat_map(|link| &link.header.snapshots);
        status.last_test = snapshots.next_back().map(|snapshot| snapshot.test.clone());

        let base = runs.iter().find_map(|run| run.snapshots.first());
        let cut = head.and_then(|head| head.header.cuts.last().copied());
        let is_full = base.zip(head).is_some_and(|(base, head)| {
            // Objects also expire while none can be added, and another node may have waited for longer than this one.
            base.uptime_ms + retention.as_millis() as u64 <= head.header.uptime_ms + waited_ms
                || self.errors.contains_key(STORE_LOG)
        });
        if let Some(oldest) = oldest
            && base.is_none_or(|base| base.revision > oldest)
            && !is_full
            && cut <= self.cut
        {
            self.vanished = Some((oldest, Instant::now()));
        }
        self.cut = cut;

        if catalog.damage.is_empty() {
            self.damage = None;
        } else if catalog
            .damage
            .keys()
            .any(|name| !self.damaged.contains(name))
        {
            self.damage = Some((catalog.problems().collect(), Instant::now()));
        }
        self.damaged = catalog.damage.keys().cloned().collect();
        self.listed = Some(Instant::now());
        head.inspect(|head| self.observe_head(head));
    }

    /// Records the newest object. Only a new catalog shows what follows a break.
    pub(crate) fn observe_head(&mut self, Link { header, .. }: &Link) {
        self.status.writer.clone_from(&header.writer);
        self.archived = header.position();
        self.head.take_if(|(id, _)| *id != header.id);
        self.head.get_or_insert((header.id, Instant::now()));
        self.skew_ms = header.clock.skew_ms;
        let window = self.status.windows.last_mut();
        if let Some(window) = window
            && self.status.is_restorable
        {
            window.last = header.last;
            if header.is_complete() {
                window.until_ms = header.time_ms;
            }
        }
    }

    /// For how long the newest object has been the newest, as far as this node has seen.
    pub(crate) fn head_age(&self) -> Duration {
        self.head.map_or(Duration::ZERO, |(_, seen)| seen.elapsed())
    }

    /// Returns for how long the bucket has been failing `activity`.
    pub(crate) fn failing_for(&self, activity: &str) -> Option<Duration> {
        let (error, since) = self.errors.get(activity)?;
        matches!(error, ArchiveError::Unavailable(_)).then(|| since.elapsed())
    }

    pub(crate) fn is_damaged(&self, name: &str) -> bool {
        self.damaged.contains(name)
    }

    pub(crate) fn is_restorable(&self) -> bool {
        self.status.is_restorable
    }

    /// Drops the errors of this node's last session.
    pub(crate) fn clear_errors(&mut self) {
        self.errors.clear();
    }

    pub(crate) fn observe_break(&mut self) {
        self.status.is_restorable = false;
    }

    /// Records the replica's position.
    pub(crate) fn observe_replica(&mut self, position: Position) {
        self.pending
            .take_if(|(pending, _)| *pending <= self.archived || position < *pending);
        if position > self.archived {
            self.pending.get_or_insert((position, Instant::now()));
        }
    }

    pub(crate) fn record<T>(&mut self, activity: &'static str, result: &Result<T>) {
        let since = self.errors.remove(activity).map(|(_, since)| since);
        if let Err(error) = result {
            match (since, error) {
                (Some(_), _) => {}
                (None, ArchiveError::Home(_)) => {
                    tracing::info!(activity, %error, "archiving paused")
                }
                (None, _) => tracing::warn!(activity, %error, "archiving failed; retrying"),
            }
            self.errors.insert(
                activity,
                (error.clone(), since.unwrap_or_else(Instant::now)),
            );
        }
    }

    pub(crate) fn status(&self, url: &str) -> ArchiveStatus {
        let lag = self
            .pending
            .map_or(Duration::ZERO, |(_, since)| since.elapsed());
        let mut problems = Vec::new();
        if lag > GRACE {
            problems.push(Problem::ArchiveBehind {
                seconds: lag.as_secs(),
            });
        }
        let mut is_restorable = self.status.is_restorable;
        if self.listed.is_some_and(|at| at.elapsed() > LISTING_AGE_MAX) {
            is_restorable = false;
            problems.push(Problem::ArchiveNotListed);
        }
        let mut full = None;
        for (activity, (error, since)) in &self.errors {
            let grace = if matches!(error, ArchiveError::Home(_)) {
                HOME_GRACE
            } else {
                GRACE
            };
            is_restorable &= !matches!(
                error,
                ArchiveError::Owned(_) | ArchiveError::OwnerMayBeAlive(_)
            );
            if let ArchiveError::Owned(owner) = error {
                problems.push(Problem::ArchiveOwned {
                    owner: owner.to_string(),
                });
            } else if since.elapsed().max(lag) > grace && error.is_full() {
                full.get_or_insert_with(|| error.to_string());
            } else if since.elapsed().max(lag) > grace {
                problems.push(Problem::ArchiveFailed {
                    activity: (*activity).to_owned(),
                    error: error.to_string(),
                });
            }
        }
        problems.extend(full.map(|error| Problem::ArchiveFull { error }));
        let mut damage = Vec::new();
        if let Some((objects, found)) = &self.damage
            && found.elapsed() < REPORTED
        {
            damage.clone_from(objects);
        }
        if let Some((first, found)) = self.vanished
            && found.elapsed() < REPORTED
        {
            damage.push(format!("what it had from revision {first} on has vanished"));
        }
        problems.extend(
            damage
                .iter()
                .cloned()
                .map(|damage| Problem::ArchiveDamaged { damage }),
        );
        if self.skew_ms != 0 {
            problems.push(Problem::ArchiveClockSkew {
                writer: self.status.writer.clone(),
                seconds: self.skew_ms.unsigned_abs() / 1000,
            });
        }
        let status = &self.status;
        let now_ms = status.windows.last().map_or(0, |window| window.until_ms);
        let recent = status
            .gaps()
            .filter(|(_, after)| Duration::from_millis(now_ms.abs_diff(after.from_ms)) < REPORTED);
        problems.extend(recent.last().map(|(before, after)| Problem::ArchiveGap {
            first: before.last + 1,
            last: after.first - 1,
        }));
        if (status.last_test.iter()).any(|test| test.failure.is_some()) {
            let test = status.describe_test();
            problems.push(Problem::ArchiveTestFailed { test });
        }
        ArchiveStatus {
            url: url.to_owned(),
            is_restorable,
            is_damaged: !damage.is_empty() || self.status.is_restorable && !is_restorable,
            lag_seconds: lag.as_secs_f64(),
            problems,
            ..status.clone()
        }
    }
}

pub(crate) fn describe(windows: &[Window]) -> String {
    let descriptions = windows.iter().map(|window| {
        let from = format_time(window.from_ms);
        let until = format_time(window.until_ms);
        format!(
            "revisions {} to {} ({from} to {until})",
            window.first, window.last
        )
    });
    match windows {
        [] => "nothing yet".to_owned(),
        _ => descriptions.collect::<Vec<_>>().join(" and, after a gap, "),
    }
}

/// Formats Unix milliseconds as in RFC 3339.
pub fn format_time(time_ms: u64) -> String {
    const YEAR_9999_MS: u64 = 253_370_764_800_000;
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(time_ms.min(YEAR_9999_MS)))
        .to_string()
}
