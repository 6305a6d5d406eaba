//! The main loop of a parity mirror: sends the home's revisions to the standby, one batch at a time.
//!
//! Each revision is written by one transaction. The transaction compares and updates the *guard*, a reserved key, so the revision
//! applies only directly after its predecessor.
//!
//! Pipelined transactions can reach raft out of order. So a transaction may also carry the revisions just before its own as
//! *alternatives*, each with its own comparison of the guard. It applies at most one of its revisions, whichever is next, and the
//! response says which (see `plan.rs`).
//!
//! One round of the loop:
//!
//! 1. Plans the next revisions of the log, and queues them.
//! 2. Grants the etcd leases that their keys need.
//! 3. Sends a batch: as raft proposals to the standby's peer port if possible, and otherwise as pipelined transactions.
//! 4. Removes the revisions that the standby has confirmed from the queue, and reports the new position.
//!
//! A transaction without a response may still have been applied. So unless the responses show exactly what was applied, the mirror
//! reads the standby's guard and compares it with its prediction. If they differ, another client has written to the standby.
//!
//! The mirror must never report a revision that no response or linearizable read has shown, because in synchronous mode the home
//! acknowledges writes on the strength of that report.

use std::{
    collections::VecDeque,
    convert::Infallible,
    mem,
    sync::{Arc, Once},
    time::Duration,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use meridian_home::{
    CallError,
    cluster::{Cluster, Proposer, ProposerError, Step},
};
use meridian_keyspace::{Commit, LeaseId, Record, Revision, txn::TXN_OPS_MAX};
use meridian_revlog::{
    Epoch,
    topology::{Phase, Topology, Trust},
};
use meridian_runtime::{Backoff, TaskGroup};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use super::{
    guard::{Guard, StandbyState, announce_revocation},
    plan::{
        BATCH_WIDTH_MAX, PROPOSALS_MAX, PlannedRevision, next_batch, next_width, proposable_count,
    },
    prefetch::Prefetcher,
    shrink::shrink,
    start::Stop,
};
use crate::{
    clusters::{Source, Standby, get_at, rebuild_advice, topology_in},
    leases::keeper::LeaseKeeper,
    retry::{Failure, NO_SPACE_MESSAGE, Retry, call_within},
    status::tracker::{State, StatusTracker},
};

/// The timeout of a transaction. Shorter than etcd's own 7 s, so that the mirror changes to another member sooner.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
const MEMBER_STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// How often to look for a new leader. A follower is slower, because it forwards every request.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(10);
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(2);
const FAILURE_DELAY: Duration = Duration::from_millis(50);
const BLOCKED_DELAY: Duration = Duration::from_secs(3);

/// The state becomes `waiting` if the standby has been behind the home for this long, and the log
/// delivers nothing.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// After an outage of the standby that is longer than this, the standby must pass the initial checks again, because its leases may
/// have expired. Equal to the default of the setting `lease_hold`, the extra TTL that each lease has on the standby.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(3600);
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);
const SWEEP_BACKLOG_INTERVAL: Duration = Duration::from_millis(100);

/// How long to use only the client port after proposals have failed. The first delay is short,
/// because a change to the standby's users or roles makes only one batch fail. The maximum is long,
/// because an unreachable peer port makes every batch time out.
const PROPOSAL_BACKOFF: Retry = Retry::with_delays(1000, 300_000);
const QUEUE_REVISIONS: usize = 1024;
const QUEUE_BYTES: usize = 8 << 20;

/// The parts of a parity mirror that outlive a session.
pub(crate) struct Context {
    pub(crate) source: Source,
    pub(crate) standby: Standby,
    pub(crate) leases: Arc<LeaseKeeper>,
    pub(crate) tracker: StatusTracker,
    pub(crate) tasks: TaskGroup,
    /// Once cancelled, no new transaction is sent.
    pub(crate) drain: CancellationToken,
    pub(crate) peer_warning: Once,
}

impl Context {
    /// Runs `work`, and cancels it when the mirror drains. `work` must not create a revision on the standby.
    pub(super) async fn unless_draining<F: Future>(&self, work: F) -> Result<F::Output, Stop> {
        let result = self.drain.run_until_cancelled(work).await;
        result.ok_or(Stop::Drained)
    }
}

