//! `cargo xtask test`, `test-all` and `test-release`. `CONTRIBUTING.md` says what each covers.

use std::{fs::File, io::Write, path::Path, process::Command};

use anyhow::{Context, Result};

use crate::{
    book, browser, build, campaign, deny,
    long_test::Binary,
    macos,
    nextest::{self, Nextest},
    process, scripts,
    setup::{self, Tests},
    stages::{concurrently, report, stage},
    suite::Suite,
    tidy,
    workspace::Workspace,
};

/// The variable that makes `meridian-testkit` offer older etcd releases too.
const ALL_RELEASES_VARIABLE: &str = "MERIDIAN_ALL_ETCD_RELEASES";

/// The number of random sequences that are compared with ZooKeeper.
const ZOOKEEPER_SEQUENCES: u64 = 32;

#[derive(Debug, Default, clap::Args)]
pub(crate) struct AllOptions {
    /// Use the seed that an earlier run printed. Defaults to a new one.
    #[arg(long)]
    seed: Option<u32>,
    /// Run only the tests whose name contains one of these words.
    names: Vec<String>,
}

/// Runs the linters, the selection of `.config/nextest.toml` and conformance, with fixed seeds.
pub(crate) fn run(workspace: &Workspace) -> Result<()> {
    report(workspace, Tests::Default, |skipped| {
        lint(workspace, || {
            install(workspace, Tests::Default)?;
            check_other_files(workspace, skipped)
        })?;
        let targets = nextest::targets(workspace, &["default", "conformance"])?;
        let tests = Nextest::prepare(workspace, skipped)?;
        let run =
            |name, command: &mut Command| stage(name, || process::run(command.args(&targets)));
        run("build", tests.command("default").arg("--no-run"))?;
        concurrently(
            || {
                run(
                    "test",
                    tests
                        .command("default")
                        .args(nextest::without_simulations()),
                )?;
                run("conformance", &mut tests.command("conformance"))?;
                test_pages(workspace, skipped, browser::SAMPLE)
            },
            || run("simulations", &mut tests.simulations()),
        )
    })
}

/// Runs all linters, and every test with every installed etcd release and a new seed.
pub(crate) fn run_all(workspace: &Workspace, options: &AllOptions) -> Result<()> {
    report(workspace, Tests::All, |skipped| {
        test_all(workspace, skipped, options)
    })
}

/// Runs `test-all` and a short round of the main campaigns.
pub(crate) fn run_release(workspace: &Workspace) -> Result<()> {
    report(workspace, Tests::All, |skipped| {
        setup::prometheus()?;
        test_all(workspace, skipped, &AllOptions::default())?;
        stage("alerts", || Suite::Alerts.run(workspace))?;
        stage("faults", || {
            campaign::run_with(workspace, "faults --minutes 1 --keys 20000 --sessions 50")
        })?;
        stage("losses", || campaign::run_with(workspace, "losses"))?;
        let kubernetes = Suite::Kubernetes {
            events: 1000,
            kills: 2,
            binary: Binary::default(),
        };
        stage("kubernetes", || kubernetes.run(workspace))
    })
}

fn test_all(workspace: &Workspace, skipped: &Path, options: &AllOptions) -> Result<()> {
    if options.names.is_empty() {
        lint(workspace, || {
            install(workspace, Tests::All)?;
            check_other_files(workspace, skipped)
        })?;
        check_dependencies_and_docs(workspace, skipped)?;
        stage("macos", || match macos::install_target(workspace) {
            Ok(()) => macos::check(workspace),
            Err(error) => skip(skipped, "macos", "Rust's library for macOS", &error),
        })?;
    } else {
        install(workspace, Tests::All)?;
    }
    stage("build", || build::run(workspace))?;
    let tests = Nextest::prepare(workspace, skipped)?;
    let seed = u64::from(options.seed.unwrap_or_else(|| fastrand::u32(..)));
    let run = |name, command: &mut Command| {
        command
            .env(ALL_RELEASES_VARIABLE, "1")
            .env(nextest::PROPTEST_SEED_VARIABLE, seed.to_string())
            .env("MERIDIAN_EVERY_CASE", "1")
            .env("MERIDIAN_SEED", seed.to_string())
            .env(
                "MERIDIAN_ZOOKEEPER_SEEDS",
                format!("{seed}..{}", seed + ZOOKEEPER_SEQUENCES),
            );
        stage(name, || process::run(command))
    };
    println!("seed {seed}");
    let result = if options.names.is_empty() {
        run("build tests", tests.command("all").arg("--no-run"))?;
        concurrently(
            || {
                let result = run(
                    "test",
                    tests.command("all").args(nextest::without_simulations()),
                );
                result.and(test_pages(workspace, skipped, browser::ALL))
            },
            || {
                run(
                    "simulations",
                    tests.simulations().arg("--ignore-default-filter"),
                )
            },
        )
    } else {
        run("test", tests.command("all").args(&options.names))
    };
    result
        .with_context(|| format!("to repeat a test, run `cargo xtask test-all --seed {seed} NAME`"))
}

