//! Limits the keys, bytes and writes per second of a key prefix or a user.
//!
//! etcd has no such limits, and writes arrive through many gateways. Each node enforces the quotas by itself:
//!
//! 1. It counts the stored keys and bytes in its own replica, which has the writes of all gateways and protocols.
//! 2. Before it forwards a write, it estimates how much the write can add. It refuses the write if the stored size,
//!    the reservations and this growth together exceed a limit.
//! 3. It reserves the growth of an admitted write until the replica shows that write. Otherwise a burst of writes
//!    could pass before the first of them is counted.
//!
//! Nodes do not coordinate, so writes through several gateways at the same moment can exceed a limit slightly. A
//! write that adds nothing is never refused for lack of space, so that a tenant can always clean up.
//!
//! A *znode* is an entry of a tree-shaped protocol whose frontend first appends writes to a [`Journal`], and stores
//! them as keys only later, in a checkpoint.

use std::{
    collections::{BTreeMap, HashMap, HashSet, VecDeque},
    ops::{Add, Sub},
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use meridian_home::{
    Call, CallClass, CallError, EtcdError, Method, Outcome,
    operations::{self, Operation, OperationKind},
};
use meridian_keyspace::{
    KeyRange, KeySpan, RangeQuery, Record, Revision, SharedKeyspace, shared::Step,
};
use meridian_runtime::tick;
use metrics::{counter, gauge};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{sync::Notify, time::Instant};
use tonic::Code;

use crate::{
    auth::{Access, Authorizer, Identity},
    metrics::{QUOTA_LIMIT, QUOTA_REJECTIONS, QUOTA_USED},
    replica::Replica,
};

const REFRESH_INTERVAL: Duration = Duration::from_millis(200);
const SECOND: Duration = Duration::from_secs(1);

/// How long a write with an unknown outcome stays reserved. After that, the replica shows it if it took effect.
const UNKNOWN_OUTCOME_DELAY: Duration = Duration::from_secs(2);

/// The length of a lease id in the key of a lock or an election.
const LEASE_ID_BYTES: usize = 16;

/// The settings of one quota.
#[derive(Clone, Debug, Default)]
pub struct QuotaConfig {
    /// The quota's name in errors and metrics.
    pub name: String,
    /// The etcd user that the quota applies to. The ranges are then the keys that this user may write.
    pub user: Option<Arc<str>>,
    /// The key ranges that the quota covers. They must not overlap.
    pub ranges: Vec<(KeyRange, Content)>,
    /// The limits.
    pub limits: Amounts<Option<u64>>,
}

/// What the keys of a range stand for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    /// Each key is a client's key, and each revision counts as a write.
    Keys,
    /// Each key is a znode. The frontend reports the writes, because one revision stores many of them at once.
    Nodes,
    /// Each key holds the data of a znode that is counted elsewhere, so only its bytes count.
    NodeData,
}

/// A number for each thing that a quota limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Amounts<T> {
    /// Keys, and the entries of other protocols.
    pub keys: T,
    /// The bytes of the current keys and values, without history.
    pub bytes: T,
    /// Requests that change the keys.
    pub writes_per_second: T,
}

/// The state of one quota.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaStatus {
    /// The quota's name.
    pub name: String,
    /// The usage through all gateways.
    pub used: Amounts<u64>,
    /// The limits.
    pub limits: Amounts<Option<u64>>,
}

/// Why a write is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QuotaError {
    /// The write would exceed the keys or bytes.
    #[error(
        "meridian: the quota {name:?} allows at most {limit} {unit}. Delete keys, or raise quotas.{name}.{unit}"
    )]
    #[expect(missing_docs, reason = "the message describes the fields")]
    Full {
        name: String,
        unit: &'static str,
        limit: u64,
    },
    /// The writes of this second are used up.
    #[error("{}", EtcdError::TOO_MANY_REQUESTS.message())]
    TooFast,
    /// The node cannot tell which user a call belongs to.
    #[error(
        "meridian: a quota names a user, but this node may not read the home's users. Set home.user to a user with the role root"
    )]
    NoUsers,
    /// The usage is not known yet.
    #[error(
        "meridian: a quota applies to this write, and this node's replica is still loading; retry"
    )]
    Loading,
}

