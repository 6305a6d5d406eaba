//! `cargo xtask lint tidy`: checks dependencies between crates, import cycles, source conventions and shell scripts.

mod cycles;
mod dependencies;
mod shell;

use std::{collections::BTreeMap, fs};

use anyhow::{Context, Result, ensure};

use crate::{scripts::Language, workspace::Workspace};

/// Code that must be deterministic, and the identifiers that it must not use.
const DETERMINISTIC: &[&str] = &[
    "crates/keyspace/",
    "crates/revlog/",
    "delegate/relay/src/machine",
];
const NONDETERMINISTIC: &[&str] = &[
    "tokio",
    "rand",
    "fastrand",
    "Instant",
    "SystemTime",
    "UdpSocket",
    "TcpStream",
    "TcpListener",
];

/// What the plan of an installation's duty leaves to its driver.
const NOT_IN_PLANS: &[&str] = &["await", "tracing", "elapsed", "unix_ms", "blocking"];

/// Interfaces that only Linux has, and the code that may use them. `cargo xtask lint macos` finds the others,
/// but not a file that is missing at run time.
const LINUX_ONLY: &[&str] = &["target_os", "\"/proc", "\"/sys"];
const MAY_NEED_LINUX: &[&str] = &["crates/runtime/src/os.rs", "bench/", "xtask/"];

/// Code that must not name a protocol. The installation's cluster is an etcd, so that name is allowed.
const NEUTRAL: &[&str] = &[
    "conf/",
    "crates/",
    "gateway/engine/",
    "gateway/frontend/",
    "installation/",
];

/// The migrations from format 1, which must spell out the names that this format has stored.
const FORMER_NAMES: &[&str] = &[
    "installation/src/moved_keys.rs",
    "installation/src/record/format.rs",
    "installation/src/settings/format.rs",
];

/// The features that `xtask/features` turns on, also in `cargo build --release`.
const TEST_FEATURES: &[&str] = &["feature = \"simulation\"", "feature = \"testing\""];

const VAGUE_NAMES: &[&str] = &["util", "common", "helper", "misc", "manager"];

/// Closures that make the reader guess, with what to write instead. Each is split in two so that this file passes.
const UNCLEAR_CLOSURES: &[(&str, &str)] = &[
    (
        concat!(".filter(", "|_|"),
        "this filter ignores its argument: write the condition with `if`",
    ),
    (
        concat!("|it", "|"),
        "name the closure's argument for what it is",
    ),
    (
        concat!("|one", "|"),
        "name the closure's argument for what it is",
    ),
];

/// Split in two so that this file passes its own check.
const UNFINISHED_MARKERS: &[&str] = &[concat!("TO", "DO"), concat!("FIX", "ME")];

/// Runs all checks and prints every violation.
pub(crate) fn run(workspace: &Workspace) -> Result<()> {
    let (sources, scripts): (BTreeMap<_, _>, BTreeMap<_, _>) = read_files(workspace)?
        .into_iter()
        .partition(|(path, _)| path.ends_with(".rs"));
    let mut problems = dependencies::check(workspace)?;
    problems.extend(cycles::check(&sources)?);
    problems.extend(check_neutral(&sources));
    problems.extend(
        sources
            .iter()
            .flat_map(|(path, text)| check_source(path, text)),
    );
    for (path, text) in &scripts {
        for (line, problem) in shell::ignored_failures(text) {
            problems.push(format!("{path}:{line}: {problem}"));
        }
    }
    for problem in &problems {
        println!("{problem}");
    }
    ensure!(
        problems.is_empty(),
        "tidy found {} problems",
        problems.len()
    );
    println!(
        "tidy: no problems in {} Rust files and {} scripts",
        sources.len(),
        scripts.len()
    );
    Ok(())
}

/// Returns the text of every Rust file and shell script by its relative path.
fn read_files(workspace: &Workspace) -> Result<BTreeMap<String, String>> {
    let mut sources = BTreeMap::new();
    for name in workspace.files()? {
        let path = workspace.root().join(&name);
        if name.ends_with(".rs") || Language::of(&path) == Some(Language::Shell) {
            let text = fs::read_to_string(&path).with_context(|| format!("cannot read {name}"))?;
            sources.insert(name, text);
        }
    }
    Ok(sources)
}

