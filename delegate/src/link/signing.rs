//! Signs and verifies topology records with the link's certificate files.

use std::{collections::VecDeque, path::PathBuf, sync::Arc, time::Duration};

use base64::{Engine, engine::general_purpose::STANDARD};
use meridian_revlog::topology::{KeyVersion, Keyring, Signature, Trust, Validity};
use meridian_runtime::tls::{Reloading, TlsError, authorities, pem, provider};
use parking_lot::Mutex;
use rustls::{
    SignatureScheme,
    client::{WebPkiServerVerifier, danger::ServerCertVerifier},
    sign::CertifiedKey,
};
use rustls_pki_types::{CertificateDer, UnixTime};
use webpki::EndEntityCert;

use super::{
    config::LinkConfig,
    identity::{HUB_NAME, node_name},
    verify::{Members, explain},
};

/// The longest certificate chain in a record.
const CHAIN_MAX: usize = 8;

/// How many accepted records stay valid when their signer is removed.
const ACCEPTED_MAX: usize = 16;

impl LinkConfig {
    /// Returns the signer and verifier of topology records. It reloads the files when they change.
    ///
    /// # Errors
    /// [`TlsError`] if a file cannot be used.
    pub fn trust(&self) -> Result<Trust, TlsError> {
        Ok(Trust::new(Arc::new(LinkKeyring::open(self.clone())?)))
    }
}

struct LinkKeyring {
    keys: Reloading<Keys>,
    members: Option<PathBuf>,
    /// The messages that were accepted last.
    accepted: Mutex<VecDeque<Vec<u8>>>,
}

struct Keys {
    members: Members,
    own: CertifiedKey,
    /// This node's chain as it appears in a signature.
    certificates: Vec<String>,
    verifier: Arc<WebPkiServerVerifier>,
}

impl LinkKeyring {
    fn open(config: LinkConfig) -> Result<Self, TlsError> {
        let mut files = vec![config.ca.clone(), config.cert.clone(), config.key.clone()];
        files.extend(config.members.clone());
        Ok(Self {
            members: config.members.clone(),
            keys: Reloading::new(files, move || Keys::read(&config))?,
            accepted: Mutex::default(),
        })
    }

    /// Whether `signer` may have signed `message`. A removed hub can sign nothing new, but its last record stays
    /// in force until the home has signed it again.
    fn admit(&self, signer: &CertificateDer<'_>, message: &[u8], validity: Validity) -> bool {
        if self.members.is_none() {
            return true;
        }
        let is_known = self.accepted.lock().iter().any(|old| old == message);
        let is_admitted = is_known
            || matches!(validity, Validity::WhenSigned)
            || self.keys.current().members.admit(signer);
        if is_admitted && !is_known {
            let mut accepted = self.accepted.lock();
            accepted.truncate(ACCEPTED_MAX - 1);
            accepted.push_front(message.to_vec());
        }
        is_admitted
    }
}

impl Keys {
    fn read(config: &LinkConfig) -> Result<Self, TlsError> {
        let LinkConfig { ca, cert, key, .. } = config;
        let roots = Arc::new(authorities(ca)?);
        let verifier = WebPkiServerVerifier::builder_with_provider(roots, provider())
            .build()
            .map_err(|error| TlsError::new(ca, error, "add a CA certificate"))?;
        let chain = pem::certificates(cert)?;
        let members = config.members.as_deref().map(Members::read).transpose()?;
        Ok(Self {
            members: members.unwrap_or_default(),
            certificates: chain.iter().map(|der| STANDARD.encode(der)).collect(),
            own: CertifiedKey::from_der(chain, pem::private_key(key)?, &provider())
                .map_err(|error| super::tls::mismatch(key, cert, error))?,
            verifier,
        })
    }
}

impl Keyring for LinkKeyring {
    fn sign(&self, message: &[u8], key: KeyVersion) -> Result<Signature, String> {
        let keys = self.keys.current();
        let schemes = keys.verifier.supported_verify_schemes();
        let signer = keys.own.key.choose_scheme(&schemes);
        let signer = signer.ok_or("this node's key has an unsupported type")?;
        let value = signer.sign(message).map_err(|error| error.to_string())?;
        Ok(Signature {
            key,
            time: UnixTime::now().as_secs(),
            certificates: keys.certificates.clone(),
            scheme: signer.scheme().into(),
            value: STANDARD.encode(value),
        })
    }

