//! The state of a node's mirror.

use std::time::Duration;

use meridian_admin::describe_mirror;
use meridian_advice::Advice;
use meridian_runtime::unix_secs;
use meridian_standby::status::{MirrorStatus, State};

use crate::command::{Rows, name_of};

pub(super) fn add_rows(rows: &mut Rows, status: &MirrorStatus) {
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
            None => format!("no result; run `{}`", Advice::MirrorVerify),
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
    let lag = status.lag_revisions;
    let rate = status.rate;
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
