//! Compares all keys of a standby site with the home's keys once a day.
//!
//! The standby's elected hub runs this task. A difference prevents every failover and switchover to the site, so the task repeats a
//! comparison before it records a difference.

use std::{sync::Arc, time::Duration};

use meridian_runtime::unix_secs;
use meridian_standby::{
    status::{State, VerifyVerdict},
    verify::{self, Options, Subject, VerifyReport},
};
use tokio::time::sleep;

use crate::tenure::context::Context;

/// How often a standby site compares all its keys with the home's.
pub const VERIFICATION_INTERVAL: Duration = Duration::from_hours(24);

/// How often the hub checks whether a verification is due. A newly elected hub also waits this long, so that a verification does
/// not add to the load of a restart.
const CHECK_INTERVAL: Duration = Duration::from_mins(10);

/// Verifies the site's copy whenever that is due. Never returns.
pub(crate) async fn run(cx: Arc<Context>) {
    let mut delay = CHECK_INTERVAL;
    loop {
        sleep(delay).await;
        delay = match verify_if_due(&cx).await {
            Ok(()) => CHECK_INTERVAL,
            Err(reason) => {
                tracing::warn!(reason, "cannot verify this site's copy");
                (2 * delay).min(VERIFICATION_INTERVAL)
            }
        };
    }
}

/// Verifies the site's copy unless it has a recent result. A comparison that does not finish leaves the last result as it is.
pub(crate) async fn verify_if_due(cx: &Context) -> Result<(), String> {
    let is_recent = cx.verification.last().is_some_and(|last| {
        last.verdict != VerifyVerdict::Unproven
            && unix_secs().abs_diff(last.at_unix) < VERIFICATION_INTERVAL.as_secs()
    });
    if is_recent || !is_following(cx) {
        return Ok(());
    }
    let mut report = compare(cx).await?;
    // A difference disables automatic failover. Compare again, in case a move or a repair during the comparison caused it.
    if report.is_different() {
        report = compare(cx).await?;
    }
    if report.is_different() {
        tracing::error!(
            result = report.result(),
            "this site's copy differs from the home"
        );
    }
    cx.verification.tracker.record_verification(
        report.revision(),
        report.counts.keys,
        report.verdict(),
        report.result(),
    );
    Ok(())
}

fn is_following(cx: &Context) -> bool {
    cx.mirror_status()
        .is_some_and(|mirror| mirror.state == State::Following)
}

/// Compares the keys. It skips the users, because the site compares those with the home's continuously.
async fn compare(cx: &Context) -> Result<VerifyReport, String> {
    let epoch = cx.driver_state.lock().epoch;
    let options = Options::of(Subject::Parity);
    let result = verify::run(&cx.parts.source().home, &cx.copy.cluster, &options, &|_| {}).await;
    if !is_following(cx) || cx.driver_state.lock().epoch != epoch {
        return Err("the site stopped following the home meanwhile".to_owned());
    }
    result.map_err(|error| error.to_string())
}
