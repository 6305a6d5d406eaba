//! Decides the next step for one managed etcd member. It does no I/O.
//!
//! For a stopped member, the first rule that applies decides:
//!
//! 1. An interrupted replacement of the data directory is finished.
//! 2. If the other members have a quorum, the member resumes if they list it and its data is usable. Otherwise it sets its
//!    data aside, and joins them as a learner.
//! 3. If the member has a *permit* (a file that allows it to create a cluster once), it creates the cluster.
//! 4. A member with data resumes. A member without data waits.
//!
//! A running learner is promoted. A running voter removes the members of removed machines, and restarts in its turn after
//! an upgrade or a revocation. A member that is no longer configured leaves its cluster and stops.
//!
//! A cluster has a *generation*, which changes when a recovery replaces the cluster. These things must never happen:
//!
//! - A member starts an empty cluster without a permit.
//! - A member runs with the data or the peers of another generation.
//! - Data that may be the last copy of a write is set aside without being kept for an operator.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use meridian_advice::Advice;
use meridian_home::cluster::MemberInfo;
use meridian_keyspace::Revision;
use meridian_runtime::address::HostPort;
use tokio::time::Instant;

use super::hand_over::HandOvers;
use crate::duties::Next;
use crate::etcd::{
    Kind, Launch, MemberConfig,
    api::{Exit, STOP_TIMEOUT, Status, View, check_upgrade, client_address},
    files::{Contents, Origin},
    minor, split_name,
};

/// How long a member waits before it joins again a cluster from which it was removed. The wait lets a repair, or the
/// removal of the member's machine, finish.
const REJOIN_DELAY: Duration = Duration::from_secs(60);

/// How long the removal of a member is retried. etcd refuses changes of its members for 5 s after a member has connected.
pub(crate) const REMOVAL_TIMEOUT: Duration = Duration::from_secs(20);

/// A learner is removed after this time, because a learner that never catches up keeps all other members from joining. The
/// time is enough to receive 8 GiB at 15 MB/s.
pub(crate) const LEARNER_TIMEOUT: Duration = Duration::from_secs(600);

/// How long etcd gets to stop for a restart, which is enough to hand over its leadership. With more time, etcd would wait 7
/// s for the hub's watches, and the home would fail over.
pub(crate) const RESTART_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a member waits before its problem includes advice for the operator. This is longer than a normal start or join.
const ADVICE_DELAY: Duration = Duration::from_secs(20);

/// Time for a member to start, and for its cluster to elect a leader.
pub(crate) const ELECTION_TIME: Duration = Duration::from_secs(10);

/// The time between the turns of two members that must restart. Each member checks the others twice in that time.
const TURN_TIME: Duration = Duration::from_secs(4);

/// After this time, a member that must restart does so even if that costs the quorum, because a removed machine may still
/// be connected to it.
const TURN_TIMEOUT: Duration = Duration::from_secs(60);

/// How many times in a row etcd must exit with damaged files before the data counts as unusable.
const DAMAGED_EXITS: u32 = 2;

pub(crate) struct Facts {
    /// `None` if this machine is not to run the member.
    pub(crate) config: Option<MemberConfig>,
    pub(crate) files: Contents,
    pub(crate) process: ProcessState,
    /// The other members that are part of a quorum of the configured generation. They are not asked while this member
    /// votes, unless it must restart.
    pub(crate) quorum: Vec<(HostPort, View)>,
    /// Whether the member has been running since before the removal of a machine, or since before etcd's root was replaced.
    pub(crate) must_restart: bool,
    /// Whether the member is no longer configured, and a quorum of the other members no longer lists it. etcd itself may
    /// not notice that.
    pub(crate) is_removed: bool,
    /// The new data directory that a repair has prepared.
    pub(crate) replacement: Option<Replacement>,
    /// Whether the nodes of all machines of the cluster are known to run. A witness receives no reports, so it cannot know that.
    pub(crate) all_machines_run: bool,
    pub(crate) has_slow_disk: bool,
}

