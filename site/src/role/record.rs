//! Reads, writes and watches the topology record in the site's own cluster.
//!
//! The topology record is a signed key that names the home and the epoch. `role::machine` decides what to write, and the driver
//! calls the functions here. Clients of etcd can overwrite or delete the key, so a record without a valid signature counts as
//! absent.
//!
//! Every write is a compare-and-swap and is sent only once. The write also deletes the *guard*, the key that the mirror updates
//! with each revision that it replays (`parity::guard` in the standby crate). The guard's version therefore restarts at the same
//! revision on the home and on its standbys.

use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use meridian_home::{
    CallError, Outcome, WatchError,
    cluster::{Cluster, ExpectedKey, RangeRead, Step, WriteOp, is_compacted},
};
use meridian_keyspace::{KeyRange, LeaseId, Revision};
use meridian_revlog::topology::{KEY, KeyVersion, Rejection, Topology, Trust, Validity};
use meridian_runtime::Backoff;
use meridian_standby::{Guard, StandbyState, reserved::GUARD};
use tokio::time::timeout;
use tonic::Code;

use crate::role::machine::WriteOutcome;

/// The timeout for one call. It exceeds the 7 s after which etcd gives up on a proposal.
const CALL_TIMEOUT: Duration = Duration::from_secs(8);

/// How many recent revisions to search for an overwritten record. Few revisions follow a hand-over or a lost record,
/// because only clients that bypass the hub can still write.
const SEARCHED_REVISIONS: i64 = 1_000;

/// The site's own cluster as it was at one revision.
#[derive(Clone, Debug, Default)]
pub(crate) struct LocalState {
    /// The record and its mod revision.
    pub(crate) record: Option<(Topology, Revision)>,
    pub(crate) revision: Revision,
    pub(crate) cluster_id: u64,
    pub(crate) guard: Guard,
    /// Whether a mirror or a hub wrote the last revisions, and no client did.
    pub(crate) is_mirrored: bool,
}

impl LocalState {
    /// Returns the revision at which the record's epoch began, or zero without a record.
    pub(crate) fn epoch_start(&self) -> i64 {
        self.record
            .as_ref()
            .map_or(0, |(record, _)| match &record.signature {
                // The base of the first epoch is always 1, even if the installation started from a backup. The record's create
                // revision shows where that epoch really began.
                Some(signature) if record.epoch == meridian_revlog::Epoch::FIRST => {
                    signature.key.create_revision
                }
                Some(_) | None => record.base,
            })
    }

    /// Returns the last mirrored revision, if a client has written later revisions directly to this cluster.
    pub(crate) fn direct_writes_after(&self) -> Option<Revision> {
        let mirrored = self.guard.mod_revision;
        let has_direct_writes =
            mirrored > Revision::ZERO && mirrored < self.revision && !self.is_mirrored;
        has_direct_writes.then_some(mirrored)
    }
}

pub(crate) fn backoff() -> Backoff {
    Backoff::new(Duration::from_millis(50), Duration::from_secs(2))
}

pub(crate) fn etcd_problem(error: CallError) -> String {
    format!("a request to this site's etcd failed: {error}")
}

/// Reads the cluster of the site in `region`. A record that is not authentic counts as absent.
pub(crate) async fn read(
    cluster: &Cluster,
    trust: &Trust,
    region: &str,
) -> Result<LocalState, CallError> {
    let state = with_timeout(StandbyState::read(cluster)).await?;
    check_format(trust, state.topology.as_ref())?;
    let is_mirrored = state.is_mirrored();
    let record = state
        .topology
        .and_then(|stored| Some((trust.read_own_key(&stored, region)?, stored.mod_revision())));
    Ok(LocalState {
        record,
        revision: state.revision,
        cluster_id: state.cluster_id,
        guard: state.guard,
        is_mirrored,
    })
}

