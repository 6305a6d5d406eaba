//! The Lock and Election services.
//!
//! Each candidate creates a key under `NAME/`, named after its lease. The oldest key holds the lock or leads.
//! Cancelling a waiting call deletes its key.

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;
use futures_util::stream::try_unfold;
use meridian_etcd_api::{EtcdError, convert, etcdserverpb as pb, v3electionpb as epb, v3lockpb};
use meridian_home::{CallError, Replies};
use meridian_keyspace::{
    Change, KeyRange, LeaseId, RangeQuery, Record, Revision, SortOrder, SortTarget,
    txn::{
        Compare, CompareResult, CompareTarget, DeleteOp, Op, OpResult, PutOp, RangeOp, TXN_OPS_MAX,
        Txn, check,
    },
};
use tokio::sync::oneshot;

use super::{
    history, kv, lease,
    node::{
        Node, check_size, decode, encode, {self},
    },
    state::TxnOutput,
};

/// The TTL of the lease that etcd grants if the caller passes none.
const SESSION_TTL_SECS: i64 = 60;

pub(super) async fn campaign(node: &Arc<Node>, message: Bytes) -> Result<Bytes, CallError> {
    let request: epb::CampaignRequest = decode(message)?;
    let lease = session_lease(node, request.lease).await?;
    let candidate = Candidate::enter(node, &request.name, lease, request.value.clone()).await?;
    let is_other = |found: &Record| found.fields().value != &request.value[..];
    if candidate.existing.as_ref().is_some_and(is_other) {
        let key = candidate.key.clone();
        let put = PutOp {
            key,
            value: request.value,
            lease,
            ..PutOp::default()
        };
        proclaim_as(node, candidate.created, put).await?;
    }
    candidate.wait_turn().await?;
    let leader = epb::LeaderKey {
        name: request.name,
        key: candidate.key.clone(),
        rev: candidate.created.get(),
        lease: candidate.lease.get(),
    };
    let header = node.header_at(candidate.entered_at);
    candidate.keep();
    Ok(encode(&epb::CampaignResponse {
        header,
        leader: Some(leader),
    }))
}

pub(super) async fn proclaim(node: &Node, message: Bytes) -> Result<Bytes, CallError> {
    let request: epb::ProclaimRequest = decode(message)?;
    let leader = request.leader.ok_or_else(no_leader_key)?;
    let lease = session_lease(node, leader.lease).await?;
    let put = PutOp {
        key: leader.key,
        value: request.value,
        lease,
        ..PutOp::default()
    };
    let revision = proclaim_as(node, Revision::new(leader.rev), put).await?;
    Ok(encode(&epb::ProclaimResponse {
        header: node.header_at(revision),
    }))
}

async fn proclaim_as(node: &Node, created: Revision, put: PutOp) -> Result<Revision, CallError> {
    match put_if_created_at(node, created, put).await? {
        (true, revision) => Ok(revision),
        (false, _) => Err(node::unknown_error("election: not leader")),
    }
}

pub(super) async fn leader(node: &Node, message: Bytes) -> Result<Bytes, CallError> {
    let request: epb::LeaderRequest = decode(message)?;
    let header = node.header();
    let holder = oldest_candidate(node, &candidate_range(&request.name)).await?;
    let holder = holder.ok_or_else(|| node::unknown_error("election: no leader"))?;
    Ok(encode(&epb::LeaderResponse {
        header,
        kv: Some(convert::key_value(&holder, false)),
    }))
}

/// Succeeds without effect if the key no longer exists.
pub(super) async fn resign(node: &Node, message: Bytes) -> Result<Bytes, CallError> {
    let request: epb::ResignRequest = decode(message)?;
    let leader = request.leader.ok_or_else(no_leader_key)?;
    session_lease(node, leader.lease).await?;
    let created = Revision::new(leader.rev);
    let revision = delete_if_created_at(node, &leader.key, created).await?;
    Ok(encode(&epb::ResignResponse {
        header: node.header_at(revision),
    }))
}

fn no_leader_key() -> CallError {
    node::unknown_error("\"leader\" field must be provided")
}

