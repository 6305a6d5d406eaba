//! `meridian config check`: what is in effect, or all that is wrong.

use std::path::PathBuf;

use anyhow::Result;
use clap::{Args, Subcommand};
use meridian_conf::Conf;

use crate::{Exit, show_error, show, wire};

/// Options of `config`.
#[derive(Args)]
pub(crate) struct Options {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Validate a configuration and print it with defaults and environment overrides applied
    Check {
        /// The configuration file
        file: PathBuf,
    },
}

pub(crate) fn execute(options: Options) -> Result<Exit> {
    let Command::Check { file } = options.command;
    let Some(conf) = read(&file) else {
        return Ok(Exit::InvalidConfig);
    };
    show(conf.effective.trim_end());
    Ok(Exit::Success)
}

/// The configuration in `file`, its certificates looked at; tells all that is wrong otherwise.
pub(crate) fn read(file: &std::path::Path) -> Option<Conf> {
    let conf = meridian_conf::load(file)
        .map_err(|error| show_error(&error.to_string()))
        .ok()?;
    let problems = wire::file_problems(&conf);
    for problem in &problems {
        show_error(&format!("{}: {problem}", file.display()));
    }
    problems.is_empty().then_some(conf)
}
