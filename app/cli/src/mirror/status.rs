//! `meridian mirror status`.

use std::{
    io::{
        IsTerminal, {self},
    },
    time::Duration,
};

use anyhow::{Context, Result};
use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use meridian_admin::{client, mirror as page, printable::printable_lines};
use meridian_mirror::status::MirrorStatus;
use tokio::signal::unix::{SignalKind, signal};

use crate::command::{Exit, block_on, is_json, show_formatted};

const REDRAW_INTERVAL: Duration = Duration::from_secs(1);

pub(super) const PATH: &str = "/mirror.json";

#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    admin: client::AdminClient,
    /// Refresh every second until Ctrl-C
    #[arg(long)]
    watch: bool,
}

pub(crate) fn execute(options: &Options) -> Result<Exit> {
    block_on(async |_| {
        let first = client::get(&options.admin, PATH).await?;
        match options.watch {
            true => watch(options, first).await,
            false => {
                show_formatted(&render(options, &first)?);
                Ok(exit_code(&first))
            }
        }
    })
}

/// Returns a failure if the mirror needs an operator.
fn exit_code(document: &str) -> Exit {
    let status = serde_json::from_str::<MirrorStatus>(document);
    match status.is_ok_and(|status| status.state.needs_operator()) {
        true => Exit::Failure,
        false => Exit::Success,
    }
}

fn render(options: &Options, document: &str) -> Result<String> {
    if is_json() && options.watch {
        let document: serde_json::Value = serde_json::from_str(document)?;
        return Ok(document.to_string());
    }
    if is_json() {
        return Ok(document.trim_end().to_owned());
    }
    let page = page::from_json(document).map(|page| printable_lines(&page));
    page.with_context(|| format!("{} did not return a mirror status", options.admin))
}

/// Polls until Ctrl-C, and keeps polling while the node is unreachable.
async fn watch(options: &Options, first: String) -> Result<Exit> {
    let bar = (io::stdout().is_terminal() && !is_json()).then(live_display);
    let mut ticks = tokio::time::interval(REDRAW_INTERVAL);
    ticks.tick().await;
    let mut interrupt = signal(SignalKind::interrupt()).context("cannot wait for Ctrl-C")?;
    let mut text = render(options, &first)?;
    loop {
        match &bar {
            Some(bar) => bar.set_message(text),
            None => show_formatted(&text),
        }
        let next = async {
            ticks.tick().await;
            client::get(&options.admin, PATH).await
        };
        let fetched = tokio::select! {
            fetched = next => fetched,
            _ = interrupt.recv() => break,
        };
        text = match fetched {
            Ok(document) => render(options, &document)?,
            Err(error) if is_json() => {
                serde_json::json!({ "unreachable": format!("{error:#}") }).to_string()
            }
            Err(error) => printable_lines(&format!("{error:#}")),
        };
    }
    if let Some(bar) = bar {
        bar.abandon();
    }
    Ok(Exit::Success)
}

fn live_display() -> ProgressBar {
    let style = ProgressStyle::with_template("{msg}").expect("the template is valid");
    let bar = ProgressBar::new_spinner().with_style(style);
    bar.set_draw_target(indicatif::ProgressDrawTarget::stdout());
    bar
}