impl From<QuotaError> for CallError {
    fn from(error: QuotaError) -> Self {
        let code = match error {
            QuotaError::Full { .. } | QuotaError::TooFast => Code::ResourceExhausted,
            QuotaError::NoUsers => Code::FailedPrecondition,
            QuotaError::Loading => Code::Unavailable,
        };
        Self::new(code, error.to_string(), Outcome::NotSent)
    }
}

/// Stored keys and bytes, or a change of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    /// The number of keys.
    pub keys: i64,
    /// The bytes of the keys and their values.
    pub bytes: i64,
}

impl Size {
    /// The size of a key with a value of this length. Zero without a value.
    pub fn of(key: &[u8], value: Option<usize>) -> Self {
        value.map_or_else(Self::default, |value| Self {
            keys: 1,
            bytes: (key.len() + value) as i64,
        })
    }

    /// The size of a record. Zero for a deletion.
    pub fn of_record(record: Option<&Record>) -> Self {
        let live = record.filter(|record| !record.is_tombstone());
        live.map_or_else(Self::default, |record| {
            Self::of(record.key(), Some(record.fields().value.len()))
        })
    }

    /// The larger number of keys, and the larger number of bytes.
    #[must_use]
    pub fn max(self, other: Self) -> Self {
        Self {
            keys: self.keys.max(other.keys),
            bytes: self.bytes.max(other.bytes),
        }
    }

    fn counted_as(self, content: Content) -> Self {
        Self {
            keys: if content == Content::NodeData {
                0
            } else {
                self.keys
            },
            ..self
        }
    }
}

impl Add for Size {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            keys: self.keys + other.keys,
            bytes: self.bytes + other.bytes,
        }
    }
}

impl Sub for Size {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self {
            keys: self.keys - other.keys,
            bytes: self.bytes - other.bytes,
        }
    }
}

/// What the quotas need to know about one request.
#[derive(Debug, Default)]
pub struct Write {
    /// The users that may have sent the request.
    pub users: Vec<Arc<str>>,
    /// The key ranges that the request may change, and by how much each range can grow.
    pub changes: Vec<(KeyRange, Size)>,
    /// The size that each key has after the request.
    ///
    /// The growth in `changes` is only an estimate, because other writes to the key can take effect first. With this
    /// size, a quota computes the growth against the state that it has counted. For a znode it reserves the whole
    /// size, because the log does not show when a znode changes.
    pub sizes: BTreeMap<Vec<u8>, Size>,
}

impl Write {
    fn size(&self, range: &KeyRange) -> Option<Size> {
        if !is_single(range) {
            return None;
        }
        self.sizes.get(range.span().start).copied()
    }
}

/// A frontend's store of acknowledged writes to znodes, which the replica shows as keys only after the next checkpoint.
pub trait Journal: Send + Sync {
    /// Admits `write` by calling [`Quotas::admit_with`] with the growth of the writes that are only in the journal.
    fn admit(&self, quotas: &Arc<Quotas>, write: &Write) -> Result<Reservation, QuotaError>;
}

/// The quotas of one node.
pub struct Quotas {
    /// The quotas, ordered by id.
    all: Mutex<Vec<Quota>>,
    last_id: AtomicU64,
    has_any: AtomicBool,
    has_users: AtomicBool,
    configured: Notify,
    journal: OnceLock<Weak<dyn Journal>>,
    replica: Arc<Replica>,
    auth: Arc<Authorizer>,
}

struct Quota {
    /// An id that is never reused, so that a reservation can safely outlive its quota.
    id: u64,
    config: QuotaConfig,
    /// The ranges before permissions or [`Quotas::extend_prefixes`] have changed them.
    configured_ranges: Vec<(KeyRange, Content)>,
    /// The state that `stored` describes: the replica, how often it had been rolled back, and its revision.
    counted: Option<(Weak<SharedKeyspace>, u64, Revision)>,
    stored: Size,
    /// The number of admitted writes to each target, and how much they can still add to `stored`.
    pending: HashMap<Target, (usize, Size)>,
    /// The sum of the growth in `pending`.
    reserved: Size,
    /// The pending writes that have returned. Each reservation ends when the replica has its revision, or at its deadline.
    settling: VecDeque<(Revision, Instant, Target)>,
    last_unnamed: u64,
    second: Second,
    writes_last_second: u64,
}

/// What a pending write changes.
#[derive(Clone, PartialEq, Eq, Hash)]
enum Target {
    /// One key. Pending writes to one key replace each other, so only the largest of them is reserved.
    Key(Vec<u8>),
    /// A key whose name is chosen later, such as a sequential znode or the key of a lock. Each such write has a number.
    Unnamed(u64),
}

