//! `meridian generate`: shell completions, man pages and what the protocols generate.

use std::{fs, path::PathBuf};

use anyhow::{Context, Result};
use clap::Subcommand;
use clap_complete::Shell;

use crate::{
    command::{Exit, show},
    protocols::{Generate, Supplied},
};

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Print the completion script for a shell
    Completions {
        /// The shell
        shell: Shell,
    },
    /// Write a man page for each command
    Man {
        /// Output directory
        dir: PathBuf,
    },
    #[command(flatten)]
    Supplied(Supplied<Generate>),
}

pub(crate) fn execute(command: Command, mut root: clap::Command) -> Result<Exit> {
    match command {
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut root, "meridian", &mut script);
            show(String::from_utf8(script)?.trim_end());
        }
        Command::Supplied(command) => return command.execute(),
        Command::Man { dir } => fs::create_dir_all(&dir)
            .and_then(|()| clap_mangen::generate_to(root, &dir))
            .with_context(|| format!("cannot write to {}", dir.display()))?,
    }
    Ok(Exit::Success)
}
