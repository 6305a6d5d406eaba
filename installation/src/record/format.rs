//! Reads a stored [`Record`] of any format: in a machine's directory, and in etcd.
//!
//! Format 1 calls `uses_arbiter_cluster` `has_arbiter`, and its grants name the catalog's former keys. It stores
//! a token's ticket, where format 2 stores the hash of that ticket. Both formats have `"format": 1`, so the name of the arbiter's field
//! tells them apart. The migration keeps the record's version, and gives the same result on every machine,
//! so the machines still agree on the record afterwards.

use aws_lc_rs::digest::{SHA256, digest};
use meridian_format::{Format, FormatError};
use serde_json::{Map, Value};

use super::Record;
use crate::{invitation::Grant, moved_keys::Coverage};

pub(super) const FORMAT: Format = Format::new("format", 1);

const FORMER_ARBITER_FIELD: &str = "has_arbiter";

impl Record {
    pub(crate) fn decode(json: &[u8]) -> Result<Self, FormatError> {
        FORMAT
            .decode(json)
            .or_else(|error| from_format_1(json).ok_or(error))
    }

    /// Fails if a later release has made this record. Such a record has lost its unknown fields on the way here.
    pub(crate) fn check_format(&self) -> Result<(), FormatError> {
        FORMAT.check(self.format.into())
    }
}

/// Whether a stored record has format 1.
pub(crate) fn is_format_1(json: &[u8]) -> bool {
    FORMAT.decode::<Record>(json).is_err() && from_format_1(json).is_some()
}

fn from_format_1(json: &[u8]) -> Option<Record> {
    let mut fields: Map<String, Value> = FORMAT.decode(json).ok()?;
    let has_arbiter = fields.remove(FORMER_ARBITER_FIELD)?;
    fields.insert("uses_arbiter_cluster".to_owned(), has_arbiter);
    let mut record: Record = serde_json::from_value(fields.into()).ok()?;
    for machine in record.machines.iter_mut().chain(&mut record.removed) {
        follow_moved_keys(&mut machine.grant);
    }
    for invitation in &mut record.invitations {
        follow_moved_keys(&mut invitation.grant);
        // The id stays, because revocations that the record lacks, the chart's Secrets and operators refer to it.
        invitation.kept_id = Some(invitation.id());
        invitation.hash = digest(&SHA256, &invitation.hash).as_ref().to_vec();
    }
    Some(record)
}

/// Lets a restricted gateway reach the same data as before, and no other data.
///
/// The old prefix stays, so that the gateway also reaches the keys that have not been moved yet.
fn follow_moved_keys(grant: &mut Grant) {
    for prefix in grant.prefixes.clone() {
        match Coverage::of(&prefix) {
            Coverage::Moved(new) | Coverage::Split(new) if !grant.prefixes.contains(&new) => {
                grant.prefixes.push(new);
            }
            Coverage::Moved(_) | Coverage::Split(_) | Coverage::Unchanged => {}
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::assert_matches;

    use super::*;
    use crate::{
        invitation::Invitation,
        protocol::{hash, token_hash},
        record::{Role, tests::machine},
    };

    /// Returns `record` as format 1 has stored it.
    pub(crate) fn in_format_1(record: &Record) -> String {
        let json = serde_json::to_string(record).unwrap();
        json.replace("uses_arbiter_cluster", FORMER_ARBITER_FIELD)
    }

    fn record(prefixes: &[&str]) -> Record {
        let mut gateway = machine("us", "gateway", Role::Gateway);
        gateway.key = crate::keys::PublicKey(vec![4; crate::keys::PUBLIC_KEY_BYTES]);
        gateway.grant.prefixes = prefixes.iter().map(ToString::to_string).collect();
        Record {
            format: Record::FORMAT,
            uses_arbiter_cluster: true,
            site_generations: [("us".into(), [(7, meridian_revlog::Epoch::FIRST)].into())].into(),
            invitations: vec![Invitation {
                hash: vec![1],
                kept_id: None,
                region: "us".into(),
                role: Role::Gateway,
                expires: Invitation::NEVER,
                is_reusable: true,
                grant: gateway.grant.clone(),
            }],
            machines: vec![gateway],
            ..Record::default()
        }
    }

    #[test]
    fn format_1_keeps_its_arbiter_and_its_grants_follow_the_catalog() {
        let old = in_format_1(&record(&["app/", "meridian/v1/consul/"]));
        assert!(is_format_1(old.as_bytes()));
        let mut expected = record(&["app/", "meridian/v1/consul/", "meridian/v1/catalog/"]);
        expected.invitations[0].hash = hash(&[1]);
        expected.invitations[0].kept_id = Some("01".into());
        assert_eq!(Record::decode(old.as_bytes()), Ok(expected));
    }

    #[test]
    fn token_of_format_1_keeps_its_secret_and_its_id() {
        let mut old = record(&[]);
        old.invitations[0].hash = hash(b"secret");
        let migrated = Record::decode(in_format_1(&old).as_bytes()).unwrap();
        let stored = Record::decode(&serde_json::to_vec(&migrated).unwrap()).unwrap();
        assert_eq!(stored.invitations[0].hash, token_hash(b"secret"));
        assert_eq!(stored.invitations[0].id(), old.invitations[0].id());
    }

    #[test]
    fn grant_in_format_2_is_not_widened() {
        let record = record(&["meridian/v1/consul/"]);
        let json = serde_json::to_vec(&record).unwrap();
        assert!(!is_format_1(&json));
        assert_eq!(Record::decode(&json), Ok(record));
    }

    #[test]
    fn record_without_either_field_for_the_arbiter_is_damaged() {
        let json = in_format_1(&record(&[])).replace(FORMER_ARBITER_FIELD, "other");
        assert_matches!(
            Record::decode(json.as_bytes()),
            Err(FormatError::Damaged { .. })
        );
    }
}
