//! `meridian mirror promote`.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use meridian_admin::client;
use meridian_advice::Advice;
use meridian_node::NodeSpec;
use meridian_runtime::TaskGroup;
use meridian_standby::promote::{self, PromoteOptions, PromoteProgress, PromotionReport, Step};

use super::PATH;
use crate::command::{Exit, NodeFile, report, with_config};

#[derive(Args)]
#[command(after_help = "\
Stop the mirror permanently first; a running mirror would extend the leases again. Keys keep their \
values. Each key with a lease is written twice, so the standby's revision increases. Run the \
command again to resume after an interruption.

A site's etcd is not promoted. Use `meridian move` to make it the home, or `meridian leave --all` to \
use it without Meridian.")]
pub(crate) struct Options {
    #[command(flatten)]
    node: NodeFile,
    /// The mirror's lease_hold; needed only if the standby has lost its marker lease
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    hold: Option<Duration>,
}

pub(crate) fn execute(options: &Options) -> Result<Exit> {
    with_config(&options.node.path(), async |spec, tasks| {
        run(options, spec, tasks).await
    })
}

async fn run(options: &Options, spec: &NodeSpec, tasks: &TaskGroup) -> Result<Exit> {
    ensure!(
        spec.layout.site().is_none(),
        "a site's etcd cannot be promoted, because another site may have later writes. To make it the home, run \
         `{}`. To use it without Meridian, start the node and run `{}`",
        Advice::SwitchoverTo(&spec.conf.node.region),
        Advice::LeaveAll
    );
    let mirror = spec.conf.mirror.as_ref().with_context(|| {
        let file = options.node.path().display().to_string();
        format!("{file} configures no mirror. Run the command at the standby")
    })?;
    let standby = meridian_node::connect_cluster(&mirror.standby, tasks)
        .context("cannot use [mirror.standby]")?;
    let promotion = PromoteOptions {
        hold: options.hold,
        logical: meridian_node::logical_scope(mirror)?,
    };
    let admin = client::AdminClient::default().or_configured(&spec.conf.admin)?;
    match client::get(&admin, PATH).await {
        Ok(_) => bail!("the mirror is still running at {admin}. Stop it and run this again"),
        Err(error) if client::is_inconclusive(&error) => bail!(
            "the node at {admin} does not respond and may still run the mirror. Stop it \
                 and run this again: {error:#}"
        ),
        Err(_) => {}
    }
    let promoted =
        with_progress_bar(async |draw| Ok(promote::run(&standby.cluster, &promotion, draw).await?))
            .await?;
    report(&describe(&promoted), promoted);
    Ok(Exit::Success)
}

/// Runs a `promotion`, and gives it the function that shows its progress.
pub(crate) async fn with_progress_bar<T>(
    promotion: impl AsyncFnOnce(&(dyn Fn(PromoteProgress) + Sync)) -> Result<T>,
) -> Result<T> {
    let style = ProgressStyle::with_template("{msg} {bar:30} {pos}/{len}")?;
    let bar = ProgressBar::new(0).with_style(style);
    let result = promotion(&|progress| draw(&bar, progress)).await;
    bar.finish_and_clear();
    result
}

fn draw(bar: &ProgressBar, progress: PromoteProgress) {
    let PromoteProgress { step, done, total } = progress;
    bar.set_message(match step {
        Step::Detaching => "detaching keys from leases",
        Step::Granting => "restoring TTLs",
        Step::Finishing => "finishing",
    });
    bar.set_length(total);
    bar.set_position(done);
}

fn describe(promoted: &PromotionReport) -> String {
    let PromotionReport { leases, keys, .. } = promoted;
    let mut text = format!("promoted: restored the TTLs of {leases} leases with {keys} keys");
    if let count @ 1.. = promoted.keys_skipped {
        text += &format!("\nskipped {count} keys that clients wrote during the promotion");
    }
    if let count @ 1.. = promoted.leases_skipped {
        text += &format!("\nskipped {count} leases that the mirror did not grant");
    }
    if promoted.topology_removed {
        text += "\ndeleted the topology record (meridian/v1/topology). Restart this \
             cluster's hubs and every gateway that used the former home";
    }
    text
}
