//! etcd as a source of the past, its keys as a space, and guarded writes.

use std::{collections::BTreeSet, ops::Range, time::Duration};

use futures_util::{StreamExt, TryStreamExt, stream};
use meridian_home::{
    CallError, EtcdError, WatchError,
    cluster::{Cluster, Guard, WriteOp, is_compacted},
};
use meridian_keyspace::{
    Change, KeyRange, LeaseId, Record, Revision, SharedKeyspace, txn::TXN_OPS_MAX,
};
use meridian_macros::async_trait;
use tokio::time::timeout;

use crate::{
    budget::Budget,
    past::{Past, PastError, Reach, Stamp, Visitor},
    space::{Edit, Error, Item, LockState, Ownership, Selection, Space, Written, runs},
    versions::{Former, Versions},
};

/// The prefix of Meridian's own keys.
pub const RESERVED: &[u8] = b"meridian/";

const TXN_BYTES: usize = 512 << 10;
const CALLS_IN_FLIGHT: usize = 8;

/// The longest wait for the next events. etcd can need seconds to read a long history.
const WATCH_TIMEOUT: Duration = Duration::from_secs(30);

/// Why an edit is skipped whose key is no longer at the expected version.
pub const CHANGED_MEANWHILE: &str = "changed meanwhile";

/// The revisions that the home has not compacted.
pub struct EtcdPast {
    /// The home, with the operator's login.
    pub cluster: Cluster,
    /// Any key that this login may read.
    pub key: Vec<u8>,
    /// The home's revision.
    pub now: Revision,
}

#[async_trait]
impl Past for EtcdPast {
    fn name(&self) -> &'static str {
        "etcd"
    }

    async fn reach(&self) -> Result<Vec<Reach>, PastError> {
        let compacted = self
            .cluster
            .compacted_revision_by(&self.key)
            .await
            .map_err(|error| {
                if error.is_auth_required() {
                    unavailable(format!(
                        "{error}. Act as an etcd user who may read these keys"
                    ))
                } else {
                    unavailable(error)
                }
            })?;
        Ok(vec![Reach {
            first: compacted.max(Revision::new(1)),
            last: self.now,
        }])
    }

    async fn changes(
        &self,
        range: &KeyRange,
        after: Revision,
        until: Revision,
        _: &Budget,
        visit: Visitor<'_, (Change, Stamp)>,
    ) -> Result<(), PastError> {
        let failed = |error| match error {
            WatchError::Compacted { .. } => PastError::OutOfReach(after),
            WatchError::Call(error) => unavailable(error),
        };
        let watch = self.cluster.home().watch_range(range.clone(), after.next());
        let mut watch = watch.await.map_err(failed)?;
        let mut reached = after;
        while reached < until {
            let progress = timeout(WATCH_TIMEOUT, watch.next()).await.ok().flatten();
            let progress = progress
                .ok_or_else(|| unavailable("etcd stopped sending its history"))?
                .map_err(failed)?;
            for change in progress
                .changes
                .into_iter()
                .filter(|change| change.revision <= until)
            {
                visit((change, Stamp::default()))?;
            }
            reached = reached.max(progress.complete_to);
        }
        Ok(())
    }

    async fn keys_at(
        &self,
        range: &KeyRange,
        revision: Revision,
        visit: Visitor<'_, Record>,
    ) -> Result<(), PastError> {
        let failed = |error| {
            if is_compacted(&error) {
                PastError::OutOfReach(revision)
            } else {
                unavailable(error)
            }
        };
        let mut scan = self.cluster.scan(range, revision);
        while let Some(page) = scan.next_page().await.map_err(failed)? {
            page.into_iter().try_for_each(&mut *visit)?;
        }
        Ok(())
    }

    async fn revision_at(&self, _time_ms: u64) -> Result<Option<Revision>, PastError> {
        Ok(None)
    }
}

fn unavailable(error: impl ToString) -> PastError {
    PastError::Unavailable(error.to_string())
}

/// etcd's keys under their own names.
pub struct EtcdKeys {
    /// Whether Meridian's own keys are visible.
    pub shows_reserved: bool,
    /// Returns the strictest claim of any protocol.
    pub claim: Box<FindClaim>,
}

/// What a protocol says about an etcd key in which it keeps data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Claim {
    /// An operator may write it, even if it is reserved.
    Writable,
    /// Like `Writable`, but it holds an access rule, which an undo leaves alone.
    Access,
    /// Nobody may write it as an etcd key, for this reason.
    Protected(&'static str),
}

type FindClaim = dyn Fn(&[u8]) -> Option<Claim> + Send + Sync;

