//! Lets the writes of clients that wait together share one etcd transaction (decision 0061).
//!
//! A lone write is sent at once. Others join the open *group*, which is sent when it is full, or when [`Waves`] says so.
//! Each member keeps its own guards and gets its own result.
//! etcd checks all guards before the first write, so a write that has a key in common with the group is sent by itself.

use std::{collections::HashSet, sync::Arc, time::Duration};

use meridian_engine::waves::Waves;
use meridian_history::Manifest;
use meridian_home::{
    CallError, EtcdError, Outcome,
    cluster::{AppliedTxn, Cluster, Guard, GuardedWrite, WriteOp},
};
use meridian_keyspace::{LeaseId, txn::TXN_OPS_MAX};
use meridian_runtime::{
    TaskGroup,
    audit::{AUTHOR, Author},
    limits::Origin,
};
use metrics::counter;
use parking_lot::Mutex;
use tokio::{
    sync::oneshot,
    time::{Instant, sleep_until},
};

use crate::{keys, metrics::SHARED_WRITES};

/// With the manifest and a mirror's guard, that is as many as a standby stores by its fast path.
const OPS_MAX: usize = 62;
const GUARDS_PER_WRITE_MAX: usize = TXN_OPS_MAX - OPS_MAX - 1;

/// With its manifest, a group remains one of the home's light calls.
const BYTES_MAX: usize = 40 << 10;

/// How long all writes are sent by themselves after the home has denied a group. The manifest may be the reason.
const DENIAL_PAUSE: Duration = Duration::from_secs(60);

/// Groups have a share of the home to themselves, so that no member waits behind another member's other calls.
const ORIGIN: Origin = Origin {
    node: 0,
    user: u32::MAX,
    address: 0,
    connection: u32::MAX,
};

/// A write that may join a group.
pub(super) struct Member {
    write: Arc<GuardedWrite>,
    author: Arc<Author>,
    /// See [`Draft::is_ranked`](crate::draft::Draft::is_ranked).
    is_ranked: bool,
    /// The [hashes](Manifest::hash) of the keys.
    guarded: Vec<u32>,
    written: Vec<u32>,
    bytes: usize,
}

impl Member {
    /// Returns `None` for a write that is too large to share a transaction, or that has a range of keys.
    /// So it does for one that puts nothing: a full etcd still accepts that write, but would refuse the manifest.
    pub(super) fn new(write: &Arc<GuardedWrite>, is_ranked: bool) -> Option<Self> {
        write
            .ops
            .iter()
            .find(|op| matches!(op, WriteOp::Put { .. }))?;
        let mut bytes = write.ops.iter().map(WriteOp::bytes).sum();
        let guarded = |guard: &Guard| {
            let (key, compared) = match guard {
                Guard::ModifiedAt { key, .. } | Guard::ModifiedSince { key, .. } => (key, 0),
                Guard::Value { key, is } => (key, is.bytes()),
                Guard::NotModifiedAfter { .. } => return None,
            };
            bytes += key.len() + compared;
            Some(Manifest::hash(key))
        };
        let written = |op: &WriteOp| {
            (!matches!(op, WriteOp::DeleteRange { .. })).then(|| Manifest::hash(op.key()))
        };
        let guarded: Vec<_> = write.guards.iter().map(guarded).collect::<Option<_>>()?;
        let written: Vec<_> = write.ops.iter().map(written).collect::<Option<_>>()?;
        let is_small = 2 * bytes <= BYTES_MAX
            && 2 * written.len() <= OPS_MAX
            && guarded.len() <= GUARDS_PER_WRITE_MAX;
        let author = AUTHOR.try_with(Clone::clone).ok().flatten();
        is_small.then(|| Self {
            write: Arc::clone(write),
            author: author.unwrap_or_default(),
            is_ranked,
            guarded,
            written,
            bytes,
        })
    }
}

/// Gets a member's result, or `None` if nothing was written and it has to send its write by itself.
type Reply = oneshot::Sender<Option<Result<AppliedTxn, CallError>>>;

/// Writes that are independent of each other, and fit into one transaction.
#[derive(Default)]
struct Group {
    members: Vec<(Member, Reply)>,
    guarded: HashSet<u32>,
    written: HashSet<u32>,
    has_ranked: bool,
    ops: usize,
    bytes: usize,
}