impl Facts {
    /// Whether the member can do nothing until the other members of its last known cluster return.
    pub(crate) fn lacks_peers(&self) -> bool {
        let is_voting = matches!(self.process, ProcessState::Voting(..));
        !is_voting
            && self.quorum.is_empty()
            && !self.files.others.is_empty()
            && self.files.permit.is_none()
    }

    /// Returns what an operator can do if the cluster does not admit this member.
    pub(crate) fn join_advice(&self) -> String {
        if self.all_machines_run {
            "All machines of its cluster respond, so check the logs of their members. If one was stolen, see docs/security.md#after-a-theft".to_owned()
        } else {
            format!(
                "If a machine of its cluster is lost for good, run `{}` for that. After a theft, run `{}` at the home",
                Advice::Remove,
                Advice::Recover
            )
        }
    }
}

pub(crate) enum ProcessState {
    Stopped,
    Ended(Exit),
    /// The process runs with other settings than the configured settings.
    Outdated,
    /// The process runs, but does not respond. This is also the state of a member that has started without a quorum.
    Silent,
    /// The process responds, but is a learner or has no quorum.
    Waiting,
    Voting(View, Program),
}

/// The installed etcd program, compared with the running program.
pub(crate) enum Program {
    Unchanged,
    Unusable(String),
    Replaced(Upgrade),
}

/// Another version of etcd has been installed.
pub(crate) struct Upgrade {
    pub(crate) from: String,
    pub(crate) to: String,
    /// The members that respond, by id.
    pub(crate) members: BTreeMap<u64, Status>,
}

/// A data directory with which the member creates its site's next cluster. The other members then join that cluster.
#[derive(Clone, Debug)]
pub(crate) struct Replacement {
    pub(crate) data: PathBuf,
    /// The settings of the member for which the data directory was made.
    pub(crate) launch: Launch,
    /// The revision at which the old cluster must end. `None` if the replacement is for a member whose data is unusable.
    pub(crate) last: Option<Revision>,
    /// Whether the old data may have the last copy of an acknowledged write.
    pub(crate) keep: bool,
    pub(crate) requested: Instant,
}

#[derive(Debug)]
pub(crate) enum Step {
    FinishReplacement,
    /// Creates a new cluster from the stopped member's own database.
    FoundFromOwnData,
    FoundFromSetAside,
    FoundFromRestored,
    StartEmpty,
    Resume,
    /// Sets the data aside, replaces this machine's entry in the member list with a learner, and starts the learner.
    Join {
        via: HostPort,
        old_entry: Option<u64>,
        others: Vec<HostPort>,
        keep: bool,
    },
    /// Promotes the learner `id` to a voter. With authentication only the leader can promote, so each address in `via` is tried.
    Promote {
        id: u64,
        via: Vec<HostPort>,
    },
    DropPermit,
    SaveOthers(Vec<HostPort>),
    SetPeerUrl(u64),
    /// Removes the first of these members whose removal etcd accepts. etcd refuses a removal that would end its quorum.
    RemoveAny(Vec<MemberInfo>),
    /// Makes the voter with this id the leader, if this member is the leader.
    HandOverLeadership(u64),
    Stop(Duration),
    /// Stops a voter, and resumes it without waiting for the other members, which may be restarting too.
    Restart,
    Replace(Box<Replacement>),
    RejectReplacement(&'static str),
}

#[derive(Default)]
pub(crate) struct Planner {
    /// The cluster in which this member last had a quorum, and when.
    last_seen: Option<(u64, Instant)>,
    /// When the member has last asked to become a voter.
    last_promotion: Option<Instant>,
    damaged_exits: u32,
    /// The cluster's current learner, and since when it has been a learner.
    learner: Option<(u64, Instant)>,
    needs_snapshot: bool,
    /// Since when the member has not been a voter in a quorum.
    waiting_since: Option<Instant>,
    /// Since when the member has had to restart.
    due_since: Option<Instant>,
    /// While the member has to restart: since when all other voters have worked.
    complete_since: Option<Instant>,
    /// While the member has to restart: since when some other voter has not worked.
    incomplete_since: Option<Instant>,
    hand_overs: HandOvers,
}

impl Planner {
    /// Whether the member has no usable data, and may create a cluster from the home's snapshot.
    pub(crate) fn needs_snapshot(&self) -> bool {
        self.needs_snapshot
    }

