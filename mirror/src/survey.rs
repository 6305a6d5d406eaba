//! A cluster that has lost its quorum: what each survivor has, and what can be made of it.
//!
//! Owns the questions, which a member answers without a leader but for one, and the judgement, which is
//! pure.
//! Invariant: nothing is written anywhere, and of members without a leader only the committed part
//! of their logs is spoken of: what lies behind it may be acknowledged, and no member tells.

mod commands;
mod verdict;

use std::time::Duration;

use futures_util::future::join_all;
use meridian_home::{
    CallError,
    cluster::{Cluster, MemberInfo, MemberStatus},
};
use meridian_keyspace::Revision;
use serde::Serialize;
use tokio::time::timeout;

pub use commands::{Rebuild, Procedure};
pub use verdict::{Behind, QuorumLoss, SurveyError, Verdict};

/// How long a member may take for each question. It answers from memory; to a linearizable read, with a
/// leader, in a heartbeat and a round trip.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Keys that are named of those that a standby does not have as the newest survivor has them.
const KEYS_SHOWN: i64 = 20;

/// A member that answered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct MemberState {
    /// Which cluster it is of.
    #[serde(with = "crate::hex_id")]
    pub cluster_id: u64,
    /// Its id there.
    #[serde(with = "crate::hex_id")]
    pub member_id: u64,
    /// The etcd version it runs.
    pub version: String,
    /// The term it is in. Members that campaign in vain raise it, so it says nothing of their data.
    pub raft_term: u64,
    /// The last entry of the raft log that it knows to be committed.
    pub committed: u64,
    /// The last that its keyspace holds.
    pub applied: u64,
    /// The revision of that.
    pub revision: i64,
    /// Whether it has answered a linearizable read, which takes a quorum.
    pub serves: bool,
    /// The leader that it remembers; none if it knows of none.
    #[serde(serialize_with = "crate::hex_id::optional")]
    pub leader: Option<u64>,
    /// Whether it is a learner, which has no vote.
    pub is_learner: bool,
    /// Bytes of its database file.
    pub db_bytes: i64,
    /// What is wrong with it, in its words.
    pub errors: Vec<String>,
}

/// One endpoint that was asked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Probe {
    /// Its URL.
    pub endpoint: String,
    /// What it told, or why it did not.
    pub answer: Result<MemberState, String>,
}

/// All that was asked, and the cluster's members as the first that answered knows them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Survey {
    /// In the order of the endpoints.
    pub probes: Vec<Probe>,
    /// The members, dead ones too; empty if nobody told.
    pub members: Vec<MemberInfo>,
}

/// What a standby lacks of what a survivor has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Changed {
    /// The first keys written after the standby's revision that are still there, as text where they
    /// are text; deleted ones are not seen.
    pub keys: Vec<String>,
    /// Whether there are more.
    pub more: bool,
}

/// Asks every survivor at its endpoint, each over a connection of its own, all at once.
pub async fn run(survivors: &[(String, Cluster)]) -> Survey {
    let calls = survivors.iter().map(|(endpoint, cluster)| async move {
        let home = cluster.home();
        let (status, members, read) = tokio::join!(
            with_timeout(cluster.status()),
            with_timeout(cluster.members_serializable()),
            with_timeout(home.read_index(meridian_home::ReadIndex::Anonymous))
        );
        let status = status.map(|status| seen(status, read.is_ok()));
        let probe = Probe {
            endpoint: endpoint.clone(),
            answer: status,
        };
        (probe, members.ok())
    });
    let (probes, members): (Vec<_>, Vec<_>) = join_all(calls).await.into_iter().unzip();
    Survey {
        probes,
        members: members.into_iter().flatten().next().unwrap_or_default(),
    }
}

/// What `survivor` has that was written after `revision`.
///
/// # Errors
/// Why it does not tell, in words.
pub async fn changed_since(survivor: &Cluster, revision: Revision) -> Result<Changed, String> {
    let page = with_timeout(survivor.changed_since(revision, KEYS_SHOWN)).await?;
    let names = page.records.iter();
    let names = names.map(|record| record.key().escape_ascii().to_string());
    Ok(Changed {
        keys: names.collect(),
        more: page.more,
    })
}

async fn with_timeout<T>(calls: impl Future<Output = Result<T, CallError>>) -> Result<T, String> {
    match timeout(CALL_TIMEOUT, calls).await {
        Ok(Ok(told)) => Ok(told),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err(format!("no answer within {} s", CALL_TIMEOUT.as_secs())),
    }
}

fn seen(status: MemberStatus, serves: bool) -> MemberState {
    let MemberStatus {
        header: facts,
        version,
        db_size,
        db_in_use: _,
        db_quota: _,
        leader,
        is_learner,
        raft_index,
        raft_applied,
        errors,
    } = status;
    MemberState {
        cluster_id: facts.cluster_id,
        member_id: facts.member_id,
        version,
        raft_term: facts.raft_term,
        committed: raft_index,
        applied: raft_applied,
        revision: facts.revision.get(),
        serves,
        leader,
        is_learner,
        db_bytes: db_size,
        errors,
    }
}

#[cfg(test)]
mod tests;
