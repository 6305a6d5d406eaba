//! The first part of a shutdown, during which clients are still served (decision 0043).

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use futures_util::future::join_all;
use meridian_advice::Advice;
use meridian_installation::{Driver, Role};
use meridian_runtime::StopReport;
use meridian_site::Site;
use tokio::time::{Instant, sleep, timeout_at};

use crate::status::Components;

/// The time that a step gets even if earlier ones have used up `node.drain_timeout`.
const STEP_TIME_MIN: Duration = Duration::from_secs(2);

/// etcd refuses to remove a member for 5 s after another has connected.
const LEAVE_TIME_MIN: Duration = Duration::from_secs(6);

const JOIN_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Three probes of the Helm chart, and a second for the Service.
const WITHDRAWAL_TIME: Duration = Duration::from_secs(7);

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

/// Before a restart that Kubernetes does not know of, lets its probe send new clients to the region's other machines.
pub(crate) async fn withdraw(node: &Components) {
    let has_neighbour = node.driver.as_ref().is_some_and(|driver| {
        let record = driver.record();
        let serving = record
            .machines
            .iter()
            .filter(|machine| machine.region == node.name.region && machine.role != Role::Witness);
        serving.count() > 1
    });
    if has_neighbour && node.is_probed.load(Relaxed) && node.not_serving().is_none() {
        node.is_withdrawn.store(true, Relaxed);
        sleep(WITHDRAWAL_TIME).await;
    }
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
    let driver = node.driver.as_ref();
    let machine = if reason == StopReason::Ended {
        None
    } else {
        site.zip(driver)
    };
    let size = if reason == StopReason::Signal {
        *node.site_size.lock()
    } else {
        None
    };
    let first = async {
        match machine {
            Some((site, _)) => may_be_surplus(site, size).await || site.hand_over(deadline()).await,
            None => false,
        }
    };
    let (is_drained, site_continues) = tokio::join!(drain(node, limit), first);
    // Another machine of the site may have begun to stop meanwhile.
    if site_continues
        && let Some((site, driver)) = machine
        && !(is_surplus(site, size, end).await && leave(site, driver, deadline()).await)
    {
        site.hand_over(deadline()).await;
    }
    // Drain the links only now, because the frontends' calls also go through this process's hub.
    if let Some(site) = site {
        site.drain(deadline() - Instant::now()).await;
    }
    is_drained
}

/// Stops the frontends, and the catalog after their last request. Returns whether all tasks have ended.
async fn drain(node: &Components, limit: Duration) -> bool {
    if let Some(catalog) = &node.catalog {
        catalog.store.draining.cancel();
    }
    let drains = node
        .frontends
        .iter()
        .map(async |(name, frontend)| all_ended(name, &frontend.server().drain(limit).await));
    let mut ended = join_all(drains).await;
    if let Some(catalog) = &node.catalog {
        ended.push(all_ended(
            "catalog",
            &catalog.tasks.clone().stop(limit).await,
        ));
    }
    !ended.contains(&false)
}

/// Whether the site keeps `size` running machines without this one.
async fn may_be_surplus(site: &Site, size: Option<u64>) -> bool {
    match size {
        Some(size) => site.announce_stop().await.running as u64 >= size,
        None => false,
    }
}

/// Whether the site keeps `size` working machines without this one. Waits until `deadline` for those that are joining:
/// one that becomes a voter after this machine has stopped would have no majority.
async fn is_surplus(site: &Site, size: Option<u64>, deadline: Instant) -> bool {
    let Some(size) = size else {
        return false;
    };
    loop {
        let remaining = site.announce_stop().await;
        let is_surplus = remaining.working as u64 >= size;
        if is_surplus || (remaining.running as u64) < size || Instant::now() >= deadline {
            return is_surplus;
        }
        sleep(JOIN_POLL_INTERVAL).await;
    }
}

/// Returns whether the machine has left the installation.
async fn leave(site: &Site, driver: &Driver, deadline: Instant) -> bool {
    // Without its etcd member, this hub could hand nothing over.
    site.step_down(deadline).await;
    let deadline = deadline.max(Instant::now() + LEAVE_TIME_MIN);
    let limit = deadline - Instant::now();
    let result = timeout_at(deadline + STEP_TIME_MIN, driver.leave_as_surplus(limit)).await;
    let result = result.unwrap_or_else(|elapsed| Err(elapsed.into()));
    match &result {
        Ok(()) => {
            tracing::info!("left the installation: the site has more machines than site.size")
        }
        Err(error) => tracing::warn!(
            "the site has more machines than site.size, but this one cannot leave: {error:#}. If it does not return, run `{}`",
            Advice::Remove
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
