//! The driver: one event at a time into the machine, and what it commands is begun.
//!
//! Invariants: an event is applied, and its commands begun, before the next is looked at; whatever
//! takes time is a task that sends an event back. Writes are held from a fence until the machine says
//! how the hub stands next. It decides nothing but when to tell an operator that a move has failed.

mod told;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use crate::site::machine::{Command, Event, Machine, Stage, WriteOutcome};
use meridian_home::{CallError, Outcome};
use meridian_keyspace::Revision;
use meridian_revlog::topology::{KeyVersion, Phase, Role, Topology};
use meridian_runtime::{Backoff, TaskGroup};
use tokio::{
    sync::{Notify, mpsc, watch},
    time::{interval, sleep, sleep_until},
};
use tokio_util::sync::CancellationToken;

use super::{
    WritePause, Context, TAKEOVER_TIMEOUT,
    drain::{self, Drain},
    journal::{Journal, Reporter, MoveKind},
    lockout,
    own::{self, NoRecord, LocalState},
    promotion_cost::PromotionCost,
    role::Job,
    signing,
    status::Snapshot,
};
use crate::{parity::guard::Guard, promote::Promoted};

/// Between tries to read the record, and to keep the epoch; also after a write whose outcome is
/// unknown, so that what is begun again and again is not begun faster.
const PAUSE: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(2));

/// How often the site checks for a new certificate.
const SIGNATURE_CHECK: Duration = Duration::from_secs(2);

const NO_RECORD: &str = "this site has no authentic topology record and waits for one from the home. If this \
                         site is the home, stop its hub and run `meridian move repair`";

/// What the driver is told.
pub(super) enum Input {
    /// Something the machine is to know.
    Event(Event),
    /// The record was read, or cannot be.
    Read(Result<LocalState, NoRecord>),
    /// A write of the record has ended, and what the cluster said if it was not taken.
    Wrote(WriteOutcome, Option<String>),
    /// The leases of a new home have their own time.
    Promoted(Promoted),
    /// The epoch could not be kept.
    NotKept(String),
    /// What the drain of this number has found.
    Drain(u64, drain::DrainEvent),
    /// A move that was checked begins.
    Begin(Asked, Reporter),
}

/// A move that an operator has asked for.
pub(super) enum Asked {
    /// To another site.
    Switchover {
        to: String,
        id: String,
        max_pause: Duration,
        cost: PromotionCost,
    },
    /// To here.
    Failover { id: String },
}

/// The driver of one site.
pub(super) struct Driver {
    pub(super) cx: Arc<Context>,
    pub(super) site: Machine,
    pub(super) inputs: mpsc::Receiver<Input>,
    pub(super) send: mpsc::Sender<Input>,
    pub(super) seen: watch::Sender<Snapshot>,
    pub(super) role: watch::Sender<Job>,
    pub(super) reads: Arc<Notify>,
    pub(super) tasks: TaskGroup,
    pub(super) work: Work,
}

/// What is under way.
pub(super) struct Work {
    /// The guard as last read.
    guard: Option<Guard>,
    role: Role,
    /// Whether clients wait for the write of a fence.
    is_fencing: bool,
    holding: Option<Arc<dyn WritePause>>,
    draining: CancellationToken,
    drains: u64,
    roles: u64,
    /// When the pause of the move under way is over.
    pause_ends: Instant,
    /// How long the target of that move needs after the hand-over.
    cost: PromotionCost,
    /// Why the last write of the record failed.
    write_error: Option<String>,
    /// The revision that the other site's mirror must come to, once it is known.
    due: Option<Revision>,
    /// Between writes of the record whose outcome is not known.
    pauses: Backoff,
    journal: Option<Journal>,
    /// Why the machine is about to undo a move.
    reason: Option<String>,
    /// When the command of the move under way stops waiting for it.
    taken_by: Option<Instant>,
    problem: Option<String>,
}

impl Work {
    pub(super) fn new() -> Self {
        Self {
            guard: None,
            role: Role::Unknown,
            is_fencing: false,
            holding: None,
            draining: CancellationToken::new(),
            drains: 0,
            roles: 0,
            pause_ends: Instant::now(),
            cost: PromotionCost::default(),
            write_error: None,
            due: None,
            pauses: Backoff::new(PAUSE.0, PAUSE.1),
            journal: None,
            reason: None,
            taken_by: None,
            problem: None,
        }
    }
}