    /// Reports that the member's data has been replaced or set aside.
    pub(crate) fn data_replaced(&mut self) {
        *self = Self {
            waiting_since: self.waiting_since,
            ..Self::default()
        };
    }

    /// Adds `advice` to `problem` if the member has waited for unusually long.
    pub(crate) fn describe(&self, problem: &str, advice: &str, now: Instant) -> String {
        if self
            .waiting_since
            .is_some_and(|since| now - since > ADVICE_DELAY)
        {
            format!("{problem}. {advice}")
        } else {
            problem.to_owned()
        }
    }

    pub(crate) fn next(&mut self, facts: &Facts, now: Instant) -> Next<Step> {
        let Some(config) = &facts.config else {
            return self.leave(facts, now);
        };
        let is_waiting = !matches!(facts.process, ProcessState::Voting(..));
        self.waiting_since = if is_waiting {
            self.waiting_since.or(Some(now))
        } else {
            None
        };
        if let ProcessState::Ended(exit) = &facts.process {
            self.damaged_exits = if exit.is_damaged {
                self.damaged_exits + 1
            } else {
                0
            };
        }
        if let Some(replacement) = &facts.replacement
            && let Some(next) = self.replace(replacement, config, facts, now)
        {
            return next;
        }
        if self.has_turn(config, facts, now) {
            return Next::Do(if is_waiting {
                Step::Stop(RESTART_TIMEOUT)
            } else {
                Step::Restart
            });
        }
        match &facts.process {
            ProcessState::Stopped => self.start(config, facts, now),
            ProcessState::Ended(exit) => Next::wait(&exit.message),
            ProcessState::Outdated => Next::Do(Step::Stop(RESTART_TIMEOUT)),
            ProcessState::Waiting | ProcessState::Voting(..) if facts.files.permit.is_some() => {
                Next::Do(Step::DropPermit)
            }
            ProcessState::Silent | ProcessState::Waiting => self.catch_up(config, facts, now),
            ProcessState::Voting(view, program) => {
                self.damaged_exits = 0;
                self.needs_snapshot = false;
                self.last_seen = Some((view.cluster_id, now));
                let step = self.maintain(config, &facts.files, view, now);
                match (
                    step.or_else(|| self.hand_over(config, facts, view, now)),
                    program,
                ) {
                    (Some(step), _) => Next::Do(step),
                    (None, Program::Unusable(problem)) => Next::wait(problem),
                    (None, Program::Replaced(upgrade)) => restart_for(upgrade, view),
                    (None, Program::Unchanged) => Next::Idle,
                }
            }
        }
    }

    /// Reports that the member has given its leadership away.
    pub(crate) fn handed_over(&mut self, now: Instant) {
        self.hand_overs.record(now);
    }

    /// Hands the arbiter's leadership over if this machine's disk is slow. The leadership of a site's cluster is moved by
    /// the hub instead, because the hub has to pause writes for that.
    fn hand_over(
        &mut self,
        config: &MemberConfig,
        facts: &Facts,
        view: &View,
        now: Instant,
    ) -> Option<Step> {
        let others = view.voters().filter(|voter| voter.id != view.member_id);
        let others: Vec<_> = others.map(|voter| voter.id).collect();
        let is_slow = config.launch.kind == Kind::Arbiter && facts.has_slow_disk;
        (self.hand_overs.successor(is_slow, &others, now)).map(Step::HandOverLeadership)
    }

