//! `cargo xtask test`, which is everything that CI runs, and `cargo xtask test-release`.
//!
//! Most tests wait for timers and other processes, so the linters run meanwhile, at the lowest priority.

use std::{
    fs::{self, File},
    io::Write,
    path::Path,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow};
use meridian_testkit::release::ALL_RELEASES_VARIABLE;
use tempfile::NamedTempFile;

use crate::{
    build,
    campaign::{Campaign, Options},
    deny,
    nextest::{self, Nextest},
    process::{self, OnTimeout},
    setup, tidy,
    workspace::Workspace,
};

pub(crate) fn run(workspace: &Workspace) -> Result<()> {
    report(|skipped| {
        let tests = prepare(workspace, skipped)?;
        concurrently(
            || stage("test", || process::run(&mut tests.command("default"))),
            || lint(workspace),
        )
    })
}

/// Runs every test with every installed etcd release, a short round of each campaign, the alerts and Kubernetes.
pub(crate) fn run_release(workspace: &Workspace) -> Result<()> {
    report(|skipped| {
        let tests = prepare(workspace, skipped)?;
        setup::prometheus()?;
        let mut command = tests.command("release");
        command.env(ALL_RELEASES_VARIABLE, "1");
        command.env("MERIDIAN_EVERY_CASE", "1");
        concurrently(
            || stage("test", || process::run(&mut command)),
            || lint(workspace),
        )?;
        stage("alerts", || Campaign::Alerts.run(workspace))?;
        let faults = Campaign::Faults {
            options: Options {
                minutes: 1,
                seed: 1,
            },
            durability: "standby".to_owned(),
            three_sites: false,
            keys: 20_000,
            sessions: 50,
            binary: None,
        };
        stage("faults", || faults.run(workspace))?;
        let losses = Campaign::Losses {
            cases: Vec::new(),
            jobs: 2,
            binary: None,
        };
        stage("losses", || losses.run(workspace))?;
        let kubernetes = Campaign::Kubernetes {
            events: 1000,
            kills: 2,
            binary: None,
        };
        stage("kubernetes", || kubernetes.run(workspace))
    })
}

/// Runs `stages` with a file in which they list everything that does not run, and prints that list.
pub(crate) fn report(stages: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
    let started = Instant::now();
    let skipped = NamedTempFile::new()?;
    let result = stages(skipped.path());
    let skipped = fs::read_to_string(skipped)?;
    skipped.lines().for_each(|line| println!("SKIPPED {line}"));
    result?;
    let count = skipped.lines().count();
    println!(
        "all stages passed in {:.0?}, {count} skipped",
        started.elapsed()
    );
    Ok(())
}

/// Checks the sources and dependencies, installs the tools and builds the tests.
fn prepare<'a>(workspace: &'a Workspace, skipped: &'a Path) -> Result<Nextest<'a>> {
    stage("fmt", || {
        process::run(&mut workspace.cargo(["fmt", "--all", "--check"]))
            .context("run `cargo fmt --all`")
    })?;
    stage("tidy", || tidy::run(workspace))?;
    let tools = setup::Options {
        required_only: false,
    };
    concurrently(
        || stage("build", || build::run(workspace)),
        || {
            stage("deny", || {
                // Advisories change without a change to the code, so they are no prerequisite even in CI.
                deny::run(workspace, |error| {
                    let mut file = File::options().append(true).open(skipped)?;
                    Ok(writeln!(file, "advisories (`cargo xtask deny`): {error}")?)
                })
            })?;
            stage("setup", || {
                nextest::install(workspace)?;
                setup::run(workspace, &tools)
            })
        },
    )?;
    Nextest::prepare(workspace, skipped)
}

fn stage(name: &str, work: impl FnOnce() -> Result<()>) -> Result<()> {
    println!("==> {name}");
    let started = Instant::now();
    let result = work();
    let verdict = if result.is_ok() { "passed" } else { "FAILED" };
    println!("<== {name} {verdict} in {:.1?}", started.elapsed());
    result.with_context(|| format!("stage {name} failed"))
}

/// Runs both to completion and reports the errors of both.
fn concurrently(
    first: impl FnOnce() -> Result<()>,
    second: impl FnOnce() -> Result<()> + Send,
) -> Result<()> {
    thread::scope(|scope| {
        let second = scope.spawn(second);
        match (first(), second.join().expect("stages do not panic")) {
            (Err(first), Err(second)) => Err(anyhow!("{first:#}\n{second:#}")),
            (first, second) => first.and(second),
        }
    })
}

fn lint(workspace: &Workspace) -> Result<()> {
    for (name, args) in [
        (
            "clippy",
            "clippy --workspace --all-targets --locked -- -D warnings",
        ),
        ("doc", "doc --workspace --no-deps --locked"),
        ("doctest", "test --workspace --doc --locked"),
    ] {
        let mut command = workspace.program("nice");
        command.args(["-n", "19", "cargo"]).args(args.split(' '));
        stage(name, || {
            run_buffered(
                name,
                command.env("RUSTDOCFLAGS", "-D warnings"),
                Duration::from_hours(1),
            )
        })?;
    }
    Ok(())
}

/// Prints the command's output in one piece when it ends, so that concurrent commands do not interleave.
fn run_buffered(title: &str, command: &mut Command, timeout: Duration) -> Result<()> {
    let log = NamedTempFile::new()?;
    command
        .stdout(log.as_file().try_clone()?)
        .stderr(log.as_file().try_clone()?);
    let result = process::run_within(command, timeout, OnTimeout::Kill);
    println!(
        "     Running {title}\n{}",
        String::from_utf8_lossy(&fs::read(&log)?)
    );
    result
}
