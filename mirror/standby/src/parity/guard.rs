//! The guard: a reserved key that makes each mirrored transaction apply exactly once, and in order.
//!
//! Every replayed revision puts the guard, and the next transaction compares the guard's `mod_revision` and version. The
//! `mod_revision` is therefore the standby's revision, and the version counts the replayed revisions. A write by anyone else
//! advances the standby's revision but not the version, so the transactions that follow no longer match.
//!
//! The conditions of a transaction must never match again once a later revision was applied, because a delayed copy of that
//! transaction can arrive at any time. [`Guard`] predicts the key's state after each revision, including two special cases:
//!
//! - A revision that writes a *topology record* (the key that names the home) deletes the guard, and the next conditions check that
//!   record instead. The guard's version restarts there, so that a former home, which has no guard, can become a standby. The
//!   conditions also compare the record's value, because after a failover the former home can have a different record at the same
//!   revision.
//! - The end of a lease whose keys fit into no transaction is replayed by revoking the lease, which cannot write the guard. The
//!   mirror first announces that revision in a reserved lease ([`announce_revocation`]). From then on, the guard's value is the
//!   *offset* by which its version trails its `mod_revision`.

use std::collections::{BTreeSet, HashSet};

use bytes::Bytes;
use meridian_home::{
    CallError,
    cluster::{Cluster, ExpectedKey},
};
use meridian_keyspace::{Commit, LeaseId, Record, Revision};
use meridian_revlog::topology;

use crate::{
    clusters::{get_at, modified_at},
    reserved::GUARD,
};

/// Added to the TTL of a lease that announces a revocation, so that it never expires: 31 years.
const ANNOUNCEMENT_BASE_S: i64 = 1_000_000_000;

/// The state of the guard after a revision. Fields of a key that does not exist are zero.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Guard {
    /// The last revision that put the guard.
    pub mod_revision: Revision,
    pub(crate) version: i64,
    /// The standby's revision minus `version`, if the log alone does not show that difference. Otherwise zero.
    pub(crate) offset: i64,
    /// Whether the guard was restored from the home's snapshot. Its version then does not count the
    /// standby's revisions.
    pub(crate) is_inherited: bool,
    /// The `mod_revision` of the topology record.
    pub topology: Revision,
    pub(crate) topology_value: Bytes,
}

impl Guard {
    fn from_records(
        guard: Option<&Record>,
        record: Option<&Record>,
        at: Revision,
        is_revocation: bool,
    ) -> Self {
        let fields = guard.map(Record::fields).unwrap_or_default();
        Self {
            mod_revision: fields.mod_revision,
            version: fields.version,
            offset: if is_revocation {
                at.get() - fields.version
            } else {
                offset_in(fields.value)
            },
            is_inherited: !is_revocation
                && guard.is_some_and(|guard| {
                    guard.mod_revision() != at || miscounted_since(guard).is_some()
                }),
            topology: record.map_or(Revision::ZERO, Record::mod_revision),
            topology_value: record.map(value).unwrap_or_default(),
        }
    }

    pub(super) fn matches(&self, guard: Option<&Record>) -> bool {
        let guard = guard.map(Record::fields).unwrap_or_default();
        (guard.mod_revision, guard.version) == (self.mod_revision, self.version)
    }

    /// The guard's value, if it has an offset.
    pub(super) fn offset_value(&self) -> Option<Bytes> {
        let has_offset = self.offset != 0;
        has_offset.then(|| self.offset.to_string().into())
    }

    /// Returns the conditions for the next revision. They hold in this state, and in no later state.
    pub fn conditions(&self) -> Vec<ExpectedKey> {
        let mut guard = modified_at(GUARD, self.mod_revision);
        guard.version = Some(self.version);
        // Directly after a revocation, the guard does not have the new offset yet.
        if self.mod_revision.get() - self.version == self.offset {
            guard.value = self.offset_value();
        }
        if self.mod_revision != Revision::ZERO {
            return vec![guard];
        }
        let mut topology = modified_at(topology::KEY, self.topology);
        let has_topology = self.topology > Revision::ZERO;
        topology.value = has_topology.then(|| self.topology_value.clone());
        vec![guard, topology]
    }