/// The member that receives the transactions. Using one connection keeps them in order.
struct Target {
    member: Cluster,
    proposer: Option<Proposer>,
    chosen_at: Instant,
}

impl Target {
    /// Prefers the leader, then the fastest member, then any endpoint.
    async fn choose(context: &Context) -> Self {
        let mut responses = FuturesUnordered::new();
        for member in &context.standby.members {
            let status = call_within(MEMBER_STATUS_TIMEOUT, member.status());
            responses.push(async move { (member, status.await) });
        }
        let mut member = &context.standby.cluster;
        let mut header = None;
        let mut proposer = None;
        while let Some((candidate, status)) = responses.next().await {
            let Ok(status) = status else { continue };
            let is_leader = status.leader == Some(status.header.member_id);
            if is_leader || header.is_none() {
                (member, header) = (candidate, Some(status.header));
            }
            if is_leader {
                break;
            }
        }
        if let Some(header) = header {
            let connect = timeout(MEMBER_STATUS_TIMEOUT, member.proposer(header));
            proposer = connect.await.ok();
        }
        if let Some(Err(error @ (ProposerError::NoUser | ProposerError::NoAuthRevision))) =
            &proposer
        {
            context.peer_warning.call_once(|| {
                tracing::warn!(
                    %error,
                    "peer port not used, so replay is slower. Set user and password_file for the \
                 standby, even if the mirror has a client certificate"
                );
            });
        }
        Self {
            member: member.clone(),
            proposer: proposer.and_then(Result::ok),
            chosen_at: Instant::now(),
        }
    }
}

/// The combined responses to one batch.
#[derive(Default)]
struct BatchResult {
    applied: Vec<Revision>,
    /// The number of transactions whose guard did not match.
    refused: usize,
    /// The highest revision in any response header.
    highest: Revision,
    /// The first transaction that failed: its own revision (the highest that it carries, because the others are alternatives), and
    /// its error. Of several failed transactions, this is the one whose own revision is lowest.
    failure: Option<(Revision, CallError)>,
}

/// Planned revisions that the standby has not confirmed yet.
///
/// They are kept through outages of the standby, because the home may be lost by then, and could not send them again.
#[derive(Default)]
struct Queue {
    revisions: VecDeque<PlannedRevision>,
    bytes: usize,
    /// The guard after the last revision pushed.
    guard: Guard,
    /// The topology record in the last revision pushed, if it has one, and that revision.
    topology: Option<(Topology, Revision)>,
    /// The revision and epoch of each unconfirmed topology record.
    epochs: VecDeque<(Revision, Epoch)>,
    /// Why the log has ended. Reported once the queue is empty.
    end: Option<Stop>,
}

impl Queue {
    fn push(&mut self, commits: &[Commit], trust: &Trust) {
        for commit in commits {
            let topology = topology_in(&commit.records, trust);
            // A hand-over is the record with which a switchover ends an epoch. Only the first revision of a later epoch may follow
            // it. Anything else, such as a lease expiry on the former home, must not be mirrored.
            if let Some((epoch, message)) = self.handover()
                && topology.as_ref().is_none_or(|next| next.epoch <= epoch)
            {
                self.end = Some(Stop::Unavailable(message));
                return;
            }
            let planned = PlannedRevision::new(commit, &self.guard);
            self.epochs.extend(
                topology
                    .as_ref()
                    .map(|record| (commit.revision, record.epoch())),
            );
            self.topology = topology.map(|topology| (topology, commit.revision));
            self.guard.clone_from(&planned.after);
            self.bytes += planned.bytes;
            self.revisions.push_back(planned);
        }
    }

    /// Plans the queued revisions again, starting from the state `guard`. Revisions that have been *shrunk* (rewritten as a smaller
    /// transaction with the same effect, see `shrink.rs`) keep their plan.
    fn replan(&mut self, guard: Guard) {
        (self.guard, self.bytes) = (guard, 0);
        for planned in &mut self.revisions {
            if !planned.is_shrunk {
                *planned = PlannedRevision::new(&planned.commit, &self.guard);
            }
            self.guard.clone_from(&planned.after);
            self.bytes += planned.bytes;
        }
    }

