//! Decides what `meridian recover` and `meridian restore` do, and when they are complete. It does no I/O.
//!
//! The operator's *order* runs on one machine, which first collects an *outlook* from each hub: which data that hub's site
//! has, and whether the hub sees a working home. `choose` then picks the action:
//!
//! | situation | action |
//! |---|---|
//! | the operator restores a backup | this site becomes the home with the restored data |
//! | no home works, and no machine that responds has better data | this site becomes the home, with a new cluster if it has no quorum |
//! | the home works, but this standby cannot follow it | this site gets a new cluster with the home's data |
//! | this site is the working home, but its arbiter is lost | the home gets a new arbiter |
//! | anything else | the order is refused, or has nothing to do |
//!
//! The [`Planner`] shows the action, has its prerequisites checked, has the new record stored, and waits for the result.
//!
//! A recovery must never replace a working home unless the operator restores a backup, and never start from a worse copy
//! than that of a machine which responds. Its epoch must be above every epoch that the unreachable machines may have
//! started.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use meridian_advice::Advice;
use meridian_revlog::{Epoch, topology::clock_epoch};
use meridian_site::{MoveStep, Outlook, Recovery};
use tokio::time::Instant;

use super::order::{Order, Proposal};
use crate::{
    duties::Next,
    etcd::{Kind, files::Origin},
    keys::{Key, PublicKey},
    record::{Machine, Record, removal::Removal},
};

/// How long an order waits for an automatic failover. A recovery that overtook a failover would lose the writes after that
/// failover.
const FAILOVER_WAIT: Duration = Duration::from_secs(16);

/// How long a command waits for its goal. This is enough to copy and open a database of 8 GiB.
const FINISH_TIMEOUT: Duration = Duration::from_secs(600);

const NOTE_INTERVAL: Duration = Duration::from_secs(10);

/// How many epochs a recovery skips. That covers about nine failovers, which the unreachable machines may have made.
const UNSEEN_EPOCHS: u64 = 90_000;

/// Why an order is refused, or has not finished.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum OrderError {
    #[error("refused: this site's etcd is external. Restore it with --data-dir")]
    RestoresExternal,
    #[error(
        "refused: {0} is the home and works, but it cannot use the arbiter. To replace that, run `{recover}` in {0}", recover = Advice::Recover
    )]
    ArbiterOfAnotherHome(String),
    #[error(
        "refused: {home} is the home, and works as seen from {observer}. To move it, run `{switchover}`", switchover = Advice::Switchover
    )]
    HomeWorks { home: String, observer: String },
    #[error(
        "refused: {0} has the better copy of the data. Run `{recover}` there, or stop its node to do without it", recover = Advice::Recover
    )]
    BetterCopy(String),
    #[error(
        "refused: no machine that responds has any data. Start another one, or restore a backup"
    )]
    NoData,
    #[error("refused: this site's external etcd has no quorum. Restore its quorum first")]
    ExternalWithoutQuorum,
    #[error(
        "refused: {0} is the home, and this site's etcd is external. To make it a standby again, run `{mirror_bootstrap}`", mirror_bootstrap = Advice::MirrorBootstrap
    )]
    RebuildsExternal(String),
    #[error("refused: repairs are paused. Run `{resume}` first", resume = Advice::Resume)]
    Paused,
    #[error("the situation has changed since you were asked. Now {0}")]
    Changed(String),
    #[error("another recovery or a move has come first")]
    Overtaken,
    #[error("{0} has become the home instead")]
    OtherHome(String),
    #[error("the node is still {0}, and continues by itself")]
    Unfinished(&'static str),
    #[error("{0}")]
    RestoreFails(String),
}

#[derive(Debug)]
pub(crate) struct Facts {
    pub(crate) record: Arc<Record>,
    pub(crate) me: Machine,
    /// The machines of all sites including this machine, each with its outlook if it has responded.
    pub(crate) answers: Vec<(Machine, Option<Outlook>)>,
    /// The newest epoch that has started, as far as this hub knows.
    pub(crate) epoch: Epoch,
    /// Whether this site's cluster was restored from a backup, and has not started an epoch since.
    pub(crate) is_restored: bool,
    /// Whether the thief of a machine has added a member to the arbiter.
    pub(crate) has_foreign_member: bool,
    pub(crate) is_paused: bool,
    pub(crate) has_only_set_aside_data: bool,
    /// The member's *permit* (a file that allows it to create a cluster once), unless the member has tried to use the permit and
    /// failed.
    pub(crate) permit: Option<Origin>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    /// Makes this site the home in a new epoch, with a new arbiter. With an origin, the site also gets a new cluster from
    /// that data.
    TakeOver(Option<Origin>),
    /// Like `TakeOver(None)`, for a site that is already the working home.
    ReplaceArbiter,
    /// Gives this site a new cluster with the home's data.
    Rebuild,
    /// Only waits, because an earlier command has started the same action.
    AwaitTakeOver(Epoch),
    AwaitRebuild,
    /// Does nothing: the last recovery has made this site the home, and the site still works.
    Nothing,
}

