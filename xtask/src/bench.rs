//! `cargo xtask bench`: builds optimized binaries and runs `meridian-bench`.

use std::env;

use anyhow::Result;

use crate::{process, test, workspace::Workspace};

const PROFILE: &str = "dist";

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Options {
    /// Benchmark to run. See bench/README.md.
    #[arg(value_parser = ["gateway", "relay", "query", "move", "failover", "mirror", "zookeeper", "hostile"])]
    name: String,
    /// Options for the benchmark, such as `--quick` or `--json FILE`.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<String>,
}

pub(crate) fn run(workspace: &Workspace, options: &Options) -> Result<()> {
    let mut build = workspace.cargo(["build", "--profile", PROFILE, "--locked", "--bins"]);
    process::run(build.args(["--package", "meridian-cli", "--package", "meridian-bench"]))?;
    let meridian = workspace.binary(PROFILE, "meridian");
    let mut command = workspace.program(workspace.binary(PROFILE, "meridian-bench"));
    command
        .current_dir(env::current_dir()?)
        .env(test::BINARY_VARIABLE, &meridian)
        .args([&options.name, "--meridian-bin"])
        .arg(&meridian)
        .args(options.arguments.iter().filter(|word| *word != "--"));
    process::run(&mut command)
}
