//! `cargo xtask bench`: builds optimized binaries and runs `meridian-bench`. `MERIDIAN_BIN` names another `meridian`
//! to measure, such as that of a package.

use std::{env, path};

use anyhow::Result;

use crate::{build, process, workspace::Workspace};

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Options {
    /// Benchmark to run. See bench/README.md.
    #[arg(value_parser = ["gateway", "relay", "query", "move", "failover", "mirror", "zookeeper", "nacos", "writes", "hostile", "check-perf", "idle", "storm", "archive", "instructions", "scale"])]
    name: String,
    /// Options for the benchmark, such as `--quick` or `--json FILE`.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<String>,
}

pub(crate) fn run(workspace: &Workspace, options: &Options) -> Result<()> {
    // The recorded counts are those of the profile that builds faster.
    let profile = if options.name == "instructions" {
        "release"
    } else {
        "dist"
    };
    let meridian = match env::var_os(build::BINARY_VARIABLE) {
        Some(given) => path::absolute(given)?,
        None => build::optimized(workspace, profile, "meridian")?,
    };
    let mut command = workspace.program(build::optimized(workspace, profile, "meridian-bench")?);
    command
        .current_dir(env::current_dir()?)
        .env(build::BINARY_VARIABLE, &meridian)
        .args([&options.name, "--meridian-bin"])
        .arg(&meridian)
        .args(options.arguments.iter().filter(|word| *word != "--"));
    process::run(&mut command)
}