#[async_trait]
impl Space for EtcdKeys {
    fn ranges(&self, selection: &Selection) -> Vec<KeyRange> {
        vec![selection.range(&[])]
    }

    fn shown_ranges(&self, selection: &Selection) -> Vec<KeyRange> {
        let (range, reserved) = (selection.range(&[]), KeyRange::prefix(RESERVED));
        if self.shows_reserved || !selection.is_prefix || !RESERVED.starts_with(&selection.name) {
            return vec![range];
        }
        let (start, end) = range.to_wire();
        vec![
            KeyRange::from_wire(start, RESERVED),
            KeyRange::from_wire(reserved.to_wire().1, end),
        ]
    }

    fn item(&self, record: &Record) -> Option<(Vec<u8>, Item)> {
        if self.shows_reserved || !record.key().starts_with(RESERVED) {
            Some((record.key().to_vec(), Item::of(record)))
        } else {
            None
        }
    }

    /// etcd's locks and elections create the key `NAME/LEASE`. The oldest one wins.
    fn ownership(&self, name: &[u8], item: &Item, _: &SharedKeyspace) -> Option<Ownership> {
        let lease = Some(item.lease).filter(|lease| !lease.is_none())?;
        let lock = name.strip_suffix(format!("/{lease}").as_bytes());
        Some(Ownership {
            owner: item.label.clone(),
            lease,
            lock: lock.map(|lock| ([lock, b"/"].concat(), LockState::Queued(item.created.get()))),
            since: item.created,
        })
    }

    fn keep_access(&self, edit: &mut Edit) -> bool {
        let is_rule = (self.claim)(&edit.name) == Some(Claim::Access);
        if is_rule {
            edit.after.clone_from(&edit.before);
        }
        is_rule
    }

    fn refusal(&self, Edit { name, .. }: &Edit) -> Option<&'static str> {
        match (self.claim)(name) {
            Some(Claim::Writable | Claim::Access) => None,
            Some(Claim::Protected(reason)) => Some(reason),
            None => name
                .starts_with(RESERVED)
                .then_some("only Meridian may write this key"),
        }
    }

    async fn write(&self, cluster: &Cluster, edits: &[Edit]) -> Result<Written, Error> {
        let leases = edits
            .iter()
            .filter_map(|edit| Some(edit.after.as_ref()?.lease));
        let leases: BTreeSet<_> = leases.filter(|lease| !lease.is_none()).collect();
        let look_up = |lease| async move {
            Ok::<_, CallError>(
                cluster
                    .lease_time_to_live(lease, false)
                    .await?
                    .map(|_| lease),
            )
        };
        let live: BTreeSet<_> = stream::iter(leases)
            .map(look_up)
            .buffered(CALLS_IN_FLIGHT)
            .try_collect()
            .await?;
        let target = |edit: &Edit| {
            let lease = |item: &Item| {
                if live.contains(&Some(item.lease)) {
                    item.lease
                } else {
                    LeaseId::NONE
                }
            };
            (
                edit.name.clone(),
                edit.after
                    .as_ref()
                    .map(|item| (item.value.to_vec(), lease(item))),
            )
        };
        write_guarded(cluster, edits, &target).await
    }
}

