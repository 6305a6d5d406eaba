//! `meridian generate`: shell completions, man pages and ZooKeeper's digests.

use std::{fs, path::PathBuf};

use anyhow::{Context, Result};
use clap::Subcommand;
use clap_complete::Shell;

use crate::command::{Exit, show};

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
    /// Print gateway.zookeeper.super_digest for a login
    ZookeeperDigest {
        /// File that contains USER:PASSWORD
        file: PathBuf,
    },
}

pub(crate) fn execute(command: Command, mut root: clap::Command) -> Result<Exit> {
    match command {
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut root, "meridian", &mut script);
            show(String::from_utf8(script)?.trim_end());
        }
        Command::ZookeeperDigest { file } => crate::import::zookeeper::show_digest(&file)?,
        Command::Man { dir } => fs::create_dir_all(&dir)
            .and_then(|()| clap_mangen::generate_to(root, &dir))
            .with_context(|| format!("cannot write to {}", dir.display()))?,
    }
    Ok(Exit::Success)
}
