//! A standby: a cluster that begins as a restore of a home, by `meridian mirror bootstrap`.

use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

use crate::{
    cluster::{Cluster, EtcdConfig},
    gateway::binary,
    mirror::MirrorPlan,
};

/// A token of its own: restored, it must not be taken for the home.
const TOKEN: &str = "meridian-standby";

/// A cluster as `plan` says, restored from a snapshot of `home` as it is now.
///
/// # Errors
/// When the bootstrap fails, or a member does not come up.
pub async fn restored(home: &Cluster, plan: &EtcdConfig) -> Result<Cluster> {
    let mut standby = Cluster::prepare(plan)?;
    bootstrap(home, &standby).await?;
    standby.start_all().await?;
    Ok(standby)
}

/// Restores every member of a standby that does not run.
///
/// # Errors
/// When the bootstrap fails: what it said.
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
    let etcd = &standby.release().etcd;
    let tool = etcd.with_file_name("etcdutl");
    let tool = if tool.is_file() {
        tool
    } else {
        standby.release().etcdctl.clone()
    };
    // A lone member has the directory itself.
    let data_dir = match &*standby.members() {
        [(name, _)] => standby.dir().join(name),
        _ => standby.dir().to_owned(),
    };
    let mut command = Command::new(binary());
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
        .arg(tool)
        .stdin(Stdio::null());
    let ran = tokio::task::spawn_blocking(move || command.output()).await?;
    let ran = ran.context("start meridian mirror bootstrap")?;
    ensure!(
        ran.status.success(),
        "meridian mirror bootstrap: {}\n{}{}",
        ran.status,
        String::from_utf8_lossy(&ran.stdout),
        String::from_utf8_lossy(&ran.stderr)
    );
    Ok(())
}
