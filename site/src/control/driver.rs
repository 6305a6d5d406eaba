//! The driver: the task that runs the site's role machine on the elected hub.
//!
//! `role::machine` decides whether the site is the home or a standby, but performs no I/O. The driver repeats three steps:
//!
//! 1. Receive an [`Input`], such as a read of the topology record (the key that names the home), or an operator's move.
//! 2. Apply the input to the machine as an event.
//! 3. Perform the commands that the machine returns, and publish the new state for the site's status.
//!
//! The driver itself never waits for I/O, so it can demote the site while etcd or the disk hangs. Each slow command runs as a task
//! that sends its result back as another input.
//!
//! In a switchover, the driver writes a *fence* (the record that pauses writes), starts a *drain* (which waits for the writes in
//! flight and for the target), and writes the *hand-over* (the final record that names the next home).

use std::{sync::Arc, time::Duration};

use meridian_advice::Advice;
use meridian_home::{CallError, Outcome};
use meridian_keyspace::Revision;
use meridian_revlog::{
    Epoch,
    topology::{KeyVersion, Phase, Topology},
};
use meridian_runtime::Backoff;
use meridian_standby::Guard;
use tokio::{
    sync::{Mutex, mpsc, watch},
    time::{Instant, interval, sleep, sleep_until},
};
use tokio_util::sync::DropGuard;

use crate::{
    control::worker::Job,
    moves::drain::Drain,
    role::{
        machine::{Command, Event, Machine, MachineConfig, Role, Stage, WriteOutcome},
        record::{self, LocalState, backoff},
    },
    serve::gate::pause::WritePause,
    tenure::{
        context::{Context, DrainEvent, DriverState, Input},
        progress::{Move, MoveKind},
    },
};

const RECORD_CHECK_INTERVAL: Duration = Duration::from_secs(2);

const ELECTION_CHECK_INTERVAL: Duration = Duration::from_millis(10);

fn no_record() -> String {
    format!(
        "this site has no authentic topology record and waits for one from the home. If this \
                         site is the home, run `{}`",
        Advice::Recover
    )
}

fn damaged_state() -> String {
    format!(
        "this hub's state file was damaged, so it waits until the other sites confirm where the home is. \
                             If they are lost, run `{}`",
        Advice::Recover
    )
}

/// Owns the role machine, and the state of the commands that are in progress.
pub(crate) struct Driver {
    cx: Arc<Context>,
    machine: Machine,
    jobs: watch::Sender<Job>,

    /// The *guard*, the key that the mirror writes with every revision, as it was at the last read. A takeover's write fails if a
    /// late transaction of the mirror has changed the guard since then.
    guard: Option<Guard>,
    /// The running drain and its pause of writes. Dropping this value stops the drain and resumes writes.
    drain: Option<(DropGuard, Arc<WritePause>)>,
    drain_number: u64,
    /// Locked while a re-signed record is being saved, so that saves do not accumulate on a hung disk.
    saving_signature: Arc<Mutex<()>>,
    last_move: Option<Move>,
    write_backoff: Backoff,
    write_error: Option<String>,
    problem: Option<String>,
}

impl Driver {
    pub(crate) fn new(cx: Arc<Context>, jobs: watch::Sender<Job>) -> Self {
        let machine = Machine::new(MachineConfig {
            region: cx.parts.config.region.clone(),
            configured_home: cx.parts.config.first_home.clone(),
            cluster_id: 0,
            sites: cx.parts.config.sites.clone(),
        });
        Self {
            cx,
            machine,
            jobs,
            guard: None,
            drain: None,
            drain_number: 0,
            saving_signature: Arc::default(),
            last_move: None,
            write_backoff: backoff(),
            write_error: None,
            problem: None,
        }
    }

