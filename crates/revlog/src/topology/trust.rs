//! Decides which topology records a process accepts. Rejected records are *reported*: counted and logged.
//!
//! A record is authentic if it is signed by a hub of the region in its `home` field. The signature
//! also covers the etcd key's create revision and version, so a copy that someone writes back later
//! is rejected. The cryptography is behind [`Keyring`].

use crate::Epoch;
use std::{fmt, sync::Arc};

use meridian_format::FormatError;
use meridian_keyspace::Record;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::{
    Topology, TopologyError,
    record::{KeyVersion, Signature, split_signature},
};

/// The limit of [`epoch_max`]. It is low enough that incrementing an epoch never overflows.
pub const EPOCH_MAX: u64 = 1 << 48;

/// The limit of [`clock_epoch`].
pub const CLOCK_EPOCH_MAX: u64 = 1 << 42;

/// The start of 2026 in Unix milliseconds.
const CLOCK_START_MS: i64 = 1_767_225_600_000;

/// How fast [`epoch_max`] grows: by the epochs of one recovery in about a second.
const EPOCHS_PER_MS: u64 = 100;

/// Separates these signatures from the TLS handshakes that use the same key.
const SIGNATURE_CONTEXT: &[u8] = b"meridian topology record 1\0";

/// After this many rejections, only those whose number is a power of two are logged.
const ALWAYS_LOGGED_MAX: u64 = 16;

/// Maximum length of a reported rejection reason, which may contain untrusted input.
const REASON_CHARS_MAX: usize = 300;

/// The binary declares this metric, because this crate cannot depend on `runtime`.
const REJECTED_METRIC: &str = "meridian_topology_rejected_total";

/// Returns the epoch that a recovery at the Unix time `now_ms` exceeds. So the later of two recoveries wins, although it
/// knows nothing of the earlier one.
pub fn clock_epoch(now_ms: i64) -> Epoch {
    let elapsed_ms = u64::try_from(now_ms.saturating_sub(CLOCK_START_MS)).unwrap_or(0);
    Epoch::new(elapsed_ms.min(CLOCK_EPOCH_MAX))
}

/// Returns the highest `epoch` or `turn` that a node accepts from a hub at the Unix time `now_ms`.
///
/// The limit moves with the clock, so a stolen hub cannot use the epochs up: whichever it has chosen, a higher one is
/// soon accepted.
pub fn epoch_max(now_ms: i64) -> Epoch {
    let limit = CLOCK_EPOCH_MAX + clock_epoch(now_ms).get() * EPOCHS_PER_MS;
    Epoch::new(limit.min(EPOCH_MAX))
}

/// When the signer's certificate must be valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Validity {
    /// It is neither expired nor revoked.
    Now,
    /// It may have expired or been revoked since.
    WhenSigned,
    /// Like [`Self::Now`], without the exception for a record that was accepted before its signer was removed.
    Strict,
}

/// A node's private key and the certificate authorities that it trusts.
pub trait Keyring: Send + Sync {
    /// Signs `message`. `key` identifies the write of the etcd key that `message` is for.
    ///
    /// # Errors
    /// Why the private key cannot sign.
    fn sign(&self, message: &[u8], key: KeyVersion) -> Result<Signature, String>;

    /// Checks that a hub signed `message`, and returns the hub's region.
    ///
    /// # Errors
    /// What is wrong with the certificate or the signature.
    fn verify(
        &self,
        message: &[u8],
        signature: &Signature,
        validity: Validity,
    ) -> Result<String, String>;

    /// Whether `signature` carries this node's current certificate.
    fn is_own(&self, signature: &Signature) -> bool;

    /// The time in Unix milliseconds.
    fn now_ms(&self) -> i64;
}

/// Why a record is not accepted.
#[derive(Debug, thiserror::Error)]
pub enum Rejection {
    /// The bytes are not a record.
    #[error("it is malformed: {0}")]
    Malformed(#[from] TopologyError),
    /// It has no signature.
    #[error("it is not signed")]
    Unsigned,
    /// The signature or its certificate is invalid.
    #[error("{0}")]
    Signature(String),
    /// It belongs to another installation that uses the same certificate authority.
    #[error("it belongs to another installation (cluster id {0:x})")]
    Foreign(u64),
    /// It is authentic, but was signed for another write of the key.
    #[error("it is a copy of an earlier record")]
    Replayed,
    /// Its counters are implausible.
    #[error("its epoch {0} or its `turn` counter is implausibly high")]
    Implausible(Epoch),
}

impl Rejection {
    const fn label(&self) -> &'static str {
        match self {
            Self::Malformed(_) => "malformed",
            Self::Unsigned => "unsigned",
            Self::Signature(_) => "signature",
            Self::Foreign(_) => "foreign",
            Self::Replayed => "replayed",
            Self::Implausible(_) => "implausible",
        }
    }
}

/// The records that a process has ignored since it started.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RejectedRecords {
    /// The number of ignored records.
    pub count: u64,
    /// The source of the last one and the reason.
    pub last: String,
}