    /// Returns the ending epoch and a message, if the last revision handed the home over.
    fn handover(&self) -> Option<(Epoch, String)> {
        let (topology, revision) = self.topology.as_ref()?;
        let Phase::HandedOver { to, .. } = &topology.phase else {
            return None;
        };
        let message = format!(
            "the home was handed over to {to} at revision {revision}; later writes in {} \
             are not mirrored",
            topology.home
        );
        Some((topology.epoch, message))
    }

    fn has_capacity(&self) -> bool {
        self.end.is_none() && self.revisions.len() < QUEUE_REVISIONS && self.bytes < QUEUE_BYTES
    }

    fn next_leases(&self) -> Vec<LeaseId> {
        let next = self.revisions.iter().take(PROPOSALS_MAX);
        next.flat_map(|planned| &planned.leases).copied().collect()
    }
}

/// One session of replay.
pub(super) struct Replay<'a> {
    context: &'a Context,
    target: Target,
    prefetcher: Prefetcher,
    /// The standby's cluster id. A rebuild changes it.
    cluster_id: u64,
    /// The standby's last confirmed revision. The queue starts with the next revision.
    revision: Revision,
    guard: Guard,
    queue: Queue,
    /// The most transactions in the next pipelined batch. It decreases when the standby refuses most of a batch.
    width: usize,
    /// Whether to send the next revision by itself and without alternatives, to find out whether it has caused a rejection.
    isolate_next: bool,
    next_proposal: Instant,
    proposal_backoff: Backoff,
    next_sweep: Instant,
}

impl<'a> Replay<'a> {
    pub(super) async fn new(
        context: &'a Context,
        state: StandbyState,
        prefetcher: Prefetcher,
    ) -> Self {
        let topology = state
            .new_topology()
            .and_then(|record| context.source.trust.read_key(record));
        Self {
            context,
            target: Target::choose(context).await,
            prefetcher,
            cluster_id: state.cluster_id,
            revision: state.revision,
            guard: state.guard.clone(),
            queue: Queue {
                guard: state.guard,
                topology: topology.map(|topology| (topology, state.revision)),
                ..Queue::default()
            },
            width: BATCH_WIDTH_MAX,
            isolate_next: false,
            next_proposal: Instant::now(),
            proposal_backoff: PROPOSAL_BACKOFF.backoff(),
            next_sweep: Instant::now() + SWEEP_INTERVAL,
        }
    }

    pub(super) async fn run(mut self) -> Result<Infallible, Stop> {
        // A blocked mirror keeps that state until a write succeeds.
        if self.context.tracker.status().state != State::Blocked {
            self.set_state(State::Following, "");
        }
        let mut lease_backoff = Retry::OUTAGE.backoff();
        loop {
            if self.target.chosen_at.elapsed() >= LEADER_CHECK_INTERVAL {
                self.target = Target::choose(self.context).await;
            }
            self.fill_queue().await?;
            self.sweep_leases().await;
            if self.queue.revisions.is_empty() {
                continue;
            }
            // Granting a lease needs a call to the home. Cancel it when the mirror stops, so that a failover does not wait for a
            // dead home.
            let has_leases = self.context.unless_draining(self.ensure_leases()).await??;
            if self.context.drain.is_cancelled() {
                return Err(Stop::Drained);
            }
            if has_leases {
                lease_backoff.reset();
                // Keep the lease keeper from revoking a lease to which this batch attaches a key.
                let _writing = self.context.leases.replay_lock.write().await;
                self.send_next().await?;
            } else {
                self.context.unless_draining(lease_backoff.pause()).await?;
            }
        }
    }

    fn set_state(&self, state: State, reason: impl Into<String>) {
        self.context.tracker.set_state(state, reason);
    }

    async fn fill_queue(&mut self) -> Result<(), Stop> {
        let trust = &self.context.source.trust;
        if self.queue.revisions.is_empty() {
            self.queue.end.take().map_or(Ok(()), Err)?;
            let deadline = self.next_sweep.min(Instant::now() + IDLE_CHECK_INTERVAL);
            let next = timeout_at(deadline, self.prefetcher.next());
            match self.context.unless_draining(next).await? {
                Ok(commits) => self.queue.push(&commits?, trust),
                Err(_) => return self.check_while_idle().await,
            }
        }
        while self.queue.has_capacity() {
            match self.prefetcher.try_next() {
                Some(Ok(commits)) => self.queue.push(&commits, trust),
                Some(Err(error)) => self.queue.end = Some(error.into()),
                None => break,
            }
        }
        Ok(())
    }