/// The writes of the current second.
struct Second {
    began: Instant,
    /// The writes that this node admitted under the quota, plus the excess of the previous second.
    admitted: u64,
    /// The writes to the quota's keys that passed through this node.
    passed: u64,
    /// The writes to the quota's keys in the log. Those beyond `passed` came through other nodes.
    logged: u64,
}

/// Reserves the growth of an admitted write. Dropping it without [`Reservation::settle`] means that the outcome is unknown.
pub struct Reservation {
    quotas: Arc<Quotas>,
    targets: Vec<(u64, Target)>,
    until: Revision,
}

impl Reservation {
    /// Ends the reservation once the replica has `revision`.
    pub fn settle(mut self, revision: Revision) {
        self.until = revision;
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        for (id, target) in self.targets.drain(..) {
            let deadline = Instant::now() + UNKNOWN_OUTCOME_DELAY;
            let mut all = self.quotas.all.lock();
            if let Ok(index) = all.binary_search_by_key(&id, |quota| quota.id) {
                all[index]
                    .settling
                    .push_back((self.until, deadline, target));
            }
        }
    }
}

impl Quotas {
    pub(crate) fn new(
        configs: &[QuotaConfig],
        replica: Arc<Replica>,
        auth: Arc<Authorizer>,
    ) -> Arc<Self> {
        let quotas = Self {
            all: Mutex::default(),
            last_id: AtomicU64::new(0),
            has_any: AtomicBool::new(false),
            has_users: AtomicBool::new(false),
            configured: Notify::new(),
            journal: OnceLock::new(),
            replica,
            auth,
        };
        quotas.configure(configs);
        Arc::new(quotas)
    }

    /// Replaces the quotas. A quota that differs only in its limits keeps its usage.
    pub fn configure(&self, configs: &[QuotaConfig]) {
        let mut all = self.all.lock();
        let mut old = std::mem::take(&mut *all);
        for config in configs {
            let is_same = |quota: &Quota| {
                quota.config.name == config.name
                    && quota.config.user == config.user
                    && quota.configured_ranges == config.ranges
            };
            let mut quota = match old.iter().position(is_same) {
                Some(index) => old.remove(index),
                None => Quota::new(self.last_id.fetch_add(1, SeqCst), config),
            };
            quota.config.limits = config.limits;
            all.push(quota);
        }
        all.sort_by_key(|quota| quota.id);
        self.has_any.store(!all.is_empty(), SeqCst);
        self.has_users
            .store(configs.iter().any(|config| config.user.is_some()), SeqCst);
        self.configured.notify_one();
    }

    /// Makes the calls of all protocols count what is in `journal`. Later calls are ignored.
    pub fn attach(&self, journal: Weak<dyn Journal>) {
        let _ = self.journal.set(journal);
    }

    /// Whether no quota is configured.
    pub fn is_empty(&self) -> bool {
        !self.has_any.load(SeqCst)
    }

    /// Whether any quota counts this key.
    pub fn covers(&self, key: &[u8]) -> bool {
        let is_covering = |quota: &Quota| quota.content(KeySpan::single(key)).is_some();
        !self.is_empty() && self.all.lock().iter().any(is_covering)
    }

    /// Admits a write.
    ///
    /// # Errors
    /// The write would exceed a quota. A write that adds nothing passes even if the quota is full.
    pub fn admit(self: &Arc<Self>, write: &Write) -> Result<Reservation, QuotaError> {
        match self.journal.get().and_then(Weak::upgrade) {
            Some(journal) => journal.admit(self, write),
            None => self.admit_with(write, |_, _| Size::default()),
        }
    }