    pub(crate) async fn run(mut self, mut inputs: mpsc::Receiver<Input>) {
        let saved = self.cx.state.get();
        // Send the saved record now, because the local etcd may be down for a long time. A former home that
        // queries this site in the meantime must receive the newer epoch, or it would lead again.
        if let Some(record) = &saved.record {
            self.cx.parts.host.observe_topology(record);
        }
        self.apply(Event::Started(saved.epoch, saved.record));
        if let Some(recovery) = self.cx.parts.config.recovery.clone() {
            self.apply(Event::Recovered(recovery.epoch));
        }
        let mut record_checks = interval(RECORD_CHECK_INTERVAL);
        loop {
            self.publish();
            let deadline = self.active_move().map(|active| active.deadline);
            let pause_ends = if self.machine.is_fencing() {
                self.pause_ends()
            } else {
                None
            };
            tokio::select! {
                Some(input) = inputs.recv() => self.handle(input),
                // The drain task enforces the same deadline, but it starts only after the fence is written.
                () = sleep_until_deadline(pause_ends) => {
                    self.record_failure("this site's etcd did not store the fence within the pause");
                    self.apply(Event::SwitchoverAborted);
                }
                () = sleep_until_deadline(deadline) => self.report_overdue(),
                _ = record_checks.tick() => {
                    self.refresh_signature();
                    self.forget_removed_sites();
                    self.update_hubs();
                }
            }
        }
    }

    fn active_move(&mut self) -> Option<&mut Move> {
        self.last_move.as_mut().filter(|last| last.is_active())
    }

    fn pause_ends(&self) -> Option<Instant> {
        self.last_move.as_ref().map(|last| last.pause_ends)
    }

    fn record_failure(&mut self, reason: &str) {
        if let Some(active) = self.active_move() {
            active.failure = Some(reason.to_owned());
        }
    }

    fn report_overdue(&mut self) {
        let problem = self.problem.clone().or(self.write_error.clone());
        let problem = problem.or(self.cx.mirror.lock().problem.clone());
        if let Some(last) = &mut self.last_move {
            last.report_overdue(&self.machine, &self.cx.role(), problem);
        }
    }

    /// Renews the record's signature after a certificate rotation. The home signs its record again, and every site saves the newer
    /// record in its state file.
    fn refresh_signature(&mut self) {
        let Some(record) = self.cx.role().record().cloned() else {
            return;
        };
        let saved = self.cx.state.get();
        if self.machine.stage() == Stage::Leading
            && self.cx.parts.config.trust.has_other_signer(&record)
        {
            self.apply(Event::CertificateChanged);
        } else if record.epoch == saved.epoch
            && saved.is_older_than(&record)
            && let Ok(saving) = self.saving_signature.clone().try_lock_owned()
        {
            let state = self.cx.state.clone();
            self.cx.tasks.spawn("persist", async move {
                let _saving = saving;
                if let Err(error) = state.save_record(record).await {
                    tracing::warn!(%error, "cannot update the state file");
                }
            });
        }
    }

    /// Clears the topology record's `leaving_sites`, the sites that were removed from the installation. That must wait until the
    /// arbiter can no longer name any of them as *in sync*, that is, as the standby that may take over automatically.
    fn forget_removed_sites(&mut self) {
        let record = self.machine.record();
        if record.is_some_and(|record| !record.leaving_sites.is_empty())
            && self.cx.arbiter.names_only_own_sites()
        {
            self.apply(Event::SitesLeft);
        }
    }

    /// Passes the hubs' current addresses to the machine, so that the home writes them into its record. The machine cannot write
    /// them during a move, so the driver calls this function periodically.
    fn update_hubs(&mut self) {
        let sites = &self.cx.parts.config.sites;
        if self.machine.lacks_hubs(sites) {
            self.apply(Event::HubsChanged(sites.clone()));
        }
    }

