//! Tests the codes, and what a node makes of a problem from another release.

use serde_json::json;
use strum::VariantNames;

use crate::Problem;

#[test]
fn runbook_has_exactly_one_section_for_each_code() {
    let runbook = include_str!("../../../docs/runbook.md");
    let (_, problems) = runbook.split_once("\n## Problems\n").unwrap();
    let problems = problems.split("\n## ").next().unwrap();
    let sections: Vec<_> = problems
        .lines()
        .filter_map(|line| line.strip_prefix("### "))
        .collect();
    let mut codes = Problem::VARIANTS.to_vec();
    codes.sort_unstable();
    assert_eq!(sections, codes);
}

#[test]
fn documents_use_the_same_codes_as_descriptions() {
    for code in Problem::VARIANTS {
        match serde_json::from_value::<Problem>(json!({ "code": code })) {
            Ok(problem) => assert_eq!(problem.describe().code, *code),
            // A code that serde does not know would have become `unknown`.
            Err(error) => assert!(
                error.to_string().starts_with("missing field"),
                "{code}: {error}"
            ),
        }
    }
}

#[test]
fn problem_of_a_newer_release_does_not_invalidate_a_status() {
    let newer = json!([{"code": "not-invented-yet", "count": 3}, {"code": "disk-slow", "sync_ms": 300, "device": "sda"}]);
    let problems: Vec<Problem> = serde_json::from_value(newer).unwrap();
    assert_eq!(
        problems,
        [Problem::Unknown, Problem::DiskSlow { sync_ms: 300 }]
    );
}
