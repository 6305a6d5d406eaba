//! The process's Prometheus recorder. Components record their metrics through the `metrics` crate.

mod declare;
pub mod process;
pub mod requests;

use std::{
    sync::{Arc, Weak},
    time::{Duration, SystemTime},
};

use metrics_exporter_prometheus::{BuildError, PrometheusBuilder, PrometheusHandle};
use parking_lot::Mutex;

use crate::{TaskGroup, tls::ExpiryMonitor};
pub use declare::{Metric, MetricKind};
use requests::BUCKETS_SECONDS;

/// How often buffered histogram samples are moved into their buckets.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// Sets the gauges that are derived from a node's status.
type Collector = dyn Fn() + Send + Sync;

/// The process's metrics.
#[derive(Clone, Debug)]
pub struct Metrics {
    handle: PrometheusHandle,
    /// The labels of every sample, in the text format.
    labels: String,
    started: SystemTime,
    /// Weak, because the collector refers to the frontends, which hold this value.
    collector: Arc<Mutex<Option<Weak<Collector>>>>,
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
            labels: format!("node={node:?},region={region:?}"),
            started: SystemTime::now(),
            collector: Arc::default(),
        })
    }

    /// Keeps the recorder's memory small and monitors certificate expiry, until the group stops.
    pub fn start_upkeep(&self, tasks: &TaskGroup) {
        crate::log_queue::publish_counter();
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

    /// Returns a closure that calls `collect` and then renders all metrics. Until the closure is dropped,
    /// [`Self::render`] on any clone also calls `collect` first.
    pub fn with_collector(
        self,
        collect: impl Fn() + Send + Sync + 'static,
    ) -> impl Fn() -> String + Send + Sync {
        let collect: Arc<Collector> = Arc::new(collect);
        *self.collector.lock() = Some(Arc::downgrade(&collect));
        move || {
            collect();
            self.text()
        }
    }

    /// Returns all metrics as Prometheus text.
    pub fn render(&self) -> String {
        let collector = self.collector.lock().as_ref().and_then(Weak::upgrade);
        collector.inspect(|collect| collect());
        self.text()
    }

    fn text(&self) -> String {
        // The recorder uses Rust's spelling of infinity.
        self.handle.render().replace("} inf\n", "} +Inf\n")
            + &requests::render(&self.labels)
            + &process::render(self.started)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_has_labels_and_process_metrics() {
        let recorder = Metrics::install("gw-1", "eu").unwrap();
        crate::declare_metrics! {
            /// Reads served.
            Counter READS = "reads_total" { served_by: "local" | "home" };
        }
        METRICS[0].register();
        metrics::counter!(READS, "served_by" => "local").increment(3);
        let _admin = recorder
            .clone()
            .with_collector(|| metrics::histogram!("read_seconds").record(0.002));
        let text = recorder.render();
        for expected in [
            "# HELP reads_total Reads served.",
            "reads_total{node=\"gw-1\",region=\"eu\",served_by=\"local\"} 3",
            "reads_total{node=\"gw-1\",region=\"eu\",served_by=\"home\"} 0",
            "read_seconds_bucket{node=\"gw-1\",region=\"eu\",le=\"0.0025\"} 1",
            "process_resident_memory_bytes ",
            "process_cpu_seconds_total ",
            "process_open_fds ",
        ] {
            assert!(text.contains(expected), "{expected} is not in\n{text}");
        }
        assert!(Metrics::install("gw-2", "eu").is_err());
    }
}
