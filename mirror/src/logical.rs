//! The logical mirror: parts of the home's keyspace kept in any running cluster, under names of
//! their own if wanted.
//!
//! Owns the copy, the folds and the checkpoint. Invariant: the standby's keys under the targets
//! are, with each committed fold, the home's at the checkpoint's revision, and the checkpoint is
//! written in the same Txn; a copy and a revision too large for one request say in the checkpoint
//! that they are under way. Keys elsewhere on the standby are not touched. It keeps no revisions
//! and no create order: that is parity's.

mod checkpoint;
mod compare;
mod copy;
mod dry_run;
mod follow;
mod gather;
mod history;
mod refusal;
mod rules;
mod start;
mod trouble;
mod walk;
mod writer;

use std::{
    convert::Infallible,
    ops::Deref,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use meridian_home::{CallError, ResponseHeader, cluster::RangeRead};
use meridian_keyspace::{KeyRange, Record};
use meridian_runtime::Backoff;
use parking_lot::Mutex;

pub use checkpoint::{Checkpoint, CheckpointError, FORMAT, Phase, Position};
pub use dry_run::{DryRun, AffectedKeys, dry_run};
pub use gather::{Gather, Gathered, Limits, REQUEST_BYTES};
pub use refusal::LogicalError;
pub use rules::{RULES_BYTES_MAX, RULES_MAX, Rule, Rules, RulesError};

use crate::{
    Source, Standby,
    leases::LeaseKeeper,
    reserved,
    status::{StatusTracker, State},
};
use history::Log;
use trouble::Trouble;
use writer::{Patience, Seat};

/// How often the home is asked for its revision, for the lag.
const PROBE_EVERY: Duration = Duration::from_secs(1);

/// Pauses before the log is opened again.
const PAUSE_FIRST: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// How long folds stay small after the standby has refused one as too large, before they are twice as
/// large again: a standby whose flag is low refuses one in so many minutes, which costs nothing.
const SMALL_FOR: Duration = Duration::from_secs(300);

/// What is mirrored, and how.
#[derive(Clone, Debug)]
pub struct LogicalConfig {
    /// The mirror's name: of its checkpoint, so one for each mirror into a standby.
    pub name: String,
    /// Which keys.
    pub rules: Arc<Rules>,
    /// What goes into one fold.
    pub limits: Limits,
    /// A mirror that was away for longer compares the standby with the home before it follows:
    /// leases are held for about so long, and keys may have expired.
    pub stale_after: Duration,
}

impl LogicalConfig {
    /// With all else as it usually is.
    pub fn new(name: impl Into<String>, rules: Rules, lease_hold: Duration) -> Self {
        Self {
            name: name.into(),
            rules: Arc::new(rules),
            limits: Limits::default(),
            stale_after: lease_hold,
        }
    }
}

/// Why some part of the work cannot go on.
#[derive(Debug)]
enum Stop {
    /// For good.
    Refused(LogicalError),
    /// The checkpoint was deleted: from the beginning.
    Gone,
    /// A fold is larger than the standby takes.
    TooLarge(String),
    /// For now.
    Later(String),
}

impl From<LogicalError> for Stop {
    fn from(error: LogicalError) -> Self {
        Self::Refused(error)
    }
}

/// The two clusters and what is to be mirrored: enough to look.
struct Ground {
    config: LogicalConfig,
    source: Source,
    standby: Standby,
    board: StatusTracker,
    /// The checkpoint's key.
    key: Bytes,
}

/// What it takes to write.
struct Context {
    ground: Arc<Ground>,
    leases: Arc<LeaseKeeper>,
    /// The configured ones, or what the standby was found to take, and since when.
    limits: Mutex<(Limits, Instant)>,
    /// Tells this start of the mirror from every other.
    writer: String,
}

impl Deref for Context {
    type Target = Ground;

    fn deref(&self) -> &Ground {
        &self.ground
    }
}

/// Mirrors until something ends it for good; the board tells the same. `leases` is a keeper of
/// these two clusters, started with [`LeaseKeeper::start_logical`]. Dropping it at any point is
/// safe: the next start goes on from the checkpoint.
pub async fn run(
    config: LogicalConfig,
    source: Source,
    standby: Standby,
    leases: Arc<LeaseKeeper>,
    board: StatusTracker,
) -> LogicalError {
    writer::describe_metrics();
    let context = Arc::new(Context {
        limits: Mutex::new((config.limits, Instant::now())),
        ground: Arc::new(Ground::new(config, source, standby, board)),
        leases,
        writer: format!("{:016x}", fastrand::u64(..)),
    });
    tokio::select! {
        error = sessions(&context) => {
            context.board.set_state(State::Blocked, error.to_string());
            error
        }
        never = probe(&context) => match never {},
    }
}

async fn sessions(context: &Arc<Context>) -> LogicalError {
    let mut seat = None;
    let mut pause = Backoff::new(PAUSE_FIRST, PAUSE_MAX);
    loop {
        let stop = match session(context, &mut seat, &mut pause).await {
            Ok(never) => match never {},
            Err(stop) => stop,
        };
        let reason = match stop {
            Stop::Refused(error) => return error,
            Stop::Gone => {
                seat = None;
                "the checkpoint was deleted from the standby: beginning by comparing".into()
            }
            Stop::TooLarge(reason) => {
                context.shrink(&reason);
                continue;
            }
            Stop::Later(reason) => reason,
        };
        if let Err(Stop::Refused(error)) = settle(&mut seat).await {
            return error;
        }
        context.board.set_state(State::Waiting, reason);
        pause.pause().await;
    }
}

/// What is in flight ends before anything else is begun. A seat that is lost stays lost.
async fn settle(seat: &mut Option<Seat>) -> Result<(), Stop> {
    let Some(held) = seat else {
        return Ok(());
    };
    let settled = held.settle().await;
    if matches!(settled, Err(Stop::Gone)) {
        *seat = None;
    }
    settled
}

async fn session(
    context: &Arc<Context>,
    seat: &mut Option<Seat>,
    pause: &mut Backoff,
) -> Result<Infallible, Stop> {
    let seat = match seat {
        Some(seat) => seat,
        None => seat.insert(start::claim(context).await?),
    };
    loop {
        let (home, gone) = known_home(context, seat).await?;
        let stale_after = start::stale_after(context).await;
        if let Some(reason) = gone.or_else(|| start::must_compare(&seat.checkpoint, stale_after)) {
            tracing::info!(mirror = %context.config.name, "{reason}: comparing");
            copy::run(context, seat, &home).await?;
        }
        pause.reset();
        // It returns when the standby has to be compared.
        follow::run(context, seat, stale_after).await?;
        let (home, _) = known_home(context, seat).await?;
        copy::run(context, seat, &home).await?;
    }
}

/// The home, which may have been replaced or restored meanwhile; and why its log does not go on from
/// the checkpoint, if it does not. One that has lost what was copied is refused for good: later on it may
/// not be told any more.
async fn known_home(
    context: &Context,
    seat: &mut Seat,
) -> Result<(ResponseHeader, Option<&'static str>), Stop> {
    let home = start::home(context).await?;
    start::same_home(context, &seat.checkpoint, &home)?;
    start::not_promoted(context).await?;
    let how = match history::judge(context, &seat.checkpoint, &home).await? {
        Log::Same => return Ok((home, None)),
        Log::Gone(why) => return Ok((home, Some(why))),
        Log::Lost(how) => how,
    };
    let lost = Some(how.clone());
    seat.start(
        Vec::new(),
        Checkpoint {
            lost,
            ..seat.checkpoint.clone()
        },
    );
    seat.done().await?;
    let name = context.config.name.clone();
    Err(LogicalError::HomeChanged { name, how }.into())
}

/// Asks the home where it is.
async fn probe(context: &Context) -> Infallible {
    let mut every = tokio::time::interval(PROBE_EVERY);
    every.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        every.tick().await;
        let asked = Instant::now();
        if let Ok(facts) = context.source.home.shared_read_index().await {
            context.board.record_home_probe(facts.revision, asked);
        }
        context.board.leases_held(context.leases.held());
    }
}

