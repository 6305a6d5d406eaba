//! The list of client certificates and of revoked clients, which is part of the installation's record (decision 0040).
//!
//! A hub can issue a certificate while the home is unreachable, and add it to the record later. So lists must merge in any
//! order. Revoking a name ends all of that name's earlier certificates, including certificates that were never listed: for
//! a revoked name, only listed certificates are valid.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};

use crate::keys::PublicKey;

/// With up to 250 bytes for each certificate or revocation, this keeps the record below etcd's request limit.
const ENTRIES_MAX: usize = 2_000;
const NAME_BYTES_MAX: usize = 192;

pub(crate) const DAY_MS: i64 = 86_400_000;
const WARNING_MS_MAX: i64 = 30 * DAY_MS;

/// Certificates and revocations. Two lists can be merged in any order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Clients {
    /// The certificates that are not revoked, by their [fingerprint](meridian_runtime::tls::fingerprint).
    #[serde(rename = "certificates")]
    pub certificates: BTreeMap<String, ClientCertificate>,
    /// The revocations, by client name. Of such a client's certificates, only the listed certificates are valid.
    #[serde(rename = "revoked")]
    pub revoked: BTreeMap<String, Revocation>,
}

/// A certificate from `meridian credentials`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientCertificate {
    /// The certificate's common name.
    #[serde(rename = "name")]
    pub name: String,
    /// When the certificate expires, in Unix milliseconds.
    #[serde(rename = "expires")]
    pub expires: i64,
    #[serde(rename = "days")]
    pub(crate) days: u32,
    /// The id of the key of the issuing CA.
    #[serde(rename = "ca")]
    pub(crate) ca: String,
    /// The time of the name's last revocation, as far as the issuing hub knew. Any later revocation ends this certificate.
    #[serde(rename = "after")]
    pub(crate) after: i64,
    /// The certificate itself, if it is published for regions without a site. The text is dropped when the certificate has expired.
    #[serde(rename = "pem", default, skip_serializing_if = "Option::is_none")]
    pub pem: Option<String>,
}

/// The last revocation of a name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revocation {
    /// When the name was revoked, in Unix milliseconds.
    #[serde(rename = "time")]
    pub time: i64,
    /// When the last revoked certificate expires.
    #[serde(rename = "until")]
    pub(crate) until: i64,
}

impl Clients {
    /// The longest validity of a certificate.
    pub const DAYS_MAX: u32 = 3_650;

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn len(&self) -> usize {
        self.certificates.len() + self.revoked.len()
    }

    /// Adds the entries of `other`, and drops the certificates that a revocation ends. The list must be discarded after an error.
    pub(crate) fn merge(&mut self, other: &Self, now: i64) -> Result<()> {
        let names = other
            .certificates
            .values()
            .map(|certificate| &certificate.name);
        for name in names.chain(other.revoked.keys()) {
            // Check only the length and control characters, because the operator's CA can issue any common name.
            ensure!(
                (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_control),
                "a client's name must have 1 to {NAME_BYTES_MAX} bytes, and no control character"
            );
        }
        for (name, new) in &other.revoked {
            let own = self.revoked.entry(name.clone()).or_default();
            own.time = own.time.max(new.time);
            own.until = own.until.max(new.until);
        }
        self.certificates.extend(other.certificates.clone());
        self.certificates.retain(
            |_, certificate| match self.revoked.get_mut(&certificate.name) {
                Some(revocation) if revocation.time > certificate.after => {
                    revocation.until = revocation.until.max(certificate.expires);
                    false
                }
                Some(_) | None => true,
            },
        );
        for certificate in self.certificates.values_mut() {
            if certificate.expires <= now {
                certificate.pem = None;
            }
        }
        // Drop expired entries only when the list is full. Otherwise a clock that is ahead would end revocations too early.
        if self.len() > ENTRIES_MAX {
            self.certificates
                .retain(|_, certificate| certificate.expires > now);
        }
        if self.len() > ENTRIES_MAX {
            self.revoked.retain(|_, revocation| revocation.until > now);
        }
        ensure!(
            self.len() <= ENTRIES_MAX,
            "the installation lists {ENTRIES_MAX} client certificates and revocations that have not expired. Let clients \
             share a certificate, or use your own CA for them (docs/security.md)"
        );
        Ok(())
    }