    /// Checks the standby for foreign writes while the log delivers nothing, and updates the mirror's state.
    async fn check_while_idle(&mut self) -> Result<(), Stop> {
        self.resync().await?;
        if !self.queue.revisions.is_empty() {
            return Ok(());
        }
        if let Some((_, message)) = self.queue.handover() {
            self.set_state(State::Waiting, message);
        } else if self.context.tracker.behind_for() < STALL_TIMEOUT {
            self.set_state(State::Following, "");
        } else {
            let at = self.revision;
            let home = self.context.tracker.status().home_revision;
            let message = format!("the log has stalled at revision {at}; the home is at {home}");
            self.set_state(State::Waiting, message);
        }
        Ok(())
    }

    /// If a sweep is due, revokes some of the standby's leases that have ended at the home. It runs between batches, because no
    /// write may be in flight.
    async fn sweep_leases(&mut self) {
        if Instant::now() < self.next_sweep {
            return;
        }
        self.next_sweep = Instant::now() + SWEEP_INTERVAL;
        match self.context.leases.sweep(self.revision).await {
            Ok(0) => {}
            Ok(_) => self.next_sweep = Instant::now() + SWEEP_BACKLOG_INTERVAL,
            Err(error) => tracing::debug!(%error, "lease sweep failed"),
        }
    }

    /// Returns whether the standby has the leases for the next batch.
    async fn ensure_leases(&self) -> Result<bool, Stop> {
        match self.context.leases.ensure(&self.queue.next_leases()).await {
            Ok(()) => return Ok(true),
            Err(_) if self.context.leases.was_promoted() => return Err(Stop::promoted()),
            Err(error) if Failure::of(&error) == Failure::NoSpace => {
                self.set_state(State::Blocked, NO_SPACE_MESSAGE)
            }
            Err(error) => self.set_state(State::Waiting, format!("cannot copy a lease: {error}")),
        }
        Ok(false)
    }

    async fn send_next(&mut self) -> Result<(), Stop> {
        let front = &self.queue.revisions[0];
        if front.is_large() && !front.is_shrunk {
            return self.shrink_next().await;
        }
        let is_isolated = mem::take(&mut self.isolate_next);
        let mut result = if is_isolated {
            self.send_pipelined(1).await?
        } else if let Some(result) = self.send_proposals().await? {
            result
        } else {
            self.send_pipelined(self.width).await?
        };
        self.context.tracker.add_refused(result.refused);
        result.applied.sort_unstable();
        // A revision that no response accounts for may be another client's write. Only the standby's guard can show that.
        let expected = (self.revision.next().get()..=result.highest.get()).map(Revision::new);
        if result.failure.is_none() && !result.applied.is_empty() && expected.eq(result.applied) {
            self.confirm(result.highest);
        } else {
            self.resync().await?;
        }
        match result.failure {
            Some((revision, error)) => self.handle_failure(revision, error, is_isolated).await?,
            None => self.set_state(State::Following, ""),
        }
        Ok(())
    }

    async fn shrink_next(&mut self) -> Result<(), Stop> {
        let front = &mut self.queue.revisions[0];
        let ops = shrink(&front.commit, &self.context.standby.cluster);
        match self.context.unless_draining(ops).await? {
            Ok(ops) => {
                front.set_shrunk(ops);
                self.queue.replan(self.guard.clone());
                Ok(())
            }
            Err(error) => self.recover(error).await,
        }
    }

    async fn recover(&mut self, error: CallError) -> Result<(), Stop> {
        match Stop::standby(error) {
            Stop::Unavailable(reason) => self.set_state(State::Waiting, reason),
            stop => return Err(stop),
        }
        sleep(FAILURE_DELAY).await;
        self.resync().await
    }

