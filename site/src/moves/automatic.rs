//! Automatic failover: runs the elected hub's side of the arbiter protocol, and takes over when the home's lease has expired.
//!
//! The arbiter is a store outside the sites that records which site is the home, and which standby is *in sync*, and so may take
//! over. `role::arbiter` implements the protocol, and this module connects it to the rest of the site. A standby takes over in four
//! steps:
//!
//! 1. The arbiter client reports that this site is the standby in sync, and that the home's lease has expired.
//! 2. The site checks that its cluster is a usable copy, and that no operator has paused automatic failover.
//! 3. The site claims the next epoch at the arbiter, which stops all further renewals by the old home.
//! 4. The driver, which changes the site's role, stops the mirror and starts the claimed epoch.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use meridian_advice::Advice;
use meridian_problems::Problem;
use meridian_runtime::tick;
use tokio::time::{Instant, sleep};

use crate::{
    moves::pause,
    role::{
        arbiter::Claim,
        machine::Event,
        peers,
        refusal::{Refusal, refuse},
    },
    tenure::{
        context::{Context, Input},
        progress::{Move, MoveKind},
    },
};

const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Runs all tasks of the arbiter protocol. Without an arbiter, it at most measures the standbys' lag. Never returns.
pub(crate) async fn run(cx: Arc<Context>) {
    let config = cx.parts.config.failover;
    let cx = &*cx;
    let progress = |region: &str| {
        let progress = cx.parts.standbys.progress(region);
        match progress {
            Some(progress) if cx.parts.users.is_in_sync(region) => progress,
            // A standby that lacks a change of users must not be recorded as in sync.
            Some(_) | None => Default::default(),
        }
    };
    // A home that has lost revisions stops its probes. Its lease then expires while the standby is still recorded as in sync, so
    // that standby takes over.
    let is_intact = || {
        planted!(RenewsAfterDataLoss, return true);
        cx.continuity.lock().blocking.is_none()
    };
    let stopping = || cx.parts.standbys.dispensable();
    let members = &cx.local.members;
    let load = &cx.parts.gate.load;
    let probes = cx
        .arbiter
        .run_probes(members, load, progress, stopping, is_intact);
    if !config.has_arbiter() {
        return if config.continue_without_standby {
            probes.await
        } else {
            std::future::pending().await
        };
    }
    let mut heartbeats = Vec::new();
    for region in cx.parts.config.others() {
        heartbeats.push(cx.arbiter.run_heartbeats(region, move |heartbeat| {
            peers::heartbeat(&cx.parts.hub, region, heartbeat)
        }));
    }
    tokio::join!(
        probes,
        join_all(heartbeats),
        cx.arbiter.run_requests(|| cx.tenure.is_exclusive()),
        cx.arbiter.watch_members(),
        cx.arbiter.watch_home(&cx.parts.config, |home, hub| cx
            .parts
            .hub
            .is_running(home, hub)),
        fail_over_when_due(cx),
        step_down_when_superseded(cx),
    );
}

async fn fail_over_when_due(cx: &Context) {
    loop {
        tick(cx.parts.config.timeouts.arbiter_retry).await;
        if !cx.arbiter.should_take_over() || cx.arbiter.is_claiming() || cx.parts.pause.is_paused()
        {
            *cx.failover_problem.lock() = None;
            continue;
        }
        if let Err(Refusal { reason, fix }) = fail_over(cx).await {
            let problem = Problem::FailoverRefused { reason, fix };
            if cx.failover_problem.lock().replace(problem.clone()).as_ref() != Some(&problem) {
                tracing::warn!("{problem}");
            }
        }
        sleep(RETRY_DELAY).await;
    }
}

async fn fail_over(cx: &Context) -> Result<(), Refusal> {
    let (mut report, _) = Move::new(MoveKind::Failover, &cx.parts.config.region);
    let (revision, exchanged) = tokio::join!(
        crate::moves::takeover::check_automatic(cx),
        pause::with_arbiter(&cx.parts)
    );
    let revision = revision?;
    if let Err(error) = exchanged {
        return refuse(
            format!("cannot read from the arbiter whether failover is paused: {error}"),
            format!(
                "Repair the arbiter. If it is lost for good, run `{}`",
                Advice::Recover
            ),
        );
    }
    // An operator's command may have started during the checks.
    if cx.parts.pause.is_paused() || cx.arbiter.is_claiming() {
        return Ok(());
    }
    report.report_claim("automatic failover: the home's lease has expired");
    claim(cx, &mut report, Claim::Automatic(revision)).await?;
    report.start_timers(Duration::ZERO);
    cx.send(Input::Start(report)).await;
    Ok(())
}

/// Claims the next epoch at the arbiter, and stores it in `report`.
pub(crate) async fn claim(cx: &Context, report: &mut Move, claim: Claim) -> Result<(), Refusal> {
    let topology = cx.role().record().cloned();
    if let Some(topology) = topology {
        report.claimed_epoch = cx.arbiter.claim(claim, topology).await;
    }
    if report.claimed_epoch.is_none() {
        return refuse(
            "the arbiter did not confirm this site's claim",
            format!(
                "Check `{}`: this site still takes over if the claim was stored",
                Advice::Status
            ),
        );
    }
    report.report_claim("claimed the home at the arbiter".to_owned());
    Ok(())
}

/// Demotes this site when the arbiter has recorded another home for two lease periods.
///
/// A superseded home has no lease, and the new home's topology record normally demotes it. If the new
/// home has failed too, this site must become a standby so that an operator can fail over to it.
async fn step_down_when_superseded(cx: &Context) {
    let mut last_current = Instant::now();
    loop {
        tick(RETRY_DELAY).await;
        match cx.arbiter.superseded_by() {
            Some(epoch) if last_current.elapsed() > cx.arbiter.lease() * 2 => {
                cx.send(Event::Superseded(epoch)).await
            }
            Some(_) => {}
            None => last_current = Instant::now(),
        }
    }
}