#[derive(Debug)]
struct Plan {
    action: Action,
    /// What the operator must know before confirming the action.
    notes: Vec<String>,
}

/// What must work before an order is stored.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Check {
    RestoreTool,
    /// There is room for one more data directory.
    Room,
    RestoredData,
}

/// The information that the plan needs before its next step.
pub(crate) enum Question {
    /// Which data the machines of all sites have.
    Sites,
    /// How far the node is from this goal.
    Progress(Goal),
}

/// The answer to the [`Question`] of the same name.
pub(crate) enum Answer {
    Sites(Arc<Facts>),
    Progress(Observation),
}

#[derive(Debug)]
pub(crate) enum Step {
    /// Shows a line to the operator.
    Note(MoveStep, String),
    /// Gives an automatic failover this much time.
    AwaitFailover(Duration),
    Check(Check),
    /// Shows in the node's status that this site is becoming the home, until the order ends.
    ShowTakeover,
    /// Stores the record that makes this site the home. With an origin, the site also gets a new cluster.
    TakeOver(Arc<Facts>, Option<Origin>),
    /// Stores the record that gives this site a new cluster, unless the site has changed since the given record.
    Rebuild(Arc<Record>),
    /// Stores nothing, because an earlier order has already stored the record.
    Await(Goal),
    /// Shows that the node is still busy with this activity, and lists the node's problems.
    Remind(&'static str),
    /// Shows the [`warning_of_blocked_writes`], if there is one.
    CheckWrites,
}

/// How an order has succeeded.
#[derive(Debug)]
pub(crate) enum Success {
    Proposed(Proposal),
    Reached(Goal),
}

/// How an order has ended.
pub(crate) type End = Result<Success, OrderError>;

/// Leads one order through its stages.
pub(crate) struct Planner {
    order: Order,
    stage: Stage,
    /// The steps that follow from the last answer. The next question is asked when this queue is empty.
    queue: VecDeque<Next<Step, End>>,
}

enum Stage {
    Deciding { has_waited: bool },
    Waiting(Wait),
}

/// The state in which an order is complete.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Goal {
    Home(Epoch),
    Standby,
}

/// The hub's state at the moment at which it takes over.
pub(crate) struct Takeover<'a> {
    /// The newest record, with the version of a change.
    pub(crate) record: Record,
    /// The hub's claim for an [unused epoch](Facts::unused_epoch).
    pub(crate) claimed: Epoch,
    /// The newest epoch that has started.
    pub(crate) started: Epoch,
    /// The removals that the record lacks.
    pub(crate) missed: Vec<Removal>,
    /// The hubs whose record this hub refuses.
    pub(crate) refused: Vec<PublicKey>,
    pub(crate) key: &'a Key,
}

impl Planner {
    pub(crate) fn new(order: Order) -> Self {
        let mut planner = Self {
            order,
            stage: Stage::Deciding { has_waited: false },
            queue: VecDeque::new(),
        };
        planner.note(MoveStep::Check, "asking the machines of all sites");
        planner
    }

    /// Returns the question whose answer [`Self::next`] needs, if any.
    pub(crate) fn question(&self) -> Option<Question> {
        match &self.stage {
            _ if !self.queue.is_empty() => None,
            Stage::Deciding { .. } => Some(Question::Sites),
            Stage::Waiting(wait) => Some(Question::Progress(wait.goal)),
        }
    }

    pub(crate) fn next(&mut self, answer: Option<&Answer>, now: Instant) -> Next<Step, End> {
        if let Some(answer) = answer
            && let Err(error) = self.consider(answer, now)
        {
            self.queue.push_back(Next::End(Err(error)));
        }
        self.queue.pop_front().unwrap_or(Next::Idle)
    }

