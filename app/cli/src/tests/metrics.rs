//! Checks the declarations against the reference, the code, the docs, the alert rules and the dashboard.

use std::{collections::BTreeSet, fs, path::Path};

use meridian_runtime::telemetry::MetricKind;

use meridian_node::metrics::{all, sections};

#[test]
fn metrics_reference_is_current() {
    let mut page = "
[Monitoring](../monitoring.md) explains how to use these metrics. Every `meridian_` sample also has the labels `node` and `region`.
A node exports only the gauges of its configured roles.
"
    .to_owned();
    for (title, metrics) in sections() {
        page += &format!(
            "\n## {title}\n\n| metric | type | labels | description |\n|---|---|---|---|\n"
        );
        for metric in metrics {
            let labels = metric.labels.iter().map(|(name, values)| match values {
                [] => format!("`{name}`"),
                _ => format!("`{name}` ({})", values.join(", ")),
            });
            let labels = labels.collect::<Vec<_>>().join(", ");
            page += &format!(
                "| `{}` | {} | {labels} | {} |\n",
                metric.name,
                metric.kind.name(),
                metric.help
            );
        }
    }
    crate::tests::assert_current("metrics.md", "Metrics reference", &page);
}

#[test]
fn names_are_unique_and_match_their_type() {
    let mut names = BTreeSet::new();
    for metric in all() {
        assert!(names.insert(metric.name), "{metric:?}");
        assert_eq!(
            metric.name.ends_with("_total"),
            metric.kind == MetricKind::Counter,
            "{metric:?}"
        );
        assert!(
            metric.kind != MetricKind::Histogram || metric.name.ends_with("_seconds"),
            "{metric:?}"
        );
    }
}

/// Returns the names of undeclared metrics in the files under `path`. In Rust, only whole strings count.
fn undeclared(path: &Path) -> Vec<String> {
    if let Ok(entries) = fs::read_dir(path) {
        return entries
            .flat_map(|entry| undeclared(&entry.unwrap().path()))
            .collect();
    }
    let text = String::from_utf8_lossy(&fs::read(path).unwrap()).into_owned();
    let is_rust = path.extension().is_some_and(|extension| extension == "rs");
    let is_letter = |c: char| c.is_ascii_lowercase() || c == '_';
    let words = text.split(|c| if is_rust { c == '"' } else { !is_letter(c) });
    let is_declared = |word: &str| {
        all().any(|metric| match word.strip_prefix(metric.name) {
            Some("") => true,
            Some("_bucket" | "_sum" | "_count") => metric.kind == MetricKind::Histogram,
            _ => word.ends_with('_') && metric.name.starts_with(word),
        })
    };
    words
        .filter(|word| word.starts_with("meridian_") && word.chars().all(is_letter))
        // The docs also name log targets.
        .filter(|word| {
            !is_declared(word)
                && !["=debug", "::"]
                    .iter()
                    .any(|end| text.contains(&format!("{word}{end}")))
        })
        .map(|word| format!("{}: {word}", path.display()))
        .collect()
}

#[test]
fn code_docs_alerts_and_dashboard_use_only_declared_metrics() {
    let directories = "app crates/etcd-client site crates/revlog crates/runtime delegate gateway mirror docs deploy/prometheus deploy/grafana";
    let found = directories
        .split(' ')
        .flat_map(|directory| undeclared(&Path::new("../..").join(directory)));
    assert_eq!(found.collect::<Vec<_>>(), [""; 0]);
}

#[test]
fn every_alert_has_a_test_and_links_to_a_section_of_the_runbook() {
    let rules = fs::read_to_string("../../deploy/prometheus/alerts.yml").unwrap();
    let runbook = fs::read_to_string("../../docs/runbook.md").unwrap();
    let tests = fs::read_to_string("../../tests/moves/monitoring/alerts.rs").unwrap();
    let mut alerts = Vec::new();
    for rule in rules.split("- alert: ").skip(1) {
        let name = rule.lines().next().unwrap();
        let (_, link) = rule.split_once("/runbook.md#").unwrap();
        let anchor = link.lines().next().unwrap();
        // An alert for a problem links to that problem's code. Any other has a section of its own.
        if anchor == name.to_lowercase() {
            alerts.push(name);
        } else {
            let heading = format!("\n### {anchor}\n");
            assert!(runbook.contains(&heading), "{name} has a wrong link");
        }
        assert!(
            tests.contains(&name.replace("Meridian", "\"")),
            "{name} has no test"
        );
    }
    let sections = runbook.lines().filter_map(|line| line.strip_prefix("### "));
    assert_eq!(
        alerts,
        sections
            .filter(|title| title.starts_with("Meridian"))
            .collect::<Vec<_>>()
    );
}