impl Group {
    fn has_room_for(&self, member: &Member) -> bool {
        self.ops + member.written.len() <= OPS_MAX && self.bytes + member.bytes <= BYTES_MAX
    }

    fn is_independent_of(&self, member: &Member) -> bool {
        let is_written = |hash| self.written.contains(hash);
        let is_used = |hash| self.written.contains(hash) || self.guarded.contains(hash);
        !(self.has_ranked && member.is_ranked
            || member.guarded.iter().any(is_written)
            || member.written.iter().any(is_used))
    }

    fn add(&mut self, member: Member, reply: Reply) {
        self.guarded.extend(&member.guarded);
        self.written.extend(&member.written);
        self.has_ranked |= member.is_ranked;
        self.ops += member.written.len();
        self.bytes += member.bytes;
        self.members.push((member, reply));
    }
}

/// The members of a group that was not sent go by themselves.
impl Drop for Group {
    fn drop(&mut self) {
        for (_, reply) in self.members.drain(..) {
            let _ = reply.send(None);
        }
    }
}

/// The group that writes can join.
struct Open {
    group: Group,
    number: u64,
    /// Hands it to its task.
    start: oneshot::Sender<(Group, InFlight)>,
}

impl Open {
    /// The state must not be locked.
    fn start((open, in_flight): (Self, InFlight)) {
        let _ = open.start.send((open.group, in_flight));
    }
}

struct State {
    waves: Waves,
    open: Option<Open>,
    last_number: u64,
    paused_until: Instant,
}

impl State {
    fn count(&mut self, groups: &Arc<Groups>, writes: usize, now: Instant) -> InFlight {
        self.waves.note_sent(writes, now);
        InFlight(Arc::clone(groups), writes)
    }

    fn take_open(&mut self, groups: &Arc<Groups>, now: Instant) -> Option<(Open, InFlight)> {
        let open = self.open.take()?;
        let in_flight = self.count(groups, open.group.members.len(), now);
        Some((open, in_flight))
    }
}

/// Starts the open group of this number when it is dropped. A gateway that is stopping drops a new task without running it.
struct Timer(Arc<Groups>, u64);

impl Drop for Timer {
    fn drop(&mut self) {
        self.0.start_if_open(self.1);
    }
}

/// The writes of one gateway's clients.
pub(super) struct Groups {
    cluster: Cluster,
    /// A group has a task of its own, because any member's client may leave.
    tasks: TaskGroup,
    state: Mutex<State>,
}

/// Counts the writes of a transaction until it has returned or is given up.
struct InFlight(Arc<Groups>, usize);

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.state.lock().waves.note_returned(self.1);
    }
}

impl Groups {
    pub(super) fn new(cluster: Cluster, tasks: TaskGroup) -> Arc<Self> {
        let state = State {
            waves: Waves::default(),
            open: None,
            last_number: 0,
            paused_until: Instant::now(),
        };
        Arc::new(Self {
            cluster,
            tasks,
            state: state.into(),
        })
    }

    /// Commits a write, with others or by itself.
    pub(super) async fn transact(
        self: &Arc<Self>,
        member: Member,
    ) -> Result<AppliedTxn, CallError> {
        let write = Arc::clone(&member.write);
        if let Some(reply) = self.join(member)
            && let Some(result) = reply.await.map_err(|_| CallError::connection_lost())?
        {
            return result;
        }
        let _in_flight = self.state.lock().count(self, 1, Instant::now());
        transact_alone(&self.cluster, &write).await
    }

    /// Returns `None` if the write is to be sent at once.
    fn join(
        self: &Arc<Self>,
        member: Member,
    ) -> Option<oneshot::Receiver<Option<Result<AppliedTxn, CallError>>>> {
        let now = Instant::now();
        let mut state = self.state.lock();
        let mut waiting = 1;
        let mut full = None;
        match &state.open {
            _ if now < state.paused_until => return None,
            Some(open) if !open.group.is_independent_of(&member) => return None,
            Some(open) if open.group.has_room_for(&member) => waiting += open.group.members.len(),
            Some(_) | None => full = state.take_open(self, now),
        }
        let due = state.waves.delay(waiting, now);
        let (reply, result) = oneshot::channel();
        let mut task = None;
        match (&mut state.open, due) {
            (Some(open), _) => open.group.add(member, reply),
            (None, Some(due)) => {
                let (start, started) = oneshot::channel();
                let mut group = Group::default();
                group.add(member, reply);
                state.last_number += 1;
                let number = state.last_number;
                state.open = Some(Open {
                    group,
                    number,
                    start,
                });
                task = Some(Arc::clone(self).run(started, Timer(Arc::clone(self), number), due));
            }
            (None, None) => drop(reply),
        }
        let has_joined = state.open.is_some();
        let ready = if due.is_none() {
            state.take_open(self, now)
        } else {
            None
        };
        drop(state);
        full.into_iter().chain(ready).for_each(Open::start);
        if let Some(task) = task {
            self.tasks.spawn("writes", task);
        }
        has_joined.then_some(result)
    }