pub(super) async fn lock(node: &Arc<Node>, message: Bytes) -> Result<Bytes, CallError> {
    let request: v3lockpb::LockRequest = decode(message)?;
    let lease = session_lease(node, request.lease).await?;
    let candidate = Candidate::enter(node, &request.name, lease, Bytes::new()).await?;
    let mut revision = candidate.entered_at;
    if candidate.wait_turn().await? {
        revision = node.committed.keyspace.revision();
        if kv::get(node, &candidate.key).is_none() {
            candidate.keep();
            return Err(node::unknown_error("mutex: session is expired"));
        }
    }
    let key = candidate.key.clone();
    candidate.keep();
    Ok(encode(&v3lockpb::LockResponse {
        header: node.header_at(revision),
        key,
    }))
}

pub(super) async fn unlock(node: &Node, message: Bytes) -> Result<Bytes, CallError> {
    let request: v3lockpb::UnlockRequest = decode(message)?;
    let delete = pb::DeleteRangeRequest {
        key: request.key,
        ..Default::default()
    };
    let deleted = kv::delete(node, &delete).await.map_err(node::hide_code)?;
    Ok(encode(&v3lockpb::UnlockResponse {
        header: deleted.header,
    }))
}

/// Renews the caller's lease, or grants one.
async fn session_lease(node: &Node, lease: i64) -> Result<LeaseId, CallError> {
    if lease == 0 {
        let granted = node
            .write(1, |state| state.grant(LeaseId::NONE, SESSION_TTL_SECS))
            .await;
        return Ok(granted.map_err(node::hide_code)?.0);
    }
    let lease = LeaseId::new(lease);
    lease::renew(node, lease);
    Ok(lease)
}

/// The range of all candidates of a name.
fn candidate_range(name: &[u8]) -> KeyRange {
    let start = [name, b"/"].concat();
    // The prefix ends with '/', and '0' is the next byte.
    let end = [name, b"0"].concat();
    KeyRange::from_wire(&start, &end)
}

/// A candidate's key. It is deleted on drop, unless [`Candidate::keep`] was called.
struct Candidate {
    node: Arc<Node>,
    prefix: KeyRange,
    key: Bytes,
    lease: LeaseId,
    /// The key's create revision, which orders the queue.
    created: Revision,
    /// The revision of the transaction that created or found the key.
    entered_at: Revision,
    /// The key's record, if it already existed.
    existing: Option<Record>,
    is_kept: bool,
}

impl Candidate {
    /// Creates or finds the lease's key. A separate task does this, so that a `Candidate` is built even
    /// if the caller cancels. Dropping it then deletes the key.
    async fn enter(
        node: &Arc<Node>,
        name: &[u8],
        lease: LeaseId,
        value: Bytes,
    ) -> Result<Self, CallError> {
        let (sender, candidate) = oneshot::channel();
        let entering = Self::enter_now(Arc::clone(node), candidate_range(name), lease, value);
        node.tasks.spawn("enter queue", async move {
            let _ = sender.send(entering.await);
        });
        candidate.await.map_err(|_| {
            CallError::etcd(
                meridian_home::EtcdError::STOPPED,
                meridian_home::Outcome::Unknown,
            )
        })?
    }

    async fn enter_now(
        node: Arc<Node>,
        prefix: KeyRange,
        lease: LeaseId,
        value: Bytes,
    ) -> Result<Self, CallError> {
        let key = Bytes::from([prefix.span().start, hex(lease).as_bytes()].concat());
        let put = PutOp {
            key: key.clone(),
            value,
            lease,
            ..PutOp::default()
        };
        let txn = Txn {
            compare: vec![created_at(&key, Revision::ZERO)],
            success: vec![Op::Put(put)],
            failure: vec![Op::Range(RangeOp::of(KeyRange::from_wire(&key, &[])))],
        };
        let mut done = run_txn(&node, txn).await?;
        let found = match done.response.results.pop() {
            Some(OpResult::Range {
                mut records,
                summary: _,
            }) => records.pop(),
            Some(OpResult::Put { .. } | OpResult::Delete { .. } | OpResult::Txn(_)) | None => None,
        };
        let entered_at = done.revision;
        let created = found
            .as_ref()
            .map_or(entered_at, |record| record.fields().create_revision);
        Ok(Self {
            node,
            prefix,
            key,
            lease,
            created,
            entered_at,
            existing: found,
            is_kept: false,
        })
    }

