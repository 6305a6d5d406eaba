//! `meridian run --dry-run`: what the mirror of a configuration would do when it starts.
//!
//! Invariant: nothing is written, on either side.


use std::{fmt::Write, sync::Arc};

use anyhow::{Context, Result, anyhow, bail};
use meridian_conf::Conf;
use meridian_mirror::{
    MirrorMode, Source, Standby,
    bootstrap::{self, CheckedStandby},
    logical::{self, DryRun, LogicalConfig, AffectedKeys},
};
use meridian_runtime::TaskGroup;


use crate::{
    Exit, show,
    wire::{self, COMPONENT_STOP_TIMEOUT, HomeClient},
};

/// Says what the mirror of `conf` would do.
pub(crate) async fn show_start(conf: &Conf) -> Result<Exit> {
    let Some(mirror) = conf.roles.mirror() else {
        bail!("this configuration has no [mirror], and only its start can be foreseen");
    };
    let tasks = TaskGroup::root("dry-run");
    let HomeClient { home, .. } = HomeClient::open(conf, &tasks)?;
    let source = Source {
        log: Arc::new(home.clone()),
        home,
        trust: wire::trust(conf)?,
    };
    let standby = wire::standby(&mirror.standby, &tasks).context("use [mirror.standby]")?;
    let seen = match wire::mirror_config(mirror)?.mode {
        MirrorMode::Parity => of_parity(&source, &standby).await,
        MirrorMode::Logical(config) => of_logical(config, source, standby).await,
    };
    tasks.stop(COMPONENT_STOP_TIMEOUT).await;
    let (outcome, text) = seen?;
    show(&text);
    Ok(outcome)
}

async fn of_parity(source: &Source, standby: &Standby) -> Result<(Exit, String)> {
    match bootstrap::check(source, standby).await {
        Ok(start) => {
            let CheckedStandby {
                revision,
                home,
                standby: _,
                sampled,
            } = start;
            let told = format!(
                "the standby is a restore of the home ({sampled} keys compared): the mirror would go \
                 on after revision {revision}; the home is at {}",
                home.revision
            );
            Ok((Exit::Success, told))
        }
        Err(refusal) if refusal.needs_operator() => {
            Ok((Exit::Failure, format!("it would not begin: {refusal}")))
        }
        Err(refusal) => Err(refusal.into()),
    }
}

async fn of_logical(
    config: LogicalConfig,
    source: Source,
    standby: Standby,
) -> Result<(Exit, String)> {
    let seen = logical::dry_run(config, source, standby).await;
    let seen = seen.map_err(|error| anyhow!(error))?;
    let outcome = match &seen.refused {
        Some(_) => Exit::Failure,
        None => Exit::Success,
    };
    Ok((outcome, told(&seen)))
}

fn told(seen: &DryRun) -> String {
    let DryRun {
        home_revision,
        follows_from,
        refused,
        equal,
        created,
        changed,
        deleted,
        bytes,
    } = seen;
    let first = match (refused, follows_from) {
        (Some(why), _) => format!("it would not begin: {why}"),
        (None, Some(from)) => format!(
            "it would follow the log from revision {from}, without a copy; the home is at \
             {home_revision}. What differs now:"
        ),
        (None, None) => format!("it would copy the home's keys at revision {home_revision} first:"),
    };
    let mut text = format!("{first}\n  {equal} keys are equal\n");
    for (touched, what) in [
        (created, "would be created"),
        (changed, "would be changed"),
        (deleted, "would be DELETED"),
    ] {
        list(&mut text, touched, what);
    }
    text + &format!("  {bytes} bytes would be written")
}

fn list(text: &mut String, touched: &AffectedKeys, what: &str) {
    let AffectedKeys { count, first } = touched;
    // Writing to a String cannot fail.
    let _ = writeln!(text, "  {count} keys {what}");
    for key in first {
        let _ = writeln!(text, "    {key}");
    }
    let unnamed = count.saturating_sub(first.len() as u64);
    if unnamed > 0 {
        let _ = writeln!(text, "    and {unnamed} more");
    }
}

#[cfg(test)]
mod tests;
