//! The record in the site's own cluster: read, written, watched.
//!
//! Invariants: a read is linearizable, and tells record, guard and revision as they were at one
//! revision; a write compares what it is worked out from, and is sent once. In each revision that
//! writes the record the guard is absent, so that whoever mirrors that revision, or is mirrored to
//! after it, counts anew ([`crate::parity::guard`]). What is written, and when, is the machine's.

use std::time::Duration;

use crate::site::machine::WriteOutcome;
use bytes::Bytes;
use futures_util::StreamExt;
use meridian_home::{
    CallError, WatchError,
    cluster::{Cluster, ExpectedKey, WriteOp, Step},
};
use meridian_keyspace::{KeyRange, LeaseId, Revision};
use meridian_revlog::topology::{KEY, KeyVersion, Topology, Trust, Validity};
use meridian_runtime::Backoff;
use tokio::time::timeout;

use crate::{
    parity::{guard::Guard, settle},
    reserved::GUARD,
};

/// How long one call may take: etcd gives up on a proposal after 7 s.
const CALL_TIMEOUT: Duration = Duration::from_secs(8);

/// Between tries to read, and to watch.
const PAUSE: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(2));

/// How far back an overwritten hand-over is searched. Only direct writers add revisions after one.
const SEARCHED_REVISIONS: i64 = 1_000;

/// The site's own cluster as it was at one revision.
#[derive(Clone, Debug)]
pub(super) struct LocalState {
    /// The record, and when it was written.
    pub(super) record: Option<(Topology, Revision)>,
    /// The cluster's revision.
    pub(super) revision: Revision,
    /// The cluster's id.
    pub(super) cluster_id: u64,
    /// The mirror's guard.
    pub(super) guard: Guard,
}

impl LocalState {
    /// The last revision that a mirror made, if somebody else has made those that follow it.
    pub(super) fn foreign_since(&self) -> Option<Revision> {
        let mirrored = self.guard.mod_revision;
        (mirrored > Revision::ZERO && mirrored < self.revision).then_some(mirrored)
    }
}