    /// Waits until all older candidates are deleted. Returns whether there were any. Cancel-safe.
    async fn wait_turn(&self) -> Result<bool, CallError> {
        let before = self.created.previous();
        let mut waited = false;
        while let Some(ahead) = self.last_created(before).await? {
            waited = true;
            self.wait_for_deletion(ahead.key(), before).await;
        }
        Ok(waited)
    }

    fn keep(mut self) {
        self.is_kept = true;
    }

    /// The candidate created last, at or before `until`.
    async fn last_created(&self, until: Revision) -> Result<Option<Record>, CallError> {
        let mut query = RangeQuery::of(self.prefix.span());
        query.sort_target = SortTarget::Create;
        query.sort_order = SortOrder::Descend;
        query.limit = 1;
        query.filter.max_create = until.get();
        first_match(&self.node, query).await
    }

    async fn wait_for_deletion(&self, key: &[u8], until: Revision) {
        loop {
            let observed = self.node.committed.keyspace.revision();
            let current = kv::get(&self.node, key);
            if current.is_none_or(|record| record.fields().create_revision > until) {
                return;
            }
            self.node.committed.wait_for(observed.next()).await;
        }
    }
}

impl Drop for Candidate {
    fn drop(&mut self) {
        if self.is_kept {
            return;
        }
        let node = Arc::clone(&self.node);
        let key = self.key.clone();
        let created = self.created;
        self.node.tasks.spawn("withdraw", async move {
            // If this fails, the key expires with its lease.
            let _ = delete_if_created_at(&node, &key, created).await;
        });
    }
}

/// Returns the oldest candidate.
async fn oldest_candidate(node: &Node, prefix: &KeyRange) -> Result<Option<Record>, CallError> {
    let mut query = RangeQuery::of(prefix.span());
    query.sort_target = SortTarget::Create;
    query.sort_order = SortOrder::Ascend;
    query.limit = 1;
    first_match(node, query).await
}

async fn first_match(node: &Node, query: RangeQuery<'_>) -> Result<Option<Record>, CallError> {
    let mut found = None;
    kv::scan(node, query, |record| found = Some(record.clone()))
        .await
        .map_err(node::hide_code)?;
    Ok(found)
}

/// Puts a value if the key has the create revision `created`. Returns whether it did.
async fn put_if_created_at(
    node: &Node,
    created: Revision,
    put: PutOp,
) -> Result<(bool, Revision), CallError> {
    let compare = vec![created_at(&put.key, created)];
    let txn = Txn {
        compare,
        success: vec![Op::Put(put)],
        failure: Vec::new(),
    };
    run_txn(node, txn)
        .await
        .map(|done| (done.response.succeeded, done.revision))
}

/// Deletes the key if it is still the one created at `created`.
async fn delete_if_created_at(
    node: &Node,
    key: &[u8],
    created: Revision,
) -> Result<Revision, CallError> {
    let delete = DeleteOp {
        range: KeyRange::from_wire(key, &[]),
        prev_kv: false,
    };
    let compare = vec![created_at(key, created)];
    let txn = Txn {
        compare,
        success: vec![Op::Delete(delete)],
        failure: Vec::new(),
    };
    run_txn(node, txn).await.map(|done| done.revision)
}

/// As in etcd, errors lose their gRPC code in these services.
async fn run_txn(node: &Node, txn: Txn) -> Result<TxnOutput, CallError> {
    check(&txn, TXN_OPS_MAX).map_err(|refused| node::hide_code(EtcdError::from(refused)))?;
    let bytes = txn.success.iter().map(payload_bytes).sum();
    check_size(bytes).map_err(node::hide_code)?;
    node.write(bytes, move |state| state.transact(&txn))
        .await
        .map_err(node::hide_code)
}

fn payload_bytes(op: &Op) -> usize {
    match op {
        Op::Put(put) => put.key.len() + put.value.len(),
        Op::Range(_) | Op::Delete(_) | Op::Txn(_) | Op::Invalid(_) => 1,
    }
}