    /// Records that the order's record is stored, and starts to wait until the site in `region` reaches `goal`.
    pub(crate) fn stored(&mut self, goal: Goal, region: &str, now: Instant) {
        self.stage = Stage::Waiting(Wait::new(goal, region, now));
    }

    fn consider(&mut self, answer: &Answer, now: Instant) -> Result<(), OrderError> {
        match (&mut self.stage, answer) {
            (Stage::Deciding { has_waited }, Answer::Sites(facts)) => {
                match facts.failover_wait(&self.order) {
                    Some(delay) if !*has_waited => {
                        *has_waited = true;
                        self.note(MoveStep::Check, "waiting for an automatic failover");
                        self.queue.push_back(Next::Do(Step::AwaitFailover(delay)));
                    }
                    Some(_) | None => self.decide(facts)?,
                }
            }
            (Stage::Waiting(wait), Answer::Progress(seen)) => match wait.remaining(seen)? {
                Some(activity) => {
                    let note = wait.note(activity, seen, now)?;
                    self.queue.extend(note.map(Next::Do));
                    self.queue.push_back(Next::Idle);
                }
                None => {
                    self.queue.push_back(Next::Do(Step::CheckWrites));
                    self.queue
                        .push_back(Next::End(Ok(Success::Reached(wait.goal))));
                }
            },
            (Stage::Deciding { .. }, Answer::Progress(_))
            | (Stage::Waiting(_), Answer::Sites(_)) => {
                unreachable!("the driver answers the question of the current stage")
            }
        }
        Ok(())
    }

    /// Queues the steps up to the step that stores the order. If this fails, the steps that are already queued are still performed.
    fn decide(&mut self, facts: &Arc<Facts>) -> Result<(), OrderError> {
        for line in facts.describe() {
            self.note(MoveStep::Check, line);
        }
        let plan = plan(&self.order, facts)?;
        for note in &plan.notes {
            self.note(MoveStep::Check, note);
        }
        for check in plan.checks() {
            self.queue.push_back(Next::Do(Step::Check(*check)));
        }
        let next = plan.conclude(&self.order, facts)?;
        if let Next::Do(Step::TakeOver(..) | Step::Await(Goal::Home(_))) = next {
            self.queue.push_back(Next::Do(Step::ShowTakeover));
        }
        self.queue.push_back(next);
        Ok(())
    }

    fn note(&mut self, step: MoveStep, text: impl Into<String>) {
        self.queue
            .push_back(Next::Do(Step::Note(step, text.into())));
    }
}

impl Facts {
    /// Ignores what other sites report about a working home in a region with a locked-out (stolen) hub.
    ///
    /// Such a hub can still renew the home's lease, which the other sites take for a working home. That must not prevent
    /// the recovery.
    pub(crate) fn ignore_homes_of(&mut self, locked_out: &[Removal]) {
        planted!(TakesALockedOutHomeForWorking, return);
        let is_suspect =
            |region: &str| self.record.site(region).any(|hub| hub.is_among(locked_out));
        for (machine, outlook) in &mut self.answers {
            if let Some(outlook) = outlook {
                outlook
                    .working_home
                    .take_if(|home| *home != machine.region && is_suspect(home));
            }
        }
    }

    /// Returns how long to wait and then ask again, if an automatic failover may be about to make `order` unnecessary.
    fn failover_wait(&self, order: &Order) -> Option<Duration> {
        let may_fail_over = *order != Order::Restore
            && self.working_home().is_none()
            && !self.is_paused
            && self
                .responding()
                .any(|(_, outlook)| outlook.reaches_arbiter);
        may_fail_over.then_some(FAILOVER_WAIT)
    }

    /// Returns an epoch above every epoch that any machine can have.
    pub(crate) fn unused_epoch(&self, now_ms: i64) -> Epoch {
        let known = self.responding().map(|(_, outlook)| outlook.epoch);
        let highest = known.fold(self.epoch.max(self.record.recovery_epoch()), Ord::max);
        Epoch::new(highest.max(clock_epoch(now_ms)).get() + UNSEEN_EPOCHS)
    }

