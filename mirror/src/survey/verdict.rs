//! Which survivor has the newest data, and how the others and a standby stand to it.
//!
//! Committed entries of one raft log are the same on every member, so whoever knows more of them as
//! committed has all that the others have. Pure.

use meridian_keyspace::Revision;
use serde::Serialize;

use super::{Probe, MemberState, Survey};

/// What a survey comes to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "verdict", rename_all = "snake_case")]
pub enum Verdict {
    /// A survivor answers linearizable reads: the cluster has a quorum.
    Serving {
        /// The leader's id, if that survivor tells.
        #[serde(serialize_with = "crate::hex_id::optional")]
        leader: Option<u64>,
    },
    /// No survivor does.
    Lost(QuorumLoss),
}

/// A cluster without a quorum.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct QuorumLoss {
    /// Members that have a vote, dead ones too; zero if nobody told.
    pub voters: usize,
    /// Votes that a leader needs; zero if nobody told.
    pub quorum: usize,
    /// Of the voters, those that answered.
    pub answered: usize,
    /// The place of the newest survivor among those asked.
    pub newest: usize,
    /// The others that answered, and by how much they are behind.
    pub behind: Vec<Behind>,
    /// How the standby stands to the newest survivor, where its revision is known: revisions that
    /// it lacks (above zero), or that only it has (below).
    pub standby_lacks: Option<i64>,
}

/// A survivor beside the newest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Behind {
    /// Its place among those asked.
    pub place: usize,
    /// Entries that it does not know as committed.
    pub entries: u64,
    /// Revisions that it lacks.
    pub revisions: i64,
}

/// Why nothing can be said.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SurveyError {
    /// Nobody answered.
    #[error(
        "no endpoint answered; see that the survivors' etcd processes run, and name their client URLs"
    )]
    NoResponse,
    /// The endpoints are of several clusters.
    #[error(
        "{one} is of cluster {one_id:x}, {other} of cluster {other_id:x}; name endpoints of one cluster"
    )]
    MixedClusters {
        /// An endpoint.
        one: String,
        /// Its cluster.
        one_id: u64,
        /// Another.
        other: String,
        /// Its cluster.
        other_id: u64,
    },
}

impl Survey {
    /// Judges it, beside a standby at `standby`.
    ///
    /// # Errors
    /// [`SurveyError`]
    pub fn verdict(&self, standby: Option<Revision>) -> Result<Verdict, SurveyError> {
        let answered: Vec<(usize, &Probe, &MemberState)> = self
            .probes
            .iter()
            .enumerate()
            .filter_map(|(place, probe)| Some((place, probe, probe.answer.as_ref().ok()?)))
            .collect();
        let (_, first, first_state) = answered.first().ok_or(SurveyError::NoResponse)?;
        if let Some((_, other, state)) = answered
            .iter()
            .find(|(_, _, state)| state.cluster_id != first_state.cluster_id)
        {
            return Err(SurveyError::MixedClusters {
                one: first.endpoint.clone(),
                one_id: first_state.cluster_id,
                other: other.endpoint.clone(),
                other_id: state.cluster_id,
            });
        }
        if let Some((_, _, serving)) = answered.iter().find(|(_, _, state)| state.serves) {
            let leader = serving.leader;
            return Ok(Verdict::Serving { leader });
        }
        let &(newest, _, newest_state) = answered
            .iter()
            .max_by_key(|(place, _, state)| {
                // Of equals the first that was named, and none that would have to be promoted.
                let reach = (state.committed, state.applied, !state.is_learner);
                (reach, std::cmp::Reverse(*place))
            })
            .ok_or(SurveyError::NoResponse)?;
        let voters = self.members.iter().filter(|member| !member.is_learner);
        let voters = voters.count();
        Ok(Verdict::Lost(QuorumLoss {
            voters,
            quorum: if voters == 0 { 0 } else { voters / 2 + 1 },
            answered: count_voters(&answered),
            newest,
            behind: behind(&answered, newest, newest_state),
            standby_lacks: standby.map(|at| newest_state.revision - at.get()),
        }))
    }
}

fn count_voters(answered: &[(usize, &Probe, &MemberState)]) -> usize {
    let mut ids: Vec<u64> = answered
        .iter()
        .filter(|(_, _, state)| !state.is_learner)
        .map(|(_, _, state)| state.member_id)
        .collect();
    ids.sort_unstable();
    // One member may have been named by two of its URLs.
    ids.dedup();
    ids.len()
}

fn behind(answered: &[(usize, &Probe, &MemberState)], newest: usize, newest_state: &MemberState) -> Vec<Behind> {
    let others = answered
        .iter()
        .filter(|(place, _, state)| *place != newest && state.member_id != newest_state.member_id);
    others
        .map(|(place, _, state)| Behind {
            place: *place,
            entries: newest_state.committed.saturating_sub(state.committed),
            revisions: newest_state.revision - state.revision,
        })
        .collect()
}
