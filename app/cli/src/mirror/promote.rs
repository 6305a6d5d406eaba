//! `meridian mirror promote`.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use meridian_admin::client;
use meridian_node::NodeSpec;
use meridian_runtime::TaskGroup;
use meridian_standby::{
    leases::Hold,
    promote::{self, PromoteOptions, PromoteProgress, PromotionReport, Step},
};

use super::PATH;
use crate::command::{Exit, NodeFile, report, with_config};

#[derive(Args)]
#[command(after_help = "\
Stop the mirror permanently first; a running mirror would extend the leases again. Keys keep their \
values. Each key with a lease is written twice, so the standby's revision increases. Run the \
command again to resume after an interruption.

With the configuration of a site's hub, it prepares its external etcd for use without Meridian: etcd \
then expires the leases by itself again. Stop the hubs of all sites first. To move the home between \
sites, use `meridian move` instead.")]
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
    if spec.layout.site_member().is_some() {
        bail!(
            "this site's etcd runs only with its node, so it cannot be promoted. To make it the home, run `meridian move switchover --to {}`. \
             To use the data without Meridian, restore it into your own etcd (docs/backup.md)",
            spec.conf.node.region
        );
    }
    let (standby, promotion, path) = match (
        spec.conf.mirror.as_ref(),
        meridian_node::site_cluster(spec, tasks)?,
    ) {
        (Some(mirror), _) => {
            let standby = meridian_node::connect_cluster(&mirror.standby, tasks)
                .context("cannot use [mirror.standby]")?;
            (
                standby,
                PromoteOptions {
                    hold: options.hold,
                    logical: meridian_node::logical_scope(mirror)?,
                },
                PATH,
            )
        }
        (None, Some(site)) => (
            site,
            PromoteOptions {
                hold: Some(Hold::EXTENDED.duration()),
                logical: None,
            },
            "/status.json",
        ),
        (None, None) => {
            let file = options.node.path().display().to_string();
            bail!(
                "{file} configures neither a mirror nor a site's machine. Run the command at the standby"
            );
        }
    };
    let admin = client::AdminClient::default().or_configured(&spec.conf.admin)?;
    match client::get(&admin, path).await {
        Ok(_) => bail!("the mirror is still running at {admin}. Stop it and run this again"),
        Err(error) if client::is_inconclusive(&error) => bail!(
            "the node at {admin} does not respond and may still run the mirror. Stop it \
                 and run this again: {error:#}"
        ),
        Err(_) => {}
    }
    let style = ProgressStyle::with_template("{msg} {bar:30} {pos}/{len}")?;
    let bar = ProgressBar::new(0).with_style(style);
    let promoted = promote::run(&standby.cluster, &promotion, &|progress| {
        draw(&bar, progress)
    })
    .await;
    bar.finish_and_clear();
    let promoted = promoted?;
    report(&describe(&promoted), promoted);
    Ok(Exit::Success)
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