    fn handle(&mut self, input: Input) {
        match input {
            Input::Event(event) => self.apply(event),
            Input::Read(Ok(local)) => self.handle_read(local),
            Input::Read(Err(error)) => {
                let problem = record::etcd_problem(error);
                if self.problem.replace(problem.clone()).as_ref() != Some(&problem) {
                    tracing::warn!("{problem}");
                }
                self.apply(Event::ReadFailed);
            }
            Input::WriteFinished(outcome, error) => self.handle_write_outcome(outcome, error),
            Input::Promoted => {
                self.save_promoted_epoch();
                self.apply(Event::Promoted);
            }
            Input::PersistFailed(problem) => self.problem = Some(problem),
            Input::Drain(number, event) if number == self.drain_number => {
                self.handle_drain_event(event)
            }
            Input::Drain(..) => {}
            Input::Start(checked) => self.start_move(checked),
            Input::HubsChanged => self.update_hubs(),
        }
    }

    fn apply(&mut self, event: Event) {
        let stage = self.machine.stage();
        let record = self.machine.record().cloned();
        let commands = self.machine.apply(event);
        // The arbiter client must have the new role before a command lets the hub serve in that role.
        self.cx.arbiter.set_role(&self.machine);
        for command in commands {
            self.perform(command);
        }
        if matches!(self.machine.stage(), Stage::Leading | Stage::Following) {
            self.write_error = None;
        }
        if let Some(active) = self.last_move.as_mut().filter(|last| last.is_active()) {
            active.observe(stage, record.as_ref(), &self.machine, &self.cx.role());
        }
    }

    fn handle_read(&mut self, local: LocalState) {
        self.problem = None;
        self.machine.set_cluster_id(local.cluster_id);
        self.cx
            .verification
            .tracker
            .set_standby_id(local.cluster_id);
        self.guard = Some(local.guard);
        self.apply(Event::Read(local.record, local.revision));
        // Two sites may query each other at startup, so each site must report its record before it has a role.
        if let (Stage::QueryingPeers, Some(record)) = (self.machine.stage(), self.machine.record())
        {
            self.cx.parts.host.observe_topology(record);
            self.cx
                .tenure
                .update(|tenure| tenure.has_read_record = true);
        }
    }

    fn handle_write_outcome(&mut self, outcome: WriteOutcome, error: Option<CallError>) {
        let last_error = self.write_error.take();
        if let Some(error) = error {
            let error = format!("cannot write the topology record to this site's etcd: {error}");
            if last_error.as_ref() != Some(&error) {
                tracing::warn!("{error}");
            }
            self.record_failure(&error);
            self.write_error = Some(error);
        } else if outcome == WriteOutcome::Conflict {
            self.record_failure("someone else changed the topology record");
        } else {
            self.write_backoff.reset();
        }
        self.apply(Event::WriteFinished(outcome));
    }

    fn handle_drain_event(&mut self, event: DrainEvent) {
        let waiting = self.drain.as_ref().map_or(0, |(_, pause)| pause.waiting());
        let is_switchover = self.machine.stage() == Stage::Draining;
        match event {
            DrainEvent::Drained(at) => {
                if is_switchover && let Some(active) = self.active_move() {
                    active.report_drained(at, waiting);
                }
                self.apply(Event::Drained(at));
            }
            DrainEvent::Mirrored(at) => self.apply(Event::Mirrored(at)),
            DrainEvent::Failed(reason) => {
                self.record_failure(&reason);
                self.apply(Event::SwitchoverAborted);
            }
        }
    }

    /// Starts a move that has passed its checks, unless the site's state has changed since.
    fn start_move(&mut self, mut checked: Move) {
        let to = checked.status.to.clone();
        let id = checked.status.id.clone();
        let (required, event) = match checked.status.kind {
            MoveKind::Switchover => (Stage::Leading, Event::Switchover { to, id }),
            MoveKind::Failover => (
                Stage::Following,
                match (checked.shared_revision, checked.claimed_epoch) {
                    (Some(shared), claimed) => Event::Adopt(shared, claimed),
                    (None, None) => Event::Failover,
                    (None, Some(epoch)) => {
                        Event::Claimed(epoch, self.cx.arbiter.is_synchronous_claim(epoch))
                    }
                },
            ),
        };
        if self.active_move().is_some() || self.machine.stage() != required {
            return checked.fail(
                "the site's state changed during the checks",
                crate::role::refusal::retry_later(),
            );
        }
        self.last_move = Some(checked);
        self.apply(event);
    }

