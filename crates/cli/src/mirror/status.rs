//! `meridian mirror status`: what a running mirror does, and how far it is; once, or as it changes.

pub(crate) mod page;

use std::{
    io::{self, IsTerminal},
    time::Duration,
};

use anyhow::{Context, Result, anyhow};
use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use meridian_mirror::status::MirrorStatus;

use crate::{Exit, show, status::fetch};

/// A second is how fast a person reads a changing page.
const REDRAW_INTERVAL: Duration = Duration::from_secs(1);

/// Where a running mirror is asked.
pub(super) const PATH: &str = "/mirror.json";

/// Options of `mirror status`.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    admin: fetch::AdminClient,
    /// Refresh every second until Ctrl-C
    #[arg(long)]
    watch: bool,
    /// Print JSON; with --watch, one line per second
    #[arg(long)]
    json: bool,
}

pub(crate) fn execute(options: &Options) -> Result<Exit> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let first = fetch::get(&options.admin, PATH).await?;
        match options.watch {
            true => watch(options, first).await,
            false => {
                show(&shown(options, &first)?);
                Ok(outcome(&first))
            }
        }
    })
}

/// An operator has to act: exit code 1, so that scripts see it.
fn outcome(document: &str) -> Exit {
    let status = serde_json::from_str::<MirrorStatus>(document);
    match status.is_ok_and(|status| status.state.needs_operator()) {
        true => Exit::Failure,
        false => Exit::Success,
    }
}

fn shown(options: &Options, document: &str) -> Result<String> {
    if options.json && options.watch {
        let document: serde_json::Value = serde_json::from_str(document)?;
        return Ok(document.to_string());
    }
    if options.json {
        return Ok(document.trim_end().to_owned());
    }
    let page = page::of(document);
    page.with_context(|| format!("{} answered no mirror's status", options.admin))
}

/// Shows it until Ctrl-C. A node that does not answer for a while is told of and asked again.
async fn watch(options: &Options, first: String) -> Result<Exit> {
    let bar = (io::stdout().is_terminal() && !options.json).then(redrawn);
    let mut ticks = tokio::time::interval(REDRAW_INTERVAL);
    ticks.tick().await;
    let mut text = shown(options, &first)?;
    loop {
        match &bar {
            Some(bar) => bar.set_message(text),
            None => show(&text),
        }
        tokio::select! {
            _ = ticks.tick() => {}
            stop = tokio::signal::ctrl_c() => {
                stop.map_err(|error| anyhow!(error)).context("wait for Ctrl-C")?;
                break;
            }
        }
        text = match fetch::get(&options.admin, PATH).await {
            Ok(document) => shown(options, &document)?,
            Err(error) if options.json => {
                serde_json::json!({ "unreachable": format!("{error:#}") }).to_string()
            }
            Err(error) => format!("{error:#}"),
        };
    }
    if let Some(bar) = bar {
        bar.abandon();
    }
    Ok(Exit::Success)
}

fn redrawn() -> ProgressBar {
    let style = ProgressStyle::with_template("{msg}").expect("a template without fields");
    let bar = ProgressBar::new_spinner().with_style(style);
    bar.set_draw_target(indicatif::ProgressDrawTarget::stdout());
    bar
}
