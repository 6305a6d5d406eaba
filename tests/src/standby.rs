//! Creates standby clusters with `meridian mirror bootstrap`.

use std::process::Stdio;

use anyhow::{Context, Result};

use crate::{
    cluster::{Cluster, EtcdConfig},
    gateway::binary,
    mirror::MirrorPlan,
    process::clean_command,
};

/// Gives the standby a cluster id that differs from the home's.
const TOKEN: &str = "meridian-standby";

/// Starts a cluster from a current snapshot of `home`.
pub async fn start_from_snapshot(home: &Cluster, plan: &EtcdConfig) -> Result<Cluster> {
    let mut standby = Cluster::prepare(plan)?;
    bootstrap(home, &standby).await?;
    standby.start_all().await?;
    Ok(standby)
}

/// Restores the data directories of a stopped cluster from a snapshot of `home`.
pub async fn bootstrap(home: &Cluster, standby: &Cluster) -> Result<()> {
    let file = standby.dir().join("bootstrap.toml");
    let config = MirrorPlan::new("bootstrap").config(
        &home.endpoints(),
        &standby.endpoints(),
        ([127, 0, 0, 1], 0).into(),
    );
    std::fs::write(&file, config).context("write a configuration")?;
    let members: Vec<String> = standby
        .members()
        .iter()
        .map(|(name, peer)| format!("{name}={peer}"))
        .collect();
    // With one member, `--data-dir` is that member's directory. With several, it is their parent.
    let data_dir = match &*standby.members() {
        [(name, _)] => standby.dir().join(name),
        _ => standby.dir().to_owned(),
    };
    let mut command = clean_command(&binary());
    command
        .args([
            "mirror",
            "bootstrap",
            "--fresh",
            "--initial-cluster-token",
            TOKEN,
        ])
        .args(["--member", &members.join(",")])
        .arg("--config")
        .arg(&file)
        .arg("--data-dir")
        .arg(data_dir)
        .arg("--to")
        .arg(standby.dir().join("home.db"))
        .arg("--tool")
        .arg(standby.release().restore_tool())
        .stdin(Stdio::null());
    tokio::task::spawn_blocking(move || crate::process::stdout_of(&mut command)).await??;
    Ok(())
}
