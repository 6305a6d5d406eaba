//! Signs and verifies topology records with the certificate files of the node's links.
//!
//! The topology record names the home and the epoch. It travels through etcd and through other nodes, so a node acts on a
//! record only if a hub has signed it. `Trust` in the `revlog` crate has the rules for that, and this module supplies the
//! keys.

use std::{collections::VecDeque, sync::Arc};

use meridian_link::{LinkConfig, MessageSignature, SigningHub, SigningKeys};
use meridian_revlog::topology::{KeyVersion, Keyring, Signature, Trust, Validity};
use meridian_runtime::tls::TlsError;
use parking_lot::Mutex;

/// How many recently accepted records are remembered. Those records stay valid when their signer is removed from the installation.
const ACCEPTED_MAX: usize = 16;

/// Returns the signer and verifier of topology records. It reloads the files of `config` when they change.
///
/// # Errors
/// [`TlsError`] if a file cannot be used.
pub fn open_trust(config: &LinkConfig) -> Result<Trust, TlsError> {
    Ok(Trust::new(Arc::new(LinkKeyring::open(config.clone())?)))
}

struct LinkKeyring {
    keys: SigningKeys,
    has_member_list: bool,
    /// The most recently accepted messages, the newest first.
    accepted: Mutex<VecDeque<Vec<u8>>>,
}

impl LinkKeyring {
    fn open(config: LinkConfig) -> Result<Self, TlsError> {
        Ok(Self {
            has_member_list: config.members.is_some(),
            keys: SigningKeys::open(config)?,
            accepted: Mutex::default(),
        })
    }

    /// Whether to accept `signer`'s signature of `message`. A removed hub can sign nothing new, but a record that was
    /// already accepted stays valid, because it is in force until the home has signed it again.
    fn admit(&self, signer: &SigningHub, message: &[u8], validity: Validity) -> bool {
        if !self.has_member_list {
            return true;
        }
        if validity == Validity::Strict {
            return self.keys.is_member(signer);
        }
        let is_known = self.accepted.lock().iter().any(|old| old == message);
        let is_admitted =
            is_known || matches!(validity, Validity::WhenSigned) || self.keys.is_member(signer);
        if is_admitted && !is_known {
            let mut accepted = self.accepted.lock();
            accepted.truncate(ACCEPTED_MAX - 1);
            accepted.push_front(message.to_vec());
        }
        is_admitted
    }
}

impl Keyring for LinkKeyring {
    fn sign(&self, message: &[u8], key: KeyVersion) -> Result<Signature, String> {
        let signature = self.keys.sign(message)?;
        Ok(Signature {
            key,
            time: signature.time,
            certificates: signature.certificates,
            scheme: signature.scheme,
            value: signature.value,
        })
    }

    fn verify(
        &self,
        message: &[u8],
        signature: &Signature,
        validity: Validity,
    ) -> Result<String, String> {
        let signature = MessageSignature {
            time: signature.time,
            certificates: signature.certificates.clone(),
            scheme: signature.scheme,
            value: signature.value.clone(),
        };
        let valid_at = match validity {
            Validity::Now | Validity::Strict => None,
            Validity::WhenSigned => Some(signature.time),
        };
        let signer = self.keys.verify(message, &signature, valid_at)?;
        if !self.admit(&signer, message, validity) {
            return Err(format!("{} is not part of this installation", signer.name));
        }
        Ok(signer.name.region)
    }

    fn is_own(&self, signature: &Signature) -> bool {
        self.keys.is_own(&signature.certificates)
    }