    /// Whether a member that must restart does so now. Voters restart in the order of their ids, each while all other voters work.
    fn has_turn(&mut self, config: &MemberConfig, facts: &Facts, now: Instant) -> bool {
        planted!(KeepsConnectionsOfARemovedMachine, return false);
        let complete_since = self.complete_since.take().unwrap_or(now);
        let incomplete_since = self.incomplete_since.take().unwrap_or(now);
        self.due_since = if facts.must_restart {
            self.due_since.or(Some(now))
        } else {
            None
        };
        match (self.due_since, &facts.process) {
            (None, _) => false,
            (Some(since), _) if now - since > TURN_TIMEOUT => true,
            (_, ProcessState::Voting(view, _))
                if view.members.iter().any(|member| is_removed(member, config)) =>
            {
                false
            }
            // With fewer than three voters, either restart costs the quorum, so there is nothing to wait for.
            (_, ProcessState::Voting(view, _)) if view.voters().count() < 3 => true,
            (_, ProcessState::Voting(view, _)) => {
                planted!(RestartsAllMembersAtOnce, return true);
                let works = |id| {
                    id == view.member_id
                        || facts
                            .quorum
                            .iter()
                            .any(|(_, peer_view)| peer_view.member_id == id)
                };
                if !view.voters().all(|voter| works(voter.id)) {
                    self.incomplete_since = Some(incomplete_since);
                    // Wait for the other voter, which may be restarting. But a member of the arbiter has almost no data,
                    // so a longer absence is not a restart. The arbiter's member then goes ahead: writes only wait while
                    // the arbiter has no quorum.
                    return config.launch.kind == Kind::Arbiter
                        && now - incomplete_since > ELECTION_TIME;
                }
                self.complete_since = Some(complete_since);
                let earlier = view.voters().filter(|voter| voter.id < view.member_id);
                let delay: Duration = earlier.map(|_| TURN_TIME).sum();
                now - complete_since >= delay
            }
            _ => self
                .waiting_since
                .is_some_and(|since| now - since > ELECTION_TIME),
        }
    }

    fn start(&mut self, config: &MemberConfig, facts: &Facts, now: Instant) -> Next<Step> {
        let launch = &config.launch;
        let files = &facts.files;
        self.needs_snapshot = false;
        if files.has_next {
            return Next::Do(Step::FinishReplacement);
        }
        let has_data = files.has_data && files.generation == launch.generation;
        let is_usable = has_data && self.damaged_exits < DAMAGED_EXITS;
        if let Some((via, view)) = facts.quorum.first() {
            let entry = view.find(launch);
            let was_member =
                |(id, at): (u64, Instant)| id == view.cluster_id && now - at < REJOIN_DELAY;
            return match entry {
                Some(_) if is_usable => Next::Do(Step::Resume),
                None if self.last_seen.is_some_and(was_member) => {
                    Next::wait("it was removed from its cluster, and will join again")
                }
                _ => Next::Do(Step::Join {
                    via: via.clone(),
                    old_entry: entry.map(|entry| entry.id),
                    others: others_in(view, launch),
                    keep: launch.kind == Kind::Site && may_be_last_copy(files, launch),
                }),
            };
        }
        let may_found = match files.permit {
            Some(Origin::OwnData) => return Next::Do(Step::FoundFromOwnData),
            Some(Origin::SetAside) => return Next::Do(Step::FoundFromSetAside),
            Some(Origin::Restored) => return Next::Do(Step::FoundFromRestored),
            Some(Origin::Empty) if !has_data => return Next::Do(Step::StartEmpty),
            Some(Origin::Snapshot) => true,
            Some(Origin::Empty) | None => known_others(config, files).is_empty(),
        };
        self.needs_snapshot = launch.kind == Kind::Site && !is_usable && may_found;
        match launch.kind {
            // Try the data again, because the files may only have seemed damaged.
            _ if has_data => Next::Do(Step::Resume),
            Kind::Site if may_found => {
                Next::wait("it has no data, and waits for a snapshot of the home")
            }
            Kind::Site | Kind::Arbiter => self.without_quorum(
                "it has no data, and the other members have no quorum",
                launch.kind,
                now,
            ),
        }
    }

