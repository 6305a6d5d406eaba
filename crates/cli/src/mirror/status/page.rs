//! A mirror's status as a page for people. What the document says is shown; nothing is worked out.

use std::{fmt::Write, time::Duration};

use anyhow::Result;
use meridian_mirror::status::{CompactionStatus, MirrorStatus, Mode, State, VerifySummary};

/// The page for `/mirror.json`.
pub(super) fn of(document: &str) -> Result<String> {
    let status = serde_json::from_str(document)?;
    Ok(render(&status, unix_now()))
}

/// The rows of a mirror, as other pages show them too.
pub(crate) fn rows(status: &MirrorStatus, now: u64) -> Vec<(&'static str, String)> {
    let MirrorStatus {
        name,
        mode,
        state,
        reason,
        home_revision,
        mirrored_revision,
        standby_revision,
        lag_revisions: _,
        lag_seconds: _,
        rate: _,
        eta_seconds: _,
        leases_held,
        refused: _,
        in_rows,
        last_verify,
        hold,
    } = status;
    let mode = match mode {
        Mode::Parity => "parity",
        Mode::Logical => "logical",
    };
    let standby = format!("revision {standby_revision}, has the home's {mirrored_revision}");
    let mut rows = vec![
        ("mirror", format!("{name}, {mode}")),
        ("state", describe_state(*state, reason)),
        ("home", format!("revision {home_revision}")),
        ("standby", standby),
        ("lag", lag(status)),
        ("leases", format!("{leases_held} held")),
        ("verified", verified(last_verify.as_ref(), now)),
        ("compacted", compacted(hold)),
    ];
    if *in_rows > 0 {
        rows.push(("peer ports", format!("took {in_rows} revisions in rows")));
    }
    rows.extend(hold.warning.iter().map(|why| ("WARNING", why.clone())));
    rows
}

/// Seconds since 1970.
pub(crate) fn unix_now() -> u64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    since.map_or(0, |since| since.as_secs())
}

fn render(status: &MirrorStatus, now: u64) -> String {
    let mut page = String::new();
    for (name, value) in rows(status, now) {
        // Writing to a String cannot fail.
        let _ = writeln!(page, "{name:<12} {value}");
    }
    page.truncate(page.trim_end().len());
    page
}

/// A state in a word or two; in capitals where somebody has to act.
pub(crate) fn state_name(state: State) -> &'static str {
    match state {
        State::Starting => "starting",
        State::Copying => "copying",
        State::Following => "following",
        State::Waiting => "waiting",
        State::Blocked => "BLOCKED",
        State::Diverged => "DIVERGED",
        State::NeedsBootstrap => "NEEDS BOOTSTRAP",
    }
}

/// The state with its reason.
pub(crate) fn describe_state(state: State, reason: &str) -> String {
    let name = state_name(state);
    match reason {
        "" => name.to_owned(),
        reason => format!("{name}: {reason}"),
    }
}

fn lag(status: &MirrorStatus) -> String {
    let MirrorStatus {
        lag_revisions,
        lag_seconds,
        rate,
        eta_seconds,
        ..
    } = status;
    let rate = format!("{rate:.0} revisions/s");
    let since = match lag_seconds {
        Some(seconds) => format!("{seconds:.1} s"),
        None => "since before the mirror's start".to_owned(),
    };
    match (lag_revisions, eta_seconds) {
        (0, _) if status.state != State::Following => "unknown".to_owned(),
        (0, _) => format!("none, {rate}"),
        (lag, Some(0.0)) => format!("{lag} revisions, {since}; {rate}, keeping up"),
        (lag, Some(eta)) => {
            let eta = whole_seconds(*eta);
            format!("{lag} revisions, {since}; {rate}, caught up in {eta}")
        }
        (lag, None) => {
            format!("{lag} revisions, {since}; {rate}, not catching up")
        }
    }
}

/// A time of which the fraction says nothing; rounded up, so that it is never none.
fn whole_seconds(seconds: f64) -> String {
    const MOST: f64 = 1e9;
    let seconds = Duration::from_secs(seconds.clamp(0.0, MOST).ceil() as u64);
    humantime::format_duration(seconds).to_string()
}

fn verified(seen: Option<&VerifySummary>, now: u64) -> String {
    let Some(VerifySummary {
        at_unix,
        revision: _,
        differences: _,
        verdict: _,
        result,
    }) = seen
    else {
        return "never since the start: meridian mirror verify".to_owned();
    };
    let age = whole_seconds(now.saturating_sub(*at_unix) as f64);
    format!("{result} ({age} ago)")
}

fn compacted(hold: &CompactionStatus) -> String {
    let CompactionStatus {
        home_compacted,
        standby_compacted,
        warning: _,
    } = hold;
    format!("home to revision {home_compacted}, standby to {standby_compacted}")
}

#[cfg(test)]
mod tests;
