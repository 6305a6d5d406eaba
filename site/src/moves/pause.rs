//! Distributes the operator's [pause](crate::role::pause) of automatic failover and repair to the arbiter and the other sites.
//!
//! An operator pauses automatic failover in order to stop the home's etcd on purpose, so the setting cannot be stored in that etcd.
//! Instead, every hub runs [`run`], which exchanges its copy with the arbiter (the store that records which site is the home) and
//! with the other sites. In each exchange, the later setting wins. [`command`] implements `meridian move pause` and
//! `meridian move resume`.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::future::join_all;
use meridian_advice::Advice;
use meridian_runtime::tick;
use tokio::time::{Instant, timeout};

use crate::{
    config::ArbiterKind,
    parts::Parts,
    role::{
        hedge::first_response,
        pause::Setting,
        peers::{self, PeerRequest},
    },
    tenure::progress::MoveProgress,
};

const INTERVAL: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(3);

/// Keeps this hub's setting current and saved. Never returns.
pub(crate) async fn run(parts: Arc<Parts>) {
    let mut has_failed = false;
    let mut member = None;
    // The arbiter's generation and this hub's setting at the last exchange, and when the next exchange is due.
    let mut exchanged: Option<((i64, Setting), Instant)> = None;
    loop {
        let with_arbiter_if_due = async {
            let config = &parts.config;
            let timeouts = config.timeouts.for_arbiter(config.failover.arbiter);
            let generation = parts.arbiter.lock().generation;
            let state = (generation, parts.pause.get());
            let is_awaited = parts.pause.is_awaited.swap(false, Ordering::Relaxed);
            let is_current =
                exchanged.is_some_and(|(last, due)| last == state && Instant::now() < due);
            if is_awaited || !is_current {
                member = with_member(&parts, member).await.unwrap_or_default();
                exchanged =
                    member.map(|_| (state, Instant::now() + timeouts.arbiter_pause_interval));
            }
        };
        tokio::join!(with_arbiter_if_due, with_sites(&parts));
        let result = parts.pause.save().await;
        if let (Err(error), false) = (&result, has_failed) {
            tracing::warn!(%error, "cannot save the pause in the node's directory");
        }
        has_failed = result.is_err();
        tick(INTERVAL).await;
    }
}

/// Exchanges the setting with the arbiter. Does nothing if there is no arbiter.
pub(crate) async fn with_arbiter(parts: &Parts) -> Result<(), String> {
    with_member(parts, None).await.map(drop)
}

/// Exchanges the setting with the arbiter, starting with its member `first`. Returns the index of the member that responded.
async fn with_member(parts: &Parts, first: Option<usize>) -> Result<Option<usize>, String> {
    let members = parts.arbiter.lock().endpoints.clone();
    if members.is_empty() {
        return Ok(None);
    }
    let id = parts
        .host
        .topology()
        .as_ref()
        .map(|record| record.cluster_id);
    let id = id.ok_or("this hub has no topology record yet")?;
    let exchange = |index: usize| parts.pause.exchange(&members[index], id);
    let result = timeout(TIMEOUT, first_response(members.len(), first, exchange)).await;
    let (member, _) = result.map_err(|_| "the request timed out")??;
    Ok(Some(member))
}

/// Exchanges the setting with the other sites, and returns the sites that did not respond. Only the home's elected hub has links to
/// other sites.
async fn with_sites(parts: &Parts) -> Vec<&str> {
    let request = &PeerRequest::Pause(parts.pause.get());
    let exchanges = parts.config.others().map(|region| async move {
        let response = timeout(TIMEOUT, peers::send(&parts.hub, region, request)).await;
        let merged = response.ok().flatten().map(|new| parts.pause.merge(new));
        let is_silent = merged.is_none();
        is_silent.then_some(region.as_str())
    });
    join_all(exchanges).await.into_iter().flatten().collect()
}

/// Pauses or resumes automatic failover and repair.
///
/// With an arbiter, the command succeeds only if every standby has the setting, or will read it from the arbiter before an
/// automatic failover. Without an arbiter there is no automatic failover, and the result names the sites that may still repair
/// themselves.
pub(crate) async fn command(parts: &Parts, is_paused: bool) -> MoveProgress {
    let started = Instant::now();
    // Fetch the arbiter's setting first, so that the new setting ranks after it even if the clocks disagree.
    let _ = with_arbiter(parts).await;
    parts.pause.set(is_paused);
    let (saved, arbiter, silent) =
        tokio::join!(parts.pause.save(), with_arbiter(parts), with_sites(parts));
    let elapsed_ms = started.elapsed().as_millis() as u64;
    let failed = |why, fix: &str| MoveProgress::Failed {
        why,
        what_to_do: fix.to_owned(),
        elapsed_ms,
    };
    let warning = if parts.arbiter.lock().kind() == ArbiterKind::None && !silent.is_empty() {
        format!(
            ". Warning: {} did not confirm this. Check `{status}` there, or repeat the command there",
            silent.join(", "),
            status = Advice::Status
        )
    } else {
        String::new()
    };
    match (saved, arbiter) {
        (Err(error), _) => failed(
            format!("cannot save the setting in the node's directory: {error}"),
            "Free space there or fix the permissions, then retry",
        ),
        (_, Err(error)) if !silent.is_empty() => failed(
            format!(
                "this site has the setting, but the arbiter ({error}) and {} may not",
                silent.join(", ")
            ),
            "Repeat the command on a machine of each of those sites",
        ),
        _ => MoveProgress::Done {
            text: if is_paused {
                format!(
                    "automatic failover and repair are paused until `{}`",
                    Advice::Resume
                )
            } else {
                "automatic failover and repair are resumed".to_owned()
            } + &warning,
            epoch: None,
            base: None,
            pause_ms: None,
            elapsed_ms,
        },
    }
}
