//! The first part of a shutdown, during which clients are still served (decision 0043).

use std::time::Duration;

use futures_util::future::join_all;
use meridian_installation::Driver;
use meridian_runtime::StopReport;
use meridian_site::Site;
use tokio::time::{Instant, timeout_at};

use crate::status::Components;

/// The time that a step gets even if earlier ones have used up `node.drain_timeout`.
const STEP_TIME_MIN: Duration = Duration::from_secs(2);

/// Why a node stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopReason {
    /// A signal has arrived. The node may stay away.
    Signal,
    /// It starts again at once.
    Restart,
    /// It has failed or has been removed, and has nothing left to hand over.
    Ended,
}

/// Hands the node's roles over and drains its frontends and its hub, within about `limit`. Returns whether all tasks of
/// the frontends have ended.
pub(crate) async fn hand_over_and_drain(
    node: &Components,
    reason: StopReason,
    limit: Duration,
) -> bool {
    let end = Instant::now() + limit;
    let deadline = || end.max(Instant::now() + limit.min(STEP_TIME_MIN));
    let site = node.upstream.site();
    let driver = node.driver.as_ref().filter(|it| it.record().is_some());
    let machine = site.zip(driver).filter(|_| reason != StopReason::Ended);
    let size = node
        .site_size
        .lock()
        .filter(|_| reason == StopReason::Signal);
    let drains = node
        .frontends
        .iter()
        .map(async |(name, frontend)| all_ended(name, &frontend.server().drain(limit).await));
    let first = async {
        match machine {
            Some((site, _)) => is_surplus(site, size).await || site.hand_over(deadline()).await,
            None => false,
        }
    };
    let (drained, site_continues) = tokio::join!(join_all(drains), first);
    // Another machine of the site may have begun to stop meanwhile.
    if let Some((site, driver)) = machine.filter(|_| site_continues)
        && !(is_surplus(site, size).await && leave(driver, deadline()).await)
    {
        site.hand_over(deadline()).await;
    }
    // Drain the links only now, because the frontends' calls also go through this process's hub.
    if let Some(site) = site {
        site.drain(deadline() - Instant::now()).await;
    }
    !drained.contains(&false)
}

/// Whether the site keeps `size` working machines without this one.
async fn is_surplus(site: &Site, size: Option<u64>) -> bool {
    match size {
        Some(size) => site.announce_stop().await as u64 >= size,
        None => false,
    }
}

/// Returns whether the machine has left the installation.
async fn leave(driver: &Driver, deadline: Instant) -> bool {
    let result = timeout_at(deadline, driver.leave_as_surplus()).await;
    let result = result.unwrap_or_else(|elapsed| Err(elapsed.into()));
    match &result {
        Ok(()) => {
            tracing::info!("left the installation: the site has more machines than site.size")
        }
        Err(error) => tracing::warn!(
            "the site has more machines than site.size, but this one cannot leave: {error:#}. If it does not return, run `meridian remove`"
        ),
    }
    result.is_ok()
}

/// Logs the tasks that were aborted or are stuck. Returns whether all have ended.
pub fn all_ended(component: &str, StopReport { aborted, stuck }: &StopReport) -> bool {
    let first = |names: &[String]| names[..names.len().min(8)].join(",");
    if !aborted.is_empty() {
        tracing::warn!(
            component,
            count = aborted.len(),
            tasks = first(aborted),
            "tasks aborted at the deadline"
        );
    }
    if !stuck.is_empty() {
        tracing::error!(
            component,
            count = stuck.len(),
            tasks = first(stuck),
            "tasks did not stop"
        );
    }
    stuck.is_empty()
}
