//! Measures CPU time, memory, latency and event delivery.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    fs, mem,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use hdrhistogram::Histogram;
use parking_lot::Mutex;
use serde::Serialize;

/// Linux reports CPU time in ticks of 10 ms, so only measurements of several CPU seconds are accurate.
const TICK_MICROS: f64 = 10_000.0;
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(20);
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Measures the combined user and system time of some processes.
pub(crate) struct CpuTimer {
    pids: Vec<u32>,
    start_micros: f64,
}

impl CpuTimer {
    pub(crate) fn start(pids: impl IntoIterator<Item = u32>) -> Result<Self> {
        let mut timer = Self {
            pids: pids.into_iter().collect(),
            start_micros: 0.0,
        };
        timer.start_micros = timer.micros_per(1)?;
        Ok(timer)
    }

    /// Returns the CPU time since the start, divided by `operations`.
    pub(crate) fn micros_per(&self, operations: u64) -> Result<f64> {
        let mut micros = -self.start_micros;
        for &pid in &self.pids {
            let stat = read_proc(pid, "stat")?;
            // utime and stime are fields 14 and 15. The name before them may contain spaces.
            let (_, fields) = stat.rsplit_once(')').context("malformed /proc/PID/stat")?;
            for ticks in fields.split_whitespace().skip(11).take(2) {
                micros += ticks.parse::<f64>()? * TICK_MICROS;
            }
        }
        Ok(micros / operations.max(1) as f64)
    }
}

/// Counts how often the threads of a process go to sleep. It misses threads that end meanwhile.
pub(crate) struct WakeUps {
    pid: u32,
    before: BTreeMap<OsString, f64>,
}

impl WakeUps {
    pub(crate) fn start(pid: u32) -> Result<Self> {
        let before = sleeps_by_thread(pid)?;
        Ok(Self { pid, before })
    }

    /// Returns the count since the start, divided by `operations`.
    pub(crate) fn per(&self, operations: u64) -> Result<f64> {
        let threads = sleeps_by_thread(self.pid)?.into_iter();
        let added = threads.map(|(id, count)| count - self.before.get(&id).unwrap_or(&0.0));
        Ok(added.sum::<f64>() / operations as f64)
    }
}

fn sleeps_by_thread(pid: u32) -> Result<BTreeMap<OsString, f64>> {
    let threads = fs::read_dir(format!("/proc/{pid}/task"))?.flatten();
    let counts = threads.filter_map(|thread| {
        let status = fs::read_to_string(thread.path().join("status")).ok()?;
        let count = status
            .lines()
            .find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"))?;
        Some((thread.file_name(), count.trim().parse().ok()?))
    });
    Ok(counts.collect())
}

pub(crate) fn resident_mib(pid: u32) -> Result<f64> {
    memory_mib(pid, "VmRSS:")
}

pub(crate) fn peak_mib(pid: u32) -> Result<f64> {
    memory_mib(pid, "VmHWM:")
}

fn memory_mib(pid: u32, field: &str) -> Result<f64> {
    let status = read_proc(pid, "status")?;
    let kib = status
        .split_whitespace()
        .skip_while(|word| *word != field)
        .nth(1);
    Ok(kib.context("the process has exited")?.parse::<f64>()? / 1024.0)
}

fn read_proc(pid: u32, file: &str) -> Result<String> {
    fs::read_to_string(format!("/proc/{pid}/{file}"))
        .with_context(|| format!("process {pid} has exited"))
}

pub(crate) fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut values: Vec<_> = values.into_iter().collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

/// Latency percentiles, in milliseconds.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Latency {
    pub(crate) p50: f64,
    pub(crate) p99: f64,
    pub(crate) p999: f64,
    pub(crate) max: f64,
}

/// A histogram of latencies.
pub(crate) struct Latencies(Histogram<u64>);

impl Default for Latencies {
    fn default() -> Self {
        Self(Histogram::new_with_max(120_000_000_000, 3).expect("the limits are valid"))
    }
}

impl Latencies {
    pub(crate) fn record(&mut self, latency: Duration) {
        self.0.saturating_record(latency.as_nanos() as u64);
    }

    pub(crate) fn percentiles(&self) -> Latency {
        let [p50, p99, p999, max] =
            [0.5, 0.99, 0.999, 1.0].map(|quantile| self.0.value_at_quantile(quantile) as f64 / 1e6);
        Latency {
            p50,
            p99,
            p999,
            max,
        }
    }
}

/// The time at which each numbered write was observed.
pub(crate) type Times = BTreeMap<i64, Instant>;

/// Records when numbered writes arrive at one watcher. Clones share the records.
#[derive(Clone, Default)]
pub(crate) struct Arrivals(Arc<Mutex<Vec<(i64, Instant)>>>);

impl Arrivals {
    pub(crate) fn record(&self, number: i64) {
        self.0.lock().push((number, Instant::now()));
    }

    pub(crate) fn times(&self) -> Times {
        self.0.lock().iter().copied().collect()
    }
}

/// How a series of writes reached its watchers.
#[derive(Clone, Copy, Serialize)]
pub(crate) struct Delivery {
    pub(crate) latency_ms: Latency,
    pub(crate) missing: usize,
    pub(crate) duplicates: usize,
}

impl Delivery {
    /// Waits until every watcher has recorded `count` writes, or until a timeout.
    pub(crate) async fn wait(count: usize, watchers: &[Arrivals]) {
        wait_for(|| {
            watchers
                .iter()
                .all(|watcher| watcher.0.lock().len() >= count)
        })
        .await;
    }

    /// Compares the watchers' records with `written`, and clears them.
    pub(crate) fn take(written: &Times, watchers: &[Arrivals]) -> Self {
        let mut latencies = Latencies::default();
        let mut missing = 0;
        let mut duplicates = 0;
        for watcher in watchers {
            let arrived = watcher.times();
            duplicates += mem::take(&mut *watcher.0.lock()).len() - arrived.len();
            for (number, start) in written {
                match arrived.get(number) {
                    Some(end) => latencies.record(end.saturating_duration_since(*start)),
                    None => missing += 1,
                }
            }
        }
        Self {
            latency_ms: latencies.percentiles(),
            missing,
            duplicates,
        }
    }

    pub(crate) fn errors(&self) -> f64 {
        (self.missing + self.duplicates) as f64
    }
}

/// Waits until events are `delivered`, or until a timeout. The caller counts the missing ones.
pub(crate) async fn wait_for(delivered: impl Fn() -> bool) {
    let started = Instant::now();
    while !delivered() && started.elapsed() < DELIVERY_TIMEOUT {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_and_duplicate_events_are_counted() {
        let written = [11, 12, 13].map(|number| (number, Instant::now())).into();
        let watcher = Arrivals::default();
        for number in [11, 13, 13, 13] {
            watcher.record(number);
        }
        let delivery = Delivery::take(&written, &[watcher]);
        assert_eq!((delivery.missing, delivery.duplicates), (1, 2));
    }
}