    /// Predicts the state after `commit` has been replayed.
    pub fn after(&self, commit: &Commit) -> Self {
        let at = commit.revision;
        let (topology, topology_value) = match last_write(commit, topology::KEY) {
            Some(deleted) if deleted.is_tombstone() => (Revision::ZERO, Bytes::new()),
            Some(put) => (at, value(put)),
            None => (self.topology, self.topology_value.clone()),
        };
        // A delete without an upper bound removes the guard too, and it is created again.
        let is_recreated = unbounded_deletes(&commit.records)
            .iter()
            .any(|index| commit.records[*index].key() <= GUARD);
        let mut next = Self {
            mod_revision: at,
            version: if is_recreated { 1 } else { self.version + 1 },
            offset: if is_recreated { 0 } else { self.offset },
            is_inherited: self.is_inherited && !is_recreated,
            topology,
            topology_value,
        };
        // A revision that writes a topology record always deletes the guard. Any other deletion of the guard at the home is
        // replayed only if the guard was inherited from the home's snapshot. Otherwise the deletion would make the conditions of an
        // earlier transaction match again.
        let is_deleted = last_write(commit, GUARD).is_some_and(Record::is_tombstone);
        if next.topology == at || (is_deleted && self.is_inherited) {
            (next.mod_revision, next.version, next.is_inherited) = (Revision::ZERO, 0, false);
            next.offset = 0;
        }
        next
    }
}

/// Parses the guard's value.
pub(super) fn offset_in(value: &[u8]) -> i64 {
    str::from_utf8(value)
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(0)
}

/// Returns the id and the TTL of the lease that announces a revocation at `revision`.
///
/// Two ids alternate, so that the announcement of the previous revision stays. The ids are in the range of the hub election's
/// leases, which are never mirrored.
fn announcement(revision: Revision) -> (LeaseId, i64) {
    let number = revision.get() as u32;
    (
        LeaseId::for_hub_election(u32::MAX - number % 2),
        ANNOUNCEMENT_BASE_S + i64::from(number),
    )
}

async fn is_announced(standby: &Cluster, revision: Revision) -> Result<bool, CallError> {
    let (id, ttl) = announcement(revision);
    let lease = standby.lease_time_to_live(id, false).await?;
    Ok(lease.is_some_and(|lease| lease.granted_ttl == ttl))
}

/// Records that the mirror creates `revision` by revoking a lease, so that it does not look like a foreign write.
pub(super) async fn announce_revocation(
    standby: &Cluster,
    revision: Revision,
) -> Result<(), CallError> {
    if !is_announced(standby, revision).await? {
        let (id, ttl) = announcement(revision);
        standby.lease_revoke(id).await?;
        standby.lease_grant(id, ttl).await?;
    }
    Ok(())
}

fn value(record: &Record) -> Bytes {
    Bytes::copy_from_slice(record.fields().value)
}

fn last_write<'a>(commit: &'a Commit, key: &[u8]) -> Option<&'a Record> {
    commit.records.iter().rfind(|record| record.key() == key)
}

/// Returns the guard's `create_revision` if its version shows that a revision between its creation
/// and its last write did not put it. Either another client has written to the standby, or the guard
/// was restored from a snapshot.
fn miscounted_since(guard: &Record) -> Option<Revision> {
    let fields = guard.fields();
    let since = fields.create_revision;
    let offset = match offset_in(fields.value) {
        0 => since.get() - 1,
        offset => offset,
    };
    let is_miscounted = guard.mod_revision().get() - fields.version != offset;
    is_miscounted.then_some(since)
}

/// Returns the indexes of the tombstones whose key is put later in the same revision.
///
/// etcd allows that only after a delete without an upper bound (`etcdctl del --from-key`).
pub(super) fn unbounded_deletes(records: &[Record]) -> BTreeSet<usize> {
    let mut deletes = BTreeSet::new();
    let mut later_puts = HashSet::new();
    if !records.iter().any(Record::is_tombstone) {
        return deletes;
    }
    for (index, record) in records.iter().enumerate().rev() {
        if !record.is_tombstone() {
            later_puts.insert(record.key());
        } else if later_puts.contains(record.key()) {
            deletes.insert(index);
        }
    }
    deletes
}

/// The standby's revision and its reserved keys at that revision.
pub struct StandbyState {
    /// The revision at which all keys were read.
    pub revision: Revision,
    /// The standby's own cluster id.
    pub cluster_id: u64,
    /// The guard.
    pub guard: Guard,
    /// The topology record. Its signature has not been verified.
    pub topology: Option<Record>,
    pub(super) miscounted_since: Option<Revision>,
    /// Whether the mirror created `revision` by revoking a lease.
    pub(super) is_revocation: bool,
}