    /// Returns the record that makes this site the home. With an `origin`, the site also gets a new cluster.
    pub(crate) fn recovered(
        &self,
        origin: Option<Origin>,
        takeover: Takeover<'_>,
    ) -> anyhow::Result<Record> {
        let Takeover {
            mut record, missed, ..
        } = takeover;
        let home = self.me.region.clone();
        if last_recovery(&record, &home) != last_recovery(&self.record, &home) {
            return Err(OrderError::Overtaken.into());
        }
        // Add this machine's rank to the epoch. Machines of one site that recover at the same time must not choose the same epoch.
        let rank = self
            .record
            .site(&home)
            .take_while(|machine| machine.key != self.me.key)
            .count();
        let epoch = Epoch::new(takeover.claimed.get() + rank as u64 * 2);
        let running: Vec<_> = self
            .responding()
            .map(|(machine, _)| machine.key.clone())
            .collect();
        // Include the removals that the record lacks, because a stolen machine may have prevented its removal by stopping
        // the home.
        record.remove(&missed, Some((epoch, &home)), &running)?;
        record.note_unattended_rotation();
        record.suspend(epoch, |key| takeover.refused.contains(key));
        record.recover(takeover.key, Recovery { home, epoch }, &running)?;
        if origin.is_some() {
            record.replace_cluster(&self.me, takeover.started);
        }
        Ok(record)
    }

    /// Whether another site must get the recovery's record before this machine stores it.
    ///
    /// This applies to a restore. If this machine crashed with the only copy of the record, the other sites would continue.
    /// The restore would then undo their writes whenever this machine returned.
    pub(crate) fn shares_first(&self, origin: Option<Origin>) -> bool {
        origin == Some(Origin::Restored)
            && self
                .responding()
                .any(|(machine, _)| machine.region != self.me.region)
    }

    /// Describes the data of each machine in one line.
    fn describe(&self) -> Vec<String> {
        let lines = self.answers.iter().map(|(machine, outlook)| {
            let id = machine.id();
            match outlook.as_ref().map(|outlook| outlook.copy) {
                Some(Some((Epoch::ZERO, revision))) => {
                    format!("{id} has revision {revision} of an unknown epoch")
                }
                Some(Some((epoch, revision))) => {
                    format!("{id} has revision {revision} of epoch {epoch}")
                }
                Some(None) => format!("{id} has no data"),
                None => format!("{id} does not respond"),
            }
        });
        lines.collect()
    }

    fn responding(&self) -> impl Iterator<Item = (&Machine, &Outlook)> {
        let all = self.answers.iter();
        all.filter_map(|(machine, outlook)| Some((machine, outlook.as_ref()?)))
    }

    fn own_site(&self) -> impl Iterator<Item = &Outlook> {
        let own = self
            .responding()
            .filter(|(machine, _)| machine.region == self.me.region);
        own.map(|(_, outlook)| outlook)
    }

    /// Returns a machine that sees a working home, and the region of that home. If there are two homes, returns the newer home.
    fn working_home(&self) -> Option<(&Machine, &str)> {
        let seeing = self
            .responding()
            .filter(|(_, outlook)| outlook.working_home.is_some());
        let (machine, outlook) = seeing.max_by_key(|(_, outlook)| outlook.epoch)?;
        Some((machine, outlook.working_home.as_deref()?))
    }

    /// Lists the selected machines that do not respond.
    fn silent(&self, selects: impl Fn(&Machine) -> bool) -> Vec<String> {
        let silent = self
            .answers
            .iter()
            .filter(|(machine, outlook)| outlook.is_none() && selects(machine));
        silent
            .map(|(machine, _)| machine.id().to_string())
            .collect()
    }

    fn left_out(&self, selects: impl Fn(&Machine) -> bool) -> Option<String> {
        let ids = self.silent(selects).join(", ");
        if ids.is_empty() {
            return None;
        }
        Some(format!(
            "warning: left out: {ids}. Stop any of them that still runs: it may serve its own clients until it reaches this machine"
        ))
    }
}

