//! Runs the operator's `move.repair_command`, which replaces the data of an etcd cluster that Meridian does not manage.
//!
//! A repair prepares a snapshot, and passes its path to the command in `MERIDIAN_SNAPSHOT`.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use tokio::{process::Command, time::timeout};

use super::process::cluster_token;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(1800);

pub(crate) struct RepairCommand {
    pub(crate) program: String,
    pub(crate) arguments: Vec<String>,
    /// Where a repair prepares the snapshot.
    pub(crate) work: PathBuf,
}

impl RepairCommand {
    /// Locks the working directory. Fails while an earlier run of the command still uses the files.
    ///
    /// The command inherits this lock, so the lock also holds if the command outlives its node.
    pub(crate) fn lock(&self) -> Result<File> {
        let lock =
            fs::create_dir_all(&self.work).and_then(|()| File::create(self.work.join("lock")));
        let lock = lock.with_context(|| format!("cannot use {}", self.work.display()))?;
        ensure!(
            lock.try_lock().is_ok(),
            "an earlier move.repair_command is still running"
        );
        Ok(lock)
    }

    pub(crate) async fn run(&self, snapshot: &Path) -> Result<()> {
        let status = Command::new(&self.program)
            .args(&self.arguments)
            .stdin(self.lock()?)
            .env("MERIDIAN_SNAPSHOT", snapshot)
            .env("MERIDIAN_CLUSTER_TOKEN", cluster_token())
            .status();
        let status = timeout(COMMAND_TIMEOUT, status).await.ok();
        let status = status.context("move.repair_command has not ended after 30 minutes")?;
        let status =
            status.with_context(|| format!("cannot run {} (move.repair_command)", self.program))?;
        ensure!(
            status.success(),
            "move.repair_command failed ({status}). Its output is in this node's log"
        );
        Ok(())
    }
}
