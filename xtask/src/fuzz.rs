//! `cargo xtask fuzz`: runs the targets in `fuzz/` under libFuzzer. Needs a C++ compiler.

use std::{fs, time::Duration};

use anyhow::{Context, Result};

use crate::{
    process::{self, OnTimeout},
    workspace::Workspace,
};

/// Options of `fuzz`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Options {
    /// Minutes per target.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    minutes: u64,
    /// Seed of the mutations.
    #[arg(long)]
    seed: u32,
    /// Targets, named like the directories in fuzz/corpus. Default: all.
    targets: Vec<String>,
}

/// Fuzzes one target after another, and stops at the first finding.
pub(crate) fn run(workspace: &Workspace, options: &Options) -> Result<()> {
    let root = workspace.root().join("fuzz");
    // The development profile has overflow checks and debug assertions.
    // `--examples` selects the features of the tests, so their dependencies are reused.
    let args =
        "build --workspace --locked --examples --bin meridian-libfuzzer --features libfuzzer";
    let mut build = workspace.cargo(args.split(' '));
    process::run(build.env("RUSTC_WORKSPACE_WRAPPER", root.join("instrument")))?;
    let mut targets = options.targets.clone();
    if targets.is_empty() {
        for entry in fs::read_dir(root.join("corpus"))? {
            targets.push(entry?.file_name().to_string_lossy().into_owned());
        }
    }
    let seconds = options.minutes * 60;
    for target in targets {
        let generated = workspace.root().join(".meridian/fuzz").join(&target);
        fs::create_dir_all(&generated)?;
        let mut command = workspace.program(workspace.binary("debug", "meridian-libfuzzer"));
        command
            .env("MERIDIAN_FUZZ_TARGET", &target)
            .args([&generated, &root.join("corpus").join(&target)])
            .arg(format!("-artifact_prefix={}-", generated.display()))
            .arg(format!("-max_total_time={seconds}"))
            .arg(format!("-seed={}", options.seed))
            // With the features of a whole gateway, the default schedule takes far longer than the inputs.
            .arg("-entropic=0")
            .args(["-timeout=30", "-rss_limit_mb=1024"]);
        process::run_within(
            &mut command,
            Duration::from_secs(seconds + 600),
            OnTimeout::LeaveRunning,
        )
        .with_context(|| {
            format!("target {target} failed. After the fix, add its input to fuzz/corpus/{target}")
        })?;
    }
    Ok(())
}