impl Plan {
    fn checks(&self) -> &'static [Check] {
        match self.action {
            Action::TakeOver(Some(Origin::OwnData)) => &[Check::RestoreTool],
            Action::TakeOver(Some(Origin::Restored)) => {
                &[Check::RestoreTool, Check::Room, Check::RestoredData]
            }
            Action::TakeOver(Some(_)) | Action::Rebuild => &[Check::RestoreTool, Check::Room],
            Action::TakeOver(None)
            | Action::ReplaceArbiter
            | Action::AwaitTakeOver(_)
            | Action::AwaitRebuild
            | Action::Nothing => &[],
        }
    }

    /// Returns what follows the checks. Fails if the operator has confirmed something else.
    fn conclude(&self, order: &Order, facts: &Arc<Facts>) -> Result<Next<Step, End>, OrderError> {
        let take_over = |origin| Step::TakeOver(facts.clone(), origin);
        let (proposal, step) = match self.action {
            Action::TakeOver(origin @ Some(Origin::SetAside)) => {
                (Proposal::TakeOverWithOldData, take_over(origin))
            }
            Action::TakeOver(origin) => (
                Proposal::TakeOver(facts.silent(|_| true)),
                take_over(origin),
            ),
            Action::ReplaceArbiter => (Proposal::ReplaceArbiter, take_over(None)),
            Action::Rebuild => (Proposal::Rebuild, Step::Rebuild(facts.record.clone())),
            Action::AwaitTakeOver(epoch) => {
                (Proposal::AwaitTakeOver, Step::Await(Goal::Home(epoch)))
            }
            Action::AwaitRebuild => (Proposal::AwaitRebuild, Step::Await(Goal::Standby)),
            Action::Nothing => return Ok(Next::Do(Step::Await(Goal::Home(facts.epoch)))),
        };
        match order {
            Order::DryRun => Ok(Next::End(Ok(Success::Proposed(proposal)))),
            Order::Confirmed(confirmed) if *confirmed != proposal => {
                Err(OrderError::Changed(proposal.summary(&facts.me.region)))
            }
            Order::Confirmed(_) | Order::Recover | Order::Restore => Ok(Next::Do(step)),
        }
    }
}

impl From<Action> for Plan {
    fn from(action: Action) -> Self {
        Self {
            action,
            notes: Vec::new(),
        }
    }
}

/// Returns what to do, or why the order is refused.
fn plan(order: &Order, facts: &Facts) -> Result<Plan, OrderError> {
    let mut plan = choose(order, facts)?;
    if matches!(plan.action, Action::TakeOver(_)) && !facts.silent(|_| true).is_empty() {
        let warning = "warning: if a machine that is left out has recovered too, the recovery that is later by its \
            machine's clock replaces the other when they meet. Check this machine's clock";
        plan.notes.push(warning.to_owned());
    }
    Ok(plan)
}

fn choose(order: &Order, facts: &Facts) -> Result<Plan, OrderError> {
    let me = &facts.me;
    if *order == Order::Restore {
        if me.is_external {
            return Err(OrderError::RestoresExternal);
        }
        return Ok(take_over(
            facts,
            Some(Origin::Restored),
            "the current data is set aside",
        ));
    }
    let has_quorum = facts.own_site().any(|outlook| outlook.has_quorum);
    let last = facts
        .record
        .recovery
        .as_ref()
        .filter(|last| last.home == me.region);
    let is_founding = matches!(
        facts.permit,
        Some(Origin::OwnData | Origin::SetAside | Origin::Restored)
    );
    // Wait for an earlier recovery that is still creating its cluster. Any other unfinished recovery is simply replaced,
    // because a hub without a topology record acts only on a new recovery.
    if let Some(last) =
        last.filter(|last| is_founding && Epoch::ZERO < facts.epoch && facts.epoch < last.epoch)
    {
        return Ok(Action::AwaitTakeOver(last.epoch).into());
    }
    let home = facts.working_home();
    let is_standby = home.is_some_and(|(_, home)| home != me.region);
    // A restored standby replaces a working home only during the pause that the operator has made for the restore.
    if facts.is_restored && (!is_standby || me.is_external && facts.is_paused) {
        let loss = "warning: this site's etcd was restored from a backup. All writes that it lacks are lost";
        return Ok(take_over(facts, None, loss));
    }
    let Some((observer, home)) = home else {
        return replace_home(facts);
    };
    // An arbiter that has a quorum also counts as lost if a thief has left it unable to renew the home's lease.
    let at_home = || {
        facts
            .responding()
            .filter(|(machine, _)| machine.region == home)
    };
    let is_arbiter_lost = facts.has_foreign_member
        || facts.record.has_arbiter()
            && at_home().next().is_some()
            && at_home().all(|(_, outlook)| !outlook.reaches_arbiter);
    let is_connected = facts
        .responding()
        .any(|(_, outlook)| outlook.standbys.contains(&me.region));
    let is_stuck = facts.is_restored
        || facts.own_site().any(|outlook| outlook.needs_operator)
        || !has_quorum && !is_connected;
    match is_standby {
        true if is_stuck => rebuild(facts, home),
        true if is_arbiter_lost => Err(OrderError::ArbiterOfAnotherHome(home.to_owned())),
        false if is_arbiter_lost => {
            let note =
                "the home works, but the arbiter does not. It is replaced, and no write is lost";
            Ok(Plan {
                action: Action::ReplaceArbiter,
                ..take_over(facts, None, note)
            })
        }
        false if last.is_some_and(|last| last.epoch == facts.epoch) => Ok(Action::Nothing.into()),
        true | false => Err(OrderError::HomeWorks {
            home: home.to_owned(),
            observer: observer.id().to_string(),
        }),
    }
}