    fn verify(
        &self,
        message: &[u8],
        signature: &Signature,
        validity: Validity,
    ) -> Result<String, String> {
        const MALFORMED: &str = "its signature is malformed";
        let decode = |text: &String| STANDARD.decode(text).map_err(|_| MALFORMED);
        let chain = signature.certificates.iter().take(CHAIN_MAX);
        let chain = chain.map(|text| decode(text).map(CertificateDer::from));
        let chain = chain.collect::<Result<Vec<_>, _>>()?;
        let (certificate, issuers) = chain.split_first().ok_or(MALFORMED)?;
        let signer = node_name(certificate).map_err(|_| MALFORMED)?;

        let keys = self.keys.current();
        let signed_at = UnixTime::since_unix_epoch(Duration::from_secs(signature.time));
        let verifier = &keys.verifier;
        let time = match validity {
            Validity::Now => UnixTime::now(),
            Validity::WhenSigned => signed_at,
        };
        let hub = HUB_NAME.try_into().expect("the hub name is a DNS name");
        if let Err(error) = verifier.verify_server_cert(certificate, issuers, &hub, &[], time) {
            let reason = explain(&error);
            return Err(format!(
                "the certificate of {signer} is not accepted: {reason}"
            ));
        }

        let certificate = EndEntityCert::try_from(certificate).map_err(|_| MALFORMED)?;
        let value = decode(&signature.value)?;
        let schemes = provider().signature_verification_algorithms.mapping.iter();
        let is_valid = schemes
            .filter(|(scheme, _)| *scheme == SignatureScheme::from(signature.scheme))
            .flat_map(|(_, algorithms)| algorithms.iter())
            .any(|with| certificate.verify_signature(*with, message, &value).is_ok());
        match is_valid {
            true if self.admit(&chain[0], message, validity) => Ok(signer.region),
            true => Err(format!("{signer} is not part of this installation")),
            false => Err("its signature does not match its contents".to_owned()),
        }
    }

    fn is_own(&self, signature: &Signature) -> bool {
        self.keys.current().certificates == signature.certificates
    }

    fn now_ms(&self) -> i64 {
        meridian_runtime::unix_ms()
    }
}

#[cfg(test)]
mod tests {
    use meridian_revlog::topology::epoch_max;
    use std::collections::BTreeMap;

    use meridian_keyspace::{LeaseId, Record, Revision, record::Fields};
    use meridian_revlog::{
        Epoch,
        topology::{KEY, Topology},
    };

    use super::*;
    use crate::testing::{Authority, CertKind, node};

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
            let trust = gateway.trust().unwrap();
            assert_eq!(verdicts(&trust, &genuine), [true; 3]);
            assert_eq!(verdicts(&trust, &record), [false; 3], "{reason}");
            let rejected = trust.rejected().unwrap();
            assert_eq!(rejected.count, 3);
            assert!(rejected.last.contains(reason), "{rejected:?}");
        }
        assert!(gateway.trust().unwrap().sign(first(), WRITE).is_err());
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
        let trust = eu.trust().unwrap();
        let record = sign(&us, first());
        assert_eq!(verdicts(&trust, &record), [false, false, true]);
        assert_eq!(verdicts(&trust, &record), [true; 3]);
        let new = sign(&us, Topology { turn: 9, ..first() });
        assert!(trust.check(&new, Validity::Now).is_err());
        let line = crate::link::identity::member_line_of(&pem::certificates(&us.cert).unwrap()[0]);
        let line = line.unwrap();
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
        let trust = eu.trust().unwrap();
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
        let trust = eu.trust().unwrap();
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
        let trust = current.trust().unwrap();
        let mut record = sign(&expired, second.clone());
        record.signature.as_mut().unwrap().time = 1_690_000_000;
        assert_eq!(trust.read_key(&stored(&record, WRITE)), None);
        trust.read_state(sign(&current, second));
        assert_eq!(trust.read_key(&stored(&record, WRITE)), Some(record));
    }
}