    /// Decides for a running member that is not a voter in a quorum.
    fn catch_up(&mut self, config: &MemberConfig, facts: &Facts, now: Instant) -> Next<Step> {
        let Some((_, view)) = facts.quorum.first() else {
            let problem = "its cluster has no leader, or rejects this node's login";
            if facts.all_machines_run {
                let advice = "All its machines respond, so check the logs of their members, their disks and the network between them";
                return Next::Wait(self.describe(problem, advice, now));
            }
            return self.without_quorum(problem, config.launch.kind, now);
        };
        match view.find(&config.launch) {
            None => Next::Do(Step::Stop(RESTART_TIMEOUT)),
            Some(entry) if entry.is_learner => {
                self.last_promotion = Some(now);
                Next::Do(Step::Promote {
                    id: entry.id,
                    via: facts.quorum.iter().map(|(via, _)| via.clone()).collect(),
                })
            }
            Some(_) if matches!(facts.process, ProcessState::Silent) => Next::wait(
                "it is starting, or does not respond. If that lasts, check its disk and restart this node",
            ),
            Some(_) => Next::wait("it is catching up"),
        }
    }

    fn without_quorum(&self, problem: &str, kind: Kind, now: Instant) -> Next<Step> {
        let place = match kind {
            Kind::Site => "here",
            Kind::Arbiter => "at the home, or at another site if that is lost too",
        };
        let advice = format!(
            "If most members are lost for good, run `{}` {place}",
            Advice::Recover
        );
        Next::Wait(self.describe(problem, &advice, now))
    }

    /// Returns the next routine step of a voter: saving the other members' addresses, correcting its own peer URL, or
    /// removing an unwanted member.
    fn maintain(
        &mut self,
        config: &MemberConfig,
        files: &Contents,
        view: &View,
        now: Instant,
    ) -> Option<Step> {
        let launch = &config.launch;
        let others = others_in(view, launch);
        if others != files.others {
            return Some(Step::SaveOthers(others));
        }
        let url = launch.peer_url();
        if !view
            .members
            .iter()
            .any(|member| member.peer_urls.contains(&url))
        {
            return Some(Step::SetPeerUrl(view.member_id));
        }
        let learner = view.members.iter().find(|member| member.is_learner);
        self.learner = learner.map(|learner| match self.learner {
            Some((id, since)) if id == learner.id => (id, since),
            _ => (learner.id, now),
        });
        let is_unwanted = |member: &&MemberInfo| {
            let is_abandoned =
                |(id, since): (u64, Instant)| id == member.id && now - since > LEARNER_TIMEOUT;
            is_removed(member, config) || self.learner.is_some_and(is_abandoned)
        };
        let unwanted: Vec<_> = view.members.iter().filter(is_unwanted).cloned().collect();
        if unwanted.is_empty() {
            return None;
        }
        Some(Step::RemoveAny(unwanted))
    }

    /// Removes a member that is no longer configured from its cluster, and stops it. Its files stay.
    fn leave(&mut self, facts: &Facts, now: Instant) -> Next<Step> {
        // Count a request for promotion like a vote, because a member may have become a voter just as its machine was removed.
        let last_vote = self.last_seen.map(|(_, at)| at).max(self.last_promotion);
        let has_time = last_vote.is_some_and(|at| now - at < REMOVAL_TIMEOUT);
        match &facts.process {
            ProcessState::Stopped | ProcessState::Ended(_) => {
                *self = Self::default();
                Next::Idle
            }
            ProcessState::Voting(view, _) if has_time && view.members.len() > 1 => {
                let own = view
                    .members
                    .iter()
                    .filter(|member| member.id == view.member_id);
                Next::Do(Step::RemoveAny(own.cloned().collect()))
            }
            ProcessState::Silent | ProcessState::Waiting if has_time && !facts.is_removed => {
                Next::wait("it needs a quorum to leave its cluster")
            }
            ProcessState::Voting(..)
            | ProcessState::Silent
            | ProcessState::Waiting
            | ProcessState::Outdated => Next::Do(Step::Stop(STOP_TIMEOUT)),
        }
    }

