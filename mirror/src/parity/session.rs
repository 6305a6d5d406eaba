//! The replay itself: from a checked start, volley by volley, until something stops it.
//!
//! Invariant: `at` is a revision that the standby has told to be at, and `queue` begins with the
//! one after it. After any answer that leaves a doubt the standby's state is read before the next
//! volley; nothing is concluded from silence.

mod doubt;
mod ended;
mod judge;
mod row;
mod stop;

use std::{collections::VecDeque, sync::Arc, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
use meridian_home::cluster::{WRITE_OPS_MAX, WriteOp, Step};
use meridian_keyspace::{Commit, Revision};
use meridian_revlog::topology::Topology;
use meridian_runtime::{Backoff, TaskGroup};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use super::{
    coalesce, guard::Guard, handed, intake::Intake, lane::Lane, plan::PlannedRevision, refusal::Refusal,
    start, volley,
};
use crate::{
    Source, Standby,
    leases::{self, LeaseKeeper},
    status::{StatusTracker, State},
};
use ended::Ended;
use judge::silent;
pub(in crate::parity) use stop::Stop;
use stop::{FULL, promoted};

/// How long a step may go unanswered: etcd gives up on a proposal after 7 s with default flags; a
/// member that takes this long is not the one to wait for.
const ANSWERED: Duration = Duration::from_secs(4);

/// Revisions read ahead of the standby, and their bytes.
const QUEUE_REVISIONS: usize = 1024;
const QUEUE_BYTES: usize = 8 << 20;

/// With nothing to mirror, how often the standby is asked what it is at.
const IDLE: Duration = Duration::from_secs(2);

/// How often a standby whose limits are too small is tried again.
const BLOCKED: Duration = Duration::from_secs(3);

/// How often a standby that needs an operator is looked at again.
const OPERATOR: Duration = Duration::from_secs(5);

/// For how long the home may be ahead of all that its log has told before that is said.
const STALLED: Duration = Duration::from_secs(10);

/// How often leases without keys are looked for.
const SWEPT: Duration = Duration::from_secs(5);

/// And how often while there are more than one look takes: a home may lose hundreds a second.
const SWEPT_ON: Duration = Duration::from_millis(100);

/// Pauses between sessions that fail.
const PAUSE: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(3));

/// What to do with a standby that others write to, beside beginning it anew.
const IN_USE: &str =
    "; if clients use that cluster, stop this mirror: it keeps its own leases alive there";

/// What a session works with.
pub(crate) struct Parts {
    pub(crate) source: Source,
    pub(crate) standby: Standby,
    pub(crate) leases: Arc<LeaseKeeper>,
    pub(crate) board: StatusTracker,
    pub(crate) tasks: TaskGroup,
    /// Nothing more is to be sent.
    pub(crate) quiesce: CancellationToken,
    /// Whether it was told that revisions cannot go in rows.
    pub(crate) no_rows: std::sync::Once,
}

/// Mirrors until it is to send nothing more; when this returns, what it has sent is answered or
/// given up.
pub(crate) async fn run(parts: Parts) {
    let mut backoff = Backoff::new(PAUSE.0, PAUSE.1);
    let mut diverged = false;
    while !parts.quiesce.is_cancelled() {
        let begun = Instant::now();
        let tasks = parts.tasks.child("session");
        let mut has_passed = false;
        let stop = session(&parts, &tasks, &mut has_passed).await;
        match unless_promoted(&parts, stop).await {
            Stop::Quiet => return,
            // Only a standby that passes the checks again has been begun anew; one that is away,
            // however long, has not.
            Stop::Again(_) | Stop::Operator(..) | Stop::Outrun(_) if diverged && !has_passed => {
                parts.unless_quiet(sleep(OPERATOR)).await;
            }
            Stop::Again(why) => {
                diverged = false;
                if begun.elapsed() > PAUSE.1 {
                    backoff.reset();
                }
                parts.board.set_state(State::Waiting, why);
                parts.unless_quiet(backoff.pause()).await;
            }
            Stop::Operator(state, mut why) => {
                diverged = state == State::Diverged;
                if diverged {
                    parts.leases.mark_diverged();
                    why.push_str(IN_USE);
                }
                parts.board.set_state(state, why);
                parts.unless_quiet(sleep(OPERATOR)).await;
            }
            Stop::Outrun(why) => {
                diverged = false;
                parts.board.outrun(why);
                parts.unless_quiet(sleep(OPERATOR)).await;
            }
            Stop::Home(why) => {
                parts.leases.release_all();
                parts.board.set_state(State::NeedsBootstrap, why);
                parts.unless_quiet(sleep(OPERATOR)).await;
            }
        }
    }
}