    /// Sends the next revision, which fits into no transaction, as the revocation of a lease or as a raft
    /// proposal. Returns whether the standby has advanced.
    async fn send_oversized(&self) -> Result<bool, CallError> {
        let front = &self.queue.revisions[0];
        let standby = &self.target.member;
        let lease = ended_lease(&front.commit, standby).await?;
        let has_advanced = || async { Ok(standby.read_index().await?.revision > self.revision) };
        // An earlier attempt or another mirror may already have revoked the lease. A revocation does not write the guard, so the
        // guard would still match. Check the standby's revision instead.
        if has_advanced().await? {
            return Ok(true);
        }
        if let Some(id) = lease {
            // Announce the revocation first. After a crash, a revision that did not write the guard would otherwise look like
            // another client's write.
            announce_revocation(standby, front.revision).await?;
            self.context.leases.invalidate(id);
            standby.lease_revoke(id).await?;
            return Ok(true);
        }
        // The peer port has no size limits. It gives no response, so poll the standby's revision.
        match &self.target.proposer {
            Some(proposer) if proposer.propose(&[&front.step]).await.is_ok() => {
                let poll = Retry::POLL.timeout(REQUEST_TIMEOUT);
                poll.run(has_advanced, |result| matches!(result, Ok(false)))
                    .await
            }
            _ => Ok(false),
        }
    }

    async fn send_pipelined(&mut self, width: usize) -> Result<BatchResult, Stop> {
        let batch = next_batch(&self.queue.revisions, width);
        let result = self.send(&batch, REQUEST_TIMEOUT).await?;
        self.width = next_width(self.width, result.applied.len(), result.refused);
        Ok(result)
    }

    /// Sends the next revisions as raft proposals. Returns `None` if proposals cannot be used now.
    ///
    /// All revisions but the last go to the peer port, which gives no responses. The last revision goes to the client port. Its
    /// guard matches only if all the others were applied, so its response confirms them all.
    async fn send_proposals(&mut self) -> Result<Option<BatchResult>, Stop> {
        let queue = &self.queue.revisions;
        let started = Instant::now();
        let Some(proposer) = &self.target.proposer else {
            return Ok(None);
        };
        let count = proposable_count(queue);
        if count < 2 || started < self.next_proposal {
            return Ok(None);
        }
        let steps: Vec<_> = queue.range(..count - 1).map(|p| &p.step).collect();
        let mut result = BatchResult::default();
        if let Err(error) = proposer.propose(&steps).await {
            tracing::warn!(
                peer = %proposer.url(), %error,
                "raft proposals failed, so replay is slower. Check [mirror.standby.peers], \
                 or a site's [home.peers]"
            );
        } else {
            let remaining = REQUEST_TIMEOUT.saturating_sub(started.elapsed());
            result = self.send(&[vec![&queue[count - 1]]], remaining).await?;
        }
        if result.applied.is_empty() {
            self.next_proposal = Instant::now() + self.proposal_backoff.next();
        } else {
            result.applied = queue.range(..count).map(|p| p.revision).collect();
            self.context.tracker.add_proposals(count);
            self.proposal_backoff.reset();
        }
        Ok(Some(result))
    }

    /// Sends transactions to the client port and waits for all responses. Each entry of `batch` is one transaction: a revision
    /// together with its alternatives.
    async fn send(
        &self,
        batch: &[Vec<&PlannedRevision>],
        limit: Duration,
    ) -> Result<BatchResult, Stop> {
        let mut responses = FuturesUnordered::new();
        for txn in batch {
            let steps: Vec<&Step> = txn.iter().map(|planned| &planned.step).collect();
            let member = &self.target.member;
            responses
                .push(async move { (txn, call_within(limit, member.commit_step(&steps)).await) });
        }
        let mut result = BatchResult::default();
        let mut failures = Vec::new();
        while let Some((txn, response)) = responses.next().await {
            let (actual, taken) = match response {
                Ok(response) => (response.header.revision, response.committed_step),
                Err(error) => {
                    failures.extend(txn.iter().map(|p| p.revision).max().zip(Some(error)));
                    continue;
                }
            };
            result.highest = result.highest.max(actual);
            match taken.map(|index| txn.get(index).map_or(Revision::ZERO, |p| p.revision)) {
                None => result.refused += 1,
                Some(expected) if expected == actual => result.applied.push(actual),
                Some(_) => return Err(self.diverged(actual).await),
            }
        }
        result.failure = failures.into_iter().min_by_key(|(revision, _)| *revision);
        Ok(result)
    }