impl StandbyState {
    /// Reads the state linearizably. Each key is read separately, because clients can store any
    /// number of keys in the range between them.
    pub async fn read(standby: &Cluster) -> Result<Self, CallError> {
        let (header, guard) = standby.get(GUARD).await?;
        let revision = header.revision;
        let guard = guard.as_ref();
        let topology = get_at(standby, topology::KEY, revision).await?;
        let is_guarded = guard.is_some_and(|guard| guard.mod_revision() == revision);
        let is_revocation = !is_guarded && is_announced(standby, revision).await?;
        Ok(Self {
            revision,
            is_revocation,
            cluster_id: header.cluster_id,
            guard: Guard::from_records(guard, topology.as_ref(), revision, is_revocation),
            topology,
            miscounted_since: guard.and_then(miscounted_since),
        })
    }

    pub(super) fn has_guard(&self) -> bool {
        self.guard.mod_revision != Revision::ZERO
    }

    /// Returns the topology record if the last revision replaced the guard with it.
    pub(super) fn new_topology(&self) -> Option<&Record> {
        let is_new = !self.has_guard() && self.guard.topology == self.revision;
        if is_new { self.topology.as_ref() } else { None }
    }

    /// Returns whether a mirror wrote every revision since the guard was created.
    pub fn is_mirrored(&self) -> bool {
        let is_counted =
            self.guard.mod_revision == self.revision && self.miscounted_since.is_none();
        is_counted || self.is_revocation || self.new_topology().is_some()
    }
}

#[cfg(test)]
mod tests {
    use meridian_keyspace::{LeaseId, record::Fields};

    use super::*;
    use crate::testing::{commit, parse_commit, put_record, rev};

    fn put(key: &[u8], revision: i64) -> Record {
        put_record(key, b"v", revision)
    }

    fn at(revision: i64, version: i64) -> Guard {
        Guard {
            mod_revision: rev(revision),
            version,
            ..Guard::default()
        }
    }

    #[test]
    fn unbounded_delete_over_the_guard_restarts_its_version() {
        let emptied = |from: &[u8]| {
            let records = vec![Record::tombstone(from, Revision::new(11)), put(from, 11)];
            at(10, 4).after(&commit(11, records))
        };
        assert_eq!(emptied(b"a"), at(11, 1));
        assert_eq!(emptied(b"z"), at(11, 5));
    }

    #[test]
    fn earlier_conditions_never_match_again_after_writes_to_reserved_keys() {
        // Each of three revisions puts, deletes or skips each of two keys.
        for mut choices in 0..3_u32.pow(6) {
            let mut states = vec![at(0, 0)];
            for revision in 2..5 {
                let records = [GUARD, topology::KEY].into_iter().filter_map(|key| {
                    let choice = choices % 3;
                    choices /= 3;
                    match choice {
                        0 => Some(put(key, revision)),
                        1 => Some(Record::tombstone(key, Revision::new(revision))),
                        _ => None,
                    }
                });
                let next = states
                    .last()
                    .unwrap()
                    .after(&commit(revision, records.collect()));
                let holds = next.conditions();
                for earlier in &states {
                    let matches = earlier
                        .conditions()
                        .iter()
                        .all(|expect| holds.contains(expect));
                    assert!(!matches, "{states:?} {next:?}");
                }
                states.push(next);
            }
        }
    }

    #[test]
    fn guard_deletion_is_replayed_only_for_an_inherited_guard() {
        let restored = Guard::from_records(Some(&put(GUARD, 5)), None, rev(10), false);
        let deleted = commit(11, vec![Record::tombstone(GUARD, Revision::new(11))]);
        assert_eq!(restored.after(&deleted), at(0, 0));
        assert_eq!(at(10, 4).after(&deleted), at(11, 5));
    }

    #[test]
    fn a_guard_that_missed_a_revision_is_miscounted() {
        let guard = |create: i64, at: i64, version| {
            Record::new(Fields {
                key: GUARD,
                value: b"",
                create_revision: Revision::new(create),
                mod_revision: Revision::new(at),
                version,
                lease: LeaseId::NONE,
            })
        };
        assert_eq!(miscounted_since(&guard(7, 7, 1)), None);
        assert_eq!(miscounted_since(&guard(7, 11, 5)), None);
        assert_eq!(miscounted_since(&guard(7, 12, 5)), Some(Revision::new(7)));
    }

    #[test]
    fn topology_record_replaces_the_guard() {
        let record = put(topology::KEY, 11);
        let after = at(10, 4).after(&commit(11, vec![record.clone()]));
        assert_eq!(
            after,
            Guard::from_records(None, Some(&record), rev(11), false)
        );
        assert_eq!(after.conditions()[1].value, Some("v".into()));
        assert_eq!(after.after(&parse_commit(12, "+a")).version, 1);
    }
}
