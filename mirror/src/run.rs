//! One mirror at work.
//!
//! Owns its tasks: the replay, the leases, the watch over the home's compactions, the home's head.
//! Invariant: they end with their group. Which mode does what is not decided here.

use std::{
    sync::{Arc, Once},
    time::Duration,
};

use meridian_runtime::TaskGroup;
use tokio::{
    sync::watch,
    time::{MissedTickBehavior, interval, sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use crate::{
    Source, Standby, hold,
    leases::LeaseKeeper,
    logical::{self, LogicalConfig},
    parity,
    status::{StatusTracker, MirrorStatus, Mode, State},
};

/// How often the home's revision is asked for, so that the lag is known while the log stands still.
const HEAD: Duration = Duration::from_secs(1);

/// How long the home has for that: a read index has 3 s, and the way there and back.
const ANSWERED: Duration = Duration::from_secs(5);

/// How often what an operator has to mend is looked at again.
const OPERATOR: Duration = Duration::from_secs(5);

/// How a mirror is to work.
#[derive(Clone, Debug)]
pub struct MirrorConfig {
    /// Its name, for status and, in logical mode, its checkpoint.
    pub name: String,
    /// Parity, or a logical copy.
    pub mode: MirrorMode,
    /// How long the standby's leases last without a mirror, on top of their own time.
    pub lease_hold: Duration,
}

/// What is mirrored, and how.
#[derive(Clone, Debug)]
pub enum MirrorMode {
    /// Everything, at the same revisions.
    Parity,
    /// Parts, at the standby's own revisions.
    Logical(LogicalConfig),
}

/// How long a mirror that is stopped waits for answers: a step has 4 s, and what it is to do after it
/// one more.
const QUIET: Duration = Duration::from_secs(6);

/// How long the leases of a home that was handed over are asked for.
const INHERITED: Duration = Duration::from_secs(1);

/// How long its tasks have to end then.
const ENDED: Duration = Duration::from_secs(2);

/// A mirror at work.
pub struct Mirror {
    tracker: StatusTracker,
    leases: Arc<LeaseKeeper>,
    quiesce: CancellationToken,
    quiet: watch::Receiver<bool>,
    tasks: TaskGroup,
}

impl Mirror {
    /// Begins to mirror, under `tasks`; returns at once.
    pub fn start(
        config: MirrorConfig,
        source: Source,
        standby: Standby,
        tasks: &TaskGroup,
    ) -> Self {
        let tasks = tasks.child("mirror");
        let (home, copy) = (source.home.clone(), standby.cluster.clone());
        let hold = config.lease_hold;
        let (mode, leases) = match &config.mode {
            MirrorMode::Parity => (Mode::Parity, LeaseKeeper::start(home, copy, hold, &tasks)),
            MirrorMode::Logical(logical) => (
                Mode::Logical,
                LeaseKeeper::start_logical(&logical.name, (home, copy), hold, &tasks),
            ),
        };
        let tracker = StatusTracker::new(&config.name, mode);
        let (home, copy) = (source.home.clone(), standby.cluster.clone());
        hold::start(tracker.clone(), home, copy, &tasks);
        let quiesce = CancellationToken::new();
        let (is_quiet, quiet) = watch::channel(false);
        match config.mode {
            MirrorMode::Parity => {
                spawn(&tasks, "head", head(source.clone(), tracker.clone()));
                let parts = parity::Parts {
                    source,
                    standby,
                    leases: leases.clone(),
                    board: tracker.clone(),
                    tasks: tasks.clone(),
                    quiesce: quiesce.clone(),
                    no_rows: Once::new(),
                };
                let work = async move {
                    parity::run(parts).await;
                    is_quiet.send_replace(true);
                    std::future::pending().await
                };
                spawn(&tasks, "parity", work);
            }
            MirrorMode::Logical(logical) => {
                let (tracker, leases) = (tracker.clone(), leases.clone());
                let work = copy_parts(logical, source, standby, leases, tracker);
                spawn(&tasks, "logical", work);
            }
        }
        Self {
            tracker,
            leases,
            quiesce,
            quiet,
            tasks,
        }
    }

    /// Stops it; what a mirror at parity has sent is answered then, or was given up: then it may be
    /// taken yet, as far as its guard lets it. Not called from a task of its own.
    pub async fn stop(mut self) {
        self.quiesce.cancel();
        // One that has no answer to wait for has no sender any more.
        let quiet = self.quiet.wait_for(|is_quiet| *is_quiet);
        let _ = timeout(QUIET, quiet).await;
        self.tasks.stop(ENDED).await;
    }

    /// Stops it as [`Mirror::stop`] does, when the home has been handed over to its standby: what the home
    /// still answers is leases. Those that have no keys yet come over here, as far as that takes no longer
    /// than a client would wait for it.
    pub async fn stop_as_successor(self) {
        let leases = self.leases.clone();
        let complete = async {
            let completed = timeout(INHERITED, leases.complete()).await;
            let why = match completed {
                Ok(Ok(())) => return,
                Ok(Err(error)) => error.to_string(),
                Err(_) => format!("no answer within {} s", INHERITED.as_secs()),
            };
            tracing::warn!(%why, "leases that the former home granted in its last seconds may be missing");
        };
        tokio::join!(complete, self.stop());
    }

    /// What it tells of itself.
    pub fn status(&self) -> MirrorStatus {
        self.tracker.leases_held(self.leases.held());
        self.tracker.status()
    }

    /// Where its parts write what they tell.
    pub fn tracker(&self) -> &StatusTracker {
        &self.tracker
    }
}

/// Runs `work`, which does not end by itself, until `tasks` stop.
fn spawn(tasks: &TaskGroup, name: &'static str, work: impl Future<Output = ()> + Send + 'static) {
    let token = tasks.token();
    tasks.spawn_permanent(name, async move {
        token.run_until_cancelled(work).await;
    });
}

/// The logical mirror. What ends it stays on the board, and is looked at again: an operator may have
/// done what the board says.
async fn copy_parts(
    config: LogicalConfig,
    source: Source,
    standby: Standby,
    leases: Arc<LeaseKeeper>,
    tracker: StatusTracker,
) {
    loop {
        let (source, standby) = (source.clone(), standby.clone());
        let run = logical::run(
            config.clone(),
            source,
            standby,
            leases.clone(),
            tracker.clone(),
        );
        let why = run.await;
        tracker.set_state(State::Blocked, why.to_string());
        if why.is_final() {
            std::future::pending().await
        }
        sleep(OPERATOR).await;
    }
}

/// Tells the board the home's revision.
async fn head(source: Source, tracker: StatusTracker) {
    let mut ticks = interval(HEAD);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let begun = std::time::Instant::now();
        let asked = timeout(ANSWERED, source.home.shared_read_index()).await;
        match asked {
            Ok(Ok(facts)) => {
                tracker.home_answers(true);
                tracker.record_home_probe(facts.revision, begun);
            }
            // Whoever answers is there, though it tells this node nothing.
            Ok(Err(error)) => tracker.home_answers(error.is_auth_required()),
            Err(_) => tracker.home_answers(false),
        }
    }
}
