//! The standard metrics of a process, from `/proc`.

use std::{fs, time::SystemTime};

use rustix::process::{Resource, getrlimit};

/// Linux reports CPU times in this unit, whatever the kernel's clock rate is.
const TICKS_PER_SECOND: f64 = 100.0;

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
    let (open_files, max_files) = file_descriptors().unzip();
    // In the order of the declarations.
    let values: [Option<f64>; METRICS.len()] = [
        proc_bytes("/proc/self/status", "VmRSS:").map(|bytes| bytes as f64),
        cpu_seconds(),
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

/// Returns the number of open file descriptors and its limit, on Linux.
pub fn file_descriptors() -> Option<(usize, u64)> {
    let open = fs::read_dir("/proc/self/fd").ok()?.count();
    Some((open, getrlimit(Resource::Nofile).current?))
}

/// Reads a size from a `/proc` file with lines such as `VmRSS: 1024 kB`.
pub fn proc_bytes(file: &str, field: &str) -> Option<u64> {
    let text = fs::read_to_string(file).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix(field))?;
    Some(line.split_whitespace().next()?.parse::<u64>().ok()? * 1024)
}

fn cpu_seconds() -> Option<f64> {
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    // The second field is the program's name in parentheses and may hold spaces; after it, user
    // and system time are the 12th and 13th.
    let (_, fields) = stat.rsplit_once(')')?;
    let ticks = fields
        .split_whitespace()
        .skip(11)
        .take(2)
        .map(str::parse::<f64>);
    Some(ticks.sum::<Result<f64, _>>().ok()? / TICKS_PER_SECOND)
}
