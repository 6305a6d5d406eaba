//! The process's Prometheus recorder. Components record their metrics through the `metrics` crate.

use std::time::Duration;

use metrics_exporter_prometheus::{BuildError, PrometheusBuilder, PrometheusHandle};

use crate::{TaskGroup, tls::ExpiryMonitor};

/// All histograms have the same buckets, so that they can be summed over nodes.
const BUCKETS_SECONDS: [f64; 15] = [
    0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5,
    1.0, 5.0,
];

/// How often buffered histogram samples are moved into their buckets.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// Linux reports CPU times in this unit, whatever the kernel's clock rate is.
const TICKS_PER_SECOND: f64 = 100.0;

/// The process's metrics.
#[derive(Clone, Debug)]
pub struct Metrics {
    handle: PrometheusHandle,
}

impl Metrics {
    /// Installs the global recorder, with `node` and `region` as labels of every sample. Fails if called
    /// twice.
    pub fn install(node: &str, region: &str) -> Result<Self, BuildError> {
        let builder = PrometheusBuilder::new()
            .set_buckets(&BUCKETS_SECONDS)?
            .add_global_label("node", node)
            .add_global_label("region", region);
        Ok(Self {
            handle: builder.install_recorder()?,
        })
    }

    /// Keeps the recorder's memory small and monitors certificate expiry, until the group stops.
    pub fn start_upkeep(&self, tasks: &TaskGroup) {
        let handle = self.handle.clone();
        tasks.spawn_until_stopped("metrics upkeep", async move {
            let mut ticks = tokio::time::interval(UPKEEP_INTERVAL);
            let mut certificates = ExpiryMonitor::default();
            loop {
                ticks.tick().await;
                handle.run_upkeep();
                certificates.check();
            }
        });
    }

    /// Returns all metrics as Prometheus text. The `process_` metrics need `/proc`.
    pub fn render(&self) -> String {
        let mut text = self.handle.render();
        let mut append = |name: &str, kind: &str, help: &str, value: Option<f64>| {
            text.extend(value.map(|value| {
                format!("# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}\n\n")
            }));
        };
        let resident = proc_bytes("/proc/self/status", "VmRSS:").map(|bytes| bytes as f64);
        let open_files = std::fs::read_dir("/proc/self/fd")
            .ok()
            .map(|files| files.count() as f64);
        append(
            "process_resident_memory_bytes",
            "gauge",
            "Resident memory.",
            resident,
        );
        append(
            "process_cpu_seconds_total",
            "counter",
            "User and system CPU time.",
            cpu_seconds(),
        );
        append(
            "process_open_fds",
            "gauge",
            "Open file descriptors.",
            open_files,
        );
        text
    }
}

/// Reads a size from a `/proc` file with lines such as `VmRSS: 1024 kB`.
pub fn proc_bytes(file: &str, field: &str) -> Option<u64> {
    let text = std::fs::read_to_string(file).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix(field))?;
    Some(line.split_whitespace().next()?.parse::<u64>().ok()? * 1024)
}

fn cpu_seconds() -> Option<f64> {
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_has_labels_and_process_metrics() {
        let recorder = Metrics::install("gw-1", "eu").unwrap();
        metrics::describe_counter!("meridian_reads_total", "Reads answered.");
        metrics::counter!("meridian_reads_total", "served_by" => "local").increment(3);
        metrics::histogram!("meridian_read_seconds").record(0.002);
        let text = recorder.render();
        for expected in [
            "# HELP meridian_reads_total Reads answered.",
            "meridian_reads_total{node=\"gw-1\",region=\"eu\",served_by=\"local\"} 3",
            "meridian_read_seconds_bucket{node=\"gw-1\",region=\"eu\",le=\"0.0025\"} 1",
            "process_resident_memory_bytes ",
            "process_cpu_seconds_total ",
            "process_open_fds ",
        ] {
            assert!(text.contains(expected), "{expected} is not in\n{text}");
        }
        assert!(Metrics::install("gw-2", "eu").is_err());
    }
}