/// A promotion writes to the standby, which looks like divergence. Reports it as a promotion.
async fn unless_promoted(parts: &Parts, stop: Stop) -> Stop {
    if matches!(
        stop,
        Stop::Operator(State::Diverged | State::NeedsBootstrap, _)
    ) {
        let check = leases::is_promoted(&parts.standby.cluster, None);
        if let Some(Ok(true)) = parts.unless_quiet(check).await {
            parts.leases.mark_diverged();
            return promoted();
        }
    }
    stop
}

impl Parts {
    /// What `work` gives, unless nothing more is to be sent before it has ended; `work` sends nothing.
    async fn unless_quiet<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        self.quiesce.run_until_cancelled(work).await
    }
}

/// One session; tells at once when the standby has passed the checks.
async fn session(parts: &Parts, tasks: &TaskGroup, has_passed: &mut bool) -> Stop {
    let begun = start::begin(&parts.source, &parts.standby);
    let begun = match parts.unless_quiet(begun).await {
        Some(Ok(begun)) => begun,
        Some(Err(stop)) => return stop,
        None => return Stop::Quiet,
    };
    if parts.leases.was_promoted() {
        return promoted();
    }
    *has_passed = true;
    parts.board.set_standby_id(begun.cluster_id);
    parts.leases.admit();
    let board = parts.board.clone();
    board.set_standby_revision(begun.revision, begun.revision);
    let from = begun.revision.next();
    let opened = Intake::open(&parts.source, from, board, tasks);
    let intake = match parts.unless_quiet(opened).await {
        Some(Ok(intake)) => intake,
        Some(Err(error)) => return Stop::feed(error),
        None => return Stop::Quiet,
    };
    let replay = Replay {
        lane: Lane::choose(parts).await,
        parts,
        intake,
        at: begun.revision,
        guard: begun.guard.clone(),
        last: begun.guard,
        told: begun
            .told
            .and_then(|stored| parts.source.trust.read_key(&stored)),
        queue: VecDeque::new(),
        queued: 0,
        alone: false,
        rows: row::Rows::new(),
        width: volley::Width::WIDEST,
        sweeps: Instant::now() + SWEPT,
        ended: None,
        retries: Backoff::new(PAUSE.0, PAUSE.1),
    };
    match replay.run().await {
        Ok(never) => match never {},
        Err(stop) => stop,
    }
}

/// A session under way.
struct Replay<'a> {
    parts: &'a Parts,
    lane: Lane,
    intake: Intake,
    /// What the standby is at, and the guard there.
    at: Revision,
    guard: Guard,
    /// The guard after the last of the queue.
    last: Guard,
    /// What the last of the queue, or else the revision that the standby is at, says of where the home
    /// is.
    told: Option<Topology>,
    queue: VecDeque<PlannedRevision>,
    queued: usize,
    /// The next revision goes by itself, without alternatives.
    alone: bool,
    /// When revisions may go in rows.
    rows: row::Rows,
    /// How many go together.
    width: volley::Width,
    /// When leases without keys are looked for next.
    sweeps: Instant,
    /// Why the log goes no further than the queue; the queue is the standby's all the same.
    ended: Option<Stop>,
    /// Between tries to have leases granted.
    retries: Backoff,
}