/// Plans to make this site the home, after checking that no machine which responds has a better copy of the data.
fn replace_home(facts: &Facts) -> Result<Plan, OrderError> {
    let me = &facts.me;
    let own = facts
        .responding()
        .find(|(machine, _)| machine.key == me.key);
    let own = own.map(|(_, own)| own.clone()).unwrap_or_default();
    // Two kinds of copies do not count as better. The members of this machine's own quorum have the same data, although
    // some may answer a moment later than others. And a member that its site's quorum has left behind is never the right
    // choice: a recovery there would send the operator back to that quorum.
    let is_left_behind = |machine: &Machine, outlook: &Outlook| {
        let mut site = facts
            .responding()
            .filter(|(sibling, _)| sibling.region == machine.region);
        !outlook.has_quorum && site.any(|(_, theirs)| theirs.has_quorum && theirs.copy.is_some())
    };
    let better = facts.responding().filter(|(machine, theirs)| {
        let is_same_quorum = machine.region == me.region && own.has_quorum && theirs.has_quorum;
        !is_left_behind(machine, theirs)
            && !is_same_quorum
            && (is_left_behind(me, &own) || theirs.copy > own.copy)
    });
    if let Some((best, _)) = better.max_by_key(|(_, theirs)| (theirs.copy, theirs.has_quorum)) {
        return Err(OrderError::BetterCopy(best.id().to_string()));
    }
    let (_, revision) = own.copy.ok_or(OrderError::NoData)?;
    if me.is_external && !own.has_quorum {
        return Err(OrderError::ExternalWithoutQuorum);
    }
    let (origin, source) = if facts.has_only_set_aside_data {
        (
            Origin::SetAside,
            "this machine has only data that it had set aside, which may be old. Any",
        )
    } else {
        (Origin::OwnData, "any")
    };
    let loss = format!(
        "warning: {source} write after revision {revision} is lost, if there was one. A machine that returns with such writes saves them for review"
    );
    planted!(
        RecoversWithoutANewCluster,
        return Ok(take_over(facts, None, &loss))
    );
    // A site with a quorum keeps its cluster.
    let origin = if own.has_quorum { None } else { Some(origin) };
    Ok(take_over(facts, origin, &loss))
}

fn take_over(facts: &Facts, origin: Option<Origin>, loss: &str) -> Plan {
    let mut notes = vec![loss.to_owned()];
    if origin == Some(Origin::OwnData) {
        notes.push("this machine's data directory stays in etcd/site/before-recovery, in place of that of an earlier recovery. \
             Its Raft log may have the last writes before the failure".to_owned());
    }
    notes.extend(facts.left_out(|_| true));
    if facts.record.bucket.is_some() {
        notes.push("warning: failover is manual until the bucket in arbiter.url works and a standby is in sync".to_owned());
    } else if facts.record.uses_arbiter_cluster {
        notes.push("warning: failover is manual until machines in three regions run".to_owned());
    }
    Plan {
        action: Action::TakeOver(origin),
        notes,
    }
}

fn rebuild(facts: &Facts, home: &str) -> Result<Plan, OrderError> {
    let region = &facts.me.region;
    if facts.me.is_external {
        return Err(OrderError::RebuildsExternal(home.to_owned()));
    }
    if facts.is_paused {
        return Err(OrderError::Paused);
    }
    if facts.permit == Some(Origin::Snapshot) {
        return Ok(Action::AwaitRebuild.into());
    }
    let mut notes = vec![format!(
        "{home} stays the home. {region} cannot follow it, and gets a new copy. Its machines keep their old data directories"
    )];
    notes.extend(facts.left_out(|machine| machine.region == *region));
    Ok(Plan {
        action: Action::Rebuild,
        notes,
    })
}

/// Records that `me` will create its site's next cluster from the data of `home`, unless the site has changed since `seen`.
pub(crate) fn found_again(
    record: &mut Record,
    seen: &Record,
    me: &Machine,
    home: Option<(Epoch, String)>,
) -> Result<(), OrderError> {
    let (epoch, home) = home.unzip();
    if last_recovery(record, &me.region) != last_recovery(seen, &me.region)
        || home.as_ref() == Some(&me.region)
    {
        return Err(OrderError::Overtaken);
    }
    record.replace_cluster(me, epoch.unwrap_or(Epoch::ZERO));
    Ok(())
}