    /// Decides the next step of a repair that replaces the member's data. Returns `None` while the member has no quorum for that.
    ///
    /// The member first removes all other members, so that they cannot continue the old cluster. If two members try this at
    /// once, etcd orders the removals, and the member that is removed first can do nothing more.
    fn replace(
        &self,
        replacement: &Replacement,
        config: &MemberConfig,
        facts: &Facts,
        now: Instant,
    ) -> Option<Next<Step>> {
        let replace = Step::Replace(Box::new(replacement.clone()));
        let step = match (&facts.process, replacement.last) {
            _ if replacement.launch != config.launch => {
                Step::RejectReplacement("the member's settings have changed")
            }
            (ProcessState::Voting(..), None) => Step::RejectReplacement("the member has started"),
            (_, None) if !self.needs_snapshot || !facts.quorum.is_empty() => {
                Step::RejectReplacement("the site's other members have a quorum")
            }
            (_, None) => replace,
            (ProcessState::Voting(view, _), Some(_)) if view.members.len() == 1 => replace,
            _ if now - replacement.requested > REMOVAL_TIMEOUT => {
                Step::RejectReplacement("this node's member cannot remove the site's other members")
            }
            (ProcessState::Voting(view, _), Some(_)) => {
                planted!(LeavesTheOldCluster, return Some(Next::Do(replace)));
                let others = view
                    .members
                    .iter()
                    .filter(|member| member.id != view.member_id);
                Step::RemoveAny(others.cloned().collect())
            }
            (_, Some(_)) => return None,
        };
        Some(Next::Do(step))
    }
}

fn is_removed(member: &MemberInfo, config: &MemberConfig) -> bool {
    // Also compare the peer URLs, because a member that has never started has no name.
    let name = split_name(&member.name).0;
    config
        .removed
        .iter()
        .any(|old| old == name || member.peer_urls.contains(old))
}

/// Whether removing one more voter needs that voter's own vote: the `others` working voters are a quorum after the removal,
/// but not before.
pub(crate) fn needs_vote_to_remove(view: &View, others: usize) -> bool {
    others * 2 == view.voters().count()
}

/// Returns the other members' client addresses: the configured addresses, and the addresses that were last seen in the cluster.
pub(crate) fn known_others(config: &MemberConfig, files: &Contents) -> Vec<HostPort> {
    let mut all = files.others.clone();
    all.retain(|known| !config.others.contains(known));
    all.extend_from_slice(&config.others);
    all.retain(|address| *address != config.launch.client);
    all
}

/// Whether no other member may have this member's data. That is the case if the member had no peers, or if a recovery has
/// left it out.
fn may_be_last_copy(files: &Contents, launch: &Launch) -> bool {
    planted!(DiscardsDataThatWasLeftOut, return false);
    files.others.is_empty() || files.generation != launch.generation
}

fn others_in(view: &View, launch: &Launch) -> Vec<HostPort> {
    let all = view.members.iter().filter_map(client_address);
    all.filter(|address| *address != launch.client).collect()
}

/// Decides whether the member restarts now for a new version of etcd. Members restart in the order of their ids, each while
/// all other members are healthy.
fn restart_for(Upgrade { from, to, members }: &Upgrade, view: &View) -> Next<Step> {
    let versions = members.values().map(|status| &status.version);
    let mut older = versions
        .filter(|version| minor(version) < minor(to))
        .chain([from]);
    if let Err(reason) = older.try_for_each(|version| check_upgrade(version, to)) {
        return Next::Wait(reason);
    }
    let is_ready = |member: &MemberInfo| {
        members.get(&member.id).is_some_and(|status| {
            status.has_leader && (member.id >= view.member_id || status.version == *to)
        })
    };
    match view.members.iter().find(|member| !is_ready(member)) {
        Some(MemberInfo { name, .. }) => Next::Wait(format!(
            "the upgrade to etcd {to} waits for member {name}, which must work, and may have to get that version first"
        )),
        None => Next::Do(Step::Stop(RESTART_TIMEOUT)),
    }
}