    async fn run(
        self: Arc<Self>,
        mut started: oneshot::Receiver<(Group, InFlight)>,
        timer: Timer,
        due: Instant,
    ) {
        let received = tokio::select! {
            biased;
            received = &mut started => received,
            () = sleep_until(due) => {
                drop(timer);
                started.await
            }
        };
        if let Ok((mut group, _in_flight)) = received {
            group.members.retain(|(_, reply)| !reply.is_closed());
            if group.members.len() > 1 {
                self.send(std::mem::take(&mut group.members)).await;
            }
        }
    }

    fn start_if_open(self: &Arc<Self>, number: u64) {
        let mut state = self.state.lock();
        if state
            .open
            .as_ref()
            .is_some_and(|open| open.number == number)
        {
            let open = state.take_open(self, Instant::now());
            drop(state);
            open.into_iter().for_each(Open::start);
        }
    }

    async fn send(&self, members: Vec<(Member, Reply)>) {
        let mut manifest = Manifest::default();
        let mut writes = Vec::new();
        let mut replies = Vec::new();
        for (member, reply) in members {
            manifest.add(&member.author, member.written);
            writes.push(member.write);
            replies.push(reply);
        }
        let put = WriteOp::Put {
            key: Manifest::KEY.into(),
            value: manifest.encode().into(),
            lease: LeaseId::NONE,
        };
        let cluster = self.cluster.with_origin(ORIGIN);
        let writes: Vec<_> = writes.iter().map(Arc::as_ref).collect();
        let author = Some(Arc::new(manifest.author()));
        let sending = AUTHOR.scope(author, cluster.transact_each(&writes, &put));
        let result = tokio::select! {
            biased;
            result = tokio::time::timeout(super::WRITE_TIMEOUT, sending) => result,
            () = all_closed(&mut replies) => return,
        };
        let result = result.unwrap_or_else(|_| Err(CallError::deadline_exceeded(Outcome::Unknown)));
        match &result {
            Ok(_) => counter!(SHARED_WRITES).increment(writes.len() as u64),
            Err(error) if error.is_auth_required() || error.is(EtcdError::TOO_MANY_OPS) => {
                self.state.lock().paused_until = Instant::now() + DENIAL_PAUSE;
            }
            Err(_) => {}
        }
        for (index, reply) in replies.into_iter().enumerate() {
            let _ = reply.send(match &result {
                Ok(results) => Some(Ok(results[index])),
                Err(error) if may_concern_one_member(error) => None,
                Err(error) => Some(Err(error.clone())),
            });
        }
    }
}

async fn all_closed(replies: &mut [Reply]) {
    for reply in replies {
        reply.closed().await;
    }
}

/// Whether the home has certainly written nothing, for a reason that need not apply to every member. A full database is no
/// such reason: etcd applies the transaction that fills it, and returns an error.
fn may_concern_one_member(error: &CallError) -> bool {
    error.outcome != Outcome::Unknown
        && (error.is_over_limit()
            || error.is_too_large()
            || error.is_auth_required()
            || error.is(EtcdError::LEASE_NOT_FOUND)
            || error.is(EtcdError::TOO_MANY_OPS))
}

/// Commits a write in a transaction of its own.
pub(super) async fn transact_alone(
    cluster: &Cluster,
    write: &GuardedWrite,
) -> Result<AppliedTxn, CallError> {
    if !write.ops.is_empty() {
        return cluster.transact(&write.guards, &write.ops).await;
    }
    // Without an operation, a member that lags as much as this replica would check the guards by itself, and
    // confirm a value that has been replaced. This key does not exist.
    let key = keys::PREFIX.into();
    (cluster.transact(&write.guards, &[WriteOp::Delete { key }])).await
}

#[cfg(test)]
mod tests;
