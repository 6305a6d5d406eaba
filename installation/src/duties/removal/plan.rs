//! Decides whether the installation can do without a machine, and in which steps a hub removes the machine. It does no I/O.
//!
//! The [`Planner`] leads one request through these stages:
//!
//! 1. If the machine has a member of the home's cluster, a majority of the other voters must respond.
//! 2. If the machine has a member of the arbiter (it holds a *seat*), the home must still get the *home's lease* (its time-limited
//!    right to serve) afterwards, and the arbiter must still be able to admit a new member. This check is skipped for a stolen
//!    machine.
//! 3. The change of the record (the installation's list of machines) is tried as a dry run.
//! 4. If a cluster needs the machine's vote to remove the machine's etcd member, that member is removed now, while it still runs. A
//!    hub that removes itself hands its roles over first.
//! 5. The record is stored.
//!
//! A removal must never leave a cluster waiting for the vote of a machine that will not start again. And a *thief* (whoever
//! controls a stolen machine or its keys) must never be able to prevent the removal of that machine by making a call fail.
//!
//! [`check_replacement`] makes a related decision: whether a new machine may take the name and place of a listed machine. It may do
//! so only if the listed machine is gone.

#[cfg(test)]
mod tests;

use std::{collections::VecDeque, sync::Arc};

use anyhow::ensure;
use meridian_advice::Advice;
use meridian_home::cluster::MemberInfo;
use meridian_revlog::Epoch;
use meridian_site::Outlook;

use crate::{
    duties::{Next, member::plan::needs_vote_to_remove},
    etcd::{
        Kind,
        api::{View, client_address},
        split_name,
    },
    keys::PublicKey,
    local::Commit,
    protocol::Refusal,
    record::{Machine, Record, Role, removal::Removal},
};

/// What an operator has asked for.
pub(super) enum Request {
    /// This machine asks to be removed.
    Leave(Machine),
    /// The operator on `caller` removes another machine, or ends the access that former machines still have.
    Remove {
        caller: Machine,
        removals: Vec<Removal>,
    },
}

/// A request, and the hub's state when the request arrives.
pub(super) struct Case {
    pub(super) request: Request,
    pub(super) commit: Commit,
    /// The machine of the hub that handles the request.
    pub(super) me: Machine,
    pub(super) record: Arc<Record>,
    pub(super) home: Option<String>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Starts a call, concurrently with the calls that have not returned yet.
    Start(Call),
    /// Hands this hub's roles over to other hubs.
    HandOver,
    /// Drops the calls that have not returned yet, and logs this reason.
    AbandonCalls(String),
    /// Changes the record. The result goes to [`Planner::stored`].
    Store(Commit),
}

/// A call to other machines. It returns one [`Answer`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Call {
    ListHomeMembers,
    ProbeVoters(Vec<Machine>),
    FindSilentSeats,
    AskStandbys(Vec<Machine>),
    /// Probes the node of a machine whose member of the arbiter is silent.
    ProbeHolder(Box<Machine>),
    /// Asks the other members of this machine's cluster.
    FindQuorum(Kind, Box<Machine>),
    /// Removes this member. The call goes to the member that has just reported an [`Answer::Quorum`].
    RemoveMember(MemberInfo),
}

/// The results of the variants of [`Call`], in the same order.
pub(super) enum Answer {
    HomeMembers(Vec<MemberInfo>),
    /// Each voter, and whether it responds.
    Voters(Vec<(Machine, bool)>),
    /// The holders of seats whose member is not a voter in a quorum.
    SilentSeats(Vec<PublicKey>),
    Standbys(Vec<(Machine, Option<Outlook>)>),
    /// The holder of the seat, and whether its node responds.
    Holder(Box<Machine>, bool),
    Quorum(Kind, Option<Quorum>),
    MemberRemoved(Result<(), String>),
}

