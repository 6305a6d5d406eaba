//! Commits drafts at the home (decisions 0060 and 0061).
//!
//! Only the guards of a transaction make it safe. [`queues`](super::queues) and [`claims`](super::claims) order the writes
//! that would conflict, so that each gets its turn. Those that do not conflict travel in [`groups`](super::groups).

use std::{
    sync::{Arc, atomic::Ordering::SeqCst},
    time::{Duration, Instant},
};

use bytes::Bytes;
use meridian_engine::Level;
use meridian_history::Manifest;
use meridian_home::{
    CallError, Durability, Outcome,
    cluster::{AppliedTxn, Guard, GuardedWrite, WriteOp},
};
use meridian_keyspace::{LeaseId, Revision, txn::TXN_OPS_MAX};
use meridian_runtime::{Backoff, limits};
use tokio::time::{timeout, timeout_at};

use super::{
    CATCH_UP_TIMEOUT, Caller, Store, WRITE_TIMEOUT,
    claims::Claim,
    groups::{Member, transact_alone},
    queues::Turn,
};
use crate::{
    access,
    draft::Draft,
    error::{Error, Result, ensure},
    metrics,
};

/// A first conflict often means only that the replica was behind.
const CONFLICTS_BEFORE_A_CLAIM: u32 = 2;

/// A draft that is ready to be sent.
struct Transaction {
    write: Arc<GuardedWrite>,
    durability: Durability,
    is_ranked: bool,
    takes_lock: bool,
    takes_global_lock: bool,
    /// Whether [`access::PROTECTED`] must be stored before it.
    needs_marker: bool,
}

impl Store {
    /// Runs `plan` on a draft and commits the draft at the home. Runs it again after a wait or a conflict, but never after an
    /// unknown outcome. Then waits briefly for the replica, so that clients read their own writes.
    pub async fn write<T, C: Caller>(
        &self,
        caller: &C,
        plan: impl FnMut(&mut Draft) -> Result<T, C::Error>,
    ) -> Result<T, C::Error> {
        Ok(self.write_with_revision(caller, plan).await?.0)
    }

    /// Like [`Self::write`], and also returns the revision.
    pub async fn write_with_revision<T, C: Caller>(
        &self,
        caller: &C,
        plan: impl FnMut(&mut Draft) -> Result<T, C::Error>,
    ) -> Result<(T, u64), C::Error> {
        let mut claim = None;
        let result = self.write_in_turn(caller, plan, &mut claim).await;
        if let Some(claim) = claim {
            Box::pin(self.revoke_lease(claim.lease)).await;
        }
        result.map(|(output, revision)| (output, revision.get() as u64))
    }