impl Driver {
    /// Drives until nobody sends any more.
    pub(super) async fn run(mut self) {
        let (epoch, known) = (self.cx.state.epoch(), self.cx.state.record());
        // Its own cluster may be silent for long yet, and a former home that asks meanwhile would lead again.
        known.iter().for_each(|known| self.cx.hub.broadcast(known));
        self.apply(Event::Started(epoch, known));
        self.publish();
        let mut signature_checks = interval(SIGNATURE_CHECK);
        loop {
            let by = self.work.taken_by;
            let late = async {
                match by {
                    Some(by) => sleep_until(by.into()).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                // The drain has the same deadline, but does not run while the fence is being written.
                () = sleep_until(self.work.pause_ends.into()), if self.work.is_fencing => {
                    self.work.reason = Some("this site's etcd did not store the fence within the pause".to_owned());
                    self.work.is_fencing = false;
                    self.apply(Event::PauseOver);
                }
                input = self.inputs.recv() => match input {
                    Some(input) => self.take(input),
                    None => return,
                },
                _ = signature_checks.tick() => self.refresh_signature(),
                () = late => self.not_taken(),
            }
            self.publish();
        }
    }

    /// After a certificate rotation, the home signs its record again and every site stores it.
    fn refresh_signature(&mut self) {
        let Some(record) = of(&self.work.role).cloned() else {
            return;
        };
        if self.site.stage() == Stage::Leading && self.cx.config.trust.has_other_signer(&record)
        {
            self.apply(Event::CertificateChanged);
        } else if record.epoch == self.cx.state.epoch()
            && self.cx.state.is_older_than(&record)
        {
            let state = self.cx.state.clone();
            self.tasks.spawn("persist", async move {
                if let Err(error) = state.save_record(record).await {
                    tracing::warn!(%error, "cannot update the state file");
                }
            });
        }
    }

    fn take(&mut self, input: Input) {
        match input {
            Input::Event(event) => self.apply(event),
            Input::Read(read) => self.read(read),
            Input::Wrote(outcome, message) => self.wrote(outcome, message),
            Input::Promoted(promoted) => {
                self.tell_promoted(promoted);
                self.store_promoted();
                self.apply(Event::Promoted);
            }
            Input::NotKept(reason) => self.work.problem = Some(reason),
            Input::Drain(number, message) if number == self.work.drains => self.drained(message),
            Input::Drain(..) => {}
            Input::Begin(asked, lines) => self.begin(asked, lines),
        }
    }

    fn apply(&mut self, event: Event) {
        let before = (self.site.stage(), self.site.record().cloned());
        for command in self.site.apply(event) {
            self.perform(command);
        }
        if matches!(self.site.stage(), Stage::Leading | Stage::Following) {
            self.work.write_error = None;
        }
        self.tell(&before);
    }

    fn read(&mut self, read: Result<LocalState, NoRecord>) {
        match read {
            Ok(local) => {
                self.work.problem = None;
                self.site.set_cluster_id(local.cluster_id);
                self.cx.verification.board().set_standby_id(local.cluster_id);
                self.work.guard = Some(local.guard);
                self.apply(Event::Read(local.record, local.revision));
                // Two sites that ask each other get an answer, though neither knows yet how it stands.
                if self.site.stage() == Stage::Asking
                    && let Some(record) = self.site.record()
                {
                    self.cx.hub.advertise(record);
                }
            }
            Err(error) => {
                let message = error.to_string();
                if self.work.problem.as_ref() != Some(&message) {
                    tracing::warn!("{message}");
                }
                self.work.problem = Some(message);
                self.apply(Event::ReadFailed);
            }
        }
    }

    fn wrote(&mut self, outcome: WriteOutcome, message: Option<String>) {
        self.work.is_fencing = false;
        let last_error = self.work.write_error.take();
        match outcome {
            WriteOutcome::Applied(_) => self.work.pauses.reset(),
            WriteOutcome::Conflict => self.work.reason = Some("the record is not what it was".to_owned()),
            WriteOutcome::Rejected | WriteOutcome::Unknown => {
                let error = message.unwrap_or_default();
                let error =
                    format!("cannot write the topology record to this site's etcd: {error}");
                if last_error.as_ref() != Some(&error) {
                    tracing::warn!(?outcome, "{error}");
                }
                self.work.reason = Some(error.clone());
                self.work.write_error = Some(error);
            }
        }
        self.apply(Event::Wrote(outcome));
    }

    fn drained(&mut self, message: drain::DrainEvent) {
        self.tell_drain(&message);
        match message {
            drain::DrainEvent::Drained { at, leases: _ } => self.apply(Event::Drained(at)),
            drain::DrainEvent::Mirrored(at) => self.apply(Event::Mirrored(at)),
            drain::DrainEvent::Failed(reason) => {
                self.work.reason = Some(reason);
                self.apply(Event::PauseOver);
            }
        }
    }

    fn begin(&mut self, asked: Asked, lines: Reporter) {
        let is_busy = self
            .work
            .journal
            .as_ref()
            .is_some_and(Journal::is_under_way);
        let wanted = match asked {
            Asked::Switchover { .. } => Stage::Leading,
            Asked::Failover { .. } => Stage::Following,
        };
        if is_busy || self.site.stage() != wanted {
            let reason = "something else has begun at this site meanwhile";
            lines.failed(reason, "look at its status, and ask again");
            return;
        }
        if let Some(record) = of(&self.work.role) {
            let home = self.cx.config.region.clone();
            let trial = Topology {
                home,
                ..record.clone()
            };
            if let Err(reason) = self.cx.config.trust.sign(trial, KeyVersion::default()) {
                lines.failed(
                    signing::cannot_sign(&reason),
                    "install a valid hub certificate",
                );
                return;
            }
        }
        self.work.reason = None;
        let event = match asked {
            Asked::Switchover {
                to,
                id,
                max_pause,
                cost,
            } => {
                self.work.pause_ends = Instant::now() + max_pause;
                self.work.taken_by = Some(self.work.pause_ends + TAKEOVER_TIMEOUT);
                self.work.is_fencing = true;
                self.work.cost = cost;
                self.work.due = None;
                self.work.journal = Some(Journal::new(MoveKind::Switchover, &to, &id, lines));
                Event::Switchover { to, id }
            }
            Asked::Failover { id } => {
                self.work.taken_by = Some(Instant::now() + TAKEOVER_TIMEOUT);
                let here = &self.cx.config.region;
                self.work.journal = Some(Journal::new(MoveKind::Failover, here, &id, lines));
                Event::Failover
            }
        };
        self.apply(event);
    }

    fn perform(&mut self, command: Command) {
        match command {
            Command::Read => self.reads.notify_one(),
            Command::Write {
                record,
                expect,
                takes_over: takes,
            } => self.write(record, expect, takes),
            Command::Persist(record) => self.persist(record),
            Command::SetRole(role) => self.stand(role),
            Command::Drain => self.drain(),
            Command::StartMirror => {
                let newest = of(&self.work.role).cloned().map(Box::new);
                self.play(Job::Mirror(newest));
            }
            Command::StopMirror => {
                self.work.roles += 1;
                let region = &self.cx.config.region;
                let phase = self.site.record().map(|record| &record.phase);
                self.play(Job::StopMirror {
                    attempt: self.work.roles,
                    is_successor: matches!(phase, Some(Phase::Handed { to, .. }) if to == region),
                });
            }
            Command::Promote => {
                self.cx.lockout.allow_unlock();
                self.work.roles += 1;
                self.play(Job::Promote(self.work.roles, self.promotion_start()));
            }
        }
    }

    /// The first revision at which this site can have written a promotion that is still unfinished.
    fn promotion_start(&self) -> Revision {
        let record = self
            .site
            .record()
            .filter(|record| record.epoch != self.cx.state.promoted());
        Revision::new(record.map_or(i64::MAX, |record| match &record.signature {
            // The first epoch has base 1, whenever it started.
            Some(signature) if record.epoch == 1 => signature.key.create_revision,
            Some(_) | None => record.base,
        }))
    }

    fn store_promoted(&self) {
        let Some(record) = self
            .site
            .record()
            .filter(|_| self.site.stage() == Stage::Promoting)
        else {
            return;
        };
        let (state, epoch) = (self.cx.state.clone(), record.epoch);
        self.tasks.spawn("persist", async move {
            if let Err(error) = state.save_promoted(epoch).await {
                tracing::warn!(%error, "cannot update the state file");
            }
        });
    }

    fn play(&self, role: Job) {
        self.role.send_if_modified(|now| {
            let is_new = *now != role;
            *now = role;
            is_new
        });
    }

    fn write(&mut self, record: Topology, expect: Revision, takes: bool) {
        let cluster = self.cx.local.cluster.clone();
        // It was read before it is compared with: the machine takes nothing that it has not read.
        let guard = self.work.guard.clone().filter(|_| takes);
        let send = self.send.clone();
        let pause = self.work.pauses.next();
        let (cx, region) = (self.cx.clone(), &self.cx.config.region);
        let reopens = lockout::reopens(&record, region, takes);
        if reopens {
            cx.lockout.allow_unlock();
        }
        let pause_ends = self.work.pause_ends;
        self.tasks.spawn("write", async move {
            let is_open = record.phase == Phase::Open;
            let prepared = tokio::select! {
                biased;
                // A fence or hand-over that has not been sent by the end of the pause is never sent.
                () = sleep_until(pause_ends.into()), if !is_open => Err(CallError::deadline_exceeded(Outcome::NotSent)),
                prepared = signing::prepare(&cx, record, expect, takes) => prepared,
            };
            let (outcome, error) = match prepared {
                Ok(Some((record, expect))) => {
                    let _ = send.send(Input::Event(Event::Signed(record.clone()))).await;
                    own::write(&cluster, &record, expect, guard.as_ref()).await
                }
                Ok(None) => (WriteOutcome::Conflict, None),
                Err(error) => (WriteOutcome::Rejected, Some(error)),
            };
            // Only an open record is retried. Clients wait for the outcome of the others.
            if error.is_some() && is_open {
                sleep(pause).await;
            }
            if reopens && matches!(outcome, WriteOutcome::Applied(_)) {
                cx.lockout.unlock().await;
            }
            let message = error.map(|error| error.to_string());
            let _ = send.send(Input::Wrote(outcome, message)).await;
        });
    }

    fn persist(&self, record: Topology) {
        let (state, send) = (self.cx.state.clone(), self.send.clone());
        self.tasks.spawn("persist", async move {
            let mut backoff = Backoff::new(PAUSE.0, PAUSE.1);
            while let Err(error) = state.save_record(record.clone()).await {
                tracing::error!(%error, "the epoch cannot be kept, and this site does not lead before it is");
                let _ = send.send(Input::NotKept(error.to_string())).await;
                backoff.pause().await;
            }
            let _ = send.send(Input::Event(Event::Persisted(record.epoch))).await;
        });
    }

    fn stand(&mut self, mut role: Role) {
        // Nodes receive a fence, and its rollback, before it is written to etcd.
        if let Role::Paused(record) | Role::Leading(record) = &mut role
            && record.signature.is_none()
            && let Ok(signed) = self
                .cx
                .config
                .trust
                .sign(record.clone(), KeyVersion::default())
        {
            *record = signed;
        }
        self.cx.hub.set_role(&role);
        self.cx.lockout.set_role(&role);
        if let Some(record) = of(&role) {
            self.cx.hub.broadcast(record);
        }
        match role {
            // Only now: a write that waited finds the hub standing as it is to.
            Role::Leading(_) | Role::Standby(_) => {
                self.work.draining.cancel();
                self.work.holding = None;
            }
            Role::Paused(_) | Role::Unknown => {}
        }
        self.work.role = role;
    }

    fn drain(&mut self) {
        self.work.draining.cancel();
        self.work.draining = self.tasks.token().child_token();
        self.work.drains += 1;
        let holding: Arc<dyn WritePause> = Arc::from(self.cx.hub.pause_writes());
        self.work.holding = Some(holding.clone());
        let drain = Drain {
            cx: self.cx.clone(),
            pause: holding,
            inputs: self.send.clone(),
            number: self.work.drains,
        };
        let token = self.work.draining.clone();
        let to = match self.site.stage() {
            Stage::Draining => self.work.journal.as_ref().map(|j| j.seen().to.clone()),
            Stage::Reading | Stage::Asking | Stage::Writing | Stage::Leading => None,
            Stage::Taking | Stage::Promoting | Stage::Leaving | Stage::Following => None,
        };
        let (deadline, cost) = (self.work.pause_ends, self.work.cost);
        self.tasks.spawn("drain", async move {
            let work = async {
                match to {
                    Some(to) => drain.run_switchover(deadline, to, cost).await,
                    None => drain.run_demotion().await,
                }
            };
            token.run_until_cancelled(work).await;
        });
    }

    fn publish(&self) {
        let lacks_record = self.site.stage() == Stage::Following
            && self.site.epoch() > 0
            && self.work.role == Role::Unknown;
        let no_record = lacks_record.then(|| NO_RECORD.to_owned());
        if lacks_record && self.work.problem.is_none() && self.seen.borrow().problem != no_record {
            tracing::warn!("{NO_RECORD}");
        }
        self.seen.send_replace(Snapshot {
            stage: self.site.stage(),
            epoch: self.site.epoch(),
            record: self.site.record().cloned(),
            role: self.work.role.clone(),
            moving: self.work.journal.as_ref().map(|j| j.seen().clone()),
            problem: self
                .work
                .problem
                .clone()
                .or_else(|| self.work.write_error.clone())
                .or(no_record),
        });
    }
}

/// The record of a posture.
fn of(role: &Role) -> Option<&Topology> {
    match role {
        Role::Leading(record) | Role::Paused(record) | Role::Standby(record) => {
            Some(record)
        }
        Role::Unknown => None,
    }
}
