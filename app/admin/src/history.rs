//! Lag, traffic, latency and errors over the last hour. Each node samples only itself, so recording causes no traffic.
#![allow(missing_docs, reason = "documented only where the name is not enough")]

use std::collections::{BTreeMap, VecDeque};

use meridian_runtime::telemetry::requests::RequestTotals;
use serde::{Deserialize, Serialize};

pub const SAMPLE_SECONDS: u64 = 2;
const PERIOD_SECONDS: u64 = 3600;
const POINTS_MAX: u64 = 120;

/// The possible resolutions of a chart, in seconds per point. Each is a multiple of the previous one.
const STEPS: [u64; 3] = [SAMPLE_SECONDS, 10, PERIOD_SECONDS / POINTS_MAX];

/// The columns of a [`Row`]. Nodes exchange rows, so the order must not change.
const COLUMNS: [(&str, &str, Unit); 7] = [
    (
        "Standby lag",
        "age of the oldest write not yet applied",
        Unit::Milliseconds,
    ),
    (
        "Replica staleness",
        "upper bound for local reads",
        Unit::Milliseconds,
    ),
    ("Writes", "etcd API", Unit::PerSecond),
    ("Reads", "etcd API", Unit::PerSecond),
    ("Latency", "99th percentile, rounded up", Unit::Milliseconds),
    ("Errors", "failed or abandoned requests", Unit::PerSecond),
    ("WAN traffic", "in and out", Unit::BytesPerSecond),
];

/// A time in Unix seconds, and one value per column.
type Row = (u64, [Option<f64>; COLUMNS.len()]);

/// A node's gauges and counters at one moment.
#[derive(Clone, Copy, Default)]
pub struct Sample {
    pub(crate) lag_ms: Option<f64>,
    pub(crate) staleness_ms: Option<f64>,
    pub(crate) writes: Option<u64>,
    pub(crate) reads: Option<u64>,
    pub(crate) wan_bytes: Option<u64>,
    pub(crate) totals: Option<RequestTotals>,
}

/// The rows of one node, the oldest first.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct History(VecDeque<Row>);

