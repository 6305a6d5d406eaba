//! Keeps the [`Holds`](crate::serve::holds::Holds) of the home's hub current.
//!
//! With *local reads*, gateways serve linearizable reads of some prefixes without asking the home. In return, the hub must hide
//! each change of those prefixes from all clients for a short time. This task reads the setting from etcd. While local reads are
//! on, it also passes every commit of the log to the holds, and releases revisions when their hold ends.

use std::time::Duration;

use futures_util::{FutureExt, StreamExt, future::select_ok};
use meridian_revlog::Log;
use meridian_runtime::tick;
use tokio::time::{sleep, sleep_until, timeout_at};

use crate::{role::record::with_timeout, serve::holds::LocalReads, tenure::context::Context};

/// How soon a hub notices that local reads were turned on. Until then the hub offers no local reads, so a delay is safe.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Reads the setting from etcd, and applies it. The first call in an epoch must end before the hub serves.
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
            None => tick(POLL_INTERVAL).await,
            Some((true, end)) => {
                sleep_until(end).await;
                standbys.end_holds();
            }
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
    let mut first_held = standbys.examine(&[])?;
    while !standbys.holds(|holds| holds.is_off())? {
        let next = match first_held {
            Some(until) => timeout_at(until, commits.next()).await.ok(),
            None => Some(commits.next().await),
        };
        first_held = standbys.examine(&next.unwrap_or(Some(Ok(Vec::new())))?.ok()?)?;
    }
    Some(())
}
