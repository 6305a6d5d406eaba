//! What hashes say about two clusters.
//!
//! Invariant: equal hashes are equal whatever the versions; different ones prove a difference only
//! between members that run the same version, since etcd has changed what its hash covers (a
//! deletion at the compacted revision itself counts since 3.4.34, 3.5.16 and 3.6). Pure.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{MemberHash, Side};

/// What the hashes say.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HashVerdict {
    /// All are the same, of both clusters.
    Equal,
    /// Members of one version have different hashes.
    Different,
    /// They differ, but only between versions: that proves nothing either way.
    Incomparable,
    /// No member of one of the clusters answered.
    OneSided,
}

impl HashVerdict {
    pub(super) fn of(members: &[MemberHash]) -> Self {
        let has = |place| members.iter().any(|member| member.place == place);
        if !has(Side::Home) || !has(Side::Standby) {
            return Self::OneSided;
        }
        let hashes: BTreeSet<u32> = members.iter().map(|member| member.hash).collect();
        if hashes.len() == 1 {
            return Self::Equal;
        }
        if by_version(members).values().any(|hashes| hashes.len() > 1) {
            Self::Different
        } else {
            Self::Incomparable
        }
    }

    pub(super) fn told(self, members: &[MemberHash]) -> String {
        match self {
            Self::Equal => {
                let hash = members.first().map_or(0, |member| member.hash);
                format!("equal, {hash} on every member asked")
            }
            Self::Different => "DIFFERENT on members of the same version".to_owned(),
            Self::Incomparable => {
                let versions: Vec<String> = by_version(members).into_keys().collect();
                format!(
                    "not comparable: the members run etcd {}, which hash differently; the \
                     comparison of keys stands by itself. For this proof run the same version on \
                     both clusters",
                    versions.join(" and ")
                )
            }
            Self::OneSided => "no answer from one of the clusters".to_owned(),
        }
    }
}

fn by_version(members: &[MemberHash]) -> BTreeMap<String, BTreeSet<u32>> {
    let mut versions: BTreeMap<String, BTreeSet<u32>> = BTreeMap::new();
    for member in members {
        let hashes = versions.entry(member.version.clone()).or_default();
        hashes.insert(member.hash);
    }
    versions
}

#[cfg(test)]
mod tests;