    /// Admits a write for the [`Journal`]. Given a range of znodes and a revision, `unstored` returns how much the
    /// journal adds to the keys that the range has at that revision.
    pub fn admit_with(
        self: &Arc<Self>,
        write: &Write,
        mut unstored: impl FnMut(KeySpan<'_>, Revision) -> Size,
    ) -> Result<Reservation, QuotaError> {
        let mut all = self.all.lock();
        let mut affected = Vec::new();
        for (index, quota) in all.iter_mut().enumerate() {
            let is_own = quota
                .config
                .user
                .as_ref()
                .map(|user| write.users.contains(user));
            if is_own == Some(true) {
                self.follow_permissions(quota);
            }
            let is_covered = write
                .changes
                .iter()
                .any(|(range, _)| quota.content(range.span()).is_some());
            let applies = is_own.unwrap_or(is_covered);
            if applies {
                self.refresh(quota);
                let counted = quota
                    .counted
                    .as_ref()
                    .map_or(Revision::ZERO, |(.., revision)| *revision);
                let nodes = quota
                    .config
                    .ranges
                    .iter()
                    .filter(|(_, content)| *content != Content::Keys);
                let unstored = nodes.fold(Size::default(), |sum, (range, content)| {
                    sum + unstored(range.span(), counted).counted_as(*content)
                });
                let rejections = |quota: &Quota| counter!(QUOTA_REJECTIONS, "quota" => quota.config.name.clone());
                let changes = write.changes.iter().filter_map(|(range, estimate)| {
                    let content = quota.content(range.span())?;
                    Some(
                        quota
                            .growth(write, range)
                            .unwrap_or(*estimate)
                            .counted_as(content),
                    )
                });
                quota
                    .check(changes.fold(Size::default(), Add::add), unstored)
                    .inspect_err(|_| rejections(quota).increment(1))?;
            }
            if applies || is_covered {
                affected.push((index, applies, is_covered));
            }
        }
        let mut reservation = Reservation {
            quotas: Arc::clone(self),
            targets: Vec::new(),
            until: Revision::new(i64::MAX),
        };
        for (index, applies, is_covered) in affected {
            let quota = &mut all[index];
            quota.second.admitted += u64::from(applies);
            quota.second.passed += u64::from(is_covered);
            if !applies {
                continue;
            }
            for (range, estimate) in &write.changes {
                // A put that adds nothing is reserved too, because it adds its whole size if a delete takes effect first.
                let growth = quota
                    .growth(write, range)
                    .or(write.size(range))
                    .or(Some(*estimate).filter(|size| *size != Size::default()));
                let targets = growth.and_then(|growth| quota.reserve(range, growth));
                reservation
                    .targets
                    .extend(targets.map(|target| (quota.id, target)));
            }
        }
        Ok(reservation)
    }

    /// Makes each quota that covers the prefix `from` + NAME also cover the prefix `to` + NAME.
    pub fn extend_prefixes(&self, from: &[u8], to: &[u8]) {
        for quota in self
            .all
            .lock()
            .iter_mut()
            .filter(|quota| quota.config.user.is_none())
        {
            let mut names = quota
                .config
                .ranges
                .iter()
                .filter_map(|(range, _)| range.span().start.strip_prefix(from));
            let range = names
                .next()
                .map(|name| KeyRange::prefix(&[to, name].concat()));
            if let Some(range) = range.filter(|range| quota.content(range.span()).is_none()) {
                quota.config.ranges.push((range, Content::Keys));
                quota.counted = None;
            }
        }
    }

    /// Counts one write to the znodes with these keys, through whichever gateway it was made.
    pub fn note_node_write(&self, keys: &[impl AsRef<[u8]>]) {
        for quota in self.all.lock().iter_mut() {
            quota.second.logged +=
                u64::from(keys.iter().any(|key| {
                    quota.content(KeySpan::single(key.as_ref())) == Some(Content::Nodes)
                }));
        }
    }

    /// Admits an encoded call. A node's own calls are exempt, so that it can always end sessions and store checkpoints.
    pub(crate) async fn admit_call(
        self: &Arc<Self>,
        call: &Call,
    ) -> Result<Option<Reservation>, CallError> {
        let may_write =
            || CallClass::of(call).is_write() && call.method != Method::AuthAuthenticate;
        if self.is_empty() || call.origin.connection == 0 || !may_write() {
            return Ok(None);
        }
        let mut write = self.describe(operations::list(call)?);
        let is_covered = |quota: &Quota| {
            write
                .changes
                .iter()
                .any(|(range, _)| quota.content(range.span()).is_some())
        };
        let has_users = self.has_users.load(SeqCst);
        if !has_users && !self.all.lock().iter().any(is_covered) {
            return Ok(None);
        }
        // A write that etcd will deny must not use up a tenant's quota, so the caller's permissions are needed.
        let identity = match (self.auth.access_now(&Identity::Unknown), token_of(call)) {
            (Some(Access::Open), _) => None,
            (_, None) => match meridian_home::certificate_user::of(&call.metadata) {
                Some(name) => Some(Identity::User(name.into())),
                None => return Ok(None),
            },
            (Some(Access::HomeOnly), _) if has_users => return Err(QuotaError::NoUsers.into()),
            (Some(Access::HomeOnly) | None, _) if !has_users => None,
            (_, Some(token)) => match self.auth.identify(token).await {
                // This error makes the client log in again, and the new login shows the gateway who the user is.
                Ok(Identity::Unknown) if has_users => {
                    return Err(EtcdError::INVALID_AUTH_TOKEN.into());
                }
                Ok(identity) => Some(identity),
                Err(error) => {
                    return Err(CallError {
                        outcome: Outcome::NotSent,
                        ..error
                    });
                }
            },
        };
        match &identity {
            Some(Identity::User(name)) => write.users.push(name.clone()),
            Some(Identity::OneOfRoots(names)) => write.users.extend_from_slice(names),
            Some(Identity::Unknown) | None => {}
        }
        if let Some(user @ Identity::User(_)) = &identity
            && let Some(Access::Limited(permissions)) = self.auth.access_now(user)
        {
            write.changes.retain(|(changed, growth)| {
                permissions.writable.iter().any(|range| match growth.keys {
                    0 => range.contains(changed.span().start),
                    _ => range.span().overlaps(&changed.span()),
                })
            });
        }
        Ok(Some(self.admit(&write)?))
    }

    /// Returns the state of each quota.
    pub fn status(&self) -> Vec<QuotaStatus> {
        let status = |quota: &Quota| QuotaStatus {
            name: quota.config.name.clone(),
            used: Amounts {
                keys: quota.stored.keys as u64,
                bytes: quota.stored.bytes as u64,
                writes_per_second: quota.writes_last_second,
            },
            limits: quota.config.limits,
        };
        self.all.lock().iter().map(status).collect()
    }

    /// Returns what the puts and deletes among `operations` can change.
    fn describe(&self, operations: Vec<Operation>) -> Write {
        // Both branches of a transaction may put the same key.
        let mut puts = BTreeMap::<_, usize>::new();
        let mut changes = Vec::new();
        let keyspace = self.replica.keyspace();
        for Operation { range, kind } in operations {
            match kind {
                OperationKind::Put { bytes } if !is_single(&range) => {
                    let growth = Size::of(range.span().start, Some(LEASE_ID_BYTES + bytes));
                    changes.push((range, growth));
                }
                OperationKind::Put { bytes } => {
                    let largest = puts.entry(range.span().start.to_vec()).or_default();
                    *largest = bytes.max(*largest);
                }
                OperationKind::Delete => changes.push((range, Size::default())),
                OperationKind::Read { .. } => {}
            }
        }
        // A key must count once, also if the other branch deletes it.
        changes.retain(|(range, _)| !is_single(range) || !puts.contains_key(range.span().start));
        let mut sizes = BTreeMap::new();
        for (key, bytes) in puts {
            sizes.insert(key.clone(), Size::of(&key, Some(bytes)));
            let old = keyspace
                .as_ref()
                .map(|keyspace| keyspace.read(|keyspace| Size::of_record(keyspace.get(&key))));
            let growth = Size::of(&key, Some(bytes)) - old.unwrap_or_default();
            changes.push((
                KeyRange::single(&key),
                Size {
                    bytes: growth.bytes.max(0),
                    ..growth
                },
            ));
        }
        Write {
            users: Vec::new(),
            changes,
            sizes,
        }
    }

    /// Keeps the usage and its metrics current. Never returns.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut limited = HashSet::new();
        loop {
            for index in 0.. {
                let mut all = self.all.lock();
                let Some(quota) = all.get_mut(index) else {
                    break;
                };
                self.follow_permissions(quota);
                self.refresh(quota);
            }
            let limited_before = std::mem::take(&mut limited);
            for QuotaStatus { name, used, limits } in self.status() {
                counter!(QUOTA_REJECTIONS, "quota" => name.clone()).increment(0);
                for (resource, used, limit) in [
                    ("keys", used.keys, limits.keys),
                    ("bytes", used.bytes, limits.bytes),
                    (
                        "writes_per_second",
                        used.writes_per_second,
                        limits.writes_per_second,
                    ),
                ] {
                    let labels = [("quota", name.clone()), ("resource", resource.to_owned())];
                    gauge!(QUOTA_USED, &labels).set(used as f64);
                    if let Some(limit) = limit {
                        gauge!(QUOTA_LIMIT, &labels).set(limit as f64);
                        limited.insert(labels);
                    }
                }
            }
            // A series cannot be removed, and its last value would keep an alert firing.
            for labels in limited_before.difference(&limited) {
                gauge!(QUOTA_LIMIT, labels).set(f64::INFINITY);
            }
            if self.is_empty() {
                self.configured.notified().await
            } else {
                tick(REFRESH_INTERVAL).await
            }
        }
    }

