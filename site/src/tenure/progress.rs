//! Reports the progress of a move of the home (a switchover or a failover) to the operator's command and in the site's status.
//!
//! A [`Move`] is created for each request, and passes from the checks to the driver, the task that changes the site's role. The
//! driver shows it every transition of the role machine, and the `Move` turns those into lines of output.
//!
//! Every move reports exactly one outcome. A slow reader never delays the move: steps that do not fit into the channel are dropped,
//! and the last slot is reserved for the outcome.

use std::time::Duration;

use meridian_advice::Advice;
use meridian_keyspace::Revision;
use meridian_revlog::{
    Epoch,
    topology::{Phase, Topology},
};
use meridian_runtime::unix_secs;
use serde::{Deserialize, Serialize};
use tokio::{sync::mpsc, time::Instant};

use crate::role::machine::{Machine, Role, Stage};
use crate::serve::changed_leases::ChangedLeases;

/// How long a command waits for the new home to take over. The move itself continues afterwards.
pub const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a command waits for a rollback to be stored after writes have resumed.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(5);

/// The most steps that are stored or buffered. A move has about twenty.
const STEPS_MAX: usize = 64;

/// The kind of a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveKind {
    /// A planned move, which loses nothing.
    #[serde(rename = "switchover")]
    Switchover,
    /// An unplanned move, which may lose writes.
    #[serde(rename = "failover")]
    Failover,
}

/// A phase of a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveStep {
    /// Checking the preconditions.
    #[serde(rename = "check")]
    Check,
    /// Pausing writes.
    #[serde(rename = "fence")]
    Fence,
    /// Finishing writes in flight and renewing leases.
    #[serde(rename = "drain")]
    Drain,
    /// Waiting for the target to catch up.
    #[serde(rename = "mirror")]
    Mirror,
    /// Handing over to the target.
    #[serde(rename = "hand-over")]
    HandOver,
    /// Claiming the next epoch at the arbiter.
    #[serde(rename = "claim")]
    Claim,
    /// Stopping the mirror.
    #[serde(rename = "stop")]
    Stop,
    /// Writing the topology record of the new epoch.
    #[serde(rename = "take-over")]
    TakeOver,
    /// Removing the etcd lease that marks the cluster as a standby, and saving the new epoch.
    #[serde(rename = "promote")]
    Promote,
    /// Rolling back.
    #[serde(rename = "rollback")]
    Rollback,
}

/// One line of a move's output.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "line")]
pub enum MoveProgress {
    /// An intermediate step.
    #[serde(rename = "step")]
    Step(StepRecord),
    /// The move, or its dry run, succeeded.
    #[serde(rename = "done")]
    Done {
        /// A summary.
        #[serde(rename = "text")]
        text: String,
        /// The new epoch.
        #[serde(rename = "epoch")]
        epoch: Option<Epoch>,
        /// The first revision of the new epoch.
        #[serde(rename = "base")]
        base: Option<i64>,
        /// How long writes were paused.
        #[serde(rename = "pause_ms")]
        pause_ms: Option<u64>,
        /// Time since the request.
        #[serde(rename = "elapsed_ms")]
        elapsed_ms: u64,
    },
    /// The move was refused, was rolled back or is overdue.
    #[serde(rename = "failed")]
    Failed {
        /// The reason.
        #[serde(rename = "why")]
        why: String,
        /// Advice for the operator.
        #[serde(rename = "what_to_do")]
        what_to_do: String,
        /// Time since the request.
        #[serde(rename = "elapsed_ms")]
        elapsed_ms: u64,
    },
}

/// One step of a move.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StepRecord {
    /// The phase that the step belongs to.
    #[serde(rename = "step")]
    pub step: MoveStep,
    /// What happened.
    #[serde(rename = "text")]
    pub text: String,
    /// Time since the request.
    #[serde(rename = "elapsed_ms")]
    pub elapsed_ms: u64,
}

/// The current or last move of a site.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MoveStatus {
    /// Switchover or failover.
    #[serde(rename = "kind")]
    pub kind: MoveKind,
    /// The target region.
    #[serde(rename = "to")]
    pub to: String,
    /// A random id.
    #[serde(rename = "id")]
    pub id: String,
    /// The start, in Unix seconds.
    #[serde(rename = "begun_unix")]
    pub begun_unix: u64,
    /// The steps after the checks.
    #[serde(rename = "steps")]
    pub steps: Vec<StepRecord>,
    /// The outcome, or `None` while the move is in progress.
    #[serde(rename = "ended")]
    pub ended: Option<MoveProgress>,
}

