//! Which survivor has the newest data, and how the others and a standby stand to it.
//!
//! Committed entries of one raft log are the same on every member, so whoever knows more of them as
//! committed has all that the others have. Pure.

use meridian_keyspace::Revision;
use serde::Serialize;

use super::{Asked, Seen, Survey};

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
    Lost(Lost),
}

/// A cluster without a quorum.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Lost {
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
    Silent,
    /// The endpoints are of several clusters.
    #[error(
        "{one} is of cluster {one_id:x}, {other} of cluster {other_id:x}; name endpoints of one cluster"
    )]
    Mixed {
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
        let answered: Vec<(usize, &Asked, &Seen)> = self
            .asked
            .iter()
            .enumerate()
            .filter_map(|(place, asked)| Some((place, asked, asked.answer.as_ref().ok()?)))
            .collect();
        let (_, first, of_first) = answered.first().ok_or(SurveyError::Silent)?;
        if let Some((_, other, seen)) = answered
            .iter()
            .find(|(_, _, seen)| seen.cluster_id != of_first.cluster_id)
        {
            return Err(SurveyError::Mixed {
                one: first.endpoint.clone(),
                one_id: of_first.cluster_id,
                other: other.endpoint.clone(),
                other_id: seen.cluster_id,
            });
        }
        if let Some((_, _, serving)) = answered.iter().find(|(_, _, seen)| seen.serves) {
            let leader = serving.leader;
            return Ok(Verdict::Serving { leader });
        }
        let &(newest, _, of_newest) = answered
            .iter()
            .max_by_key(|(place, _, seen)| {
                // Of equals the first that was named, and none that would have to be promoted.
                let reach = (seen.committed, seen.applied, !seen.is_learner);
                (reach, std::cmp::Reverse(*place))
            })
            .ok_or(SurveyError::Silent)?;
        let voters = self.members.iter().filter(|member| !member.is_learner);
        let voters = voters.count();
        Ok(Verdict::Lost(Lost {
            voters,
            quorum: if voters == 0 { 0 } else { voters / 2 + 1 },
            answered: count_voters(&answered),
            newest,
            behind: behind(&answered, newest, of_newest),
            standby_lacks: standby.map(|at| of_newest.revision - at.get()),
        }))
    }
}

fn count_voters(answered: &[(usize, &Asked, &Seen)]) -> usize {
    let mut ids: Vec<u64> = answered
        .iter()
        .filter(|(_, _, seen)| !seen.is_learner)
        .map(|(_, _, seen)| seen.member_id)
        .collect();
    ids.sort_unstable();
    // One member may have been named by two of its URLs.
    ids.dedup();
    ids.len()
}

fn behind(answered: &[(usize, &Asked, &Seen)], newest: usize, of_newest: &Seen) -> Vec<Behind> {
    let others = answered
        .iter()
        .filter(|(place, _, seen)| *place != newest && seen.member_id != of_newest.member_id);
    others
        .map(|(place, _, seen)| Behind {
            place: *place,
            entries: of_newest.committed.saturating_sub(seen.committed),
            revisions: of_newest.revision - seen.revision,
        })
        .collect()
}