    /// Sets the ranges of a user's quota to the keys that the user may currently write.
    fn follow_permissions(&self, quota: &mut Quota) {
        if let Some(user) = quota.config.user.clone()
            && let Some(Access::Limited(permissions)) = self.auth.access_now(&Identity::User(user))
            && !permissions
                .writable
                .iter()
                .eq(quota.config.ranges.iter().map(|(range, _)| range))
        {
            quota.config.ranges = permissions
                .writable
                .iter()
                .map(|range| (range.clone(), Content::Keys))
                .collect();
            quota.counted = None;
        }
    }

    /// Updates a quota's usage with the revisions since the last call. If the replica's history no longer has those
    /// revisions, all keys are counted again.
    fn refresh(&self, quota: &mut Quota) {
        let now = Instant::now();
        quota.roll_second(now);
        let rollbacks = self.replica.rollbacks.load(SeqCst);
        let Some(keyspace) = self.replica.keyspace() else {
            return;
        };
        if !self.replica.is_usable() {
            return;
        }
        let counted = quota
            .counted
            .as_ref()
            .filter(|(of, at, _)| of.as_ptr() == Arc::as_ptr(&keyspace) && *at == rollbacks);
        let changes = counted.and_then(|&(.., revision)| {
            // The growth of a change depends on the previous values, which a compaction at that revision removes.
            let is_complete = |keyspace: &meridian_keyspace::Keyspace| {
                revision >= keyspace.floor() && revision.next() >= keyspace.first_change()
            };
            keyspace.read(|keyspace| {
                if !is_complete(keyspace) {
                    return None;
                }
                let changes: Vec<_> = keyspace.changes(revision.next()).cloned().collect();
                Some((keyspace.revision(), changes))
            })
        });
        let revision = match changes {
            Some((revision, changes)) => {
                changes
                    .iter()
                    .for_each(|change| quota.apply(&change.events));
                revision
            }
            None => quota.count(&keyspace),
        };
        quota.counted = Some((Arc::downgrade(&keyspace), rollbacks, revision));
        for (until, deadline, target) in std::mem::take(&mut quota.settling) {
            if until <= revision || deadline <= now {
                quota.edit_pending(target, |(writes, _)| *writes -= 1)
            } else {
                quota.settling.push_back((until, deadline, target))
            }
        }
    }
}

