//! `meridian import`: copies data from Consul or ZooKeeper.

mod consul;
pub(crate) mod zookeeper;

use std::time::{Duration, Instant};

use anyhow::Result;
use clap::Subcommand;

use crate::command::{Exit, show_error, show_note};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
const PROBLEMS_SHOWN_MAX: usize = 50;

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Copy KV entries, prepared queries, ACLs and external services to a gateway, and compare both sides
    Consul(consul::Import),
    /// Copy a ZooKeeper tree to a gateway, and compare both trees
    Zookeeper(zookeeper::Import),
}

pub(crate) async fn run(command: &Command) -> Result<Exit> {
    match command {
        Command::Consul(import) => consul::run(import).await,
        Command::Zookeeper(import) => import.run().await.map(|()| Exit::Success),
    }
}

/// Prints the progress and the first problems of one pass over the data.
pub(crate) struct ImportProgress {
    last_report: Instant,
    pub(crate) problems: usize,
}

impl ImportProgress {
    pub(crate) fn start() -> Self {
        Self {
            last_report: Instant::now(),
            problems: 0,
        }
    }

    pub(crate) fn problem(&mut self, text: &str) {
        self.problems += 1;
        if self.problems <= PROBLEMS_SHOWN_MAX {
            show_error(text);
        }
    }

    pub(crate) fn update(&mut self, summary: impl FnOnce() -> String) {
        if self.last_report.elapsed() >= PROGRESS_INTERVAL {
            self.last_report = Instant::now();
            show_note(&format!("{} ...", summary()));
        }
    }
}
