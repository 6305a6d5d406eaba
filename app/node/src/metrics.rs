//! Registers all metrics. The submodules set the metrics that are derived from a node's status at each scrape.
//!
//! Each `publish` function sets all of its gauges in every state, so none keeps an old value. An unknown age is
//! +Inf, which exceeds every threshold. A value that does not apply is NaN, which triggers no alert.

mod node;
mod site;

use meridian_runtime::{
    limits,
    telemetry::{Metric, process, requests},
    tls, trace,
};
pub(super) use node::{LinkGauges, publish_members, publish_node};
pub(super) use site::{publish_drill, publish_site, publish_standby};

/// All metrics, by section of the reference.
pub const SECTIONS: &[(&str, &[&[Metric]])] = &[
    ("Node", &[node::METRICS, tls::METRICS]),
    (
        "Client requests and limits",
        &[requests::METRICS, limits::METRICS],
    ),
    (
        "Sites, failover and mirrors",
        &[
            site::METRICS,
            meridian_site::METRICS,
            meridian_mirror::METRICS,
        ],
    ),
    ("Replica", &[meridian_engine::METRICS]),
    ("etcd frontend", &[meridian_gateway_etcd::METRICS]),
    ("Consul frontend", &[meridian_gateway_consul::METRICS]),
    ("ZooKeeper frontend", &[meridian_gateway_zookeeper::METRICS]),
    ("Hubs, links and the log", &[meridian_delegate::METRICS]),
    ("Calls to etcd", &[meridian_etcd_client::METRICS]),
    ("Traces", &[trace::METRICS, super::traces::METRICS]),
    ("Process", &[process::METRICS]),
];

/// Returns all metrics.
pub fn all() -> impl Iterator<Item = &'static Metric> {
    SECTIONS
        .iter()
        .flat_map(|(_, lists)| lists.iter().copied().flatten())
}

/// Registers all metrics with the recorder.
pub fn describe_metrics() {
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
