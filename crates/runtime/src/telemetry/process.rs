//! The standard metrics of a process.

use std::time::SystemTime;

use rustix::time::{ClockId, clock_gettime};

use crate::os;

crate::declare_metrics! {
    /// Resident memory.
    Gauge MEMORY = "process_resident_memory_bytes";
    /// User and system CPU time.
    Counter CPU = "process_cpu_seconds_total";
    /// Open file descriptors.
    Gauge OPEN_FILES = "process_open_fds";
    /// Limit of open file descriptors.
    Gauge MAX_FILES = "process_max_fds";
    /// Unix time at which the process started.
    Gauge START_TIME = "process_start_time_seconds";
}

/// Returns the metrics as Prometheus text. They have no labels, as `etcdctl check datascale` expects.
pub(super) fn render(started: SystemTime) -> String {
    let (open_files, max_files) = os::file_descriptors().unzip();
    // In the order of the declarations.
    let values: [Option<f64>; METRICS.len()] = [
        os::process_memory().map(|memory| memory.resident as f64),
        Some(cpu_seconds()),
        open_files.map(|count| count as f64),
        max_files.map(|limit| limit as f64),
        started
            .duration_since(SystemTime::UNIX_EPOCH)
            .ok()
            .map(|time| time.as_secs_f64()),
    ];
    let samples = METRICS.iter().zip(values);
    samples
        .map(|(metric, value)| {
            format!(
                "{}{} {}\n\n",
                metric.header(),
                metric.name,
                value.unwrap_or(f64::NAN)
            )
        })
        .collect()
}

fn cpu_seconds() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}