    fn now_ms(&self) -> i64 {
        meridian_runtime::unix_ms()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use meridian_keyspace::{LeaseId, Record, Revision, record::Fields};
    use meridian_link::testing::{Authority, CertKind, member_line_for, node};
    use meridian_revlog::{
        Epoch,
        topology::{KEY, Topology, epoch_max},
    };

    use super::*;

    const WRITE: KeyVersion = KeyVersion::created_at(Revision::new(5)).next();

    fn first() -> Topology {
        Topology::first("us", Revision::new(1), 7, BTreeMap::new())
    }

    /// Signs without the checks of `Trust::sign`, as an attacker would.
    fn sign(config: &LinkConfig, mut record: Topology) -> Topology {
        let keyring = LinkKeyring::open(config.clone()).unwrap();
        let created = 5_i64.to_be_bytes();
        let version = 2_i64.to_be_bytes();
        let context = b"meridian topology record 1\0".as_slice();
        let message = [context, &created, &version, &record.to_bytes()].concat();
        record.signature = Some(Box::new(keyring.sign(&message, WRITE).unwrap()));
        record
    }

    fn stored(record: &Topology, key: KeyVersion) -> Record {
        Record::new(Fields {
            key: KEY,
            value: &record.to_bytes(),
            create_revision: Revision::new(key.create_revision),
            mod_revision: Revision::new(20),
            version: key.version,
            lease: LeaseId::NONE,
        })
    }

    /// Whether `trust` accepts `record` from each source: a link, etcd and the state file.
    fn verdicts(trust: &Trust, record: &Topology) -> [bool; 3] {
        [
            trust.read_message(&record.to_bytes(), &"a peer").is_some(),
            trust.read_key(&stored(record, WRITE)).is_some(),
            trust.read_state(record.clone()).is_some(),
        ]
    }

    #[test]
    fn forged_records_are_rejected_and_reported_from_every_source() {
        let authority = Authority::new();
        let hub = authority.issue(&node("us", "hub"), CertKind::Hub);
        let gateway = authority.issue(&node("us", "gateway"), CertKind::Member);
        let other_region = authority.issue(&node("eu", "hub"), CertKind::Hub);
        let other_authority = Authority::new();
        let stranger = other_authority.issue(&node("us", "hub"), CertKind::Hub);
        let genuine = sign(&hub, first());
        let with_epoch = |epoch| Topology { epoch, ..first() };
        for (record, reason) in [
            (first(), "not signed"),
            (sign(&gateway, first()), "hub.meridian.internal"),
            (sign(&stranger, first()), "unknown authority"),
            (sign(&other_region, first()), "a hub of eu"),
            (
                Topology {
                    epoch: Epoch::new(2),
                    ..genuine.clone()
                },
                "does not match",
            ),
            (
                sign(&hub, with_epoch(Epoch::new(u64::MAX))),
                "implausibly high",
            ),
            (
                sign(
                    &hub,
                    with_epoch(epoch_max(meridian_runtime::unix_ms() + 3_600_000)),
                ),
                "implausibly high",
            ),
            (
                sign(
                    &hub,
                    Topology {
                        turn: u64::MAX,
                        ..first()
                    },
                ),
                "implausibly high",
            ),
            (
                sign(
                    &hub,
                    Topology {
                        cluster_id: 8,
                        ..first()
                    },
                ),
                "another installation",
            ),
        ] {
            let trust = open_trust(&gateway).unwrap();
            assert_eq!(verdicts(&trust, &genuine), [true; 3]);
            assert_eq!(verdicts(&trust, &record), [false; 3], "{reason}");
            let rejected = trust.rejected().unwrap();
            assert_eq!(rejected.count, 3);
            assert!(rejected.last.contains(reason), "{rejected:?}");
        }
        assert!(open_trust(&gateway).unwrap().sign(first(), WRITE).is_err());
        assert_eq!(verdicts(&Trust::without_ca(), &genuine), [false; 3]);
    }

    #[test]
    fn removed_hub_signs_nothing_new_but_its_record_stays_in_force() {
        let authority = Authority::new();
        let dir = tempfile::tempdir().unwrap();
        let [us, mut eu] =
            ["us", "eu"].map(|region| authority.issue(&node(region, "hub"), CertKind::Hub));
        let members = eu.members.insert(dir.path().join("members")).clone();
        std::fs::write(&members, "").unwrap();
        let trust = open_trust(&eu).unwrap();
        let record = sign(&us, first());
        assert_eq!(verdicts(&trust, &record), [false, false, true]);
        assert_eq!(verdicts(&trust, &record), [true; 3]);
        assert!(trust.check(&record, Validity::Strict).is_err());
        let new = sign(&us, Topology { turn: 9, ..first() });
        assert!(trust.check(&new, Validity::Now).is_err());
        let line = member_line_for(&us);
        // A removed hub's CA can certify a gateway's key as that of a hub.
        std::fs::write(&members, line.replace(" hub ", " gateway ")).unwrap();
        assert!(trust.check(&new, Validity::Now).is_err());
        std::fs::write(&members, line).unwrap();
        assert!(trust.check(&new, Validity::Now).is_ok());
    }

    #[test]
    fn a_record_is_valid_for_one_write_of_the_key() {
        let authority = Authority::new();
        let [us, eu] =
            ["us", "eu"].map(|region| authority.issue(&node(region, "hub"), CertKind::Hub));
        let trust = open_trust(&eu).unwrap();
        let record = sign(&us, first());
        let recreated = KeyVersion::created_at(Revision::new(9)).next();
        for key in [WRITE.next(), recreated] {
            assert_eq!(trust.read_key(&stored(&record, key)), None);
            let mut adjusted = record.clone();
            adjusted.signature.as_mut().unwrap().key = key;
            assert_eq!(trust.read_key(&stored(&adjusted, key)), None);
        }
        // After a failover, the new home reuses the key versions of lost writes. A replayed record from the lost
        // tail then has a matching signature, but must still be rejected.
        assert!(trust.read_own_key(&stored(&record, WRITE), "eu").is_some());
        trust.read_state(sign(&eu, first().successor("eu", Revision::new(10), true)));
        assert_eq!(trust.read_own_key(&stored(&record, WRITE), "eu"), None);
    }

    #[test]
    fn expired_signer_is_accepted_only_for_own_state_and_earlier_epochs() {
        let authority = Authority::new();
        let expired = authority.issue_expired(&node("us", "hub"), CertKind::Hub);
        let eu = authority.issue(&node("eu", "hub"), CertKind::Hub);
        let trust = open_trust(&eu).unwrap();
        let mut record = sign(&expired, first());
        record.signature.as_mut().unwrap().time = 1_690_000_000;
        assert_eq!(verdicts(&trust, &record), [false, false, true]);
        assert_eq!(trust.read_own_key(&stored(&record, WRITE), "us"), None);
        trust.read_state(sign(&eu, first().successor("eu", Revision::new(30), true)));
        assert!(trust.read_own_key(&stored(&record, WRITE), "us").is_some());
    }

    #[test]
    fn expired_signer_is_accepted_for_the_first_record_of_a_known_epoch() {
        let authority = Authority::new();
        let expired = authority.issue_expired(&node("eu", "old"), CertKind::Hub);
        let current = authority.issue(&node("eu", "hub"), CertKind::Hub);
        let second = first().successor("eu", Revision::new(20), false);
        let trust = open_trust(&current).unwrap();
        let mut record = sign(&expired, second.clone());
        record.signature.as_mut().unwrap().time = 1_690_000_000;
        assert_eq!(trust.read_key(&stored(&record, WRITE)), None);
        trust.read_state(sign(&current, second));
        assert_eq!(trust.read_key(&stored(&record, WRITE)), Some(record));
    }
}
