//! Prepares a drill from a node's configuration, and runs one for `POST /drill`.

use std::{path::PathBuf, sync::Arc, time::Instant};

use anyhow::{Context, Result, bail};
use indicatif::HumanBytes;
use meridian_admin::server::Action;
use meridian_conf::Conf;
use meridian_mirror::{Standby, promote::PromoteOptions};
use meridian_runtime::TaskGroup;
use meridian_site::drill::{
    DrillConfig, Progress, Record, {self},
};
use serde_json::json;
use tokio::sync::{Semaphore, mpsc};

use super::{COMPONENT_STOP_TIMEOUT, config::trust, site::drill_record, standby};

/// Enough to buffer all output lines of a drill.
const LINES_MAX: usize = 16;

/// Connects to the standby, and returns the options that it would be promoted with. A site has none.
pub async fn prepare(conf: &Conf, tasks: &TaskGroup) -> Result<(Standby, Option<PromoteOptions>)> {
    if let Some(mirror) = conf.roles.mirror() {
        let promote = PromoteOptions {
            logical: standby::logical_scope(mirror)?,
            ..PromoteOptions::default()
        };
        return Ok((
            standby::connect_cluster(&mirror.standby, tasks)
                .context("cannot use [mirror.standby]")?,
            Some(promote),
        ));
    }
    let Some(local) = standby::site_cluster(conf, tasks)? else {
        bail!("--config has no [mirror] or [move] section. Use the standby node's file");
    };
    drill::check_site(&local.cluster, &trust(conf)?, &conf.node.region).await?;
    Ok((local, None))
}

/// Returns the path where a drill's result is stored, or the reason why it cannot be stored.
pub fn result_file(conf: &Conf) -> Result<PathBuf, &'static str> {
    match (conf.roles.mirror(), conf.roles.moving()) {
        (Some(mirror), _) => mirror
            .drill_record
            .clone()
            .ok_or("mirror.drill_record is not set"),
        (None, site) => site
            .filter(|site| site.state_dir.is_dir())
            .map(drill_record)
            .ok_or("move.state_dir does not exist"),
    }
}

/// Returns the action behind `POST /drill`. It takes no options, so a request cannot choose programs or paths.
pub(super) fn action(conf: &Conf, tasks: &TaskGroup) -> Action {
    let (conf, tasks) = (Arc::new(conf.clone()), tasks.clone());
    // Allows one drill at a time. The admin port releases its own permit when the client disconnects,
    // but the drill continues.
    let permits = Arc::new(Semaphore::new(1));
    Arc::new(move |_| {
        let permit = permits
            .clone()
            .try_acquire_owned()
            .map_err(|_| "a drill is in progress; retry when it has ended")?;
        let ((output, lines), conf, clients) =
            (mpsc::channel(LINES_MAX), conf.clone(), tasks.child("drill"));
        tasks.spawn("drill", async move {
            let started = Instant::now();
            let send = |mut line: serde_json::Value| {
                line["elapsed_ms"] = json!(started.elapsed().as_millis() as u64);
                let _ = output.try_send(format!("{line}\n"));
            };
            let progress = |progress: Progress<'_>| {
                if let Progress::Finished(step) = progress {
                    send(json!({"line": "step", "text": step.name}));
                }
            };
            match clients.token().run_until_cancelled(run(&conf, &clients, &progress)).await {
                Some(Ok(record)) => send(json!({"line": "done", "text": summary(&record)})),
                Some(Err(error)) => send(json!({"line": "failed", "why": format!("{error:#}"), "what_to_do": "To set options, run `meridian move drill` on this node"})),
                None => {}
            }
            clients.stop(COMPONENT_STOP_TIMEOUT).await;
            drop(permit);
        });
        Ok(lines)
    })
}

async fn run(
    conf: &Conf,
    tasks: &TaskGroup,
    progress: &(dyn Fn(Progress<'_>) + Sync),
) -> Result<Record> {
    let (standby, promote) = prepare(conf, tasks).await?;
    let directory = tempfile::TempDir::with_prefix("meridian-drill-")
        .context("cannot create a temporary directory")?;
    let config = DrillConfig {
        scratch: directory.path().join("copy"),
        etcd: "etcd".into(),
        tool: None,
        promote,
    };
    let record = drill::run(&config, &standby.cluster, progress).await?;
    let file = result_file(conf).map_err(anyhow::Error::msg)?;
    record
        .save(&file)
        .with_context(|| format!("cannot write {}", file.display()))?;
    Ok(record)
}

/// Describes a drill's result.
pub fn summary(record: &Record) -> String {
    let hash = match record.compared {
        true => "The copy's hash matches the standby's",
        false => "The hashes were not compared, because the standby compacted in the meantime",
    };
    format!(
        "The standby at revision {} ({}) could take over in {:.2} s, with {} leases.\n\
         {hash}. The drill took {:.1} s.",
        record.revision,
        HumanBytes(record.bytes),
        record.takeover_ms as f64 / 1e3,
        record.leases,
        record.total_ms() as f64 / 1e3,
    )
}