/// Signs and verifies topology records for one process. Clones share their state.
#[derive(Clone)]
pub struct Trust {
    policy: Policy,
    state: Arc<Mutex<State>>,
}

#[derive(Clone)]
enum Policy {
    Verify(Arc<dyn Keyring>),
    IgnoreAll,
    AcceptAll,
}

#[derive(Default)]
struct State {
    newest: Option<Topology>,
    rejected: Option<RejectedRecords>,
    /// The last rejected write of the key. Several components read it, but it is reported only once.
    last_reported: KeyVersion,
}

impl Trust {
    /// Accepts records that `keyring` verifies.
    pub fn new(keyring: Arc<dyn Keyring>) -> Self {
        Self::with_policy(Policy::Verify(keyring))
    }

    /// Ignores every record: for a node without a certificate authority.
    pub fn without_ca() -> Self {
        Self::with_policy(Policy::IgnoreAll)
    }

    /// Accepts every well-formed record and signs nothing. For tests only.
    pub fn insecure() -> Self {
        Self::with_policy(Policy::AcceptAll)
    }

    fn with_policy(policy: Policy) -> Self {
        let state = Arc::default();
        Self { policy, state }
    }

    /// Whether [`Trust::sign`] adds a signature.
    pub const fn signs(&self) -> bool {
        matches!(self.policy, Policy::Verify(_))
    }

    /// Signs `record` for the one write of the etcd key that `key` identifies.
    ///
    /// # Errors
    /// Why nodes would reject the result, for example an expired certificate.
    pub fn sign(&self, mut record: Topology, key: KeyVersion) -> Result<Topology, Rejection> {
        if let Policy::Verify(keyring) = &self.policy {
            let signature = keyring.sign(&message(&record, key), key);
            record.signature = Some(Box::new(signature.map_err(Rejection::Signature)?));
            self.check(&record, Validity::Now)?;
        }
        Ok(record)
    }

    /// Whether `record` was signed with another certificate than this node's current one.
    pub fn has_other_signer(&self, record: &Topology) -> bool {
        match (&self.policy, &record.signature) {
            (Policy::Verify(keyring), Some(signature)) => !keyring.is_own(signature),
            _ => false,
        }
    }

    /// Checks a record without accepting or reporting it.
    ///
    /// # Errors
    /// Why it is not authentic.
    pub fn check(&self, record: &Topology, validity: Validity) -> Result<(), Rejection> {
        let (keyring, signature) = match (&self.policy, &record.signature) {
            (Policy::AcceptAll, _) => return Ok(()),
            (Policy::IgnoreAll, _) | (_, None) => return Err(Rejection::Unsigned),
            (Policy::Verify(keyring), Some(signature)) => (keyring, signature),
        };
        let region = keyring.verify(&message(record, signature.key), signature, validity);
        let region = region.map_err(Rejection::Signature)?;
        if region != record.home {
            let why = format!("it is signed by a hub of {region}, not of the home that it names");
            return Err(Rejection::Signature(why));
        }
        match &self.state.lock().newest {
            _ if record.epoch.get().max(record.turn) > epoch_max(keyring.now_ms()).get() => {
                Err(Rejection::Implausible(record.epoch))
            }
            Some(newest) if record.cluster_id != newest.cluster_id => {
                Err(Rejection::Foreign(record.cluster_id))
            }
            _ => Ok(()),
        }
    }

    /// Accepts or reports a record that `peer` sent over a link.
    pub fn read_message(&self, bytes: &[u8], peer: &dyn fmt::Display) -> Option<Topology> {
        let parsed = Topology::parse(bytes).map_err(Rejection::from);
        let accepted = parsed.and_then(|record| self.accept(record, Validity::Now));
        accepted.map_err(|why| self.report("link", peer, &why)).ok()
    }

    /// Accepts or reports the record in a site's state file. The site checked the certificate
    /// before it stored the record, and must be able to fail over after the signer is revoked.
    pub fn read_state(&self, record: Topology) -> Option<Topology> {
        self.accept(record, Validity::WhenSigned)
            .map_err(|why| self.report("state_file", &"the state file", &why))
            .ok()
    }

    /// Accepts or reports the value of the topology key, from etcd, the log or a snapshot.
    /// Callers treat a rejected value like a deleted key.
    pub fn read_key(&self, stored: &Record) -> Option<Topology> {
        self.read_stored(stored, None)
    }

    /// Like [`Trust::read_key`], for a key that a site reads from its own cluster. `region` is that site's region.
    pub fn read_own_key(&self, stored: &Record, region: &str) -> Option<Topology> {
        self.read_stored(stored, Some(region))
    }