/// Returns a warning if, at the end of an order, the hub's `outlook` shows that writes still wait for a standby.
pub(crate) fn warning_of_blocked_writes(outlook: &Outlook) -> Option<String> {
    if outlook.requires_standby && outlook.working_home.is_none() {
        let warning = format!(
            "warning: writes wait for a standby. If none will return, run `{}`",
            Advice::ConfigSetTo(&"move.on_standby_loss=continue")
        );
        Some(warning)
    } else {
        None
    }
}

/// Returns a value that changes with every recovery that concerns the site in `region`.
fn last_recovery(record: &Record, region: &str) -> (Epoch, i64) {
    (
        record.recovery_epoch(),
        record.generation(Kind::Site, region),
    )
}

/// How far a node is with an order that it has stored.
pub(crate) struct Observation {
    /// The newest epoch that had started before `outlook` was asked for.
    pub(crate) started: Epoch,
    /// `None` while the member still runs in the previous cluster.
    pub(crate) outlook: Option<Outlook>,
    /// Whether the site follows the home. This is checked only if the goal is a standby, and the site has a quorum.
    pub(crate) follows_home: bool,
    /// The advice, if the member cannot create its cluster from restored data.
    pub(crate) failed_restore: Option<String>,
    pub(crate) is_interrupted: bool,
}

/// A command's wait for its goal.
struct Wait {
    goal: Goal,
    region: String,
    deadline: Instant,
    last_note: Option<(&'static str, Instant)>,
}

impl Wait {
    fn new(goal: Goal, region: &str, now: Instant) -> Self {
        Self {
            goal,
            region: region.to_owned(),
            deadline: now + FINISH_TIMEOUT,
            last_note: None,
        }
    }

    /// Returns the step that shows `activity` to the operator, if such a step is due. Fails if the command should wait no longer.
    fn note(
        &mut self,
        activity: &'static str,
        seen: &Observation,
        now: Instant,
    ) -> Result<Option<Step>, OrderError> {
        if now >= self.deadline || seen.is_interrupted {
            return Err(OrderError::Unfinished(activity));
        }
        if let Some(advice) = &seen.failed_restore {
            return Err(OrderError::RestoreFails(advice.clone()));
        }
        let step = match self.last_note {
            Some((last, at)) if last == activity && now - at < NOTE_INTERVAL => {
                return Ok(None);
            }
            Some((last, _)) if last == activity => Step::Remind(activity),
            Some(_) | None => Step::Note(MoveStep::TakeOver, activity.to_owned()),
        };
        self.last_note = Some((activity, now));
        Ok(Some(step))
    }