/// A move, from its request to its outcome.
pub(crate) struct Move {
    pub(crate) status: MoveStatus,
    /// The deadline of the write pause. A switchover that has not handed over by then is rolled back.
    pub(crate) pause_ends: Instant,
    /// When the command stops waiting.
    pub(crate) deadline: Instant,
    /// The last error, to report if the move fails.
    pub(crate) failure: Option<String>,
    /// The epoch that the arbiter has granted to a failover.
    pub(crate) claimed_epoch: Option<Epoch>,
    /// If a restored cluster is being adopted, the revision up to which it has the original history.
    pub(crate) shared_revision: Option<Revision>,
    /// The leases that have changed since the target of a switchover copied all leases.
    pub(crate) changed_leases: Option<ChangedLeases>,
    /// The revision up to which the target of a switchover is known to be compacted.
    pub(crate) compacted: Revision,
    requested: Instant,
    paused_since: Option<Instant>,
    output: mpsc::Sender<MoveProgress>,
}

impl Move {
    pub(crate) fn new(kind: MoveKind, to: &str) -> (Self, mpsc::Receiver<MoveProgress>) {
        let (output, receiver) = mpsc::channel(STEPS_MAX);
        let now = Instant::now();
        let status = MoveStatus {
            kind,
            to: to.to_owned(),
            id: format!("{:016x}", fastrand::u64(..)),
            begun_unix: unix_secs(),
            steps: Vec::new(),
            ended: None,
        };
        let this = Self {
            status,
            pause_ends: now,
            deadline: now,
            failure: None,
            claimed_epoch: None,
            shared_revision: None,
            changed_leases: None,
            compacted: Revision::ZERO,
            requested: now,
            paused_since: None,
            output,
        };
        (this, receiver)
    }

    /// Sets the deadlines, once the checks have passed.
    pub(crate) fn start_timers(&mut self, max_pause: Duration) {
        self.pause_ends = Instant::now() + max_pause;
        self.deadline = self.pause_ends + TAKEOVER_TIMEOUT;
    }

    pub(crate) fn is_active(&self) -> bool {
        self.status.ended.is_none()
    }

    /// Reports the result of a check.
    pub(crate) fn add_check(&mut self, text: impl Into<String>) {
        self.step(MoveStep::Check, text);
    }

    /// Reports a detail of a check only to the operator's command. Unlike other lines it is not logged, so it may name keys.
    pub(crate) fn add_private_check(&self, text: String) {
        self.send(self.record(MoveStep::Check, text));
    }

    fn record(&self, step: MoveStep, text: String) -> StepRecord {
        StepRecord {
            step,
            text,
            elapsed_ms: millis_since(self.requested),
        }
    }

    fn step(&mut self, step: MoveStep, text: impl Into<String>) {
        let record = self.record(step, text.into());
        tracing::info!(id = %self.status.id, "move: {}", record.text);
        if step != MoveStep::Check && self.status.steps.len() < STEPS_MAX {
            self.status.steps.push(record.clone());
        }
        self.send(record);
    }

    fn send(&self, record: StepRecord) {
        // The last slot is reserved for the outcome.
        if self.output.capacity() > 1 {
            let _ = self.output.try_send(MoveProgress::Step(record));
        }
    }

    pub(crate) fn fail(&mut self, reason: impl Into<String>, fix: impl Into<String>) {
        self.end(MoveProgress::Failed {
            why: reason.into(),
            what_to_do: fix.into(),
            elapsed_ms: millis_since(self.requested),
        });
    }

    /// Reports success. `new` is the record of the new epoch, or `None` for a dry run.
    pub(crate) fn succeed(&mut self, new: Option<&Topology>) {
        let text = match new {
            Some(new) => format!(
                "{} is now the home (move {}, from revision {})",
                new.home, new.moves, new.base
            ),
            None => "all checks passed; nothing was changed".to_owned(),
        };
        self.end(MoveProgress::Done {
            text,
            epoch: new.map(|new| new.epoch),
            base: new.map(|new| new.base),
            pause_ms: self.paused_since.map(millis_since),
            elapsed_ms: millis_since(self.requested),
        });
    }

    fn end(&mut self, outcome: MoveProgress) {
        // The send fails if the operator's command has exited.
        let _ = self.output.try_send(outcome.clone());
        self.status.ended = Some(outcome);
        self.changed_leases = None;
    }

    pub(crate) fn report_claim(&mut self, text: impl Into<String>) {
        self.step(MoveStep::Claim, text);
    }

    pub(crate) fn report_drained(&mut self, at: Revision, waiting: usize) {
        let text = format!("drained at revision {at}: {waiting} requests waiting");
        self.step(MoveStep::Drain, text);
    }