    fn perform(&mut self, command: Command) {
        match command {
            Command::Read => self.cx.read_requests.notify_one(),
            Command::Write {
                record,
                expect,
                takes_over,
            } => self.write(record, expect, takes_over),
            Command::Persist(record) => self.persist(record),
            Command::SetRole(role) => self.set_role(role),
            Command::Drain => self.start_drain(),
            Command::StartMirror => {
                let job = Job::Mirror(self.cx.role().record().cloned().map(Box::new));
                if *self.jobs.borrow() != job {
                    self.jobs.send_replace(job);
                }
            }
            Command::StopMirror => _ = self.jobs.send_replace(Job::StopMirror),
            Command::Promote => {
                self.cx.lockout.allow_unlock();
                self.jobs.send_replace(Job::Promote);
            }
        }
    }

    /// Records in the state file that the site has finished its promotion in the current epoch.
    fn save_promoted_epoch(&self) {
        let (Stage::Promoting, Some(record)) = (self.machine.stage(), self.machine.record()) else {
            return;
        };
        let state = self.cx.state.clone();
        let epoch = record.epoch;
        let is_new = *self.cx.started_epoch.lock() == Some(epoch);
        self.cx.tasks.spawn("persist", async move {
            if let Err(error) = state
                .update(move |state| {
                    state.promoted_epoch = epoch;
                    state.mismatch = None;
                    // A damaged state file may have had a later epoch than the one that is stored now. Clear that mark only if this
                    // hub has itself started the current epoch, and not if it has merely found the epoch in etcd.
                    state.was_damaged &= !is_new;
                })
                .await
            {
                tracing::warn!(%error, "cannot update the state file");
            }
        });
    }

    /// Signs and writes `record` in a task, if the stored record still has the mod revision `expect`.
    fn write(&mut self, record: Topology, expect: Revision, takes_over: bool) {
        let cx = self.cx.clone();
        let guard = if takes_over { self.guard.clone() } else { None };
        if takes_over {
            *cx.started_epoch.lock() = Some(record.epoch());
        }
        let retry_delay = self.write_backoff.next();
        let is_open = record.phase == Phase::Open;
        // Clients that use etcd directly get write access again when this site writes an open record as the home. After a takeover
        // they get it later, at the end of the promotion.
        let unlocks = is_open && !takes_over && record.home == cx.parts.config.region;
        if unlocks {
            cx.lockout.allow_unlock();
        }
        // A fence or hand-over that has not been sent by the end of the pause is never sent.
        let deadline = if is_open { None } else { self.pause_ends() };
        self.cx.tasks.spawn("write", async move {
            let cluster = &cx.local.cluster;
            let config = &cx.parts.config;
            let sign = async {
                let trust = &config.trust;
                let region = &config.region;
                let signed = record::sign(cluster, trust, region, record, expect, takes_over).await;
                // The hub's election is valid only for a short time after each confirmation by etcd, so with a slow etcd it has
                // gaps. Wait for the next confirmation instead of failing, so that the home can still move away from a slow
                // cluster.
                while deadline.is_some() && !cx.tenure.may_send(config.timeouts.send_grace) {
                    sleep(ELECTION_CHECK_INTERVAL).await;
                }
                signed
            };
            let signed = tokio::select! {
                biased;
                () = sleep_until_deadline(deadline) => Err(CallError::deadline_exceeded(Outcome::NotSent)),
                signed = sign => signed,
            };
            let (outcome, error) = match signed {
                Ok(Some((record, expect))) => {
                    cx.send(Event::Signed(record.clone())).await;
                    record::write(cluster, &record, expect, guard.as_ref()).await
                }
                Ok(None) => (WriteOutcome::Conflict, None),
                Err(error) => (WriteOutcome::Rejected, Some(error)),
            };
            // Report a failed fence or hand-over at once, because clients are waiting. For any other
            // record, back off before the retry.
            if error.is_some() && is_open {
                sleep(retry_delay).await;
            }
            if unlocks && matches!(outcome, WriteOutcome::Applied(_)) {
                cx.lockout.unlock().await;
            }
            cx.send(Input::WriteFinished(outcome, error)).await;
        });
    }