/// A cluster with a quorum, as reported by its members on the other machines.
pub(super) struct Quorum {
    pub(super) view: View,
    /// How many of the members on the other machines are part of the quorum.
    pub(super) others: usize,
}

/// The record without the machine, or why the machine stays.
pub(super) type End = Result<Record, Refusal>;

/// Leads one request through its stages.
pub(super) struct Planner {
    case: Arc<Case>,
    queue: VecDeque<Next<Step, End>>,
    /// How many of the calls that were queued have not returned yet.
    open_calls: usize,
    /// How the record is changed once all calls have returned: first as a dry run, and then as requested.
    commit: Commit,
    /// The last [`Answer::SilentSeats`].
    silent: Vec<PublicKey>,
}

/// Why a machine cannot be removed or replaced. Machines are named as `REGION/NAME`.
#[derive(Debug, thiserror::Error)]
pub(super) enum Obstacle {
    #[error(
        "{0} has the home's only copy of the data. Wait until the etcd of another machine there has caught up"
    )]
    OnlyCopy(String),
    #[error(
        "without {id} the home would have no majority, because {silent} does not respond. Start it, or run `{remove_machine}` first", remove_machine = Advice::RemoveMachine(.silent)
    )]
    NoMajority { id: String, silent: String },
    #[error(
        "without {id} all writes would stop, because the arbiter would have no quorum and the site {region} does not work. \
         Start {down}, or run `{remove_machine}` first. If {id} was stolen, run `{remove_stolen}`", remove_machine = Advice::RemoveMachine(.down), remove_stolen = Advice::RemoveStolen(.id)
    )]
    NoLease {
        id: String,
        region: String,
        down: String,
    },
    #[error(
        "without {id} the arbiter would have no majority, and could admit no other member, because that of {silent} does not work. \
         Start that machine, or run `{remove_machine}` first", remove_machine = Advice::RemoveMachine(.silent)
    )]
    NoArbiterMajority { id: String, silent: String },
    #[error(
        "without {id} the arbiter would have no majority. Wait until {silent} has joined it, or run `{remove_machine}` first", remove_machine = Advice::RemoveMachine(.silent)
    )]
    SeatIsEmpty { id: String, silent: String },
    #[error(
        "{id} has the arbiter's only working member. Wait until {next} has joined it, or run `{remove_machine}` first", remove_machine = Advice::RemoveMachine(.next)
    )]
    OnlyVoter { id: String, next: String },
    #[error(
        "{0} exists already, and responds. Choose another --name, or stop that machine if this one replaces it"
    )]
    Responds(String),
    #[error("{0} may still be running, so it is not replaced yet")]
    MayRun(String),
    #[error("{0} was the home's only machine. It joins again when another site is the home")]
    WasHome(String),
}

impl From<Obstacle> for Refusal {
    fn from(obstacle: Obstacle) -> Self {
        let text = obstacle.to_string();
        match obstacle {
            Obstacle::OnlyCopy(_)
            | Obstacle::NoMajority { .. }
            | Obstacle::NoLease { .. }
            | Obstacle::NoArbiterMajority { .. }
            | Obstacle::Responds(_) => Self::Rejected(text),
            Obstacle::OnlyVoter { .. }
            | Obstacle::SeatIsEmpty { .. }
            | Obstacle::MayRun(_)
            | Obstacle::WasHome(_) => Self::Unavailable(text),
        }
    }
}

impl Case {
    /// Returns the machine that is removed, or `None` if the request concerns only former machines.
    fn leaving(&self) -> Option<Leaving<'_>> {
        let machine = match &self.request {
            Request::Leave(machine) => machine,
            Request::Remove { removals, .. } => {
                let mut listed = self.record.machines.iter();
                listed.find(|machine| machine.is_among(removals))?
            }
        };
        Some(Leaving {
            machine,
            record: &self.record,
            home: self.home.clone().unwrap_or_default(),
        })
    }

    fn is_voluntary(&self) -> bool {
        matches!(self.request, Request::Leave(_))
    }

    fn is_theft(&self) -> bool {
        match &self.request {
            Request::Leave(_) => false,
            Request::Remove { removals, .. } => removals.iter().any(|removal| removal.is_stolen),
        }
    }
}