    /// Removes all revisions up to `revision` from the queue.
    fn confirm(&mut self, revision: Revision) {
        let queue = &mut self.queue;
        while let Some(planned) = queue.revisions.pop_front_if(|p| p.revision <= revision) {
            queue.bytes -= planned.bytes;
            (self.revision, self.guard) = (planned.revision, planned.after);
        }
        let confirmed = queue.epochs.partition_point(|(at, _)| *at <= self.revision);
        let epoch = queue
            .epochs
            .drain(..confirmed)
            .next_back()
            .map(|(_, epoch)| epoch);
        self.context
            .tracker
            .set_standby_position(epoch, self.revision, self.revision);
    }

    /// Reads the standby's state, and continues from there if it matches the prediction.
    async fn resync(&mut self) -> Result<(), Stop> {
        let (state, had_outage) = self.read_standby().await?;
        // In another cluster, or after a restore, the same revision can have other contents.
        if state.cluster_id != self.cluster_id {
            return Err(Stop::Unavailable(
                "the standby was rebuilt; checking it again".into(),
            ));
        }
        let confirmed = self.revision;
        let actual = state.revision;
        if actual < confirmed {
            return Err(Stop::Unavailable(format!(
                "the standby went back from revision {confirmed} to {actual}; checking it \
                 again"
            )));
        }
        // If the standby is ahead of the queue, a second mirror or a client has written to it. Read
        // the log up to the standby's revision, so that the guard comparison below shows which.
        while self
            .queue
            .revisions
            .back()
            .map_or(confirmed, |last| last.revision)
            < actual
        {
            self.queue.revisions.clear();
            self.queue.bytes = 0;
            let Ok(commits) = timeout(IDLE_CHECK_INTERVAL, self.prefetcher.next()).await else {
                let home = call_within(REQUEST_TIMEOUT, self.context.source.home.read_index());
                return Err(match home.await {
                    Ok(home) if home.revision < actual => self.diverged(actual).await,
                    _ => Stop::Unavailable(format!(
                        "the log has not reached the standby's revision {actual} yet"
                    )),
                });
            };
            self.queue.push(&commits?, &self.context.source.trust);
            self.queue.end.take().map_or(Ok(()), Err)?;
        }
        let planned = self.queue.revisions.iter().find(|p| p.revision == actual);
        let predicted = planned.map_or(&self.guard, |planned| &planned.after);
        if *predicted == state.guard {
            self.confirm(actual);
            Ok(())
        } else if state.is_mirrored() && state.guard.offset > predicted.offset {
            // Mirrors wrote every revision, but the guard's version trails the standby's revision by more than predicted (`offset`
            // is that difference). So instead of sending the planned transaction, a mirror has revoked a lease, which does not
            // write the guard, or has deleted and recreated the guard, which resets its version. Continue from the actual guard.
            self.confirm(actual);
            self.guard = state.guard.clone();
            self.queue.replan(state.guard);
            Ok(())
        } else if had_outage {
            // The standby may have been rebuilt during the outage. The next session checks it again.
            Err(Stop::Unavailable(
                "the standby changed during an outage".into(),
            ))
        } else {
            Err(self.diverged(actual).await)
        }
    }

    /// Returns the standby's state, and whether it was unavailable at first.
    async fn read_standby(&self) -> Result<(StandbyState, bool), Stop> {
        let read = || async {
            let state = StandbyState::read(&self.context.standby.cluster);
            call_within(REQUEST_TIMEOUT, state)
                .await
                .map_err(Stop::standby)
        };
        let mut had_outage = false;
        let retry = Retry::OUTAGE.timeout(OUTAGE_TIMEOUT).run(read, |result| {
            let Err(Stop::Unavailable(reason)) = result else {
                return false;
            };
            self.set_state(State::Waiting, reason);
            had_outage = true;
            true
        });
        Ok((self.context.unless_draining(retry).await??, had_outage))
    }

    async fn diverged(&self, actual: Revision) -> Stop {
        let confirmed = self.revision;
        self.context.tracker.set_standby_revision(confirmed, actual);
        let symptom = format!("it matched the home at revision {confirmed}, but not at {actual}");
        Stop::diverged(&self.context.standby.cluster, confirmed.next(), symptom).await
    }