/// Why the record is not known.
#[derive(Debug, thiserror::Error)]
#[error("the site's own cluster: {0}")]
pub(super) struct NoRecord(#[from] CallError);

/// Reads the cluster of the site in `region`. A record that is not authentic counts as absent.
pub(super) async fn read(cluster: &Cluster, trust: &Trust, region: &str) -> Result<LocalState, NoRecord> {
    let (settled, record) = with_timeout(settle::read_with_record(cluster)).await?;
    let record = record
        .and_then(|stored| Some((trust.read_own_key(&stored, region)?, stored.mod_revision())));
    Ok(LocalState {
        record,
        revision: settled.revision,
        cluster_id: settled.cluster_id,
        guard: settled.guard,
    })
}

/// Whether a mirror or a bootstrap has left its marker lease on the cluster.
pub(super) async fn is_standby(cluster: &Cluster) -> Result<bool, CallError> {
    Ok(with_timeout(crate::leases::current_hold(cluster)).await?.is_some())
}

impl super::Context {
    /// Like `read_own`, for finding lost writes. If a former home's record is deleted or forged, it is
    /// reconstructed from `newest`, so that its lost writes are not hidden.
    pub(super) async fn read_for_lost_writes(
        &self,
        newest: Option<&Topology>,
    ) -> Result<LocalState, NoRecord> {
        let mut local = self.read_local().await?;
        let led = self.state.promoted();
        let successor = newest.filter(|newest| newest.succession.iter().any(|of| of.epoch == led));
        if let (None, Some(successor)) = (&local.record, successor)
            && !is_standby(&self.local.cluster).await?
        {
            // Only the succession is compared.
            let mut record = successor.unsigned();
            record.succession.retain(|of| of.epoch <= led);
            local.record = Some((record, Revision::ZERO));
        }
        Ok(local)
    }

    /// Searches etcd's history for a hand-over by this site that was deleted or overwritten before
    /// the site stored it. The target has seen that hand-over, so this site must not lead again.
    pub(super) async fn overwritten_hand_over(&self, local: &LocalState) -> Option<Topology> {
        let (cluster, region) = (&self.local.cluster, &self.config.region);
        let led =
            (self.state.record()).filter(|stored| local.record.is_none() && stored.leads(region))?;
        let hand_over = |event: &meridian_keyspace::Event| {
            let record = Topology::parse(event.record.fields().value).ok()?;
            let counts = record.epoch == led.epoch
                && !record.leads(region)
                && record.signature.as_ref()?.key == KeyVersion::of(&event.record)
                && self
                    .config
                    .trust
                    .check(&record, Validity::WhenSigned)
                    .is_ok();
            counts.then_some(record)
        };
        let search = async {
            let oldest = cluster.compacted_revision().await.ok()?.next();
            // Revision 1 is the empty cluster.
            let from = oldest.max(Revision::new(
                (local.revision.get() - SEARCHED_REVISIONS).max(2),
            ));
            let key = KeyRange::from_wire(KEY, &[]);
            let mut history = cluster.home().watch_range(key, from).await.ok()?;
            let mut searched = from.previous();
            while searched < local.revision {
                let progress = history.next().await?.ok()?;
                let mut events = progress.changes.iter().flat_map(|change| &change.events);
                if let Some(record) = events.find_map(hand_over) {
                    return Some(record);
                }
                searched = progress.complete_to;
            }
            None
        };
        timeout(CALL_TIMEOUT, search).await.ok()?
    }

    /// Reads this site's cluster.
    pub(super) async fn read_local(&self) -> Result<LocalState, NoRecord> {
        read(&self.local.cluster, &self.config.trust, &self.config.region).await
    }
}

/// The cluster's revision, linearizable.
pub(super) async fn revision(cluster: &Cluster) -> Result<Revision, CallError> {
    Ok(with_timeout(cluster.read_index()).await?.revision)
}

/// Writes a record over the one written at `expect`; `takes` is the mirror's guard as last read, for
/// one that takes the home, so that nothing that the mirror has sent is taken before or after it.
pub(super) async fn write(
    cluster: &Cluster,
    record: &Topology,
    expect: Revision,
    takes: Option<&Guard>,
) -> (WriteOutcome, Option<CallError>) {
    let key = Bytes::from_static(KEY);
    let unchanged = ExpectedKey {
        key: key.clone(),
        mod_revision: expect,
        version: None,
        value: None,
    };
    let guard = takes.map(Guard::conditions).unwrap_or_default();
    let step = Step {
        expect: [vec![unchanged], guard].concat(),
        ops: vec![
            WriteOp::Put {
                key,
                value: record.to_bytes().into(),
                lease: LeaseId::NONE,
            },
            WriteOp::Delete {
                key: Bytes::from_static(GUARD),
            },
        ],
    };
    match with_timeout(cluster.step(&[&step])).await {
        Ok(stepped) if stepped.taken.is_some() => (WriteOutcome::Applied(stepped.header.revision), None),
        Ok(_) => (WriteOutcome::Conflict, None),
        Err(error) if is_rejection(cluster, &error, expect).await => (WriteOutcome::Rejected, Some(error)),
        // Whatever the cluster says of it, what is there is read before anything else.
        Err(error) => (WriteOutcome::Unknown, Some(error)),
    }
}

/// Whether a failed write of the record was not applied and never will be.
async fn is_rejection(cluster: &Cluster, error: &CallError, expect: Revision) -> bool {
    if error.outcome == meridian_home::Outcome::NotSent {
        return true;
    }
    error.is_final()
        && with_timeout(cluster.get(KEY)).await.is_ok_and(|(_, record)| {
            record.map_or(Revision::ZERO, |record| record.mod_revision()) == expect
        })
}

/// Calls `changed` after each change of the record, and after each doubt whether there was one; from
/// the cluster's revision on. Ends when it is dropped.
pub(super) async fn watch(cluster: &Cluster, changed: impl Fn()) {
    let mut backoff = Backoff::new(PAUSE.0, PAUSE.1);
    loop {
        let Ok(at) = revision(cluster).await else {
            backoff.pause().await;
            continue;
        };
        // What came before the watch begins.
        changed();
        if let Err(error) = watch_from(cluster, at.next(), (&changed, &mut backoff)).await {
            tracing::debug!(%error, "the record's watch ended, another is opened");
        }
        backoff.pause().await;
    }
}

async fn watch_from(
    cluster: &Cluster,
    from: Revision,
    (changed, backoff): (&impl Fn(), &mut Backoff),
) -> Result<(), WatchError> {
    let key = KeyRange::from_wire(KEY, &[]);
    let opened = timeout(CALL_TIMEOUT, cluster.home().watch_range(key, from)).await;
    let mut changes = opened.unwrap_or_else(|_| Err(silent().into()))?;
    while let Some(progress) = changes.next().await {
        backoff.reset();
        if !progress?.changes.is_empty() {
            changed();
        }
    }
    Ok(())
}

pub(super) async fn with_timeout<T>(
    call: impl Future<Output = Result<T, CallError>>,
) -> Result<T, CallError> {
    timeout(CALL_TIMEOUT, call)
        .await
        .unwrap_or_else(|_| Err(silent()))
}

fn silent() -> CallError {
    CallError::deadline_exceeded(meridian_home::Outcome::Unknown)
}

#[cfg(test)]
mod tests;
