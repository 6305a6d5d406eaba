//! Registers all metrics. The submodules set the metrics that are derived from a node's status at each scrape.
//!
//! Each `publish` function sets all of its gauges in every state, so none keeps an old value. An unknown age is
//! +Inf, which exceeds every threshold. A value that does not apply is NaN, which triggers no alert.

mod archive;
mod node;
mod site;

use meridian_admin::NodeStatus;
use meridian_runtime::{
    limits,
    telemetry::{Metric, process, requests},
    tls, trace,
};
pub(crate) use node::publish_health;
pub(crate) use site::count_failovers;

use crate::protocols::PROTOCOLS;

/// Returns all metrics, by section of the reference.
pub fn sections() -> Vec<(String, Vec<&'static Metric>)> {
    let section = |title: &str, lists: &[&'static [Metric]]| {
        (title.to_owned(), lists.iter().copied().flatten().collect())
    };
    let mut all = vec![
        section(
            "Node",
            &[
                node::METRICS,
                tls::METRICS,
                meridian_runtime::log_queue::METRICS,
                meridian_runtime::audit::METRICS,
            ],
        ),
        section(
            "Client requests and limits",
            &[requests::METRICS, limits::METRICS],
        ),
        section(
            "Sites, failover and mirrors",
            &[
                site::METRICS,
                meridian_site::METRICS,
                meridian_standby::METRICS,
            ],
        ),
        section("Archive", &[archive::METRICS]),
        section("Replica", &[meridian_engine::METRICS]),
        section("Service catalog", &[meridian_catalog::METRICS]),
    ];
    all.extend(PROTOCOLS.iter().map(|protocol| {
        section(
            &format!("{} frontend", protocol.name()),
            &[protocol.metrics()],
        )
    }));
    all.extend([
        section(
            "Hubs, links and the log",
            &[meridian_relay::METRICS, meridian_link::METRICS],
        ),
        section("Calls to etcd", &[meridian_etcd_client::METRICS]),
        section("Traces", &[trace::METRICS, super::traces::METRICS]),
        section("Process", &[process::METRICS]),
    ]);
    all
}

/// Sets the metrics that follow from a node's status.
#[derive(Default)]
pub(crate) struct Publisher {
    links: node::LinkGauges,
    machines: node::MachineGauges,
}

impl Publisher {
    pub(crate) fn publish(&self, status: &NodeStatus) {
        node::publish(status);
        status.link.iter().for_each(|link| self.links.publish(link));
        self.machines.publish(status);
        site::publish(status);
        status.archive.iter().for_each(archive::publish);
    }
}

/// Returns all metrics.
pub fn all() -> impl Iterator<Item = &'static Metric> {
    sections().into_iter().flat_map(|(_, metrics)| metrics)
}

/// Registers all metrics with the recorder.
pub(crate) fn describe_metrics() {
    // The `process_` metrics are rendered without the recorder.
    all()
        .filter(|metric| !metric.name.starts_with("process_"))
        .for_each(Metric::register);
}

fn set(values: &[(&'static str, f64)]) {
    for (name, value) in values {
        ::metrics::gauge!(*name).set(*value);
    }
}