    /// Saves `record` in the state file, and retries until that succeeds. The site does not lead before its epoch is saved.
    fn persist(&self, record: Topology) {
        let cx = self.cx.clone();
        self.cx.tasks.spawn("persist", async move {
            let mut backoff = backoff();
            while let Err(error) = cx.state.save_record(record.clone()).await {
                tracing::error!(%error, "cannot save the epoch; this site cannot lead until it is saved");
                cx.send(Input::PersistFailed(error.to_string())).await;
                backoff.pause().await;
            }
            cx.send(Event::Persisted(record.epoch)).await;
        });
    }

    fn set_role(&mut self, mut role: Role) {
        let trust = &self.cx.parts.config.trust;
        // The role machine changes the role before it writes a fence or its rollback to etcd, and the hub announces the role's
        // record to the nodes at once. That record has no signature yet, so sign it here.
        if let Role::Paused(record) | Role::Leading(record) = &mut role
            && record.signature.is_none()
            && let Ok(signed) = trust.sign(record.clone(), KeyVersion::default())
        {
            *record = signed;
        }
        self.cx.lockout.set_role(&role);
        let ends_pause = matches!(role, Role::Leading(_) | Role::Standby(_));
        self.cx.set_role(role);
        if ends_pause {
            self.drain = None;
        }
    }

    fn start_drain(&mut self) {
        self.drain_number += 1;
        let pause = Arc::new(self.cx.parts.gate.pause_writes());
        let drain = Drain {
            cx: self.cx.clone(),
            pause: pause.clone(),
            number: self.drain_number,
        };
        let task = match (self.machine.stage(), &mut self.last_move) {
            (Stage::Draining, Some(last)) => {
                let changed = last.changed_leases.take();
                let run = drain.run_switchover(
                    last.pause_ends,
                    last.status.to.clone(),
                    changed,
                    last.compacted,
                );
                self.cx.spawn("drain", run)
            }
            _ => self.cx.spawn("drain", drain.run_demotion()),
        };
        self.drain = Some((task.drop_guard(), pause));
    }

    /// Copies the driver's state into the shared context, where the status and the checks before a move read it.
    fn publish(&self) {
        let stage = self.machine.stage();
        let epoch = self.machine.epoch();
        let is_unknown = self.cx.role() == Role::Unknown;
        let mut driver_state = self.cx.driver_state.lock();
        let mut problem = self.problem.clone().or(self.write_error.clone());
        if problem.is_none() && stage == Stage::Following && epoch > Epoch::ZERO && is_unknown {
            problem = Some(no_record());
            if driver_state.problem != problem {
                tracing::warn!("{}", no_record());
            }
        }
        if stage == Stage::QueryingPeers && self.cx.state.get().was_damaged {
            problem.get_or_insert_with(damaged_state);
        }
        let stage_since = if driver_state.stage == stage {
            driver_state.stage_since
        } else {
            None
        };
        *driver_state = DriverState {
            stage,
            stage_since: stage_since.or_else(|| Some(tokio::time::Instant::now())),
            epoch,
            record: self.machine.record().cloned(),

            last_move: self.last_move.as_ref().map(|last| last.status.clone()),
            problem,
        };
    }
}

async fn sleep_until_deadline(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}
