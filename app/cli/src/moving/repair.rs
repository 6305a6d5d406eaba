//! `meridian move repair`: recovers from an unsigned or damaged topology record or state file.

use std::{net::UdpSocket, path::PathBuf};

use anyhow::{Result, bail, ensure};
use clap::Args;
use meridian_conf::{Conf, Roles};
use meridian_runtime::TaskGroup;
use meridian_site::Repair;

use crate::command::{Exit, report, show_note};

#[derive(Args)]
#[command(after_help = "\
Run this on the machine of a site's hub, as the hub's user, while the hub is stopped and its etcd is running. \
It rewrites the site's state file. At the home it signs the last usable topology record, and the hub writes \
that record to etcd when it starts.

Examples:
  # Show the plan
  meridian move repair --config site-us.toml --home us
  # Apply it
  meridian move repair --config site-us.toml --home us --yes")]
pub(crate) struct Options {
    /// Configuration file of this site's hub
    #[arg(long, value_name = "FILE")]
    pub(super) config: PathBuf,
    /// Region that is the home now; use the same value at every site
    #[arg(long, value_name = "REGION")]
    home: String,
    /// Apply the plan instead of only showing it
    #[arg(long)]
    yes: bool,
}

pub(super) async fn run(options: &Options, conf: &Conf, tasks: &TaskGroup) -> Result<Exit> {
    let (Roles::Hub { hub, .. }, Some(moving), Some(own)) = (
        &conf.roles,
        conf.roles.moving(),
        meridian_node::site_cluster(conf, tasks)?,
    ) else {
        let file = options.config.display();
        bail!("{file} has no [move]. Use the configuration of a site's hub");
    };
    let (site, home) = (
        meridian_node::site_config(conf, moving, meridian_node::trust(conf)?),
        &options.home,
    );
    ensure!(
        site.sites.contains_key(home),
        "--home {home} is not a configured site. Use a region from [move.sites]"
    );
    let plan = Repair::plan(&site, &own.cluster, home).await?;
    show_note(&match &plan.record {
        Some(record) => format!(
            "plan: store this signed record: home {}, epoch {}, since revision {}, cluster id {:x}",
            record.home, record.epoch, record.base, record.cluster_id
        ),
        None => format!("plan: discard the stored record; this site will receive it from {home}"),
    });
    for warning in &plan.warnings {
        show_note(&format!("warning: {warning}"));
    }
    let result = serde_json::json!({ "record": plan.record, "warnings": plan.warnings, "applied": options.yes });
    if !options.yes {
        report(
            "Nothing was changed. Stop the hub and add --yes to apply the plan.",
            result,
        );
        return Ok(Exit::Success);
    }
    // A running hub would overwrite the state file. Holding its port also keeps it from starting.
    let _port = UdpSocket::bind(hub.listen).map_err(|error| {
        anyhow::anyhow!(
            "cannot bind {} (hub.listen): {error}. Stop the hub first",
            hub.listen
        )
    })?;
    plan.apply().await?;
    report("The state file is repaired. Start the hub.", result);
    Ok(Exit::Success)
}
