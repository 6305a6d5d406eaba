//! Measures how long an `fsync` takes on the disk of the machine's etcd members. etcd waits for an `fsync` in every write.
//!
//! A thread writes and syncs a small file once a second. A machine whose disk is slow gives up etcd's leadership where it
//! can, and the status reports the disk.

use std::{
    collections::VecDeque,
    fs::File,
    io,
    os::unix::fs::FileExt,
    path::PathBuf,
    sync::{Arc, Weak},
    thread,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

const INTERVAL: Duration = Duration::from_secs(1);

/// The median of this many measurements counts, so that a burst of other writes does not make the disk count as slow.
const SAMPLES: usize = 9;

/// A disk counts as slow from this duration on, which is ten times what etcd recommends. It counts as fast again only below
/// half of this duration.
const SLOW_SYNC: Duration = Duration::from_millis(100);

/// A disk counts as slow at once when one measurement has taken this long.
const BLOCKED_SYNC: Duration = Duration::from_secs(5);

/// How fast a disk has recently been.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskSpeed {
    /// The usual duration of an `fsync`.
    pub sync_time: Duration,
    /// Whether that duration delays etcd's writes noticeably.
    pub is_slow: bool,
}

/// The recent measurements of one disk.
#[derive(Default)]
pub(crate) struct SyncProbe(Mutex<State>);

#[derive(Default)]
struct State {
    samples: VecDeque<Duration>,
    speed: Option<DiskSpeed>,
    /// When the measurement in progress began.
    started: Option<Instant>,
}

impl SyncProbe {
    /// Measures the disk of `dir` on a thread of its own, until the probe is dropped. `dir` returns `None` while the machine
    /// has no member.
    pub(crate) fn start(
        self: &Arc<Self>,
        dir: impl Fn() -> Option<PathBuf> + Send + 'static,
    ) -> io::Result<()> {
        let probe = Arc::downgrade(self);
        let builder = thread::Builder::new().name("disk-probe".to_owned());
        builder.spawn(move || Self::run(&probe, dir)).map(drop)
    }

    /// Returns `None` until there are enough measurements.
    pub(crate) fn speed(&self) -> Option<DiskSpeed> {
        let state = self.0.lock();
        match state.started.map(|at| at.elapsed()) {
            Some(sync_time) if sync_time >= BLOCKED_SYNC => Some(DiskSpeed {
                sync_time,
                is_slow: true,
            }),
            _ => state.speed,
        }
    }

    fn run(probe: &Weak<Self>, dir: impl Fn() -> Option<PathBuf>) {
        let mut file = None;
        while let Some(probe) = probe.upgrade() {
            file = dir().and_then(|dir| file.or_else(|| tempfile::tempfile_in(dir).ok()));
            match &file {
                Some(file) => probe.measure(file),
                None => *probe.0.lock() = State::default(),
            }
            thread::sleep(INTERVAL);
        }
    }

    fn measure(&self, file: &File) {
        let started = *self.0.lock().started.insert(Instant::now());
        let result = (file.write_all_at(&[1; 4096], 0)).and_then(|()| file.sync_data());
        let mut state = self.0.lock();
        state.started = None;
        // Ignore a failed measurement. Other checks report a disk that is full or broken.
        if result.is_ok() {
            state.record(started.elapsed());
        }
    }
}

impl State {
    fn record(&mut self, duration: Duration) {
        self.samples.truncate(SAMPLES - 1);
        self.samples.push_front(duration);
        let mut longest_first = Vec::from(self.samples.clone());
        longest_first.sort_unstable_by(|a, b| b.cmp(a));
        let Some(&sync_time) = longest_first.get(SAMPLES / 2) else {
            return;
        };
        let was_slow = self.speed.is_some_and(|speed| speed.is_slow);
        let is_slow = sync_time >= if was_slow { SLOW_SYNC / 2 } else { SLOW_SYNC };
        match (was_slow, is_slow) {
            (false, true) => tracing::warn!(?sync_time, "etcd's disk is slow"),
            (true, false) => tracing::info!(?sync_time, "etcd's disk is fast again"),
            _ => {}
        }
        self.speed = Some(DiskSpeed { sync_time, is_slow });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_is_slow_from_a_lasting_delay_until_it_has_clearly_recovered() {
        let mut state = State::default();
        for (count, ms, is_slow) in [
            (4, 3_000, false),
            (9, 1, false),
            (4, 3_000, false),
            (1, 300, true),
            (20, 70, true),
            (5, 10, false),
            (20, 70, false),
        ] {
            (0..count).for_each(|_| state.record(Duration::from_millis(ms)));
            let found = state.speed.is_some_and(|speed| speed.is_slow);
            assert_eq!(found, is_slow, "after {count} times {ms} ms");
        }
    }
}