    /// Reports a transition of the machine, given its previous stage and record.
    pub(crate) fn observe(
        &mut self,
        before: Stage,
        old_record: Option<&Topology>,
        machine: &Machine,
        role: &Role,
    ) {
        let written = machine.record().filter(|new| Some(*new) != old_record);
        match self.status.kind {
            MoveKind::Switchover => self.observe_switchover(before, written, machine, role),
            MoveKind::Failover => self.observe_failover(before, written, machine),
        }
    }

    fn observe_switchover(
        &mut self,
        before: Stage,
        written: Option<&Topology>,
        machine: &Machine,
        role: &Role,
    ) {
        let stage = machine.stage();
        let to = self.status.to.clone();
        match (before, stage, role) {
            (Stage::Leading, Stage::Writing, _) => {
                self.paused_since = Some(Instant::now());
                self.step(MoveStep::Fence, "writes paused");
            }
            (Stage::Draining, Stage::Writing, Role::Paused(_)) => {
                self.step(MoveStep::Mirror, format!("{to} has caught up"))
            }
            _ => {}
        }
        match written.map(|record| &record.phase) {
            Some(Phase::Fenced { .. }) => self.step(MoveStep::Drain, "pause recorded in etcd"),
            Some(Phase::HandedOver { .. }) => {
                self.step(MoveStep::HandOver, format!("handed over to {to}"));
                self.deadline = Instant::now() + TAKEOVER_TIMEOUT;
            }
            Some(Phase::Open) | None => {}
        }
        let reason = self.failure.as_deref().unwrap_or("the pause timed out");
        let rollback = format!("rolled back: {reason}");
        if matches!(role, Role::Leading(_)) && self.paused_since.take().is_some() {
            self.step(MoveStep::Rollback, format!("{rollback}; writes resumed"));
            self.deadline = Instant::now() + ROLLBACK_TIMEOUT;
        }
        match (stage, role) {
            (Stage::Following | Stage::SteppingDown | Stage::Reading, Role::Standby(new)) if machine.record().is_none_or(|own| new.epoch > own.epoch) => if new.home == to {
                self.succeed(Some(new))
            } else {
                self.fail(format!("{} became the home instead (move {})", new.home, new.moves), "Repeat the command against its hub")
            },
            (Stage::Leading, _) if before != Stage::Leading => self.fail(rollback, "The home has not moved and nothing was lost. Fix the cause or raise --max-pause, then retry"),
            _ => {}
        }
    }

    fn observe_failover(&mut self, before: Stage, written: Option<&Topology>, machine: &Machine) {
        match (before, machine.stage()) {
            (Stage::Following, Stage::TakingOver) => {
                self.step(MoveStep::Stop, "stopping the mirror")
            }
            (Stage::TakingOver, Stage::Writing) => {
                self.step(MoveStep::TakeOver, "starting a new epoch")
            }
            (_, Stage::Promoting) if written.is_some() => {
                self.step(MoveStep::Promote, "saving the new epoch")
            }
            (_, Stage::Leading) => self.succeed(machine.record()),
            (_, Stage::Following) if before != Stage::Following => {
                let reason = self.failure.take();
                self.fail(
                    reason.as_deref().unwrap_or("a newer epoch exists"),
                    format!(
                        "Another site may be the home. Check `{}` at every site before you retry",
                        Advice::Status
                    ),
                );
            }
            _ => {}
        }
    }

    /// Reports an overdue move as failed, so that the operator's command exits. The site itself keeps trying.
    pub(crate) fn report_overdue(
        &mut self,
        machine: &Machine,
        role: &Role,
        problem: Option<String>,
    ) {
        let phase = machine.record().map(|record| &record.phase);
        if let (MoveKind::Switchover, Some(Phase::HandedOver { to, .. })) =
            (self.status.kind, phase)
        {
            return self.fail(
                format!("{to} has not confirmed the hand-over"),
                "Check that its hub is running and connected; it then takes over by itself. Fail over to \
                 another site only if it is lost",
            );
        }
        let state = match role {
            Role::Leading(_) => "The switchover was rolled back and nothing was lost",
            _ => "The move continues in the background",
        };
        self.fail(
            problem.unwrap_or("this site's etcd is slow or does not respond".to_owned()),
            format!(
                "{state}. Repair this site's etcd and check `{}`",
                Advice::Status
            ),
        );
    }
}

fn millis_since(start: Instant) -> u64 {
    u64::try_from(start.elapsed().as_millis()).unwrap_or(u64::MAX)
}