/// Runs rustfmt, `tidy` and clippy. The work in `downloads` runs beside clippy, because it mostly waits for the
/// network, and so that a failed download ends the command before the build.
pub(crate) fn lint(
    workspace: &Workspace,
    downloads: impl FnOnce() -> Result<()> + Send,
) -> Result<()> {
    stage("fmt", || {
        process::run(&mut workspace.cargo(["fmt", "--all", "--check"]))
            .context("run `cargo fmt --all`")
    })?;
    stage("tidy", || tidy::run(workspace))?;
    let clippy = "clippy --workspace --all-targets --locked -- -D warnings";
    concurrently(
        || {
            stage("clippy", || {
                process::run(&mut workspace.cargo(clippy.split(' ')))
            })
        },
        downloads,
    )
}

/// Installs what `tests` need, as a stage of its own.
pub(crate) fn install(workspace: &Workspace, tests: Tests) -> Result<()> {
    stage("setup", || setup::install(workspace, tests))
}

/// Runs the browser tests in the file `name`.
fn test_pages(workspace: &Workspace, skipped: &Path, name: &str) -> Result<()> {
    let binary = workspace.binary("debug", "meridian");
    stage("browser", || {
        match browser::command(workspace, &binary, &[name]) {
            Ok(mut node) => process::run(&mut node),
            Err(error) => skip_outside_ci(skipped, "browser", "Node.js and Chromium", error),
        }
    })
}

/// Lints the scripts, the book and the workflow.
fn check_other_files(workspace: &Workspace, skipped: &Path) -> Result<()> {
    stage("scripts", || match setup::node_packages(workspace) {
        Ok(()) => scripts::run(workspace),
        Err(error) => skip_outside_ci(skipped, "scripts", "Node.js", error),
    })?;
    stage("book", || match book::install_tools(workspace) {
        Ok(tools) => book::build(workspace, &tools),
        Err(error) => skip_outside_ci(skipped, "book", "mdbook and lychee", error),
    })?;
    stage("workflow", || {
        match setup::conda_program(workspace, "actionlint", "1.7.12") {
            Ok(program) => process::run(workspace.program(program).arg(".github/workflows/ci.yml")),
            Err(error) => skip_outside_ci(skipped, "workflow", "actionlint", error),
        }
    })
}

fn check_dependencies_and_docs(workspace: &Workspace, skipped: &Path) -> Result<()> {
    stage("deny", || {
        // Licences and sources can be checked without the advisory database.
        deny::run(workspace, |error| {
            skip(skipped, "deny", "the advisory database", &error)
        })
    })?;
    for (name, args) in [
        // `--examples` selects the features of the tests, for which clippy has checked the dependencies.
        (
            "doc",
            "doc --workspace --lib --bins --examples --no-deps --locked",
        ),
        ("doctest", "test --workspace --doc --locked"),
    ] {
        let mut command = workspace.cargo(args.split(' '));
        command.env("RUSTDOCFLAGS", "-D warnings");
        stage(name, || process::run(&mut command))?;
    }
    Ok(())
}

fn skip_outside_ci(skipped: &Path, name: &str, needed: &str, error: anyhow::Error) -> Result<()> {
    if setup::is_ci() {
        Err(error)
    } else {
        skip(skipped, name, needed, &error)
    }
}

/// Adds a check to the list that [`report`] prints.
fn skip(skipped: &Path, name: &str, needed: &str, error: &anyhow::Error) -> Result<()> {
    let error = format!("{error:#}").replace(['\n', '\t'], " ");
    let mut file = File::options().append(true).open(skipped)?;
    Ok(writeln!(file, "{name}\t{needed}\t{error}")?)
}
