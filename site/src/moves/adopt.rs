//! Prepares a cluster that was restored from a backup for becoming the home (decision 0023).

use std::time::Duration;

use meridian_home::{
    CallError,
    cluster::{Cluster, is_compacted},
};
use meridian_keyspace::{KeySpan, Record, Revision};
use meridian_standby::status::State;
use tokio::time::{sleep, timeout};

use crate::{
    moves::progress::{Move, RETRY_LATER, Refusal, refuse},
    role::{
        arbiter::Claim,
        automatic,
        context::Context,
        machine::{Event, Stage},
        monitor,
        record::{self, with_timeout},
    },
};

/// Longer than `peer_wait` by default, and than the drain of a home that steps down.
const STAGE_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The revision of a new cluster.
const EMPTY: Revision = Revision::new(1);

/// Half of the revisions that a restore skips.
pub(crate) const RESTORE_GAP: i64 = 500_000_000;

/// Checks the cluster, and notes in `report` where its history leaves that of the other sites. Changes nothing.
pub(crate) async fn check(cx: &Context, report: &mut Move) -> Result<(), Refusal> {
    let region = &cx.parts.config.region;
    if cx.parts.config.is_alone() {
        return refuse(
            "this hub is not part of an installation",
            "It serves a restored cluster without this command",
        );
    }
    wait_for(cx, &[Stage::Leading, Stage::Following]).await?;
    let local = cx.read_local().await?;
    let known = cx.role().record().cloned();
    let known = known.or(local.record.map(|(record, _)| record));
    let Some(known) = known.filter(|_| local.revision > EMPTY) else {
        return refuse(
            format!("{region}'s etcd is empty, or this site has never had a topology record"),
            "Restore a backup of the installation, and check home.endpoints",
        );
    };
    let is_mirrored = |state| matches!(state, State::Following | State::Copying);
    if cx.mirror_status().is_some_and(|it| is_mirrored(it.state)) {
        return refuse(
            format!("{region}'s etcd is a standby that follows {}", known.home),
            "Use `meridian move switchover`. To go back to a backup, restore it with --bump-revision",
        );
    }
    monitor::refresh(cx).await.check_writable(region)?;
    if let Some(error) = cx.arbiter.error() {
        return refuse(
            format!("the arbiter is unavailable ({error})"),
            "Restore it. If it is lost, run `meridian recover` on this machine",
        );
    }
    let shared = last_shared_revision(&cx.copy.cluster).await?;
    report.shared_revision = Some(shared);
    report.add_check(format!(
        "{region}'s etcd is at revision {}; the home is {} (epoch {})",
        local.revision, known.home, known.epoch
    ));
    report.add_check(format!(
        "warning: all writes that this cluster lacks will be lost. Every other site will keep its revisions \
         after {shared} as a lost tail, and must be rebuilt"
    ));
    Ok(())
}

/// Returns a revision up to which the restored history is the original one. It may be too low, which is safe.
///
/// `--bump-revision` compacts the cluster at its new revision, so the keys there are exactly those of the backup,
/// whatever clients have written since. Without that option, the last compaction precedes the backup.
pub(crate) async fn last_shared_revision(cluster: &Cluster) -> Result<Revision, CallError> {
    let compacted = cluster.compacted_revision().await?.max(EMPTY);
    let (mut scan, mut newest) = (cluster.scan(&KeySpan::ALL.to_owned(), compacted), EMPTY);
    while let Some(page) = with_timeout(scan.next_page()).await? {
        newest = page.iter().map(Record::mod_revision).fold(newest, Ord::max);
    }
    Ok(newest)
}

/// Stops serving, claims the next epoch, and removes the history that readers must not continue in.
pub(crate) async fn prepare(cx: &Context, report: &mut Move) -> Result<(), Refusal> {
    let driver = cx.driver_state.lock().clone();
    if driver.stage == Stage::Leading {
        cx.send(Event::Superseded(driver.epoch.next())).await;
    }
    wait_for(cx, &[Stage::Following]).await?;
    end_history(cx, report).await?;
    if cx.parts.config.failover.has_arbiter {
        report.report_claim("waiting for the arbiter, and for the home's lease to expire");
        automatic::claim(cx, report, Claim::Operator(cx.arbiter.highest_epoch())).await?;
    }
    Ok(())
}

/// Compacts the cluster, so that no reader continues in the history before the new epoch.
pub(crate) async fn end_history(cx: &Context, report: &mut Move) -> Result<(), Refusal> {
    let cluster = &cx.copy.cluster;
    let revision = record::revision(&cx.local.cluster).await?;
    // A replica that has rolled back must need a snapshot, and etcd still serves a watch from the compacted revision.
    if report.shared_revision == Some(revision.previous()) {
        report.shared_revision = Some(revision.previous().previous().max(EMPTY));
    }
    match with_timeout(cluster.compact(revision, false)).await {
        Err(error) if !is_compacted(&error) => return Err(error.into()),
        _ => cx.parts.hub.reset_log(),
    }
    cx.verification.tracker.discard_verification();
    Ok(())
}

async fn wait_for(cx: &Context, stages: &[Stage]) -> Result<(), Refusal> {
    let reached = async {
        while !stages.contains(&{ cx.driver_state.lock().stage }) {
            sleep(POLL_INTERVAL).await;
        }
    };
    let result = timeout(STAGE_TIMEOUT, reached).await;
    result.or_else(|_| refuse("this site's role is not determined yet", RETRY_LATER))
}