/// A protocol is a folder with `gateway/NAME/src/settings.rs`.
fn check_neutral(sources: &BTreeMap<String, String>) -> Vec<String> {
    let folders = sources
        .keys()
        .filter_map(|path| path.strip_prefix("gateway/"));
    let protocols: Vec<_> = folders
        .filter_map(|path| path.strip_suffix("/src/settings.rs"))
        .collect();
    let neutral = sources
        .iter()
        .filter(|(path, _)| NEUTRAL.iter().any(|prefix| path.starts_with(prefix)))
        .filter(|(path, _)| !FORMER_NAMES.contains(&path.as_str()));
    let problems = neutral.filter_map(|(path, text)| {
        let text = text.to_lowercase().replace("consult", "");
        let name = protocols.iter().find(|name| text.contains(**name))?;
        Some(format!(
            "{path}: move what is specific to {name} to gateway/{name}"
        ))
    });
    problems.collect()
}

fn check_source(path: &str, text: &str) -> Vec<String> {
    let mut problems = Vec::new();
    let mut report =
        |line: usize, problem: &str| problems.push(format!("{path}:{line}: {problem}"));
    if !text.starts_with("//!") {
        report(1, "start the file with a `//!` description");
    }
    if let Some(directory) = path.strip_suffix("/mod.rs") {
        report(1, &format!("rename this file to {directory}.rs"));
    }
    if let Some(name) = words(path).find(|name| VAGUE_NAMES.contains(&name.trim_end_matches('s'))) {
        report(1, &format!("`{name}` is vague: name it after its contents"));
    }
    let deterministic = DETERMINISTIC.iter().any(|prefix| path.starts_with(prefix));
    let is_plan = path.starts_with("installation/src/duties/") && path.ends_with("/plan.rs");
    let is_portable = !path.split('/').any(|name| name == "tests")
        && !MAY_NEED_LINUX.iter().any(|prefix| path.starts_with(prefix));
    for (number, line) in (1..).zip(text.lines()) {
        for marker in words(line).filter(|word| UNFINISHED_MARKERS.contains(word)) {
            if !line.contains(&format!("{marker}(")) {
                report(number, &format!("name an owner: {marker}(name)"));
            }
        }
        let code = line.split("//").next().unwrap_or_default();
        if is_portable && LINUX_ONLY.iter().any(|text| code.contains(text)) {
            report(number, "move what depends on Linux to meridian_runtime::os");
        }
        for (closure, advice) in UNCLEAR_CLOSURES {
            if code.contains(closure) {
                report(number, advice);
            }
        }
        for feature in TEST_FEATURES {
            let condition = format!("all({feature}, debug_assertions)");
            if code.contains(feature) && !code.contains(&condition) {
                report(
                    number,
                    &format!("keep this out of optimized builds: use `{condition}`"),
                );
            }
        }
        let is_forbidden = |word: &&str| {
            deterministic && NONDETERMINISTIC.contains(word)
                || is_plan && NOT_IN_PLANS.contains(word)
        };
        for word in words(code).filter(is_forbidden) {
            report(
                number,
                &format!(
                    "`{word}` in deterministic code: leave time, randomness and I/O to the caller"
                ),
            );
        }
    }
    problems
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_source_rule_reports_its_violation() {
        let unfinished = format!("//! A.\n// {}: later", UNFINISHED_MARKERS[0]);
        for (path, text, expected) in [
            ("a/src/b.rs", "use a;", ":1: start the file"),
            ("a/src/b/mod.rs", "//! A.", "to a/src/b.rs"),
            ("a/src/utils/b.rs", "//! A.", "`utils` is vague"),
            ("a/src/b.rs", &unfinished, ":2: name an owner"),
            (
                "a/src/b.rs",
                concat!("//! A.\na.filter(|", "_| b)"),
                ":2: this filter",
            ),
            (
                "a/src/b.rs",
                concat!("//! A.\na.map(|i", "t| b)"),
                ":2: name the closure",
            ),
            ("crates/revlog/a.rs", "//! A.\nuse tokio::a;", ":2: `tokio`"),
            (
                "installation/src/duties/a/plan.rs",
                "//! A.\na.await",
                ":2: `await`",
            ),
            ("a/src/b.rs", "//! A.\nread(\"/proc/stat\");", ":2: move"),
            (
                "a/src/b.rs",
                "//! A.\n#[cfg(feature = \"simulation\")]",
                ":2: keep this out of optimized builds",
            ),
        ] {
            let problems = check_source(path, text);
            assert!(
                matches!(&problems[..], [problem] if problem.contains(expected)),
                "{problems:?}"
            );
        }
        let valid = "//! No tokio.\nlet operand = 1;";
        assert_eq!(check_source("crates/revlog/utilisation.rs", valid), [""; 0]);
    }
}
