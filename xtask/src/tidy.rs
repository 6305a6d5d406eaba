//! `cargo xtask tidy`: checks dependencies between crates, import cycles and source conventions.

mod cycles;
mod dependencies;

use std::{collections::BTreeMap, fs};

use anyhow::{Context, Result, ensure};

use crate::{process, workspace::Workspace};

/// Code that must be deterministic, and the identifiers that it must not use.
const DETERMINISTIC: &[&str] = &["crates/keyspace/", "crates/revlog/", "delegate/src/machine"];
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

const VAGUE_NAMES: &[&str] = &["util", "common", "helper", "misc", "manager"];

/// Split in two so that this file passes its own check.
const UNFINISHED_MARKERS: &[&str] = &[concat!("TO", "DO"), concat!("FIX", "ME")];

/// Runs all checks and prints every violation.
pub(crate) fn run(workspace: &Workspace) -> Result<()> {
    let sources = read_sources(workspace)?;
    let mut problems = dependencies::check(workspace)?;
    problems.extend(cycles::check(&sources)?);
    problems.extend(
        sources
            .iter()
            .flat_map(|(path, text)| check_source(path, text)),
    );
    for problem in &problems {
        println!("{problem}");
    }
    ensure!(
        problems.is_empty(),
        "tidy found {} problems",
        problems.len()
    );
    println!("tidy: no problems in {} files", sources.len());
    Ok(())
}

/// Returns the text of every Rust file that git does not ignore, by relative path.
fn read_sources(workspace: &Workspace) -> Result<BTreeMap<String, String>> {
    let mut git = workspace.program("git");
    // In CI, another user may own the clone.
    git.args(["-c", "safe.directory=*", "ls-files", "-z", "--cached"]);
    git.args(["--others", "--exclude-standard", "--", "*.rs"]);
    let paths = process::output(&mut git).context("tidy must run in a git clone")?;
    let mut sources = BTreeMap::new();
    for path in paths.split('\0') {
        let file = workspace.root().join(path);
        if file.is_file() {
            let text = fs::read_to_string(file).with_context(|| format!("cannot read {path}"))?;
            sources.insert(path.to_owned(), text);
        }
    }
    Ok(sources)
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
    for (number, line) in (1..).zip(text.lines()) {
        for marker in words(line).filter(|word| UNFINISHED_MARKERS.contains(word)) {
            if !line.contains(&format!("{marker}(")) {
                report(number, &format!("name an owner: {marker}(name)"));
            }
        }
        let code = line.split("//").next().unwrap_or_default();
        for word in words(code).filter(|word| deterministic && NONDETERMINISTIC.contains(word)) {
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
            ("crates/revlog/a.rs", "//! A.\nuse tokio::a;", ":2: `tokio`"),
        ] {
            let problems = check_source(path, text);
            assert!(
                matches!(&problems[..], [one] if one.contains(expected)),
                "{problems:?}"
            );
        }
        let valid = "//! No tokio.\nlet operand = 1;";
        assert_eq!(check_source("crates/revlog/utilisation.rs", valid), [""; 0]);
    }
}
