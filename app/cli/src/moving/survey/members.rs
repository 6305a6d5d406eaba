//! Queries the members of a cluster that may have lost its quorum, and finds the most up-to-date one.
//!
//! Committed raft entries are the same on every member, so the member with the highest commit index
//! has every entry that the others report as committed. The failed leader may have acknowledged later
//! entries, but the survey cannot see them.

use std::{cmp::Reverse, collections::BTreeSet, time::Duration};

use anyhow::{Context, Result, ensure};
use meridian_home::{
    CallError, ReadIndex,
    cluster::{Cluster, MemberInfo},
};
use serde::Serialize;

const CALL_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Serialize)]
pub(super) struct Probe {
    pub(super) endpoint: String,
    #[serde(rename = "answer")]
    pub(super) response: Result<MemberState, String>,
    /// The member list at this endpoint, including members that are down.
    #[serde(skip)]
    pub(super) members: Vec<MemberInfo>,
}

/// The status that a member reported. Ids are hexadecimal.
#[derive(Default, Serialize)]
pub(super) struct MemberState {
    pub(super) cluster_id: String,
    pub(super) member_id: String,
    pub(super) version: String,
    /// Failed elections raise the term, so a higher term does not mean newer data.
    pub(super) raft_term: u64,
    pub(super) committed: u64,
    pub(super) applied: u64,
    pub(super) revision: i64,
    /// Whether it completed a linearizable read, which needs a quorum.
    pub(super) serves: bool,
    pub(super) leader: Option<String>,
    pub(super) is_learner: bool,
    pub(super) db_bytes: i64,
    pub(super) errors: Vec<String>,
}

#[derive(Debug, Serialize)]
#[serde(tag = "verdict", rename_all = "snake_case")]
pub(super) enum Verdict {
    Serving { leader: Option<String> },
    Lost(QuorumLoss),
}

#[derive(Debug, Serialize)]
pub(super) struct QuorumLoss {
    /// Zero if the member list is unknown.
    pub(super) voters: usize,
    pub(super) quorum: usize,
    #[serde(rename = "answered")]
    pub(super) responding_voters: usize,
    /// Index of the most up-to-date member's probe.
    pub(super) newest: usize,
    pub(super) behind: Vec<Lag>,
    /// How many revisions the standby lags behind the most up-to-date member. Negative if it is ahead.
    pub(super) standby_lacks: Option<i64>,
}

#[derive(Debug, Serialize)]
pub(super) struct Lag {
    pub(super) index: usize,
    pub(super) entries: u64,
    pub(super) revisions: i64,
}

pub(super) async fn probe(endpoint: String, member: &Cluster) -> Probe {
    let (status, members, read) = tokio::join!(
        with_timeout(member.status()),
        with_timeout(member.members_serializable()),
        with_timeout(member.home().read_index(ReadIndex::Anonymous))
    );
    let response = status.map(|status| MemberState {
        cluster_id: format!("{:x}", status.header.cluster_id),
        member_id: format!("{:x}", status.header.member_id),
        version: status.version,
        raft_term: status.header.raft_term,
        committed: status.raft_index,
        applied: status.raft_applied,
        revision: status.header.revision.get(),
        serves: read.is_ok(),
        leader: status.leader.map(|id| format!("{id:x}")),
        is_learner: status.is_learner,
        db_bytes: status.db_size,
        errors: status.errors,
    });
    Probe {
        endpoint,
        response,
        members: members.unwrap_or_default(),
    }
}

pub(super) async fn with_timeout<T>(
    call: impl Future<Output = Result<T, CallError>>,
) -> Result<T, String> {
    match tokio::time::timeout(CALL_TIMEOUT, call).await {
        Ok(result) => result.map_err(|error| error.to_string()),
        Err(_) => Err(format!("no response within {CALL_TIMEOUT:?}")),
    }
}

pub(super) fn member_list(probes: &[Probe]) -> &[MemberInfo] {
    let mut lists = probes.iter().map(|probe| &probe.members[..]);
    lists.find(|list| !list.is_empty()).unwrap_or_default()
}

/// Returns the verdict and the most up-to-date member.
pub(super) fn evaluate(probes: &[Probe], standby: Option<i64>) -> Result<(Verdict, &MemberState)> {
    let responding = || {
        (0..probes.len()).filter_map(|index| Some((index, probes[index].response.as_ref().ok()?)))
    };
    // Ties go to the first voter.
    let (newest, best) = responding()
        .min_by_key(|(_, state)| Reverse((state.committed, state.applied, !state.is_learner)))
        .context("no endpoint responded. Check that etcd is running and that --endpoints has client URLs")?;
    for (index, state) in responding() {
        let (one, other) = (&probes[newest].endpoint, &probes[index].endpoint);
        ensure!(
            state.cluster_id == best.cluster_id,
            "{one} and {other} belong to different clusters. List the endpoints of one cluster"
        );
    }
    if let Some((_, serving)) = responding().find(|(_, state)| state.serves) {
        let leader = serving.leader.clone();
        return Ok((Verdict::Serving { leader }, best));
    }
    let voters = member_list(probes).iter().filter(|m| !m.is_learner).count();
    let up = responding().filter(|(_, state)| !state.is_learner);
    let others = responding().filter(|(_, state)| state.member_id != best.member_id);
    let behind = others.map(|(index, state)| Lag {
        index,
        entries: best.committed - state.committed,
        revisions: best.revision - state.revision,
    });
    let loss = QuorumLoss {
        voters,
        quorum: if voters == 0 { 0 } else { voters / 2 + 1 },
        // Two URLs may lead to one member.
        responding_voters: BTreeSet::from_iter(up.map(|(_, state)| &state.member_id)).len(),
        newest,
        behind: behind.collect(),
        standby_lacks: standby.map(|revision| best.revision - revision),
    };
    Ok((Verdict::Lost(loss), best))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64, committed: u32) -> MemberState {
        MemberState {
            member_id: id.to_string(),
            raft_term: 9 - id,
            committed: committed.into(),
            revision: committed.into(),
            leader: Some("1".to_owned()),
            ..MemberState::default()
        }
    }

    fn verdict<const N: usize>(states: [MemberState; N]) -> Result<Verdict> {
        let probes = states.map(|state| Probe {
            endpoint: String::new(),
            response: Ok(state),
            members: Vec::new(),
        });
        Ok(evaluate(&probes, Some(110))?.0)
    }

    #[test]
    fn first_voter_with_the_highest_commit_index_is_the_newest() {
        let learner = MemberState {
            is_learner: true,
            ..member(2, 104)
        };
        let Ok(Verdict::Lost(loss)) =
            verdict([member(1, 100), learner, member(3, 104), member(3, 104)])
        else {
            panic!("a remembered leader does not prove a quorum");
        };
        assert_eq!(
            (loss.newest, loss.responding_voters, loss.standby_lacks),
            (2, 2, Some(-6))
        );
        assert_eq!(
            Vec::from_iter(loss.behind.iter().map(|lag| lag.entries)),
            [4, 0]
        );
    }

    #[test]
    fn no_response_and_mixed_clusters_are_errors() {
        let foreign = MemberState {
            cluster_id: "8".to_owned(),
            ..member(2, 1)
        };
        assert!(verdict([member(1, 1), foreign]).is_err());
        assert!(verdict([]).is_err());
    }
}