    /// Returns what the node is still doing, or `None` if the goal is reached.
    fn remaining(&self, seen: &Observation) -> Result<Option<&'static str>, OrderError> {
        let Some(outlook) = &seen.outlook else {
            return Ok(Some("stopping etcd"));
        };
        Ok(match (self.goal, &outlook.working_home) {
            (Goal::Home(epoch), Some(home)) if seen.started >= epoch && *home != self.region => {
                return Err(OrderError::OtherHome(home.clone()));
            }
            (Goal::Home(epoch), home)
                if seen.started >= epoch && (home.is_some() || outlook.requires_standby) =>
            {
                None
            }
            (Goal::Home(_), _) if outlook.has_quorum => Some("starting the new epoch"),
            (Goal::Home(_), _) => Some("starting etcd as a new cluster"),
            (Goal::Standby, _) if seen.follows_home => None,
            (Goal::Standby, _) if outlook.has_quorum => Some("catching up with the home"),
            (Goal::Standby, _) => Some("copying the home's data"),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{Role, tests::machine};

    fn has(epoch: u64, revision: i64, has_quorum: bool) -> Option<Outlook> {
        Some(Outlook {
            copy: Some((Epoch::new(epoch), revision)),
            has_quorum,
            ..Outlook::default()
        })
    }

    fn sees_home(standby: &str) -> Option<Outlook> {
        Some(Outlook {
            working_home: Some("eu".to_owned()),
            standbys: vec![standby.to_owned()],
            ..Outlook::default()
        })
    }

    /// Returns the steps of `order` on the only machine of an installation, up to the step that stores the order or up to its end.
    fn steps_of(order: Order, outlook: Option<Outlook>) -> Vec<Next<Step, End>> {
        let me = machine("us", "a", Role::Site);
        let facts = Arc::new(Facts {
            record: Arc::default(),
            answers: vec![(me.clone(), outlook)],
            me,
            epoch: Epoch::new(1),
            is_restored: false,
            has_foreign_member: false,
            is_paused: false,
            has_only_set_aside_data: false,
            permit: None,
        });
        let mut planner = Planner::new(order);
        let mut steps = Vec::new();
        while !matches!(
            steps.last(),
            Some(Next::End(_) | Next::Do(Step::TakeOver(..)))
        ) {
            let answer = match planner.question() {
                Some(Question::Sites) => Some(Answer::Sites(facts.clone())),
                Some(Question::Progress(_)) => panic!("no order is stored"),
                None => None,
            };
            steps.push(planner.next(answer.as_ref(), Instant::now()));
        }
        steps.retain(|next| !matches!(next, Next::Do(Step::Note(..))));
        steps
    }

    #[test]
    fn order_waits_once_for_a_failover_and_is_stored_only_after_its_checks() {
        let outlook = has(1, 9, false).map(|outlook| Outlook {
            reaches_arbiter: true,
            ..outlook
        });
        let steps = steps_of(Order::Recover, outlook);
        assert!(
            matches!(
                steps[..],
                [
                    Next::Do(Step::AwaitFailover(_)),
                    Next::Do(Step::Check(Check::RestoreTool)),
                    Next::Do(Step::ShowTakeover),
                    Next::Do(Step::TakeOver(_, Some(Origin::OwnData))),
                ]
            ),
            "{steps:?}"
        );
    }

    #[test]
    fn dry_run_and_outdated_confirmation_store_nothing() {
        let steps = steps_of(Order::DryRun, has(1, 9, true));
        let is_proposed = matches!(steps[..], [Next::End(Ok(Success::Proposed(_)))]);
        assert!(is_proposed, "{steps:?}");
        let steps = steps_of(Order::Confirmed(Proposal::Rebuild), has(1, 9, true));
        let is_refused = matches!(steps[..], [Next::End(Err(OrderError::Changed(_)))]);
        assert!(is_refused, "{steps:?}");
    }

    #[test]
    fn only_the_best_copy_becomes_the_home_and_only_without_a_working_one() {
        let me = machine("us", "a", Role::Site);
        let sibling = machine("us", "b", Role::Site);
        let remote = machine("eu", "a", Role::Site);
        let founds = || Ok(Action::TakeOver(Some(Origin::OwnData)));
        let better = |id: &str| Err(OrderError::BetterCopy(id.to_owned()));
        let works = || {
            Err(OrderError::HomeWorks {
                home: "eu".to_owned(),
                observer: "eu/a".to_owned(),
            })
        };
        for (own, second, answer, expected) in [
            (has(1, 9, false), &remote, None, founds()),
            (has(1, 9, false), &remote, has(1, 9, true), founds()),
            (has(2, 9, false), &remote, has(1, 20, true), founds()),
            (
                has(1, 9, true),
                &sibling,
                has(1, 10, true),
                Ok(Action::TakeOver(None)),
            ),
            (has(1, 9, true), &remote, has(1, 10, false), better("eu/a")),
            (has(1, 20, true), &remote, has(2, 9, false), better("eu/a")),
            (
                has(1, 9, false),
                &sibling,
                has(1, 10, false),
                better("us/b"),
            ),
            (has(1, 9, false), &sibling, has(1, 9, true), better("us/b")),
            (has(1, 9, true), &remote, sees_home("ap"), works()),
            (has(1, 9, false), &remote, sees_home("us"), works()),
            (
                has(1, 9, false),
                &remote,
                sees_home("ap"),
                Ok(Action::Rebuild),
            ),
            (
                Some(Outlook::default()),
                &remote,
                None,
                Err(OrderError::NoData),
            ),
        ] {
            let facts = Facts {
                record: Arc::default(),
                me: me.clone(),
                answers: vec![(me.clone(), own), (second.clone(), answer)],
                epoch: Epoch::new(1),
                is_restored: false,
                has_foreign_member: false,
                is_paused: false,
                has_only_set_aside_data: false,
                permit: None,
            };
            let found = plan(&Order::Recover, &facts).map(|plan| plan.action);
            assert_eq!(found, expected, "{:?}", facts.answers);
        }
    }
}
