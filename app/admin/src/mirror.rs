//! Formats a mirror's status as text.

use std::time::Duration;

use anyhow::Result;
use meridian_mirror::status::{MirrorStatus, Mode, State};
use meridian_runtime::unix_secs;

/// Formats the response of `/mirror.json`.
pub fn from_json(document: &str) -> Result<String> {
    let rows = rows(&serde_json::from_str(document)?, unix_secs());
    let lines = rows.iter().map(|(name, text)| format!("{name:<12} {text}"));
    Ok(lines.collect::<Vec<_>>().join("\n"))
}

pub fn rows(status: &MirrorStatus, now: u64) -> Vec<(&'static str, String)> {
    let mode = match status.mode {
        Mode::Parity => "parity",
        Mode::Logical => "logical",
    };
    let (own, mirrored) = (status.standby_revision, status.mirrored_revision);
    let standby = format!("revision {own}, mirrored up to {mirrored}");
    let (at_home, at_standby) = (
        status.compaction.home_compacted,
        status.compaction.standby_compacted,
    );
    let compacted = format!("home to revision {at_home}, standby to revision {at_standby}");
    let verified = match &status.last_verify {
        None => "no result; run `meridian mirror verify`".to_owned(),
        Some(last) => {
            let age = whole_seconds(now.saturating_sub(last.at_unix) as f64);
            format!("{} ({age} ago)", last.result)
        }
    };
    let home_revision = match status.home_revision {
        0 => "revision unknown".to_owned(),
        revision => format!("revision {revision}"),
    };
    let mut rows = vec![
        ("mirror", format!("{}, {mode}", status.name)),
        ("state", describe_state(status.state, &status.reason)),
        ("home", home_revision),
        ("standby", standby),
        ("lag", lag(status)),
        ("leases", format!("{} held", status.leases_held)),
        ("verified", verified),
        ("compacted", compacted),
    ];
    if status.proposals > 0 {
        rows.push(("peer ports", format!("{} revisions sent", status.proposals)));
    }
    rows.extend(
        status
            .compaction
            .warning
            .clone()
            .map(|text| ("WARNING", text)),
    );
    rows
}

/// States that need an operator are in capitals.
pub fn state_name(state: State) -> &'static str {
    match state {
        State::Starting | State::Copying | State::Following | State::Waiting => state.name(),
        State::Blocked => "BLOCKED",
        State::Diverged => "DIVERGED",
        State::NeedsBootstrap => "NEEDS BOOTSTRAP",
    }
}

pub fn describe_state(state: State, reason: &str) -> String {
    let name = state_name(state);
    match reason {
        "" => name.to_owned(),
        reason => format!("{name}: {reason}"),
    }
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
        let page = from_json(&serde_json::to_string(&status).unwrap()).unwrap();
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