impl Context {
    fn limits(&self) -> Limits {
        let mut limits = self.limits.lock();
        let (now, since) = *limits;
        if now != self.config.limits && since.elapsed() >= SMALL_FOR {
            *limits = (now.doubled(self.config.limits), Instant::now());
        }
        limits.0
    }

    /// The next folds are half as large: a standby may take less than etcd's default.
    fn shrink(&self, reason: &str) {
        let mut limits = self.limits.lock();
        *limits = (limits.0.halved(), Instant::now());
        let bytes = limits.0.bytes;
        tracing::warn!(
            mirror = %self.config.name,
            "{reason}; for now folds have at most {bytes} bytes, and larger revisions are cut"
        );
    }
}

impl Ground {
    fn new(config: LogicalConfig, source: Source, standby: Standby, board: StatusTracker) -> Self {
        Self {
            key: reserved::checkpoint(&config.name).into(),
            config,
            source,
            standby,
            board,
        }
    }

    /// A first checkpoint: everything is still to be copied.
    fn first(&self) -> Checkpoint {
        Checkpoint {
            format: FORMAT,
            home_revision: 0,
            part: 0,
            standby_revision: 0,
            keys: 0,
            phase: Phase::Copying,
            rules: self.config.rules.described(),
            targets: self.config.rules.targets(),
            home_cluster: String::new(),
            epoch: None,
            commit: None,
            lost: None,
            writer: String::new(),
            fold: 0,
            at_unix: 0,
        }
    }

    /// The checkpoint as it is on the standby, linearizable.
    async fn checkpoint(&self) -> Result<Option<Record>, CallError> {
        let (_, found) = self.standby.cluster.get(&self.key).await?;
        Ok(found)
    }

    /// Asks the standby until it answers.
    async fn persist<T, F>(&self, phase: Phase, ask: impl Fn() -> F) -> T
    where
        F: Future<Output = Result<T, CallError>>,
    {
        let mut patience = Patience::new(self, phase);
        loop {
            match ask().await {
                Ok(answer) => {
                    patience.over();
                    return answer;
                }
                Err(error) => patience.pause(&Trouble::of(&error, 0)).await,
            }
        }
    }

    /// A page of the standby's keys.
    async fn page(&self, range: KeyRange, limit: i64) -> meridian_home::cluster::RangePage {
        let read = RangeRead {
            limit,
            ..RangeRead::of(range)
        };
        let ask = || self.standby.cluster.range(read.clone());
        self.persist(Phase::Copying, ask).await
    }
}
