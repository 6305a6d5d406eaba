//! The task that runs *local reads* at the home's hub: it keeps the hub's [`Holds`](crate::serve::holds::Holds) current.
//!
//! With local reads, a gateway serves linearizable reads of some prefixes from its replica, if it has probed the hub within a short
//! wait W. In return, the hub *holds* each change of those prefixes: it hides that revision from all clients for W. A change that
//! any client has seen is therefore older than the gateway's probe, and the gateway cannot miss it. `serve::holds` has the details.
//!
//! The task is in one of three states:
//!
//! - Off: there are no holds. The task polls the setting in etcd.
//! - On: the task passes every commit of the log to the holds, and *releases* each revision (lets clients see it) when its hold
//!   ends. Changes of the setting arrive in the log too.
//! - Turning off: the setting has no prefixes, but gateways may still rely on the previous wait. The task waits for the last hold
//!   to end, and then drops the holds.

use std::time::Duration;

use futures_util::{FutureExt, StreamExt, future::select_ok};
use meridian_revlog::Log;
use meridian_runtime::tick;
use tokio::time::{sleep, sleep_until, timeout_at};

use crate::{role::record::with_timeout, serve::holds::LocalReads, tenure::context::Context};

/// How soon a hub notices that local reads were turned on. Until then the hub offers no local reads, so a delay is safe.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Reads the setting from etcd, and applies it. Retries until a member responds.
///
/// `is_first` marks the first call in an epoch. Gateways may then still rely on the previous hub's responses to their probes, so if
/// the setting exists, the whole log is held for one wait. That call must return before the hub serves, or the hub could release a
/// revision too early.
pub(crate) async fn load(cx: &Context, is_first: bool) {
    loop {
        // Ask all members at once, so that a frozen member causes no delay.
        let members = cx.copy.members.iter();
        let reads = members.map(|member| with_timeout(member.get(LocalReads::KEY)).boxed());
        if let Ok(((header, record), _)) = select_ok(reads).await {
            let setting = LocalReads::of(record.as_ref());
            return (cx.parts.standbys).load_holds(setting, header.revision, is_first);
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Follows the log while local reads are on, and polls the setting while they are off. Never returns.
pub(crate) async fn run(cx: &Context) {
    let standbys = &cx.parts.standbys;
    loop {
        match standbys.holds(|holds| (holds.is_off(), holds.end())) {
            // Off.
            None => tick(POLL_INTERVAL).await,
            // Turning off. Revisions that are already held must stay hidden until `end`.
            Some((true, end)) => {
                sleep_until(end).await;
                standbys.end_holds();
            }
            // On.
            Some((false, _)) => match examine_log(cx).await {
                Some(()) => continue,
                None => sleep(RETRY_DELAY).await,
            },
        }
        load(cx, false).await;
    }
}

/// Examines the log until local reads are turned off. Returns `None` if reading the log fails before that.
async fn examine_log(cx: &Context) -> Option<()> {
    let standbys = &cx.parts.standbys;
    let log = cx.parts.hub.unreleased_log();
    let from = standbys.holds(|holds| holds.examined)?.next();
    let mut commits = log.follow(from, None).await.ok()?;
    // The time at which the next hold ends, if there is a hold.
    let mut first_held = standbys.examine(&[])?;
    while !standbys.holds(|holds| holds.is_off())? {
        let next = match first_held {
            Some(until) => timeout_at(until, commits.next()).await.ok(),
            None => Some(commits.next().await),
        };
        // A timeout means that a hold has ended, so examine an empty batch, which releases the held revisions. The end of the log
        // or an error returns `None`.
        first_held = standbys.examine(&next.unwrap_or(Some(Ok(Vec::new())))?.ok()?)?;
    }
    Some(())
}