    /// Leaves a claim in `claim` if no transaction has deleted it.
    async fn write_in_turn<T, C: Caller>(
        &self,
        caller: &C,
        mut plan: impl FnMut(&mut Draft) -> Result<T, C::Error>,
        claim: &mut Option<Claim>,
    ) -> Result<(T, Revision), C::Error> {
        let mut deadline = None;
        let mut backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(100));
        let mut level = Level::Serializable;
        let mut turn: Option<Turn<'_>> = None;
        let mut conflicts = 0;
        loop {
            // Every other level makes the replica at least as new as the home was at some moment of this call.
            let is_current = !matches!(level, Level::Serializable);
            let keyspace = self.admit(level).await?.keyspace;
            let was_protected = access::was_protected(&keyspace);
            let mut draft = Draft::new(keyspace);
            let output = match plan(&mut draft) {
                // The plan may have failed only because the replica is behind.
                Err(_) if !is_current => {
                    level = Level::Linearizable;
                    continue;
                }
                result => result?,
            };
            ensure!(caller.is_authorized(), Error::Unauthorized);
            let has_writes = draft.written().next().is_some();
            // A condition that is false in such a replica needs no guard, which could fail for as long as others write.
            // But only the home can confirm a durability that the caller has asked for.
            if is_current
                && !has_writes
                && caller.durability() == Durability::default()
                && let Some(revision) = draft.single_revision()
            {
                return Ok((output, revision));
            }
            let needs_marker = !was_protected && draft.written().any(|key| caller.protects(key));
            let (takes_lock, takes_global_lock) = (draft.takes_lock, draft.takes_global_lock);
            let is_ranked = draft.is_ranked;
            let (guards, mut ops) = draft.into_transaction(&self.catalog)?;
            match &mut turn {
                Some(turn) => turn.keep_only_for(&guards, &ops),
                None if has_writes => {
                    let turn = turn.insert(self.queues.turn());
                    if self.wait_for_turn(turn, &guards, &ops).await {
                        continue;
                    }
                }
                None => {}
            }
            let ends_claim = claim.is_some() && ops.len() < TXN_OPS_MAX;
            if ends_claim {
                ops.extend(claim.as_ref().map(Claim::deletion));
            }
            let transaction = Transaction {
                write: Arc::new(GuardedWrite { guards, ops }),
                durability: caller.durability(),
                is_ranked,
                takes_lock,
                takes_global_lock,
                needs_marker,
            };
            let deadline =
                *deadline.get_or_insert_with(|| tokio::time::Instant::now() + WRITE_TIMEOUT);
            let response = timeout_at(deadline, self.send(&transaction))
                .await
                .map_err(|_| Error::TimedOut)??;
            let mut revision = response.header.revision;
            if response.succeeded {
                claim.take_if(|_| ends_claim);
                if has_writes {
                    let _ = timeout(CATCH_UP_TIMEOUT, self.admit(Level::Session(revision))).await;
                }
                return Ok((output, revision));
            }
            metrics::count(metrics::WRITE_RETRIES);
            conflicts += 1;
            if conflicts >= CONFLICTS_BEFORE_A_CLAIM
                && claim.as_ref().is_none_or(Claim::has_expired)
            {
                let claiming = Box::pin(self.claim(&transaction.write.guards, claim));
                if let Ok(Ok(claimed)) = timeout_at(deadline, claiming).await {
                    revision = claimed;
                }
            }
            if conflicts > CONFLICTS_BEFORE_A_CLAIM {
                backoff.pause().await;
            }
            ensure!(tokio::time::Instant::now() < deadline, Error::Conflicts);
            level = Level::Session(revision);
        }
    }

    /// Waits for the earlier writes of this gateway, and then for those that have a claim. Returns whether there were any.
    ///
    /// During a cut nobody waits, so that each write gets its error at once.
    async fn wait_for_turn(&self, turn: &mut Turn<'_>, guards: &[Guard], ops: &[WriteOp]) -> bool {
        let is_first = turn.try_take(guards, ops);
        if is_first && self.claims_against(ops).is_empty() {
            return false;
        }
        let waiting = async {
            turn.take().await;
            self.wait_for_claims(ops).await;
        };
        Box::pin(self.unless_cut_off(waiting)).await;
        true
    }

    async fn send(&self, transaction: &Transaction) -> Result<AppliedTxn> {
        // The marker has a transaction of its own, because the client's may have all the operations that etcd allows.
        if transaction.needs_marker {
            Box::pin(self.mark_protected()).await?;
        }
        let sent = Instant::now();
        if transaction.takes_global_lock {
            ensure!(!self.is_cut_off(), Error::CutOff);
            self.unknown_grants.lock().push(sent);
        }
        let response = self
            .transact(
                &transaction.write,
                transaction.durability,
                transaction.is_ranked,
            )
            .await;
        if let Ok(response) = &response
            && response.succeeded
            && transaction.takes_lock
        {
            self.last_grant
                .fetch_max(response.header.revision.get() as u64, SeqCst);
        }
        if transaction.takes_global_lock
            && !response
                .as_ref()
                .is_err_and(|error| error.outcome == Outcome::Unknown)
        {
            self.unknown_grants.lock().retain(|at| *at != sent);
        }
        Ok(response?)
    }

    /// Sends a write to the home, in a group if it may join one.
    pub(super) async fn transact(
        &self,
        write: &Arc<GuardedWrite>,
        durability: Durability,
        is_ranked: bool,
    ) -> Result<AppliedTxn, CallError> {
        // Every node's quotas count a revision as one write, and exempt the calls of no client.
        let quotas = self.engine.quotas();
        let mut keys = write.ops.iter().map(|op| &op.key()[..]);
        let may_share = durability == Durability::default()
            && limits::current_origin().connection != 0
            && !quotas.covers(Manifest::KEY.as_bytes())
            && !keys.any(|key| quotas.covers(key));
        if may_share && let Some(member) = Member::new(write, is_ranked) {
            return self.groups.transact(member).await;
        }
        transact_alone(&self.engine.cluster().with_durability(durability), write).await
    }

    /// Stores [`access::PROTECTED`], unless it exists.
    async fn mark_protected(&self) -> Result<()> {
        let key = Bytes::from_static(access::PROTECTED.as_bytes());
        let is_absent = Guard::ModifiedAt {
            key: key.clone(),
            revision: Revision::ZERO,
        };
        let put = WriteOp::Put {
            key,
            value: Bytes::new(),
            lease: LeaseId::NONE,
        };
        self.engine.cluster().transact(&[is_absent], &[put]).await?;
        Ok(())
    }
}