impl Planner {
    pub(super) fn new(case: Arc<Case>) -> Self {
        let mut planner = Self {
            case: case.clone(),
            queue: VecDeque::new(),
            open_calls: 0,
            commit: Commit::DryRun,
            silent: Vec::new(),
        };
        if let Err(refusal) = planner.begin_checks(&case) {
            planner.queue.push_back(Next::End(Err(refusal)));
        }
        planner
    }

    /// Returns the next step. `answer` is the result of the call that has just returned. The plan is idle only while it
    /// waits for another answer.
    pub(super) fn next(&mut self, answer: Option<&Answer>) -> Next<Step, End> {
        let case = self.case.clone();
        if let Some((answer, leaving)) = answer.zip(case.leaving()) {
            self.open_calls -= 1;
            if let Err(refusal) = self.consider(answer, &leaving) {
                return Next::End(Err(refusal));
            }
        }
        match self.queue.pop_front() {
            Some(next) => next,
            None if self.open_calls > 0 => Next::Idle,
            None => Next::Do(Step::Store(self.commit)),
        }
    }

    /// Takes the result of [`Step::Store`].
    pub(super) fn stored(&mut self, result: End) {
        let case = self.case.clone();
        if result.is_err() || self.commit == case.commit {
            return self.queue.push_back(Next::End(result));
        }
        self.commit = case.commit;
        if let Some(leaving) = case.leaving() {
            // Hand this hub's roles over before the record changes. A hub that is removed while it is elected can no
            // longer hand anything over, and its site would stall until the next election.
            if leaving.machine.key == case.me.key {
                self.queue.push_back(Next::Do(Step::HandOver));
            }
            self.remove_deciding_members(leaving.machine);
        }
    }

    fn begin_checks(&mut self, case: &Case) -> Result<(), Refusal> {
        if let Request::Remove { removals, .. } = &case.request
            && case.me.is_among(removals)
        {
            return Err(Refusal::Unavailable(format!(
                "{} cannot remove itself, because it would know what replaces its secrets",
                case.me.id()
            )));
        }
        let Some(leaving) = case.leaving() else {
            return Ok(());
        };
        // Check first whether the machine is the home's last hub. If it is, the advice of the other checks would not help.
        if let Some(home) = &case.home {
            let left = leaving
                .record
                .clone()
                .leave(&leaving.machine.key, Some(home));
            left.map_err(Refusal::rejected)?;
        }
        if leaving.shrinks_home() {
            self.start(Call::ListHomeMembers);
        }
        if leaving.shrinks_arbiter() && !case.is_theft() {
            self.start(Call::FindSilentSeats);
        }
        Ok(())
    }

    fn consider(&mut self, answer: &Answer, leaving: &Leaving<'_>) -> Result<(), Refusal> {
        match answer {
            Answer::HomeMembers(members) => {
                let voters = leaving.other_voters(members).into_iter().cloned();
                self.start(Call::ProbeVoters(voters.collect()));
            }
            Answer::Voters(answers) => leaving.check_majority(answers)?,
            Answer::SilentSeats(silent) => {
                self.silent.clone_from(silent);
                if leaving.ends_arbiter_quorum(silent) {
                    let standbys = leaving.standby_hubs().into_iter().cloned();
                    self.start(Call::AskStandbys(standbys.collect()));
                }
            }
            Answer::Standbys(answers) => {
                leaving.check_standbys(answers)?;
                self.check_remaining_seats(leaving)?;
            }
            Answer::Holder(missing, responds) => {
                return Err(leaving.needs_vote_of(missing, *responds).into());
            }
            Answer::Quorum(kind, Some(quorum)) => {
                if let Some(member) = quorum.deciding_member(*kind, leaving.machine) {
                    self.start(Call::RemoveMember(member.clone()));
                }
            }
            Answer::Quorum(_, None) | Answer::MemberRemoved(Ok(())) => {}
            Answer::MemberRemoved(Err(reason)) => {
                // A thief can make the removal of the member fail. So continue anyway if the machine may be stolen. A recovery then
                // replaces the cluster. Every witness that an operator removes is treated that way, even if it was not reported as
                // stolen.
                let may_be_stolen = self.case.is_theft() || leaving.machine.role == Role::Witness;
                if self.case.is_voluntary() || !may_be_stolen {
                    return Err(Refusal::Unavailable(reason.clone()));
                }
                self.open_calls = 0;
                self.queue
                    .push_back(Next::Do(Step::AbandonCalls(reason.clone())));
            }
        }
        Ok(())
    }