#[derive(Debug, Serialize, Deserialize)]
pub struct Charts {
    /// The start of each interval, in Unix seconds.
    pub times: Vec<u64>,
    pub charts: Vec<Chart>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Chart {
    pub title: String,
    pub detail: String,
    pub unit: Unit,
    pub series: Vec<Series>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Series {
    pub region: String,
    pub values: Vec<Option<f64>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Unit {
    Milliseconds,
    PerSecond,
    BytesPerSecond,
}

impl History {
    /// Adds a sample that was taken `seconds` after the previous one.
    pub fn push(&mut self, now_unix: u64, old: Sample, new: Sample, seconds: f64) {
        let rate =
            |old: Option<u64>, new: Option<u64>| Some(new?.checked_sub(old?)? as f64 / seconds);
        if self.0.len() as u64 >= PERIOD_SECONDS / SAMPLE_SECONDS {
            self.0.pop_front();
        }
        let writes = rate(old.writes, new.writes);
        let reads = rate(old.reads, new.reads);
        let wan = rate(old.wan_bytes, new.wan_bytes);
        let totals = old.totals.zip(new.totals);
        let latency = totals.and_then(|(old, new)| Some(new.p99_seconds_since(&old)? * 1e3));
        let errors = totals.and_then(|(old, new)| rate(Some(old.failures), Some(new.failures)));
        let values = [
            new.lag_ms,
            new.staleness_ms,
            writes,
            reads,
            latency,
            errors,
            wan,
        ];
        self.0.push_back((now_unix, values));
    }

    /// Downsamples the rows to the resolution of a chart.
    pub fn downsample(&self, now_unix: u64) -> Self {
        Self(
            self.by_interval(step(self.age(now_unix)), now_unix)
                .collect(),
        )
    }

    pub(crate) fn last_wan_rate(&self) -> Option<f64> {
        self.0.back().and_then(|(_, [.., wan])| *wan)
    }

    fn age(&self, now_unix: u64) -> u64 {
        self.0.front().map_or(0, |(time, _)| {
            now_unix.saturating_sub(*time).min(PERIOD_SECONDS)
        })
    }

    /// Merges the rows of each interval: the maximum of a lag, so that no peak disappears, and the mean of a rate.
    fn by_interval(&self, step: u64, now_unix: u64) -> impl Iterator<Item = Row> {
        let period = now_unix.saturating_sub(PERIOD_SECONDS)..=now_unix;
        let mut intervals = BTreeMap::<_, Vec<_>>::new();
        for (time, values) in self.0.iter().filter(|(time, _)| period.contains(time)) {
            intervals
                .entry(time - time % step)
                .or_default()
                .push(*values);
        }
        intervals.into_iter().map(|(time, rows)| {
            let merge = |column: usize| {
                let values = rows.iter().filter_map(|row| row[column]);
                let unit = COLUMNS[column].2;
                let count = if unit == Unit::Milliseconds {
                    1
                } else {
                    values.clone().count()
                };
                let total = values.reduce(|a, b| combine(unit, a, b))?;
                Some((total / count as f64 * 10.0).round() / 10.0)
            };
            (time, std::array::from_fn(merge))
        })
    }
}

fn step(age: u64) -> u64 {
    STEPS
        .into_iter()
        .find(|step| age <= step * POINTS_MAX)
        .expect("the last step covers the period")
}

fn combine(unit: Unit, a: f64, b: f64) -> f64 {
    if unit == Unit::Milliseconds {
        a.max(b)
    } else {
        a + b
    }
}

/// Combines the histories of nodes into one series per region and column.
pub(crate) fn charts(nodes: Vec<(&str, &History)>, now_unix: u64) -> Charts {
    let age = nodes
        .iter()
        .map(|(_, history)| history.age(now_unix))
        .max()
        .unwrap_or(0);
    let step = step(age);
    // The newest interval is left out until all nodes have a sample in it.
    let period = (now_unix - age) / step * step..now_unix.saturating_sub(SAMPLE_SECONDS);
    let times: Vec<_> = period.step_by(step as usize).collect();
    let mut columns = COLUMNS.map(|_| BTreeMap::<&str, Vec<Option<f64>>>::new());
    for (region, history) in nodes {
        for (time, values) in history.by_interval(step, now_unix) {
            let Ok(index) = times.binary_search(&time) else {
                continue;
            };
            for ((regions, (.., unit)), value) in columns.iter_mut().zip(COLUMNS).zip(values) {
                let Some(value) = value else { continue };
                let total = &mut regions
                    .entry(region)
                    .or_insert_with(|| vec![None; times.len()])[index];
                *total = Some(combine(unit, total.unwrap_or(0.0), value.max(0.0)));
            }
        }
    }
    let charts = COLUMNS
        .into_iter()
        .zip(columns)
        .map(|((title, detail, unit), regions)| Chart {
            title: title.to_owned(),
            detail: detail.to_owned(),
            unit,
            series: regions
                .into_iter()
                .map(|(region, values)| Series {
                    region: region.to_owned(),
                    values,
                })
                .collect::<Vec<_>>(),
        });
    Charts {
        times,
        charts: charts.collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_800_000_000;

    #[test]
    fn charts_cover_an_hour_keep_peaks_and_add_up_rates() {
        let mut history = History::default();
        let sample = |time: u64| Sample {
            lag_ms: Some(if time == NOW - 1000 { 900.0 } else { 1.0 }),
            writes: Some(time * 5),
            ..Sample::default()
        };
        for time in (NOW - 7200..=NOW).step_by(2) {
            history.push(time, sample(time - 2), sample(time), 2.0);
        }
        let sent = history.downsample(NOW);
        let all = charts(vec![("eu", &sent), ("eu", &sent)], NOW);
        assert_eq!((all.times[0], all.times.len()), (NOW - 3600, 120));
        assert!(all.charts[0].series[0].values.contains(&Some(900.0)));
        assert_eq!(all.charts[2].series[0].values, [Some(10.0); 120]);
    }
}
