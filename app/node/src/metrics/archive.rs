//! Metrics from the status of the archive.

use meridian_archive::ArchiveStatus;

use super::set;

meridian_runtime::declare_metrics! {
    /// Time for which this node has had a revision that the archive lacks.
    Gauge LAG = "meridian_archive_lag_seconds";
    /// How far back a restore can go without meeting a gap. 0 while the newest revision cannot be restored.
    Gauge WINDOW = "meridian_archive_window_seconds";
    /// When the last gap ended, as a Unix time. 0 without gaps.
    Gauge LAST_GAP = "meridian_archive_last_gap_timestamp_seconds";
    /// 1 for an hour after objects have vanished or were found damaged, and while the archive cannot be listed or has another owner.
    Gauge DAMAGED = "meridian_archive_damaged";
    /// When the last test restore ended, as a Unix time. 0 if it failed; NaN before the first.
    Gauge TESTED = "meridian_archive_tested_timestamp_seconds";
}

pub(super) fn publish(archive: &ArchiveStatus) {
    let seconds = |ms: u64| ms as f64 / 1e3;
    let window = if archive.is_restorable {
        archive.windows.last()
    } else {
        None
    };
    let tested = archive.last_test.as_ref().map(|test| {
        if test.failure.is_some() {
            0
        } else {
            test.time_ms
        }
    });
    set(&[
        (LAG, archive.lag_seconds),
        (
            WINDOW,
            window.map_or(0.0, |window| {
                seconds(window.until_ms.saturating_sub(window.from_ms).max(1))
            }),
        ),
        (
            LAST_GAP,
            archive
                .gaps()
                .last()
                .map_or(0.0, |(_, after)| seconds(after.from_ms)),
        ),
        (DAMAGED, f64::from(archive.is_damaged)),
        (TESTED, tested.map_or(f64::NAN, seconds)),
    ]);
}