    /// Refuses a removal that leaves the arbiter with one voter and one silent member. Without a quorum, the arbiter could
    /// replace neither of them.
    ///
    /// Also refuses, for now, to let the arbiter's only voter leave at its own request. It may leave once the next holder of a seat
    /// has joined.
    fn check_remaining_seats(&mut self, leaving: &Leaving<'_>) -> Result<(), Obstacle> {
        match leaving.missing_voter(&self.silent) {
            // The removal is refused in both of the next cases. The probe only chooses the advice: if the silent holder's node
            // responds, its member is probably still joining.
            Some(missing) if missing.role == Role::Site => {
                self.start(Call::ProbeHolder(missing.clone().into()));
                Ok(())
            }
            Some(missing) => Err(leaving.needs_vote_of(missing, false)),
            None if self.case.is_voluntary() => leaving.check_other_voter(&self.silent),
            None => Ok(()),
        }
    }

    /// Removes the members of `leaving` from the clusters that have no quorum without them.
    ///
    /// A removed machine never starts again, so its crash would stop such a cluster for good. If the machine stays in the
    /// record after all, it joins its clusters again.
    fn remove_deciding_members(&mut self, leaving: &Machine) {
        planted!(RevokesADecidingMember, return);
        for kind in [Kind::Site, Kind::Arbiter] {
            if leaving.is_member(kind, &leaving.region) {
                self.start(Call::FindQuorum(kind, leaving.clone().into()));
            }
        }
    }

    fn start(&mut self, call: Call) {
        self.open_calls += 1;
        self.queue.push_back(Next::Do(Step::Start(call)));
    }
}

impl Quorum {
    /// Whether the members that have responded are no majority by themselves.
    pub(super) fn lacks_votes(&self) -> bool {
        self.others * 2 <= self.view.voters().count()
    }

    /// Returns the member of `machine`, if the other members need that member's vote to remove it.
    fn deciding_member(&self, kind: Kind, machine: &Machine) -> Option<&MemberInfo> {
        if !needs_vote_to_remove(&self.view, self.others) {
            return None;
        }
        let address = Some(machine.client_address(kind));
        let mut voters = self.view.voters();
        voters.find(|voter| client_address(voter) == address)
    }
}

/// Returns the `trusted` hubs that must be probed before [`apply_removals`].
///
/// Probes are needed only when the removal of a hub is stored. A hub that does not respond misses that removal, and may go on
/// following the removed hub. So the record marks it as *suspended*: no machine trusts it until it has caught up.
pub(super) fn hubs_to_probe<'a>(
    record: &Record,
    mut trusted: Vec<&'a Machine>,
    removals: &[Removal],
    commit: Commit,
) -> Vec<&'a Machine> {
    let mut all = record.machines.iter().chain(&record.removed);
    let removes_hub = all.any(|machine| machine.role == Role::Site && machine.is_among(removals));
    if commit == Commit::DryRun || !removes_hub {
        return Vec::new();
    }
    trusted.retain(|hub| !hub.is_among(removals));
    trusted
}

