//! Decides whether the installation can do without a machine.

use meridian_home::cluster::MemberInfo;
use meridian_site::Outlook;

use crate::{
    etcd::{Kind, split_name},
    keys::PublicKey,
    local::Commit,
    protocol::Refusal,
    record::{Machine, Record, Role},
};

/// Why a machine cannot be removed or replaced. Machines are named as `REGION/NAME`.
#[derive(Debug, thiserror::Error)]
pub(super) enum Obstacle {
    #[error(
        "{0} has the home's only copy of the data. Wait until the etcd of another machine there has caught up"
    )]
    OnlyCopy(String),
    #[error(
        "without {id} the home would have no majority, because {silent} does not respond. Start it, or run `meridian remove {silent}` first"
    )]
    NoMajority { id: String, silent: String },
    #[error(
        "without {id} all writes would stop, because the arbiter would have no quorum and the site {region} does not work. \
         Start {down}, or run `meridian remove {down}` first. If {id} was stolen, run `meridian remove {id} --stolen`"
    )]
    NoLease {
        id: String,
        region: String,
        down: String,
    },
    #[error(
        "without {id} the arbiter would have no majority, and could admit no other member, because that of {silent} does not work. \
         Start that machine, or run `meridian remove {silent}` first"
    )]
    NoArbiterMajority { id: String, silent: String },
    #[error(
        "without {id} the arbiter would have no majority. Wait until {silent} has joined it, or run `meridian remove {silent}` first"
    )]
    SeatIsEmpty { id: String, silent: String },
    #[error(
        "{id} has the arbiter's only working member. Wait until {next} has joined it, or run `meridian remove {next}` first"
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

/// The removal of one machine. Each check names the machines to ask, and then decides from their answers.
pub(super) struct Leaving<'a> {
    pub(super) machine: &'a Machine,
    pub(super) record: &'a Record,
    /// Empty if the hub knows of none.
    pub(super) home: String,
}

impl<'a> Leaving<'a> {
    fn id(&self) -> String {
        self.machine.id().to_string()
    }

    fn others(&self, all: impl IntoIterator<Item = &'a Machine>) -> Vec<&'a Machine> {
        all.into_iter()
            .filter(|one| one.key != self.machine.key)
            .collect()
    }

    /// Whether the home's cluster continues without it, and so needs a majority of the others.
    pub(super) fn shrinks_home(&self) -> bool {
        self.machine.state.has_started
            && self.machine.is_member(Kind::Site, &self.home)
            && !self.others(self.record.site(&self.home)).is_empty()
    }

    /// Returns the home's other machines that vote among `members`. One that has started may not have the data yet.
    pub(super) fn other_voters(&self, members: &[MemberInfo]) -> Vec<&'a Machine> {
        let votes = |one: &&Machine| {
            let mut voters = members.iter().filter(|member| !member.is_learner);
            voters.any(|voter| split_name(&voter.name).0 == one.member_name())
        };
        self.others(self.record.site(&self.home).filter(votes))
    }

    /// `answers` says which of the other voters respond.
    pub(super) fn check_majority(&self, answers: &[(&Machine, bool)]) -> Result<(), Obstacle> {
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

    /// Whether the arbiter continues without it.
    pub(super) fn shrinks_arbiter(&self) -> bool {
        self.record.has_arbiter
            && self.machine.state.in_arbiter
            && !self.others(self.record.arbiter()).is_empty()
    }

    /// Whether the arbiter's quorum depends on it. The members of the `silent` holders do not vote.
    pub(super) fn ends_arbiter_quorum(&self, silent: &[PublicKey]) -> bool {
        !silent.contains(&self.machine.key)
            && silent.len() * 2 >= self.others(self.record.arbiter()).len()
    }

    pub(super) fn standby_hubs(&self) -> Vec<&'a Machine> {
        self.others(
            self.record
                .hubs()
                .into_iter()
                .filter(|hub| hub.region != self.home),
        )
    }

    /// Without the arbiter's quorum, the home gets its lease only from all other sites. `answers` are those of their hubs.
    pub(super) fn check_standbys(
        &self,
        answers: &[(&Machine, Option<Outlook>)],
    ) -> Result<(), Obstacle> {
        let works = |region: &str| {
            let mut site = answers.iter().filter(|(hub, _)| hub.region == region);
            site.any(|(_, outlook)| outlook.as_ref().is_some_and(|it| it.has_quorum))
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

    /// Returns the silent holder of a seat whose vote the arbiter's other voter would lack. `None` if there is no other voter.
    pub(super) fn missing_voter(&self, silent: &[PublicKey]) -> Option<&'a Machine> {
        let others = self.others(self.record.arbiter());
        if silent.len() == others.len() {
            return None;
        }
        others.into_iter().find(|one| silent.contains(&one.key))
    }

    /// Returns why the machine must stay while `missing` does not vote. One that `responds` is probably taking its seat.
    pub(super) fn needs_vote_of(&self, missing: &Machine, responds: bool) -> Obstacle {
        let (id, silent) = (self.id(), missing.id().to_string());
        if responds {
            Obstacle::SeatIsEmpty { id, silent }
        } else {
            Obstacle::NoArbiterMajority { id, silent }
        }
    }

    /// Delays the arbiter's only voter until the next holder of a seat has joined it.
    pub(super) fn check_other_voter(&self, silent: &[PublicKey]) -> Result<(), Obstacle> {
        let others = self.others(self.record.arbiter());
        match others.first().filter(|_| silent.len() == others.len()) {
            None => Ok(()),
            Some(next) => Err(Obstacle::OnlyVoter {
                id: self.id(),
                next: next.id().to_string(),
            }),
        }
    }
}

/// What a hub has found out about a machine whose name a new one claims. Stronger signs come later.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Life {
    Gone,
    /// It has just reported, or a quorum may depend on the vote of its member.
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
        old.role == Role::Site && record.site(&old.region).all(|one| one.key == old.key);
    match life {
        Life::Responds => Err(Obstacle::Responds(id)),
        Life::Possible => Err(Obstacle::MayRun(id)),
        Life::Gone if !is_whole_site => Ok(Commit::Normal),
        // An automatic failover may be about to happen.
        Life::Gone if home.is_none_or(|home| home == old.region) => Err(Obstacle::WasHome(id)),
        // The home may be waiting for this very standby.
        Life::Gone => Ok(Commit::WithoutStandby),
    }
}
