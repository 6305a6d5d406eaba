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
use meridian_admin::{client, describe_mirror, printable::printable_lines};
use meridian_mirror::status::{MirrorStatus, State};
use meridian_runtime::unix_secs;
use tokio::signal::unix::{SignalKind, signal};

use crate::command::{Exit, Rows, block_on, is_json, name_of, show_formatted};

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
    let status = serde_json::from_str(document)
        .with_context(|| format!("{} did not return a mirror status", options.admin))?;
    let mut rows = Rows::default();
    add_rows(&mut rows, &status);
    Ok(printable_lines(&rows.text()))
}

pub(crate) fn add_rows(rows: &mut Rows, status: &MirrorStatus) {
    let compaction = &status.compaction;
    rows.add(
        "mirror",
        format!("{}, {}", status.name, name_of(status.mode)),
    );
    rows.add("state", describe_mirror(status));
    rows.add(
        "home",
        match status.home_revision {
            0 => "revision unknown".to_owned(),
            revision => format!("revision {revision}"),
        },
    );
    rows.add(
        "standby",
        format!(
            "revision {}, mirrored up to {}",
            status.standby_revision, status.mirrored_revision
        ),
    );
    rows.add("lag", lag(status));
    rows.add("leases", format!("{} held", status.leases_held));
    rows.add(
        "verified",
        match &status.last_verify {
            None => "no result; run `meridian mirror verify`".to_owned(),
            Some(last) => format!(
                "{} ({} ago)",
                last.result,
                whole_seconds(unix_secs().saturating_sub(last.at_unix) as f64)
            ),
        },
    );
    rows.add(
        "compacted",
        format!(
            "home to revision {}, standby to revision {}",
            compaction.home_compacted, compaction.standby_compacted
        ),
    );
    rows.add_each(
        "peer ports",
        (status.proposals > 0).then(|| format!("{} revisions sent", status.proposals)),
    );
    rows.add_each("WARNING", &compaction.warning);
}

fn lag(status: &MirrorStatus) -> String {
    let (lag, rate) = (status.lag_revisions, status.rate);
    let age = status
        .lag_seconds
        .map_or("age unknown".to_owned(), |s| format!("{s:.1} s"));
    let trend = match (lag, status.eta_seconds) {
        (0, _) if status.state != State::Following => return "unknown".to_owned(),
        (0, _) => return format!("none, {rate:.0} revisions/s"),
        (_, Some(0.0)) => "keeping up".to_owned(),
        (_, Some(eta)) => format!("caught up in {}", whole_seconds(eta)),
        (_, None) => "not catching up".to_owned(),
    };
    format!("{lag} revisions, {age}; {rate:.0} revisions/s, {trend}")
}

fn whole_seconds(seconds: f64) -> String {
    let seconds = Duration::from_secs(seconds.clamp(0.0, 1e9).ceil() as u64);
    humantime::format_duration(seconds).to_string()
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_shows_problems_and_never_claims_zero_lag_while_stopped() {
        let mut status = MirrorStatus {
            state: State::Diverged,
            reason: "foreign write".to_owned(),
            ..MirrorStatus::default()
        };
        status.compaction.warning = Some("compaction".to_owned());
        let mut rows = Rows::default();
        add_rows(&mut rows, &status);
        let page = rows.text();
        for line in [
            "state        DIVERGED: foreign write",
            "lag          unknown",
            "WARNING      compaction",
        ] {
            assert!(page.contains(line), "{page}");
        }
        (status.lag_revisions, status.eta_seconds) = (100, Some(60.2));
        assert!(lag(&status).ends_with("age unknown; 0 revisions/s, caught up in 1m 1s"));
    }
}