impl Replay<'_> {
    async fn run(mut self) -> Result<std::convert::Infallible, Stop> {
        // What is blocked says so until something has got through.
        if self.parts.board.status().state != State::Blocked {
            self.parts.board.set_state(State::Following, "");
        }
        loop {
            if self.lane.is_old() {
                self.lane = Lane::choose(self.parts).await;
            }
            if !self.fill().await? {
                self.settle().await?;
                self.tell_idle();
            }
            self.sweep().await?;
            if self.queue.is_empty() || !self.ensure_leases().await? {
                continue;
            }
            if self.parts.quiesce.is_cancelled() {
                return Err(Stop::Quiet);
            }
            if !self.gather_front().await? {
                self.settle().await?;
                continue;
            }
            let ended = match self.row() {
                Some(count) => self.pass_on(count).await?,
                None => self.fire().await?,
            };
            self.conclude(ended).await?;
        }
    }

    /// Fills the queue with what has come, waiting a while if there is nothing; whether something
    /// is there.
    async fn fill(&mut self) -> Result<bool, Stop> {
        if self.queue.is_empty() {
            if let Some(stop) = self.ended.take() {
                return Err(stop);
            }
            let until = self.sweeps.min(Instant::now() + IDLE);
            let next = timeout_at(until, self.intake.next());
            match self.parts.unless_quiet(next).await {
                Some(Ok(commits)) => self.enqueue(&commits.map_err(Stop::feed)?),
                Some(Err(_)) => return Ok(false),
                None => return Err(Stop::Quiet),
            }
        }
        while self.ended.is_none()
            && self.queue.len() < QUEUE_REVISIONS
            && self.queued < QUEUE_BYTES
        {
            match self.intake.try_next() {
                Ok(Some(commits)) => self.enqueue(&commits),
                Ok(None) => break,
                Err(error) => self.ended = Some(Stop::feed(error)),
            }
        }
        Ok(true)
    }

    /// Says whether all that the home is known to have has come, with nothing left to send.
    fn tell_idle(&self) {
        let board = &self.parts.board;
        let seen = board.status();
        if !self.queue.is_empty() {
            return;
        }
        if let Some(why) = self.handed_over() {
            board.set_state(State::Waiting, why);
        } else if board.behind_for() < STALLED {
            board.set_state(State::Following, "");
        } else {
            let home = seen.home_revision;
            let why = format!(
                "the home is at revision {home}, and its log has told of none after {} yet",
                self.at
            );
            board.set_state(State::Waiting, why);
        }
    }

    /// That the home is handed over, if the last of the queue, or else of the standby, says so.
    fn handed_over(&self) -> Option<String> {
        let told = self.told.as_ref()?;
        let to = handed::to(told)?;
        let last = self.queue.back().map_or(self.at, |last| last.revision);
        Some(format!(
            "at revision {last} the home was handed over to {to}: what {} writes after it is not \
             mirrored, and {to} goes on with the next",
            told.home
        ))
    }

    /// Queues what comes next; what comes after the home was handed over is not the next, and what is
    /// queued already goes first.
    fn enqueue(&mut self, commits: &[Commit]) {
        for commit in commits {
            let planned = PlannedRevision::new(commit, &self.last);
            let topology = handed::told(commit, &self.parts.source.trust);
            if !handed::may_follow(self.told.as_ref(), topology.as_ref()) {
                self.ended = self.handed_over().map(Stop::Again);
                return;
            }
            self.told = topology;
            self.last.clone_from(&planned.after);
            self.queued += planned.bytes;
            self.queue.push_back(planned);
        }
    }

    /// Whether the leases of what is sent next are on the standby. When they are not, what was read
    /// of the log is kept: a home that is lost tells it only once.
    async fn ensure_leases(&mut self) -> Result<bool, Stop> {
        let next = self.queue.iter().take(volley::ROW);
        let ids: Vec<_> = next.flat_map(|planned| &planned.leases).copied().collect();
        if ids.is_empty() {
            return Ok(true);
        }
        let Err(error) = self.parts.leases.ensure(&ids).await else {
            self.retries.reset();
            return Ok(true);
        };
        if self.parts.leases.was_promoted() {
            return Err(promoted());
        }
        // Only a grant can be refused so: the home is asked for nothing that takes room.
        let (state, why) = match Refusal::of(&error) == Refusal::NoSpace {
            true => (State::Blocked, FULL.to_owned()),
            false => (State::Waiting, format!("a lease for the standby: {error}")),
        };
        self.parts.board.set_state(state, why);
        self.retries.pause().await;
        Ok(false)
    }

    /// Sends a volley and waits for all of its answers.
    async fn fire(&mut self) -> Result<Ended, Stop> {
        let volley = if self.alone {
            vec![vec![&self.queue[0]]]
        } else {
            volley::compose(&self.queue, self.width)
        };
        let member = self.lane.member();
        let mut answers: FuturesUnordered<_> = volley
            .iter()
            .zip(&self.queue)
            .map(|(chain, centre)| async move {
                let steps: Vec<&Step> = chain.iter().map(|planned| &planned.step).collect();
                let answer = timeout(ANSWERED, member.step(&steps)).await;
                (
                    centre.revision,
                    chain,
                    answer.unwrap_or_else(|_| Err(silent())),
                )
            })
            .collect();
        let mut ended = Ended {
            taken: Vec::with_capacity(volley.len()),
            refused: 0,
            seen: self.at,
            failure: None,
        };
        while let Some((centre, chain, answer)) = answers.next().await {
            if let Err(displaced) = ended.note(centre, chain, answer) {
                return Err(self.displaced(displaced).await);
            }
        }
        self.width = self.width.after(ended.taken.len(), ended.refused as usize);
        Ok(ended)
    }

    /// Gathers the deletes of a next revision that is beyond what a request takes otherwise; whether the
    /// standby answered.
    async fn gather_front(&mut self) -> Result<bool, Stop> {
        let front = &self.queue[0];
        let is_beyond = front.step.ops.len() > WRITE_OPS_MAX || front.bytes > volley::BYTES;
        let deletes = |op: &WriteOp| matches!(op, WriteOp::Delete { .. });
        if !is_beyond || front.step.ops.iter().filter(|op| deletes(op)).count() < 2 {
            return Ok(true);
        }
        let gathered = coalesce::coalesce(&self.parts.standby.cluster, &front.step.ops).await;
        let ops = match gathered.map_err(Stop::standby) {
            Ok(ops) => ops,
            Err(Stop::Again(_)) => return Ok(false),
            Err(stop) => return Err(stop),
        };
        let front = &mut self.queue[0];
        self.queued -= front.bytes;
        front.bytes = ops.iter().map(WriteOp::bytes).sum();
        self.queued += front.bytes;
        front.step.ops = ops;
        Ok(true)
    }

    /// Moves on by what a volley did; reads the standby where that is not plain.
    async fn conclude(&mut self, mut ended: Ended) -> Result<(), Stop> {
        self.parts.board.refused(ended.refused);
        ended.taken.sort_unstable();
        let sent_alone = std::mem::take(&mut self.alone);
        let plain = ended.failure.is_none()
            && !ended.taken.is_empty()
            && ended.taken.last() == Some(&ended.seen)
            && ended.taken.first() == Some(&self.at.next())
            && ended.seen.get() - self.at.get() == ended.taken.len() as i64;
        if plain {
            self.reach(ended.seen);
        } else {
            self.settle().await?;
        }
        match ended.failure {
            Some((revision, error)) => self.judge(revision, &error, sent_alone).await,
            None => {
                self.parts.board.set_state(State::Following, "");
                Ok(())
            }
        }
    }

    /// The standby has everything up to `revision`.
    fn reach(&mut self, revision: Revision) {
        while self
            .queue
            .front()
            .is_some_and(|front| front.revision <= revision)
        {
            let front = self.queue.pop_front().expect("it has a front");
            self.queued -= front.bytes;
            self.at = front.revision;
            self.guard = front.after;
        }
        self.parts.board.set_standby_revision(self.at, self.at);
    }

    /// Lets the keeper revoke leases that the home no longer has.
    async fn sweep(&mut self) -> Result<(), Stop> {
        if Instant::now() < self.sweeps {
            return Ok(());
        }
        self.sweeps = Instant::now() + SWEPT;
        self.parts.board.leases_held(self.parts.leases.held());
        let due = self.parts.leases.sweep_candidates();
        if due.is_none_or(|revision| self.at < revision) {
            return Ok(());
        }
        match self.parts.leases.sweep(self.at).await {
            Ok(0) => {}
            Ok(_) => self.sweeps = Instant::now() + SWEPT_ON,
            Err(error) => tracing::debug!(%error, "leases without keys stay for now"),
        }
        Ok(())
    }
}