/// Changes `record` for `removals`. `caller` is the operator's machine, if an operator has asked for the removal.
pub(super) fn apply_removals(
    record: &mut Record,
    caller: Option<&Machine>,
    removals: &[Removal],
    home: Option<(Epoch, String)>,
    running: &[PublicKey],
) -> anyhow::Result<()> {
    ensure!(
        caller.is_none_or(|caller| record.machine(&caller.key).is_some()),
        Refusal::Removed
    );
    let home = home
        .as_ref()
        .map(|(epoch, region)| (*epoch, region.as_str()));
    record.remove(removals, home, running)?;
    // Fail if the removal had no effect. The record keeps only a limited number of former gateways, so another gateway may
    // have just pushed this gateway's entry out.
    ensure!(
        caller.is_none()
            || removals
                .iter()
                .any(|removal| record.has_revoked(&removal.key)),
        "the list of machines has just changed. Repeat the command"
    );
    // A removal can begin a *rotation*, the replacement of a root CA, after which the operator must be shown what to copy. An
    // operator who removes a stolen machine is shown that by the command. If no operator has asked for the removal, record that
    // this is still to be done.
    match caller {
        Some(_) if removals.iter().any(|removal| removal.is_stolen) => {
            record.is_rotation_unannounced = false
        }
        Some(_) => {}
        None => record.note_unattended_rotation(),
    }
    Ok(())
}

/// The removal of one machine. Each check names the machines to ask, and then decides from their answers.
struct Leaving<'a> {
    machine: &'a Machine,
    record: &'a Record,
    /// The home's region. Empty if the hub does not know the home.
    home: String,
}

impl<'a> Leaving<'a> {
    fn id(&self) -> String {
        self.machine.id().to_string()
    }

    fn others(&self, all: impl IntoIterator<Item = &'a Machine>) -> Vec<&'a Machine> {
        all.into_iter()
            .filter(|machine| machine.key != self.machine.key)
            .collect()
    }

    /// Whether the home's cluster continues without the machine, and so needs a majority of its other members.
    fn shrinks_home(&self) -> bool {
        self.machine.state.has_started
            && self.machine.is_member(Kind::Site, &self.home)
            && !self.others(self.record.site(&self.home)).is_empty()
    }

    /// Returns the home's other machines that are voters among `members`. A machine that has started may still be a learner
    /// without the data.
    fn other_voters(&self, members: &[MemberInfo]) -> Vec<&'a Machine> {
        let votes = |machine: &&Machine| {
            let mut voters = members.iter().filter(|member| !member.is_learner);
            voters.any(|voter| split_name(&voter.name).0 == machine.member_name())
        };
        self.others(self.record.site(&self.home).filter(votes))
    }

    /// Fails unless a majority of the other voters respond. `answers` says which of them do.
    fn check_majority(&self, answers: &[(Machine, bool)]) -> Result<(), Obstacle> {
        let silent: Vec<_> = answers.iter().filter(|(_, responds)| !responds).collect();
        match silent.first() {
            _ if silent.len() * 2 < answers.len() => Ok(()),
            None => Err(Obstacle::OnlyCopy(self.id())),
            Some((first, _)) => Err(Obstacle::NoMajority {
                id: self.id(),
                silent: first.id().to_string(),
            }),
        }
    }

    /// Whether the arbiter continues without the machine's member.
    fn shrinks_arbiter(&self) -> bool {
        self.record.uses_arbiter_cluster
            && self.machine.state.in_arbiter
            && !self.others(self.record.arbiter()).is_empty()
    }

    /// Whether the arbiter's quorum depends on the machine. The members of the `silent` holders do not vote.
    fn ends_arbiter_quorum(&self, silent: &[PublicKey]) -> bool {
        !silent.contains(&self.machine.key)
            && silent.len() * 2 >= self.others(self.record.arbiter()).len()
    }