fn created_at(key: &[u8], revision: Revision) -> Compare {
    Compare {
        range: KeyRange::from_wire(key, &[]),
        target: CompareTarget::Create(revision.get()),
        result: CompareResult::Equal,
    }
}

/// etcd formats the lease id in signed hexadecimal.
fn hex(lease: LeaseId) -> String {
    let id = lease.get();
    let sign = if id < 0 { "-" } else { "" };
    format!("{sign}{:x}", id.unsigned_abs())
}

/// Streams each leader and its values. As in etcd, the stream ends without an error after a compaction.
pub(super) fn observe(node: &Arc<Node>, message: Bytes) -> Result<Replies, CallError> {
    let request: epb::LeaderRequest = decode(message)?;
    let observer = Observer {
        node: Arc::clone(node),
        candidates: candidate_range(&request.name),
        state: ObserverState::Unknown,
        pending: VecDeque::new(),
    };
    Ok(Replies::new(try_unfold(observer, |mut observer| async {
        Ok(observer.next().await?.map(|message| (message, observer)))
    })))
}

struct Observer {
    node: Arc<Node>,
    candidates: KeyRange,
    state: ObserverState,
    /// Records to send, with the revisions for their headers.
    pending: VecDeque<(Revision, Record)>,
}

/// The election's leader, if known. The `Revision` is where the observer continues to read the history.
enum ObserverState {
    Unknown,
    NoLeader(Revision),
    Leader(Bytes, Revision),
}

impl Observer {
    async fn next(&mut self) -> Result<Option<Bytes>, CallError> {
        loop {
            if let Some((revision, record)) = self.pending.pop_front() {
                let kv = Some(convert::key_value(&record, false));
                let header = self.node.header_at(revision);
                return Ok(Some(encode(&epb::LeaderResponse { header, kv })));
            }
            self.state = match std::mem::replace(&mut self.state, ObserverState::Unknown) {
                ObserverState::Unknown => self.find_leader().await?,
                ObserverState::NoLeader(from) => {
                    let Ok(changes) = history::next_batch(&self.node.committed, from).await else {
                        return Ok(None);
                    };
                    self.find_first_candidate(&changes)
                }
                ObserverState::Leader(key, from) => {
                    let Ok(changes) = history::next_batch(&self.node.committed, from).await else {
                        return Ok(None);
                    };
                    self.queue_leader_updates(key, &changes)
                }
            };
        }
    }

    async fn find_leader(&mut self) -> Result<ObserverState, CallError> {
        // Read the revision before the candidates, so that no change is missed.
        let revision = self.node.committed.keyspace.revision();
        let Some(holder) = oldest_candidate(&self.node, &self.candidates).await? else {
            return Ok(ObserverState::NoLeader(revision.next()));
        };
        let revision = revision.max(holder.mod_revision());
        Ok(self.report_leader(holder, revision))
    }

    fn report_leader(&mut self, leader: Record, revision: Revision) -> ObserverState {
        let key = Bytes::copy_from_slice(leader.key());
        self.pending.push_back((revision, leader));
        ObserverState::Leader(key, revision.next())
    }

    fn find_first_candidate(&mut self, changes: &[Arc<Change>]) -> ObserverState {
        for change in changes {
            let put = change.events.iter().find(|event| {
                !event.record.is_tombstone() && self.candidates.contains(event.record.key())
            });
            if let Some(put) = put {
                return self.report_leader(put.record.clone(), change.revision);
            }
        }
        ObserverState::NoLeader(history::last_revision(changes).next())
    }

    fn queue_leader_updates(&mut self, key: Bytes, changes: &[Arc<Change>]) -> ObserverState {
        for change in changes {
            for event in change
                .events
                .iter()
                .filter(|event| event.record.key() == &key[..])
            {
                if event.record.is_tombstone() {
                    return ObserverState::Unknown;
                }
                self.pending
                    .push_back((change.revision, event.record.clone()));
            }
        }
        ObserverState::Leader(key, history::last_revision(changes).next())
    }
}
