//! Collects results, compares them with their goals, and prints them as a table or as JSON.

use std::{
    cell::RefCell, collections::BTreeMap, fmt::Display, fs, path::Path, process::Command,
    time::Instant,
};

use anyhow::{Context, Result, ensure};
use meridian_testkit::process::stdout_of;
use plotters::prelude::*;
use serde::Serialize;
use serde_json::{Value, json};

/// The result that Meridian should reach. A peer is another system that was measured in the same run.
#[derive(Clone, Copy)]
pub(crate) enum Goal {
    None,
    AtMost(f64),
    /// At most this multiple of the named peer's result.
    AtMostTimes(f64, &'static str),
    /// At least this multiple of the named peer's result.
    AtLeastTimes(f64, &'static str),
}

#[derive(Serialize)]
struct Row {
    metric: String,
    unit: &'static str,
    ours: Option<f64>,
    peers: BTreeMap<&'static str, f64>,
    ratio: Option<f64>,
    goal: String,
    holds: Option<bool>,
}

#[derive(Default, Serialize)]
struct Results {
    rows: Vec<Row>,
    details: Vec<Value>,
    failures: Vec<String>,
    environment: BTreeMap<&'static str, String>,
}

pub(crate) struct BenchReport {
    started: Instant,
    /// Sections to run. Empty means all.
    selected: Vec<String>,
    sections: RefCell<Vec<&'static str>>,
    results: RefCell<Results>,
}

impl BenchReport {
    pub(crate) fn new(selected: &[String]) -> Self {
        let cpuinfo = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
        let cpus: Vec<_> = cpuinfo
            .lines()
            .filter_map(|line| line.strip_prefix("model name\t: "))
            .collect();
        let environment = BTreeMap::from([
            (
                "cpu",
                format!("{} × {}", cpus.len(), cpus.first().unwrap_or(&"unknown")),
            ),
            ("kernel", first_line(Command::new("uname").arg("-sr"))),
            (
                "commit",
                first_line(Command::new("git").args(["describe", "--always", "--dirty"])),
            ),
            ("load before", load_average()),
        ]);
        Self {
            started: Instant::now(),
            selected: selected.to_vec(),
            sections: RefCell::default(),
            results: RefCell::new(Results {
                environment,
                ..Results::default()
            }),
        }
    }

    /// Records the output of `program --version`.
    pub(crate) fn version(&self, name: &'static str, program: &Path) {
        let version = first_line(Command::new(program).arg("--version"));
        self.results.borrow_mut().environment.insert(name, version);
    }

    /// Runs a section if it is selected. A failure is recorded, so that later sections still run.
    pub(crate) async fn section(
        &self,
        name: &'static str,
        section: impl Future<Output = Result<()>>,
    ) {
        self.sections.borrow_mut().push(name);
        if self.selected.is_empty() || self.selected.iter().any(|selected| selected == name) {
            self.progress(format_args!("section {name}"));
            if let Err(error) = section.await {
                self.results
                    .borrow_mut()
                    .failures
                    .push(format!("section {name} failed: {error:#}"));
            }
        }
    }

    pub(crate) fn progress(&self, line: impl Display) {
        eprintln!("[{:6.1} s] {line}", self.started.elapsed().as_secs_f64());
    }

    /// Prints the measurements of one round and keeps them for the JSON output.
    pub(crate) fn detail(&self, name: impl Display, values: impl Serialize) {
        let values = json!(values);
        self.progress(format_args!("{name}: {}", format_value(&values)));
        self.results
            .borrow_mut()
            .details
            .push(json!({"name": name.to_string(), "values": values}));
    }

    /// Adds a result that has no peers.
    pub(crate) fn value(&self, metric: impl Display, unit: &'static str, ours: f64, goal: Goal) {
        self.compare(metric, unit, [("meridian", ours)], goal);
    }

    /// Adds the results of several systems. Ours is named `meridian`.
    pub(crate) fn compare(
        &self,
        metric: impl Display,
        unit: &'static str,
        values: impl IntoIterator<Item = (&'static str, f64)>,
        goal: Goal,
    ) {
        let mut peers: BTreeMap<_, _> = values.into_iter().collect();
        let ours = peers.remove("meridian");
        let ratio = |peer| Some(ours? / peers.get(peer)?);
        let (ratio, holds, goal) = match goal {
            Goal::None => (
                peers.keys().next().and_then(|peer| ratio(*peer)),
                None,
                "-".to_owned(),
            ),
            Goal::AtMost(limit) => (
                None,
                ours.map(|ours| ours <= limit),
                format!("≤ {}", number(limit)),
            ),
            Goal::AtMostTimes(factor, peer) => (
                ratio(peer),
                ratio(peer).map(|ratio| ratio <= factor),
                format!("≤ {} × {peer}", number(factor)),
            ),
            Goal::AtLeastTimes(factor, peer) => (
                ratio(peer),
                ratio(peer).map(|ratio| ratio >= factor),
                format!("≥ {} × {peer}", number(factor)),
            ),
        };
        let metric = metric.to_string();
        self.results.borrow_mut().rows.push(Row {
            metric,
            unit,
            ours,
            peers,
            ratio,
            goal,
            holds,
        });
    }

    /// Draws a group of bars for each median latency so far, with one bar for each of `systems`.
    pub(crate) fn chart(&self, path: &Path, title: &str, systems: &[&'static str]) -> Result<()> {
        const COLORS: [RGBColor; 3] = [
            RGBColor(0, 114, 178),
            RGBColor(230, 159, 0),
            RGBColor(150, 150, 150),
        ];
        // Each line has a label, and a bar unless it is a heading.
        let mut lines = Vec::new();
        for row in &self.results.borrow().rows {
            let Some(name) = row.metric.strip_suffix(", p50") else {
                continue;
            };
            lines.push((name.replace(", 1 in flight", ""), None));
            for (system, color) in systems.iter().zip(COLORS) {
                let ours = if *system == "meridian" {
                    row.ours
                } else {
                    None
                };
                if let Some(ms) = ours.or(row.peers.get(system).copied()) {
                    lines.push((format!("{}  {system}", number(ms)), Some((ms, color))));
                }
            }
        }
        let longest = lines
            .iter()
            .filter_map(|line| line.1)
            .fold(1.0, |max, (ms, _)| ms.max(max));
        let area = SVGBackend::new(path, (760, 60 + 19 * lines.len() as u32)).into_drawing_area();
        area.fill(&WHITE)?;
        let mut chart = ChartBuilder::on(&area)
            .caption(title, ("sans-serif", 20))
            .margin(12)
            .build_cartesian_2d(0.0..1.25 * longest, -(lines.len() as f64)..0.0)?;
        for (n, (label, bar)) in lines.into_iter().enumerate() {
            let top = -(n as f64);
            let font = ("sans-serif", 16).into_font();
            let label = match bar {
                None => Text::new(label, (0.0, top - 0.3), font.style(FontStyle::Bold)),
                Some((ms, color)) => {
                    let corners = [(0.0, top - 0.1), (ms, top - 0.9)];
                    chart.draw_series([Rectangle::new(corners, color.filled())])?;
                    Text::new(label, (ms + longest / 100.0, top - 0.25), font)
                }
            };
            chart.draw_series([label])?;
        }
        Ok(area.present()?)
    }

    /// Prints the table. Fails if a section failed; a missed goal is not a failure.
    pub(crate) fn finish(&self, json: Option<&Path>) -> Result<()> {
        let mut results = self.results.take();
        results.environment.insert("load after", load_average());
        let columns = ["metric", "unit", "ours", "peers", "ratio", "goal", "holds"];
        let mut table = vec![columns.map(str::to_owned)];
        for row in &results.rows {
            table.push(columns.map(|column| format_value(&json!(row)[column])));
        }
        for line in &table {
            for (column, cell) in line.iter().enumerate() {
                let width = table.iter().map(|line| line[column].chars().count()).max();
                print!("{cell:<0$}  ", width.unwrap_or(0));
            }
            println!();
        }
        println!("\n{}", format_value(&json!(results.environment)));
        if let Some(path) = json {
            fs::write(path, serde_json::to_vec_pretty(&results)?)
                .with_context(|| format!("cannot write {}", path.display()))?;
        }
        ensure!(results.failures.is_empty(), results.failures.join("\n"));
        let sections = self.sections.take();
        for name in &self.selected {
            ensure!(
                !sections.is_empty(),
                "this benchmark has no sections: omit --sections"
            );
            ensure!(
                sections.contains(&name.as_str()),
                "unknown section {name}: choose from {}",
                sections.join(", ")
            );
        }
        Ok(())
    }
}

fn format_value(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::Bool(true) => "yes".to_owned(),
        Value::Bool(false) => "NO".to_owned(),
        Value::String(text) => text.clone(),
        Value::Number(value) if value.is_f64() => number(value.as_f64().unwrap_or_default()),
        Value::Object(fields) => {
            let fields = fields.iter().map(|(name, value)| match value {
                Value::Object(_) => format!("{name} ({})", format_value(value)),
                _ => format!("{name} {}", format_value(value)),
            });
            fields.collect::<Vec<_>>().join(", ")
        }
        _ => value.to_string(),
    }
}

/// Formats `value` with about three significant digits.
fn number(value: f64) -> String {
    let decimals = [100.0, 10.0, 1.0]
        .iter()
        .filter(|limit| value != 0.0 && value.abs() < **limit)
        .count();
    format!("{value:.decimals$}")
}

fn first_line(command: &mut Command) -> String {
    let output = stdout_of(command).unwrap_or_default();
    output.lines().next().unwrap_or("unknown").to_owned()
}

fn load_average() -> String {
    let text = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split(' ').next().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_goal_is_judged_only_if_both_sides_were_measured() {
        let report = BenchReport::new(&[]);
        for (goal, holds) in [
            (Goal::AtMostTimes(0.25, "etcd"), Some(true)),
            (Goal::AtMostTimes(0.2, "etcd"), Some(false)),
            (Goal::AtLeastTimes(0.3, "etcd"), Some(false)),
            (Goal::AtMost(24.0), Some(false)),
            (Goal::AtMostTimes(1.0, "absent"), None),
        ] {
            report.compare("get", "µs", [("meridian", 25.0), ("etcd", 100.0)], goal);
            assert_eq!(report.results.take().rows[0].holds, holds);
        }
    }
}