    fn standby_hubs(&self) -> Vec<&'a Machine> {
        self.others(
            self.record
                .hubs()
                .into_iter()
                .filter(|hub| hub.region != self.home),
        )
    }

    /// Fails unless every other site works. Without the arbiter's quorum, the home keeps its lease only while every other site
    /// *promises* not to take over. `answers` has the *outlook* of each hub of those sites: its report of its site's state, or
    /// `None` if the hub has not responded.
    fn check_standbys(&self, answers: &[(Machine, Option<Outlook>)]) -> Result<(), Obstacle> {
        let works = |region: &str| {
            let mut site = answers.iter().filter(|(hub, _)| hub.region == region);
            site.any(|(_, outlook)| outlook.as_ref().is_some_and(|outlook| outlook.has_quorum))
        };
        let failed = answers.iter().filter(|(hub, _)| !works(&hub.region));
        // The advice names a machine that does not respond, if there is one.
        match failed.min_by_key(|(_, outlook)| outlook.is_some()) {
            None => Ok(()),
            Some((down, _)) => Err(Obstacle::NoLease {
                id: self.id(),
                region: down.region.clone(),
                down: down.id().to_string(),
            }),
        }
    }

    /// Returns another holder of a seat whose member is `silent`, that is, does not vote. Returns `None` if all or none of the
    /// other holders vote.
    fn missing_voter(&self, silent: &[PublicKey]) -> Option<&'a Machine> {
        let others = self.others(self.record.arbiter());
        if silent.len() == others.len() {
            return None;
        }
        others
            .into_iter()
            .find(|holder| silent.contains(&holder.key))
    }

    /// Returns why the machine must stay while `missing` does not vote. If `missing` `responds`, its member is probably
    /// still joining.
    fn needs_vote_of(&self, missing: &Machine, responds: bool) -> Obstacle {
        let id = self.id();
        let silent = missing.id().to_string();
        if responds {
            Obstacle::SeatIsEmpty { id, silent }
        } else {
            Obstacle::NoArbiterMajority { id, silent }
        }
    }

    /// Fails if the machine is the arbiter's only voter, and other holders of seats have yet to join.
    fn check_other_voter(&self, silent: &[PublicKey]) -> Result<(), Obstacle> {
        let others = self.others(self.record.arbiter());
        match others.first() {
            Some(next) if silent.len() == others.len() => Err(Obstacle::OnlyVoter {
                id: self.id(),
                next: next.id().to_string(),
            }),
            Some(_) | None => Ok(()),
        }
    }
}

/// The signs of life of a machine whose name a new machine claims. The variants are ordered from the weakest sign to the strongest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Life {
    Gone,
    /// The machine has just sent a report, or a quorum may depend on the vote of its member.
    Possible,
    Responds,
}

impl Life {
    pub(super) fn of(responds: bool, is_possible: bool) -> Self {
        match (responds, is_possible) {
            (true, _) => Self::Responds,
            (false, true) => Self::Possible,
            (false, false) => Self::Gone,
        }
    }
}

/// Fails unless `old` is gone. Returns how to commit its replacement.
pub(super) fn check_replacement(
    old: &Machine,
    life: Life,
    record: &Record,
    home: Option<&str>,
) -> Result<Commit, Obstacle> {
    planted!(ReplacesARunningMachine, return Ok(Commit::Normal));
    let id = old.id().to_string();
    let is_whole_site =
        old.role == Role::Site && record.site(&old.region).all(|hub| hub.key == old.key);
    match life {
        Life::Responds => Err(Obstacle::Responds(id)),
        Life::Possible => Err(Obstacle::MayRun(id)),
        Life::Gone if !is_whole_site => Ok(Commit::Normal),
        // The machine was the whole home. Wait, because an automatic failover may be about to happen.
        Life::Gone if home.is_none_or(|home| home == old.region) => Err(Obstacle::WasHome(id)),
        // The machine was a whole standby. The change must not wait for a standby, because the home may be waiting for
        // this very standby.
        Life::Gone => Ok(Commit::WithoutStandby),
    }
}
