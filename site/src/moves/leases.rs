//! Gives the target of a switchover exactly the home's etcd leases. The log alone is not enough, because it shows only leases that
//! have keys.
//!
//! 1. The home starts to record which leases are granted or revoked.
//! 2. The target copies all leases, while clients still write.
//! 3. The home sends the leases that have changed meanwhile, until few are left.
//! 4. While writes are paused, the home sends the last changes.
//!
//! The length of the pause therefore does not depend on the number of leases. Nothing is left to copy after the hand-over, when the
//! switchover can no longer be rolled back.

use std::{collections::BTreeSet, time::Duration};

use futures_util::{StreamExt, future::join_all, stream};
use meridian_advice::Advice;
use meridian_home::durability::LeaseChange;
use meridian_keyspace::{LeaseId, Revision};
use meridian_revlog::Position;
use meridian_standby::leases::extension;
use tokio::time::{sleep, timeout};

use crate::{
    role::{
        peers::{self, PeerRequest},
        record::{self, backoff, with_timeout},
        refusal::{Refusal, refuse},
    },
    serve::changed_leases::ChangedLeases,
    tenure::{context::Context, progress::Move},
};

/// The time limit for all work before the pause. The target keeps what it has copied, so a repeated command gets further.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(30);

/// How long to wait for an etcd member of the home to catch up. A member that takes longer receives no calls either.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(1);

/// The most rounds before the pause. Each round sends the leases that have changed during the previous round.
const ROUNDS_MAX: usize = 3;

const CONCURRENT_CHANGES: usize = 256;
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Makes the target copy all leases, and starts to record later changes in [`Move::changed_leases`].
pub(crate) async fn prepare(cx: &Context, report: &mut Move) -> Result<(), Refusal> {
    let leases = &cx.parts.gate.leases;
    let to = &report.status.to.clone();
    let changed = leases.track_changes();
    let preparing = async {
        copy_all(cx, to).await;
        for _ in 0..ROUNDS_MAX {
            if changed.len() <= CONCURRENT_CHANGES {
                break;
            }
            let ids = changed.take();
            let revision = record::revision(&cx.copy.cluster).await?;
            send(cx, to, ids, revision).await;
        }
        Ok::<_, Refusal>(())
    };
    let Ok(copied) = timeout(PREPARE_TIMEOUT, preparing).await else {
        return refuse(
            format!("{to} did not copy the home's leases within {PREPARE_TIMEOUT:?}"),
            format!(
                "Retry, which continues the copy. If that keeps failing, check `{}` in {to}",
                Advice::Status
            ),
        );
    };
    copied?;
    report.add_check(format!("{to} has the home's leases"));
    report.changed_leases = Some(changed);
    Ok(())
}

/// Sends the last changes, once the home has finished all writes at `revision`. The caller sets the timeout.
pub(crate) async fn finish(cx: &Context, to: &str, changed: ChangedLeases, revision: Revision) {
    send(cx, to, changed.take(), revision).await;
}

async fn copy_all(cx: &Context, to: &str) {
    // An etcd member lists its leases without asking the leader, so it may be behind. After a linearizable read, each member has
    // every lease that was granted before the home began to record changes.
    let members = cx.parts.members(&cx.copy);
    let reads = members.iter().map(|member| member.read_index());
    let _ = timeout(MEMBER_TIMEOUT, join_all(reads)).await;

    let request = PeerRequest::CopyLeases;
    let mut backoff = backoff();
    while peers::send::<()>(&cx.parts.hub, to, &request)
        .await
        .is_none()
    {
        backoff.pause().await;
    }
}

/// Makes the target store the current state of each lease in `ids`. All these leases have changed at or before `revision`.
async fn send(cx: &Context, to: &str, ids: BTreeSet<LeaseId>, revision: Revision) {
    let epoch = cx.driver_state.lock().epoch;
    let at = Position { epoch, revision };
    let store = |id| async move {
        while !try_send(cx, to, id, at).await {
            sleep(RETRY_DELAY).await;
        }
    };
    let ids = stream::iter(ids);
    ids.for_each_concurrent(CONCURRENT_CHANGES, store).await;
}

async fn try_send(cx: &Context, to: &str, id: LeaseId, at: Position) -> bool {
    let Ok(lease) = with_timeout(cx.copy.cluster.lease_time_to_live(id, false)).await else {
        return false;
    };
    let granted = lease.map(|lease| lease.granted_ttl);
    let ttl = granted.map(|ttl| extension::original(ttl).unwrap_or(ttl));
    peers::store_lease(&cx.parts.hub, to, LeaseChange { id, ttl }, at).await
}