impl Quota {
    fn new(id: u64, config: &QuotaConfig) -> Self {
        Self {
            id,
            config: config.clone(),
            configured_ranges: config.ranges.clone(),
            counted: None,
            stored: Size::default(),
            pending: HashMap::new(),
            reserved: Size::default(),
            settling: VecDeque::new(),
            last_unnamed: 0,
            second: Second {
                began: Instant::now(),
                admitted: 0,
                passed: 0,
                logged: 0,
            },
            writes_last_second: 0,
        }
    }

    fn content(&self, span: KeySpan<'_>) -> Option<Content> {
        let found = self
            .config
            .ranges
            .iter()
            .find(|(range, _)| range.span().overlaps(&span));
        found.map(|(_, content)| *content)
    }

    /// Returns what a put of the key in `range` adds to `stored`, if `write` has its size.
    fn growth(&self, write: &Write, range: &KeyRange) -> Option<Size> {
        if self.content(range.span()) != Some(Content::Keys) {
            return None;
        }
        let new = write.size(range)?;
        let (keyspace, _, revision) = self.counted.as_ref()?;
        let query = RangeQuery {
            revision: Some(*revision),
            ..RangeQuery::of(range.span())
        };
        let mut old = Size::default();
        let read = keyspace.upgrade()?.read(|keyspace| {
            keyspace.range(&query, &mut |record| old = Size::of_record(Some(record)))
        });
        read.ok().map(|_| (new - old).max(Size::default()))
    }