    /// Reacts to the failure of the transaction for `revision`. Call it after [`Self::resync`].
    async fn handle_failure(
        &mut self,
        revision: Revision,
        error: CallError,
        was_isolated: bool,
    ) -> Result<(), Stop> {
        let is_next = self.revision.next() == revision;
        let reason = match Failure::of(&error) {
            Failure::Unavailable => {
                self.set_state(
                    State::Waiting,
                    format!("the standby is unavailable: {error}"),
                );
                self.target = Target::choose(self.context).await;
                sleep(FAILURE_DELAY).await;
                return Ok(());
            }
            Failure::LeaseMissing => {
                for id in self.queue.next_leases() {
                    self.context.leases.invalidate(id);
                }
                return Ok(());
            }
            Failure::Denied => return Err(Stop::standby(error)),
            Failure::NoSpace => NO_SPACE_MESSAGE.to_owned(),
            // A transaction also carries earlier revisions as alternatives, and any of them may have caused the failures below. So
            // first retry the revision on its own.
            _ if !(was_isolated && is_next) => {
                self.isolate_next = is_next;
                return Ok(());
            }
            Failure::DuplicateKey => {
                return Err(Stop::Blocked(format!(
                    "the standby rejected revision {revision}: {error}. {rebuild_advice}",
                    rebuild_advice = rebuild_advice()
                )));
            }
            Failure::TooLarge | Failure::TooManyOps if !self.queue.revisions[0].is_shrunk => {
                return self.shrink_next().await;
            }
            failure @ (Failure::TooLarge | Failure::TooManyOps) => {
                match self.send_oversized().await {
                    Ok(true) => return self.resync().await,
                    Ok(false) => {}
                    Err(error) => return self.recover(error).await,
                }
                let bytes = self.queue.revisions[0].step.encoded_len();
                let flag = match failure {
                    Failure::TooManyOps => format!("--max-txn-ops={TXN_OPS_MAX}"),
                    // etcd also counts its own envelope.
                    _ => format!(
                        "--max-request-bytes={}",
                        (bytes + 4096).next_multiple_of(4096)
                    ),
                };
                format!(
                    "revision {revision} is too large for the standby: {bytes} bytes. Restart its members with \
                     {flag} or more, or set [mirror.standby.peers] or a site's [home.peers]"
                )
            }
        };
        self.set_state(State::Blocked, reason);
        sleep(BLOCKED_DELAY).await;
        self.isolate_next = true;
        self.target = Target::choose(self.context).await;
        Ok(())
    }
}

/// Returns the lease on the standby whose revocation creates exactly the records of `commit`.
async fn ended_lease(commit: &Commit, standby: &Cluster) -> Result<Option<LeaseId>, CallError> {
    let records = &commit.records;
    if !records.iter().all(Record::is_tombstone) {
        return Ok(None);
    }
    let first = get_at(standby, records[0].key(), commit.revision.previous()).await?;
    let id = first.map_or(LeaseId::NONE, |first| first.fields().lease);
    let mut keys = standby
        .lease_time_to_live(id, true)
        .await?
        .unwrap_or_default()
        .keys;
    keys.sort_unstable();
    let has_same_keys = keys.iter().eq(records.iter().map(Record::key));
    Ok(has_same_keys.then_some(id))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use meridian_revlog::topology;

    use super::*;
    use crate::testing::{commit, parse_commit, put_record, rev};

    #[test]
    fn only_a_new_epoch_may_follow_a_handover() {
        let open = Topology::first("us", rev(1), 7, BTreeMap::new());
        let handed = open.with_phase(Phase::HandedOver {
            to: "eu".into(),
            id: "m1".into(),
        });
        let next = handed.successor("eu", rev(9), false);
        let write = |n, record: &Topology| {
            commit(n, vec![put_record(topology::KEY, &record.to_bytes(), n)])
        };
        for (first, second, is_accepted) in [
            (&open, parse_commit(9, "+a"), true),
            (&handed, parse_commit(9, "+a"), false),
            (&handed, write(9, &open), false),
            (&handed, write(9, &next), true),
        ] {
            let mut queue = Queue::default();
            queue.push(&[write(8, first), second], &Trust::insecure());
            assert_eq!(queue.end.is_none(), is_accepted);
            assert_eq!(queue.revisions.len(), 1 + usize::from(is_accepted));
        }
    }
}
