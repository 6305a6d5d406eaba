//! What a move of the home says while it goes on: lines for whoever asked for it, and the same for the
//! site's status.
//!
//! Invariants: the last line says how it ended; nobody who reads slowly holds up a move. It decides
//! nothing.

use std::time::{Duration, Instant, SystemTime};

use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

/// Lines that wait to be read: a move has about ten steps, each said once.
pub(super) const LINES: usize = 64;

/// Steps kept of one move.
const STEPS_MAX: usize = 64;

/// Which kind of move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MoveKind {
    /// Planned: nothing is lost.
    Switchover,
    /// From a home that is lost.
    Failover,
}

/// What a move is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MoveStep {
    /// It looks whether it can be made.
    Check,
    /// Writes are made to wait, and the cluster is told.
    Fence,
    /// What is under way is answered, and leases are renewed.
    Drain,
    /// The other site's mirror comes to the last revision.
    Mirror,
    /// The home is the other's to take.
    Hand,
    /// The mirror is stopped.
    Stop,
    /// The record of the next epoch is written.
    Take,
    /// Leases get their own time.
    Promote,
    /// It is taken back.
    Undo,
}

/// One line of a move.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "line", rename_all = "kebab-case")]
pub enum Progress {
    /// What it does, or has found.
    Step {
        /// Which part of the move.
        step: MoveStep,
        /// In a sentence.
        text: String,
        /// Milliseconds since it was asked for.
        elapsed_ms: u64,
    },
    /// It is done, or, of a dry run, could be.
    Done {
        /// In a sentence.
        text: String,
        /// The epoch that began.
        epoch: Option<u64>,
        /// Its first revision.
        base: Option<i64>,
        /// For how long writes waited here, in milliseconds.
        pause_ms: Option<u64>,
        /// Milliseconds since it was asked for.
        elapsed_ms: u64,
    },
    /// It was not made, or not brought to its end.
    Failed {
        /// Why.
        why: String,
        /// What an operator does about it.
        what_to_do: String,
        /// Milliseconds since it was asked for.
        elapsed_ms: u64,
    },
}

/// A step that was made.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StepRecord {
    /// Which.
    pub step: MoveStep,
    /// In a sentence.
    pub text: String,
    /// Milliseconds since the move was asked for.
    pub elapsed_ms: u64,
}

/// The move under way, or the last one.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MoveStatus {
    /// Which kind.
    pub kind: MoveKind,
    /// The region that is to be home.
    pub to: String,
    /// Which move it is.
    pub id: String,
    /// When it began, in seconds since 1970.
    pub begun_unix: u64,
    /// What was done.
    pub steps: Vec<StepRecord>,
    /// How it ended; none while it is under way.
    pub ended: Option<Progress>,
}

/// Where the lines of one move go.
#[derive(Clone)]
pub(super) struct Reporter {
    begun: Instant,
    lines: mpsc::Sender<Progress>,
}

impl Reporter {
    pub(super) fn new() -> (Self, mpsc::Receiver<Progress>) {
        let (lines, read) = mpsc::channel(LINES);
        let begun = Instant::now();
        (Self { begun, lines }, read)
    }

    pub(super) fn step(&self, step: MoveStep, text: impl Into<String>) -> StepRecord {
        let seen = StepRecord {
            step,
            text: text.into(),
            elapsed_ms: self.elapsed_ms(),
        };
        tracing::info!(?step, "{}", seen.text);
        // The last place is the end's. A step that finds none is left out: it is in the status too.
        if self.lines.capacity() > 1 {
            self.say(Progress::Step {
                step,
                text: seen.text.clone(),
                elapsed_ms: seen.elapsed_ms,
            });
        }
        seen
    }

    pub(super) fn failed(&self, why: impl Into<String>, what_to_do: impl Into<String>) -> Progress {
        let failed = Progress::Failed {
            why: why.into(),
            what_to_do: what_to_do.into(),
            elapsed_ms: self.elapsed_ms(),
        };
        self.say(failed.clone());
        failed
    }

    pub(super) fn done(
        &self,
        text: impl Into<String>,
        began: Option<(u64, i64)>,
        pause: Option<Duration>,
    ) -> Progress {
        let done = Progress::Done {
            text: text.into(),
            epoch: began.map(|(epoch, _)| epoch),
            base: began.map(|(_, base)| base),
            pause_ms: pause.map(millis),
            elapsed_ms: self.elapsed_ms(),
        };
        self.say(done.clone());
        done
    }

    fn say(&self, line: Progress) {
        // Nobody need read them.
        let _ = self.lines.try_send(line);
    }

    fn elapsed_ms(&self) -> u64 {
        millis(self.begun.elapsed())
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// One move from when it has begun.
pub(super) struct Journal {
    lines: Reporter,
    seen: MoveStatus,
    /// Since when writes wait.
    paused: Option<Instant>,
    pause: Option<Duration>,
}

impl Journal {
    pub(super) fn new(kind: MoveKind, to: &str, id: &str, lines: Reporter) -> Self {
        let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        let seen = MoveStatus {
            kind,
            to: to.to_owned(),
            id: id.to_owned(),
            begun_unix: since.map_or(0, |since| since.as_secs()),
            steps: Vec::new(),
            ended: None,
        };
        Self {
            lines,
            seen,
            paused: None,
            pause: None,
        }
    }

    pub(super) fn seen(&self) -> &MoveStatus {
        &self.seen
    }

    pub(super) fn is_under_way(&self) -> bool {
        self.seen.ended.is_none()
    }

    pub(super) fn step(&mut self, step: MoveStep, text: impl Into<String>) {
        let made = self.lines.step(step, text);
        if self.seen.steps.len() < STEPS_MAX {
            self.seen.steps.push(made);
        }
    }

    /// Writes wait from now on.
    pub(super) fn paused(&mut self) {
        self.paused = Some(Instant::now());
    }

    pub(super) fn is_paused(&self) -> bool {
        self.paused.is_some()
    }

    /// Writes go on, here or elsewhere.
    pub(super) fn resumed(&mut self) {
        self.pause = self.paused.take().map(|since| since.elapsed());
    }

    pub(super) fn failed(&mut self, why: impl Into<String>, what_to_do: impl Into<String>) {
        self.resumed();
        self.seen.ended = Some(self.lines.failed(why, what_to_do));
    }

    pub(super) fn done(&mut self, text: impl Into<String>, began: (u64, i64)) {
        self.resumed();
        self.seen.ended = Some(self.lines.done(text, Some(began), self.pause));
    }
}