/// Fails if a hub of a later release has written the record. It must not count as absent, because the site would then overwrite it.
fn check_format(
    trust: &Trust,
    stored: Option<&meridian_keyspace::Record>,
) -> Result<(), CallError> {
    stored
        .map_or(Ok(()), |stored| trust.check_format(stored))
        .map_err(|error| {
            let text = format!("{} {error}. Upgrade this machine", KEY.escape_ascii());
            CallError::new(Code::FailedPrecondition, text, Outcome::NotSent)
        })
}

/// Whether the cluster has the marker: a reserved etcd lease that a mirror or a bootstrap grants on a standby, and a promotion revokes.
pub(crate) async fn is_standby(cluster: &Cluster) -> Result<bool, CallError> {
    Ok(
        with_timeout(meridian_standby::leases::current_hold(cluster))
            .await?
            .is_some(),
    )
}

/// Searches etcd's history up to `last` for a hand-over in the epoch of `saved`, the record in the state file.
///
/// A hand-over is the record with which a switchover names the next home. A client may have deleted or overwritten it before this
/// site saved it. The target has still received that hand-over, so this site must not lead again.
pub(crate) async fn find_hand_over(
    cluster: &Cluster,
    trust: &Trust,
    saved: &Topology,
    last: Revision,
) -> Option<Topology> {
    let hand_over = |event: &meridian_keyspace::Event| {
        let record = Topology::parse(event.record.fields().value).ok()?;
        let is_hand_over = record.epoch == saved.epoch
            && !record.leads(&saved.home)
            && record.signature.as_ref()?.key == KeyVersion::of(&event.record)
            && trust.check(&record, Validity::WhenSigned).is_ok();
        is_hand_over.then_some(record)
    };
    let search = async {
        let oldest = cluster.compacted_revision().await.ok()?.next();
        // Revision 1 is the empty cluster.
        let from = oldest.max(Revision::new((last.get() - SEARCHED_REVISIONS).max(2)));
        let key = KeyRange::from_wire(KEY, &[]);
        let mut history = cluster.home().watch_range(key, from).await.ok()?;
        let mut searched = from.previous();
        while searched < last {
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

/// Returns the well-formed values that the key has recently had, newest first. They may be forged.
pub(crate) async fn earlier_values(
    cluster: &Cluster,
    mut at: Revision,
) -> Result<Vec<Topology>, CallError> {
    let mut values = Vec::new();
    for _ in 0..SEARCHED_REVISIONS {
        if at == Revision::ZERO {
            break;
        }
        let read = RangeRead {
            at: Some(at),
            ..RangeRead::of(KeyRange::from_wire(KEY, &[]))
        };
        let page = match with_timeout(cluster.range(read)).await {
            Err(error) if is_compacted(&error) => break,
            page => page?,
        };
        if let Some(stored) = page.records.first() {
            values.extend(Topology::parse(stored.fields().value));
            at = stored.mod_revision();
        }
        at = at.previous();
    }
    Ok(values)
}

/// Returns the cluster's revision, read linearizably.
pub(crate) async fn revision(cluster: &Cluster) -> Result<Revision, CallError> {
    Ok(with_timeout(cluster.read_index()).await?.revision)
}

/// Signs `record`. Returns it with the mod revision to use in the compare-and-swap, or `None` if the key has changed since the
/// revision `expect`. A forged value does not count as a change, and is overwritten.
///
/// `takes_over` is set for the first record of an epoch, which is written at the epoch's base revision.
pub(crate) async fn sign(
    cluster: &Cluster,
    trust: &Trust,
    region: &str,
    record: Topology,
    expect: Revision,
    takes_over: bool,
) -> Result<Option<(Topology, Revision)>, CallError> {
    if !trust.signs() {
        return Ok(Some((record, expect)));
    }
    let (_, stored) = with_timeout(cluster.get(KEY)).await?;
    check_format(trust, stored.as_ref())?;
    let (key, expect) = match stored {
        Some(stored)
            if stored.mod_revision() == expect || trust.read_own_key(&stored, region).is_none() =>
        {
            (KeyVersion::of(&stored).next(), stored.mod_revision())
        }
        Some(_) => return Ok(None),
        None if expect != Revision::ZERO => return Ok(None),
        None if takes_over => (KeyVersion::created_at(Revision::new(record.base)), expect),
        // The signature covers the key's create revision, which is not known before the key exists. So create the key with an empty
        // value first.
        None => {
            let created =
                with_timeout(cluster.commit_step(&[&replace_record(Bytes::new(), expect)])).await?;
            if created.committed_step.is_none() {
                return Ok(None);
            }
            let revision = created.header.revision;
            (KeyVersion::created_at(revision).next(), revision)
        }
    };
    let failed = |reason: Rejection| {
        CallError::new(
            Code::FailedPrecondition,
            format!("this hub cannot sign the topology record with its certificate: {reason}"),
            Outcome::NotSent,
        )
    };
    Ok(Some((trust.sign(record, key).map_err(failed)?, expect)))
}

fn replace_record(value: Bytes, expect: Revision) -> Step {
    let key = Bytes::from_static(KEY);
    let guard = Bytes::from_static(GUARD);
    let lease = LeaseId::NONE;
    Step {
        expect: vec![ExpectedKey {
            key: key.clone(),
            mod_revision: expect,
            version: None,
            value: None,
        }],
        ops: vec![
            WriteOp::Put { key, value, lease },
            WriteOp::Delete { key: guard },
        ],
    }
}

/// Replaces the record, if it still has the mod revision `expect`.
///
/// A takeover also passes the mirror's `guard` as it has read it. The write then fails if a late transaction of the mirror was
/// applied first. Otherwise the write makes all later transactions of the mirror fail.
pub(crate) async fn write(
    cluster: &Cluster,
    record: &Topology,
    expect: Revision,
    guard: Option<&Guard>,
) -> (WriteOutcome, Option<CallError>) {
    let mut step = replace_record(record.to_bytes().into(), expect);
    step.expect
        .extend(guard.into_iter().flat_map(Guard::conditions));
    match with_timeout(cluster.commit_step(&[&step])).await {
        Ok(stepped) if stepped.committed_step.is_some() => {
            (WriteOutcome::Applied(stepped.header.revision), None)
        }
        Ok(_) => (WriteOutcome::Conflict, None),
        Err(error) if is_rejection(cluster, &error, expect).await => {
            (WriteOutcome::Rejected, Some(error))
        }
        Err(error) => (WriteOutcome::Unknown, Some(error)),
    }
}

/// Whether a failed write of the record was not applied and never will be.
async fn is_rejection(cluster: &Cluster, error: &CallError, expect: Revision) -> bool {
    if error.outcome == Outcome::NotSent {
        return true;
    }
    error.is_final()
        && with_timeout(cluster.get(KEY))
            .await
            .is_ok_and(|(_, record)| {
                record.map_or(Revision::ZERO, |record| record.mod_revision()) == expect
            })
}

/// Calls `changed` whenever the record may have changed. Never returns.
pub(crate) async fn watch(cluster: &Cluster, changed: impl Fn()) {
    let mut backoff = backoff();
    loop {
        let watch_once = async {
            let from = revision(cluster).await?.next();
            // The record may have changed before the watch starts.
            changed();
            let key = KeyRange::from_wire(KEY, &[]);
            let mut changes = with_timeout(cluster.home().watch_range(key, from)).await?;
            while let Some(progress) = changes.next().await {
                backoff.reset();
                if !progress?.changes.is_empty() {
                    changed();
                }
            }
            Ok::<_, WatchError>(())
        };
        if let Err(error) = watch_once.await {
            tracing::debug!(%error, "topology watch failed");
        }
        backoff.pause().await;
    }
}

/// Limits a call to the site's etcd to [`CALL_TIMEOUT`]. After a timeout, the outcome of the call is unknown.
pub(crate) async fn with_timeout<T, E: From<CallError>>(
    call: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let result = timeout(CALL_TIMEOUT, call).await;
    result.map_err(|_| CallError::deadline_exceeded(Outcome::Unknown))?
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use meridian_embedded::EmbeddedHome;
    use meridian_keyspace::{Commit, Record, record::Fields};

    use meridian_revlog::topology::{Keyring, Phase, Signature};
    use meridian_runtime::TaskGroup;

    use super::*;

    struct Fixture {
        cluster: Cluster,
        tasks: TaskGroup,
    }

    impl Fixture {
        fn new() -> Self {
            let tasks = TaskGroup::root("own");
            let home = EmbeddedHome::start(&tasks);
            Self {
                cluster: Cluster::new(home, None),
                tasks,
            }
        }

        async fn put(&self, key: &'static [u8], value: &'static [u8]) {
            let put = WriteOp::Put {
                key: key.into(),
                value: value.into(),
                lease: LeaseId::NONE,
            };
            self.cluster.transact(&[], &[put]).await.unwrap();
        }

        async fn write(
            &self,
            record: &Topology,
            expect: Revision,
            takes: Option<&Guard>,
        ) -> WriteOutcome {
            let (outcome, error) = write(&self.cluster, record, expect, takes).await;
            assert!(error.is_none(), "{error:?}");
            outcome
        }

        async fn stop(self) {
            self.tasks.stop(CALL_TIMEOUT).await;
        }
    }

    async fn read(local: &Cluster) -> Result<LocalState, CallError> {
        super::read(local, &Trust::insecure(), "us").await
    }

    fn first() -> Topology {
        Topology::first("us", Revision::new(1), 7, BTreeMap::new())
    }

    #[tokio::test]
    async fn write_fails_if_the_record_has_changed() {
        let site = Fixture::new();
        let none = read(&site.cluster).await.unwrap();
        assert!(none.record.is_none());
        let WriteOutcome::Applied(at) = site.write(&first(), Revision::ZERO, None).await else {
            panic!("the first write was not applied");
        };
        let refused = site.write(&first(), Revision::ZERO, None).await;
        assert_eq!(refused, WriteOutcome::Conflict);
        let local = read(&site.cluster).await.unwrap();
        assert_eq!((local.record, local.revision), (Some((first(), at)), at));
        let to = "eu".to_owned();
        let id = "m1".to_owned();
        let fenced = first().with_phase(Phase::Fenced { to, id });
        let after = site.write(&fenced, at, None).await;
        assert_eq!(after, WriteOutcome::Applied(at.next()));
        assert_eq!(site.write(&first(), at, None).await, WriteOutcome::Conflict);
        site.stop().await;
    }

    #[tokio::test]
    async fn takeover_fails_after_a_late_mirror_write() {
        let site = Fixture::new();
        site.write(&first(), Revision::ZERO, None).await;
        site.put(GUARD, b"").await;
        let local = read(&site.cluster).await.unwrap();
        let (record, at) = local.record.clone().unwrap();
        let next = record.successor("eu", local.revision.next(), true);
        // A late transaction of the mirror.
        site.put(GUARD, b"").await;
        let late = site.write(&next, at, Some(&local.guard)).await;
        assert_eq!(late, WriteOutcome::Conflict);
        let local = read(&site.cluster).await.unwrap();
        let taken = site.write(&next, at, Some(&local.guard)).await;
        assert_eq!(taken, WriteOutcome::Applied(local.revision.next()));
        // The guard is gone, so no later transaction of the mirror can match.
        let (_, guard) = site.cluster.get(GUARD).await.unwrap();
        assert_eq!(guard, None);
        let now = read(&site.cluster).await.unwrap().guard;
        assert_eq!(now.topology, local.revision.next());
        site.stop().await;
    }

    #[tokio::test]
    async fn late_mirror_write_fails_after_a_takeover() {
        let site = Fixture::new();
        site.write(&first(), Revision::ZERO, None).await;
        let local = read(&site.cluster).await.unwrap();
        let (record, at) = local.record.clone().unwrap();
        let base = local.revision.next();
        // The failed home rolled back a move and then accepted a write. The mirror's transaction for the rollback was lost, and its
        // transaction for the write is still in flight.
        let rollback = commit(base, (KEY, &record.with_phase(Phase::Open).to_bytes()));
        let late = Step {
            expect: local.guard.after(&rollback).conditions(),
            ops: vec![WriteOp::Delete { key: "late".into() }],
        };
        let next = record.successor("eu", base, true);
        let taken = site.write(&next, at, Some(&local.guard)).await;
        assert_eq!(taken, WriteOutcome::Applied(base));
        let stepped = site.cluster.commit_step(&[&late]).await.unwrap();
        assert_eq!(stepped.committed_step, None);
        site.stop().await;
    }

    fn commit(revision: Revision, (key, value): (&[u8], &[u8])) -> Commit {
        let put = Record::new(Fields {
            key,
            value,
            create_revision: revision,
            mod_revision: revision,
            version: 1,
            lease: LeaseId::NONE,
        });
        Commit {
            revision,
            records: vec![put],
        }
    }

    #[tokio::test]
    async fn a_malformed_record_counts_as_absent() {
        let site = Fixture::new();
        site.put(KEY, b"{}").await;
        assert_eq!(read(&site.cluster).await.unwrap().record, None);
        site.stop().await;
    }

    #[tokio::test]
    async fn watch_reports_changes_of_the_record() {
        let site = Fixture::new();
        let (count, mut changes) = tokio::sync::watch::channel(0u32);
        let watching = watch(&site.cluster, || count.send_modify(|count| *count += 1));
        let writing = async {
            changes.wait_for(|count| *count == 1).await.unwrap();
            site.put(b"other", b"1").await;
            site.write(&first(), Revision::ZERO, None).await;
            changes.wait_for(|count| *count == 2).await.unwrap();
        };
        let both = async {
            tokio::select! {
                () = watching => panic!("the watch ended"),
                () = writing => {}
            }
        };
        timeout(CALL_TIMEOUT, both).await.unwrap();
        site.stop().await;
    }

    /// A hub whose signature is the message itself.
    struct Transparent;

    impl Keyring for Transparent {
        fn sign(&self, message: &[u8], key: KeyVersion) -> Result<Signature, String> {
            let value = format!("{message:?}");
            Ok(Signature {
                key,
                time: 0,
                certificates: Vec::new(),
                scheme: 0,
                value,
            })
        }

        fn verify(
            &self,
            message: &[u8],
            signature: &Signature,
            _: Validity,
        ) -> Result<String, String> {
            let is_genuine = self.sign(message, signature.key)? == *signature;
            is_genuine
                .then(|| "us".to_owned())
                .ok_or("forged".to_owned())
        }

        fn is_own(&self, _: &Signature) -> bool {
            true
        }

        fn now_ms(&self) -> i64 {
            0
        }
    }

    #[tokio::test]
    async fn newer_record_is_refused_only_if_a_hub_has_signed_that_write() {
        let site = Fixture::new();
        let trust = Trust::new(std::sync::Arc::new(Transparent));
        let key = KeyVersion::created_at(Revision::new(2));
        let newer = trust.sign(Topology { v: 3, ..first() }, key).unwrap();
        site.write(&newer, Revision::ZERO, None).await;
        let errors = [
            super::read(&site.cluster, &trust, "us").await.err(),
            sign(&site.cluster, &trust, "us", first(), Revision::ZERO, false)
                .await
                .err(),
        ];
        for error in errors {
            assert!(error.unwrap().to_string().contains("topology has format 3"));
        }
        // Clients write a copy of that record, and then a record with a signature of other contents.
        let mut forged = trust.sign(first(), key.next().next()).unwrap();
        forged.v = 3;
        for (record, expect) in [(newer, 2), (forged, 3)] {
            let written = site.write(&record, Revision::new(expect), None).await;
            assert_eq!(written, WriteOutcome::Applied(Revision::new(expect + 1)));
            let local = super::read(&site.cluster, &trust, "us").await.unwrap();
            assert!(local.record.is_none());
        }
        site.stop().await;
    }
}
