//! `meridian mirror promote`: a standby whose mirror was stopped gets its own lease times back.

use std::{path::PathBuf, time::Duration};

use anyhow::{Context, Result, bail};
use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use meridian_mirror::promote::{self, Progress, PromoteOptions, Promoted, Step};
use meridian_runtime::TaskGroup;

use super::status::PATH;
use crate::{
    Exit, command, runtime, show,
    status::fetch,
    wire::{self, COMPONENT_STOP_TIMEOUT},
};

/// Options of `mirror promote`.
#[derive(Args)]
#[command(after_help = "\
Stop the mirror permanently first; a running mirror would extend the leases again. Keys keep their \
values. Each key with a lease is written twice, so the standby's revision increases. Run the \
command again to resume after an interruption.")]
pub(crate) struct Options {
    /// The configuration of the node that ran the mirror
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// The mirror's lease_hold; needed only if the standby has lost its marker lease
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    hold: Option<Duration>,
}

pub(crate) fn execute(options: &Options) -> Result<Exit> {
    let Some(conf) = command::read_config(&options.config) else {
        return Ok(Exit::InvalidConfig);
    };
    let Some(mirror) = conf.roles.mirror() else {
        bail!(
            "{} has no [mirror]; give the file of the node that ran it",
            options.config.display()
        );
    };
    let asked = PromoteOptions {
        hold: options.hold,
        logical: wire::part(mirror)?,
        ..PromoteOptions::default()
    };
    let runtime = runtime().context("start the runtime")?;
    let admin = fetch::AdminClient::default().or_configured(&conf.admin)?;
    let promoted = runtime.block_on(async {
        match fetch::get(&admin, PATH).await {
            Ok(_) => bail!("the node at {admin} runs this mirror; stop it, then run this again"),
            Err(error) if fetch::is_inconclusive(&error) => bail!(
                "the node at {admin} may run this mirror, but does not answer; end it, then run this again: {error:#}"
            ),
            Err(_) => {}
        }
        let tasks = TaskGroup::root("promote");
        let standby = wire::standby(&mirror.standby, &tasks).context("use [mirror.standby]")?;
        let bar = ProgressBar::new(0).with_style(style());
        let promoted = promote::run(&standby.cluster, &asked, &|seen| draw(&bar, seen)).await;
        bar.finish_and_clear();
        tasks.stop(COMPONENT_STOP_TIMEOUT).await;
        promoted.map_err(anyhow::Error::from)
    })?;
    show(&told(&promoted));
    Ok(Exit::Success)
}

fn style() -> ProgressStyle {
    ProgressStyle::with_template("{msg} {bar:30} {pos}/{len}").expect("fields that indicatif has")
}

fn draw(bar: &ProgressBar, seen: Progress) {
    let Progress { step, done, total } = seen;
    bar.set_message(match step {
        Step::Detaching => "taking keys off held leases",
        Step::Granting => "granting leases anew",
        Step::Finishing => "removing the mirror's marks",
    });
    bar.set_length(total);
    bar.set_position(done);
}

fn told(promoted: &Promoted) -> String {
    let Promoted {
        leases,
        keys,
        keys_skipped: keys_left,
        leases_skipped: leases_left,
        topology_removed: has_moved,
    } = promoted;
    let mut lines = vec![format!(
        "promoted: {leases} leases have their own time again, with {keys} keys"
    )];
    if *keys_left > 0 {
        lines.push(format!(
            "{keys_left} keys were written meanwhile and keep what was written"
        ));
    }
    if *leases_left > 0 {
        lines.push(format!(
            "{leases_left} leases are not the mirror's and were left as they are"
        ));
    }
    if *has_moved {
        lines.push(
            "the record of where the home was (meridian/v1/topology) is removed: start the hubs beside this \
             cluster anew, and every gateway that has known the former home"
                .to_owned(),
        );
    }
    lines.join("\n")
}