/// The names of a protocol that stores each value unchanged, under this prefix and its name.
pub struct Prefixed(pub &'static [u8]);

#[async_trait]
impl Space for Prefixed {
    fn ranges(&self, selection: &Selection) -> Vec<KeyRange> {
        vec![selection.range(self.0)]
    }

    fn item(&self, record: &Record) -> Option<(Vec<u8>, Item)> {
        let name = record.key().strip_prefix(self.0)?;
        Some((name.to_vec(), Item::of(record)))
    }

    async fn write(&self, cluster: &Cluster, edits: &[Edit]) -> Result<Written, Error> {
        let target = |edit: &Edit| {
            let content = edit
                .after
                .as_ref()
                .map(|item| (item.value.to_vec(), item.lease));
            ([self.0, &edit.name].concat(), content)
        };
        write_guarded(cluster, edits, &target).await
    }
}

/// An edit's etcd key, and its new value and lease unless it is deleted.
type Target = (Vec<u8>, Option<(Vec<u8>, LeaseId)>);

/// The parts of a transaction that make one edit.
struct GuardedWrite {
    guard: Guard,
    operation: WriteOp,
    /// Keeps the former value. The edit is made without it if etcd refuses both together.
    copy: Option<WriteOp>,
}

impl GuardedWrite {
    fn new(edit: &Edit, (key, content): Target, versions: Option<&Versions>) -> Self {
        let copy = versions
            .zip(edit.before.as_ref())
            .and_then(|(versions, before)| {
                let former = Former {
                    value: &before.stored,
                    created: before.created,
                    written: Revision::new(before.version),
                };
                versions.copy(&key, former, content.as_ref().map(|(value, _)| &value[..]))
            });
        let copy = copy.map(|(key, value)| WriteOp::Put {
            key: key.into(),
            value: value.into(),
            lease: LeaseId::NONE,
        });
        let key = bytes::Bytes::from(key);
        let version = edit.before.as_ref().map_or(0, |item| item.version);
        let guard = Guard::ModifiedAt {
            key: key.clone(),
            revision: Revision::new(version),
        };
        let operation = match content {
            Some((value, lease)) => WriteOp::Put {
                key,
                value: value.into(),
                lease,
            },
            None => WriteOp::Delete { key },
        };
        Self {
            guard,
            operation,
            copy,
        }
    }
}

/// Writes edits whose versions are `mod_revision`s. Up to 128 small edits are one transaction, unless one of them fails.
pub async fn write_guarded(
    cluster: &Cluster,
    edits: &[Edit],
    target: &(dyn Fn(&Edit) -> Target + Sync),
) -> Result<Written, Error> {
    write_edits(cluster, edits, target, None).await
}

/// Like [`write_guarded`], and keeps a copy of each former value. [`Item::stored`] must have that value.
pub async fn write_with_versions(
    cluster: &Cluster,
    edits: &[Edit],
    target: &(dyn Fn(&Edit) -> Target + Sync),
    versions: &Versions,
) -> Result<Written, Error> {
    write_edits(cluster, edits, target, Some(versions)).await
}

async fn write_edits(
    cluster: &Cluster,
    edits: &[Edit],
    target: &(dyn Fn(&Edit) -> Target + Sync),
    versions: Option<&Versions>,
) -> Result<Written, Error> {
    let writes: Vec<_> = edits
        .iter()
        .map(|edit| GuardedWrite::new(edit, target(edit), versions))
        .collect();
    let mut waiting = runs(edits, TXN_OPS_MAX, TXN_BYTES).into_iter();
    let mut commits = stream::FuturesOrdered::new();
    let mut all = Written::default();
    loop {
        // After a failure, the calls in flight still report their revisions.
        while all.failure.is_none()
            && commits.len() < CALLS_IN_FLIGHT
            && let Some(run) = waiting.next()
        {
            commits.push_back(commit(cluster, &writes, run));
        }
        let Some(written) = commits.next().await else {
            break;
        };
        all.revisions.extend(written.revisions);
        all.skipped.extend(written.skipped);
        all.failure = all.failure.or(written.failure);
    }
    Ok(all)
}

/// Commits a run of writes. Halves it until those that cannot be made stand alone.
async fn commit(cluster: &Cluster, writes: &[GuardedWrite], run: Range<usize>) -> Written {
    let mut pending = vec![run];
    let mut written = Written::default();
    while let Some(run) = pending.pop() {
        let limits = [
            EtcdError::REQUEST_TOO_LARGE,
            EtcdError::TOO_MANY_OPS,
            EtcdError::LEASE_NOT_FOUND,
        ];
        let reason = match transact(cluster, &writes[run.clone()]).await {
            Ok(Some(revision)) => {
                written.revisions.push(revision);
                continue;
            }
            Ok(None) => CHANGED_MEANWHILE.to_owned(),
            Err(error) if limits.into_iter().any(|limit| error.is(limit)) => error.message,
            Err(error) if error.is_too_large() => error.message,
            Err(error) => {
                written.failure = Some(error);
                break;
            }
        };
        match run.start + run.len() / 2 {
            middle if middle == run.start => written.skipped.push((run.start, reason)),
            middle => pending.extend([middle..run.end, run.start..middle]),
        }
    }
    written
}

/// Sends one transaction. Returns its revision, or `None` if a guard has failed.
async fn transact(
    cluster: &Cluster,
    writes: &[GuardedWrite],
) -> Result<Option<Revision>, CallError> {
    let guards: Vec<_> = writes.iter().map(|write| write.guard.clone()).collect();
    let mut operations: Vec<_> = writes.iter().map(|write| write.operation.clone()).collect();
    operations.extend(writes.iter().filter_map(|write| write.copy.clone()));
    let mut result = cluster.transact(&guards, &operations).await;
    if let Err(error) = &result
        && operations.len() > writes.len()
    {
        // The caller halves a run that is too large, which keeps its copies.
        let can_be_halved = error.is_too_large() && writes.len() > 1;
        if (error.lacks_room() && !can_be_halved) || error.is(EtcdError::PERMISSION_DENIED) {
            operations.truncate(writes.len());
            result = cluster.transact(&guards, &operations).await;
        }
    }
    let response = result?;
    Ok(response.succeeded.then_some(response.header.revision))
}