    /// Fails if a hub has signed the value of the topology key in a newer format. A site must then neither serve nor replace the
    /// record. A value that anyone else has written passes, and so does that of a hub that has since been removed.
    ///
    /// # Errors
    /// The record's format.
    pub fn check_format(&self, stored: &Record) -> Result<(), FormatError> {
        let value = stored.fields().value;
        if let Policy::Verify(keyring) = &self.policy
            && let Err(TopologyError::Format(error @ FormatError::Newer { .. })) =
                Topology::parse(value)
            && let Some((json, signature)) = split_signature(value)
            && signature.key == KeyVersion::of(stored)
            && keyring
                .verify(
                    &message_of_json(&json, signature.key),
                    &signature,
                    Validity::Strict,
                )
                .is_ok()
        {
            return Err(error);
        }
        Ok(())
    }

    /// The records that were ignored, if any.
    pub fn rejected(&self) -> Option<RejectedRecords> {
        self.state.lock().rejected.clone()
    }

    fn read_stored(&self, stored: &Record, site: Option<&str>) -> Option<Topology> {
        let value = stored.fields().value;
        let key = KeyVersion::of(stored);
        // A site creates the key with an empty value, to obtain its create revision.
        if stored.is_tombstone() || (value.is_empty() && key.version == 1) {
            return None;
        }
        let accepted = match (Topology::parse(value), &self.policy) {
            (Ok(record), Policy::AcceptAll) => return Some(record),
            (Ok(record), Policy::IgnoreAll) if record.signature.is_some() => return None,
            (Ok(record), _) => self
                .check_write(&record, stored, site)
                .and_then(|validity| self.accept(record, validity)),
            (Err(error), _) => Err(error.into()),
        };
        let report = |why| {
            let previous = std::mem::replace(&mut self.state.lock().last_reported, key);
            if previous != key {
                let origin = format!("etcd revision {}", stored.mod_revision());
                self.report("etcd", &origin, &why);
            }
        };
        accepted.map_err(report).ok()
    }

    /// Rejects replays, and returns how strictly the certificate is to be checked.
    fn check_write(
        &self,
        record: &Topology,
        stored: &Record,
        site: Option<&str>,
    ) -> Result<Validity, Rejection> {
        if record.signature.as_ref().ok_or(Rejection::Unsigned)?.key != KeyVersion::of(stored) {
            return Err(Rejection::Replayed);
        }
        let state = self.state.lock();
        // A lagging reader needs the first record of each epoch, even if its certificate is no longer valid.
        // Accept such a record if the newest record lists the same epoch with the same base.
        let start = (record.epoch(), stored.mod_revision());
        if state
            .newest
            .iter()
            .flat_map(Topology::bases)
            .any(|known| known == start)
        {
            return Ok(Validity::WhenSigned);
        }
        let newer = state
            .newest
            .as_ref()
            .filter(|newest| newest.epoch > record.epoch);
        match newer.zip(site) {
            // Someone wrote an older epoch's record back after this site became the home. The check above can
            // miss this replay: after a failover, the key goes through the same version numbers as in the lost tail.
            Some((newer, site))
                if newer.home == site && stored.mod_revision().get() >= newer.base =>
            {
                Err(Rejection::Replayed)
            }
            // A former home needs its last record to find its lost writes.
            Some((_, site)) if record.home == site => Ok(Validity::WhenSigned),
            _ => Ok(Validity::Now),
        }
    }

    fn accept(&self, record: Topology, validity: Validity) -> Result<Topology, Rejection> {
        self.check(&record, validity)?;
        let newest = &mut self.state.lock().newest;
        if newest.as_ref().is_none_or(|old| record.epoch > old.epoch) {
            *newest = Some(record.clone());
        }
        Ok(record)
    }

    fn report(&self, source: &'static str, origin: &dyn fmt::Display, why: &Rejection) {
        metrics::counter!(REJECTED_METRIC, "source" => source, "reason" => why.label())
            .increment(1);
        let reason: String = why.to_string().chars().take(REASON_CHARS_MAX).collect();
        let count = {
            let mut state = self.state.lock();
            let rejected = state.rejected.get_or_insert_default();
            rejected.count += 1;
            rejected.last = format!("from {origin}: {reason}");
            rejected.count
        };
        if count <= ALWAYS_LOGGED_MAX || count.is_power_of_two() {
            tracing::warn!(from = %origin, reason, count, "topology record ignored");
        }
    }
}

impl fmt::Debug for Trust {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Trust").finish_non_exhaustive()
    }
}

/// The bytes that are signed. The verifier encodes the record again, so a release that adds a field
/// must also raise the record's version.
fn message(record: &Topology, key: KeyVersion) -> Vec<u8> {
    message_of_json(&record.unsigned().to_bytes(), key)
}

fn message_of_json(json: &[u8], key: KeyVersion) -> Vec<u8> {
    let created = key.create_revision.to_be_bytes();
    let version = key.version.to_be_bytes();
    [SIGNATURE_CONTEXT, &created, &version, json].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signature_covers_the_bytes_as_they_were_stored() {
        let stored = br#"{"v":1,"epoch":1,"home":"us","base":2,"cluster_id":7,"phase":"open","turn":1,"succession":[],"sites":{"us":[]},"site_slots":["us","ap"]}"#;
        let record = Topology::parse(stored).unwrap();
        assert!(message(&record, KeyVersion::default()).ends_with(stored));
    }
}