    /// Adds a pending write, if this quota covers it.
    fn reserve(&mut self, range: &KeyRange, growth: Size) -> Option<Target> {
        let span = range.span();
        let content = self.content(span)?;
        let growth = growth.counted_as(content);
        self.last_unnamed += 1;
        let target = if is_single(range) {
            Target::Key(span.start.to_vec())
        } else {
            Target::Unnamed(self.last_unnamed)
        };
        self.edit_pending(target.clone(), |(writes, most)| {
            (*writes, *most) = (*writes + 1, most.max(growth))
        });
        Some(target)
    }

    fn edit_pending(&mut self, target: Target, edit: impl FnOnce(&mut (usize, Size))) {
        let mut entry = self.pending.remove(&target).unwrap_or_default();
        self.reserved = self.reserved - entry.1.max(Size::default());
        edit(&mut entry);
        if entry.0 > 0 {
            self.reserved = self.reserved + entry.1.max(Size::default());
            self.pending.insert(target, entry);
        }
    }

    fn check(&self, growth: Size, unstored: Size) -> Result<(), QuotaError> {
        let limits = self.config.limits;
        let total = self.stored + self.reserved + unstored + growth;
        for (unit, limit, growth, total) in [
            ("keys", limits.keys, growth.keys, total.keys),
            ("bytes", limits.bytes, growth.bytes, total.bytes),
        ] {
            if growth <= 0 {
                continue;
            }
            match limit {
                Some(_) if self.counted.is_none() => return Err(QuotaError::Loading),
                Some(limit) if total.max(0) as u64 > limit => {
                    return Err(QuotaError::Full {
                        name: self.config.name.clone(),
                        unit,
                        limit,
                    });
                }
                Some(_) | None => {}
            }
        }
        match limits.writes_per_second {
            Some(limit) if self.writes() >= limit => Err(QuotaError::TooFast),
            Some(_) | None => Ok(()),
        }
    }

    fn writes(&self) -> u64 {
        self.second.admitted + self.second.logged.saturating_sub(self.second.passed)
    }

    fn roll_second(&mut self, now: Instant) {
        if now - self.second.began >= SECOND {
            // Several nodes can each admit the writes that are left in a second. The excess counts against the following seconds.
            let excess = self.config.limits.writes_per_second.map_or(0, |limit| {
                self.writes().saturating_sub(limit).min(10 * limit)
            });
            self.writes_last_second = self.writes() - excess;
            self.second = Second {
                began: now,
                admitted: excess,
                passed: 0,
                logged: 0,
            };
        }
    }

    fn apply(&mut self, events: &[meridian_keyspace::Event]) {
        let mut is_write = false;
        for event in events {
            if let Some(content) = self.content(KeySpan::single(event.record.key())) {
                let growth =
                    Size::of_record(Some(&event.record)) - Size::of_record(event.previous.as_ref());
                self.stored = self.stored + growth.counted_as(content);
                if content == Content::Keys {
                    // The event of a write can arrive before its response.
                    let target = Target::Key(event.record.key().to_vec());
                    self.edit_pending(target, |(_, rest)| *rest = *rest - growth);
                    // Expiring leases delete keys without any request.
                    is_write |= !event.record.is_tombstone();
                }
            }
        }
        self.second.logged += u64::from(is_write);
    }

    /// Counts all keys of the quota, and returns the revision that was counted.
    fn count(&mut self, keyspace: &Arc<SharedKeyspace>) -> Revision {
        // The loop repeats if the revision is compacted before all scans have started.
        loop {
            let revision = keyspace.revision();
            let scans = self.config.ranges.iter().map(|(range, content)| {
                let query = RangeQuery {
                    revision: Some(revision),
                    ..RangeQuery::of(range.span())
                };
                Some((keyspace.scan(query).ok()?, *content))
            });
            let Some(scans) = scans.collect::<Option<Vec<_>>>() else {
                continue;
            };
            let mut stored = Size::default();
            for (mut scan, content) in scans {
                while scan.step(&mut |record| {
                    stored = stored + Size::of_record(Some(record)).counted_as(content)
                }) == Step::More
                {}
            }
            self.stored = stored;
            return revision;
        }
    }
}

fn is_single(range: &KeyRange) -> bool {
    range.to_wire().1.is_empty()
}

/// Returns the token that etcd will use for a call.
pub(crate) fn token_of(call: &Call) -> Option<&[u8]> {
    if call.method == Method::AuthAuthenticate {
        return None;
    }
    let token = call
        .metadata
        .get("token")
        .or_else(|| call.metadata.get("authorization"))?;
    Some(token.as_bytes())
}