    /// Returns the certificate for `key` that expires last, among the certificates that have a [`ClientCertificate::pem`].
    pub fn newest_for(&self, key: &PublicKey) -> Option<&ClientCertificate> {
        let has_key = |pem: &String| PublicKey::of_pem(pem).is_ok_and(|found| found == *key);
        self.certificates
            .values()
            .filter(|certificate| certificate.pem.iter().any(has_key))
            .max_by_key(|certificate| certificate.expires)
    }

    /// Returns the names and expiries of the clients whose last certificate expires soon, or has just expired.
    pub fn expiring(&self, now: i64) -> BTreeMap<String, i64> {
        let mut all: Vec<_> = self.certificates.values().collect();
        all.sort_by_key(|certificate| certificate.expires);
        let mut expiring = BTreeMap::new();
        for certificate in all {
            let period = WARNING_MS_MAX.min(i64::from(certificate.days) * DAY_MS / 4);
            if certificate.expires.abs_diff(now) < period.unsigned_abs() {
                expiring.insert(certificate.name.clone(), certificate.expires)
            } else {
                expiring.remove(&certificate.name)
            };
        }
        expiring
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn issued(name: &str, days: u32, after: i64) -> Clients {
        let certificate = ClientCertificate {
            name: name.to_owned(),
            expires: i64::from(days) * DAY_MS,
            days,
            ca: String::new(),
            after,
            pem: None,
        };
        Clients {
            certificates: [(format!("{name}-{days}"), certificate)].into(),
            ..Clients::default()
        }
    }

    fn revoked(name: &str, time: i64) -> Clients {
        Clients {
            revoked: [(name.to_owned(), Revocation { time, until: 0 })].into(),
            ..Clients::default()
        }
    }

    fn merged(parts: impl IntoIterator<Item = Clients>) -> Clients {
        let mut all = Clients::default();
        for part in parts {
            all.merge(&part, 0).unwrap();
        }
        all
    }

    #[test]
    fn revocation_ends_earlier_certificates_whenever_they_are_listed() {
        let mut parts = [
            issued("a", 9, 0),
            revoked("a", 3),
            issued("a", 2, 3),
            revoked("a", 5),
            issued("a", 1, 5),
        ];
        for seed in 0..50 {
            fastrand::Rng::with_seed(seed).shuffle(&mut parts);
            let all = merged(parts.clone());
            assert_eq!(all.certificates.keys().collect::<Vec<_>>(), ["a-1"]);
            assert_eq!(all.revoked["a"].until, 9 * DAY_MS);
        }
    }

    #[test]
    fn full_list_accepts_revocations_and_makes_room_only_by_expiry() {
        let mut all = merged((0..ENTRIES_MAX).map(|index| issued(&format!("c{index}"), 1, 0)));
        all.merge(&revoked("c0", 1), 0).unwrap();
        all.clone().merge(&issued("new", 9, 0), 0).unwrap_err();
        all.merge(&issued("new", 9, 0), DAY_MS).unwrap();
        assert_eq!(all.len(), 2);
    }

    #[test]
    fn only_the_last_certificate_of_a_client_counts_as_expiring() {
        let all = merged([
            issued("a", 365, 0),
            issued("b", 365, 0),
            issued("b", 700, 0),
            issued("short", 8, 0),
        ]);
        for (day, names) in [
            (1, ""),
            (7, "short"),
            (300, ""),
            (350, "a"),
            (370, "a"),
            (400, ""),
        ] {
            assert_eq!(
                all.expiring(day * DAY_MS).into_keys().collect::<String>(),
                names
            );
        }
    }
}
