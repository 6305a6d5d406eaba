//! Declarations of metrics. They provide the names, the help texts and `docs/reference/metrics.md`.

use metrics::{counter, describe_counter, describe_gauge, describe_histogram};

/// Declares a constant with the name of each metric, and `METRICS`, which lists them all.
///
/// The doc comment is the help text. A label lists its values if they are few and fixed.
#[macro_export]
macro_rules! declare_metrics {
    ($(
        $(#[doc = $help:literal])+
        $kind:ident $constant:ident = $name:literal $({ $($label:ident $(: $($value:literal)|+)?),+ })?;
    )+) => {
        $($(#[doc = $help])+ pub(crate) const $constant: &str = $name;)+

        /// The declarations of this component's metrics.
        #[allow(unreachable_pub, reason = "binaries declare metrics too")]
        pub const METRICS: &[$crate::telemetry::Metric] = &[$($crate::telemetry::Metric {
            name: $constant,
            kind: $crate::telemetry::MetricKind::$kind,
            help: concat!($($help),+).trim_ascii(),
            labels: &[$($((stringify!($label), &[$($($value),+)?])),+)?],
        }),+];
    };
}

/// The declaration of a metric.
#[derive(Debug)]
pub struct Metric {
    /// The name in Prometheus.
    pub name: &'static str,
    /// The type.
    pub kind: MetricKind,
    /// The help text.
    pub help: &'static str,
    /// The name of each label, and its values if they are fixed.
    pub labels: &'static [(&'static str, &'static [&'static str])],
}

/// A Prometheus metric type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names are Prometheus' own")]
pub enum MetricKind {
    Counter,
    Gauge,
    Histogram,
}

impl MetricKind {
    /// Returns the name in Prometheus' text format.
    pub fn name(self) -> &'static str {
        match self {
            Self::Counter => "counter",
            Self::Gauge => "gauge",
            Self::Histogram => "histogram",
        }
    }
}

impl Metric {
    /// Registers the help text. A counter whose label values are all fixed starts at zero, because
    /// Prometheus does not see an increase in the first sample of a series.
    pub fn register(&self) {
        match self.kind {
            MetricKind::Gauge => describe_gauge!(self.name, self.help),
            MetricKind::Histogram => describe_histogram!(self.name, self.help),
            MetricKind::Counter => {
                describe_counter!(self.name, self.help);
                self.start_counters(&[]);
            }
        }
    }

    fn start_counters(&self, chosen: &[(&'static str, &'static str)]) {
        let Some((label, values)) = self.labels.get(chosen.len()) else {
            return counter!(self.name, chosen).increment(0);
        };
        for value in *values {
            self.start_counters(&[chosen, &[(*label, *value)]].concat());
        }
    }

    /// Returns the lines that precede the samples.
    pub(super) fn header(&self) -> String {
        let name = self.name;
        let help = self.help;
        let kind = self.kind.name();
        format!("# HELP {name} {help}\n# TYPE {name} {kind}\n")
    }
}
