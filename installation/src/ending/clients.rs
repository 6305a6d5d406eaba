//! Decides which client certificates plain etcd may accept, so that no revoked one works again (decision 0058).
//!
//! Plain etcd can refuse a certificate only by its serial number, and the record has only the names of revoked clients. So
//! plain etcd trusts no CA that may have issued such a certificate. The other clients of these CAs get new certificates,
//! which a hub signs with the same key under another CA name. Every machine can derive that CA from the record.

use std::{collections::BTreeSet, fs, path::PathBuf};

use anyhow::Result;
use meridian_conf::{ClientAuth, Conf, ServerTls};

use crate::{
    clients::{Clients, DAY_MS, Revocation},
    directory::{CLIENT_CAS, Directory},
    keys::{Key, PublicKey},
    record::{ClientCa, Record},
};

/// The directory with the new credentials, one subdirectory for each client.
const NEW_CREDENTIALS: &str = "new-credentials";

/// The clients whose certificates work now, and would not work at plain etcd.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct LockedOut {
    /// The names of those with a listed certificate.
    pub listed: BTreeSet<String>,
    /// Whether the clients of the operator's own CA are among them.
    pub has_own_ca: bool,
}

impl LockedOut {
    /// Finds them, for the machine in `dir` with these settings.
    pub fn find(dir: &Directory, conf: &Conf, record: &Record, now: i64) -> Self {
        if checked_tls(conf).is_some_and(|tls| uses_record(dir, tls)) {
            Self::of(record, now)
        } else {
            Self::default()
        }
    }

    fn of(record: &Record, now: i64) -> Self {
        let distrusted = || (record.client_cas.iter()).filter(|ca| has_revoked(record, ca, now));
        let keys = distrusted().flat_map(|ca| PublicKey::of_pem(&ca.pem));
        let ids: BTreeSet<_> = keys.map(|key| key.id()).collect();
        let certificates = record.clients.certificates.values();
        let listed = certificates.filter(|issued| issued.expires > now && ids.contains(&issued.ca));
        Self {
            listed: listed.map(|issued| issued.name.clone()).collect(),
            has_own_ca: distrusted().any(|ca| !ca.is_listed()),
        }
    }

    /// Whether every client keeps working.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Writes credentials for plain etcd, for each listed client that has none yet. Returns their directory.
    pub fn write_credentials(&self, dir: &Directory) -> Result<PathBuf> {
        let ca = dir.key(Directory::CA_KEY)?;
        // A stolen hub can have listed any name, also a path.
        let is_valid = |name: &&String| meridian_conf::check_name(name).is_ok();
        for name in self.listed.iter().filter(is_valid) {
            let out = Directory::new(&dir.path(NEW_CREDENTIALS).join(name))?;
            if out.path("client.crt").exists() {
                continue;
            }
            fs::create_dir_all(out.path(""))?;
            let key = Key::generate()?;
            out.write("client.key", key.to_pem())?;
            let certificate = ca.certify_plain_client(&key.public(), name, Clients::DAYS_MAX)?;
            out.write("client.crt", certificate)?;
        }
        Ok(dir.path(NEW_CREDENTIALS))
    }
}

/// Returns the TLS settings of the etcd port, if plain etcd is to demand client certificates.
///
/// With a CA, etcd demands a certificate from every client. That would lock out the clients that have only a password.
pub(super) fn checked_tls(conf: &Conf) -> Option<&ServerTls> {
    let gateway = conf.gateway.as_ref()?;
    let tls = gateway.etcd.as_ref()?.port.tls.as_ref()?;
    let is_required =
        gateway.auth.client_cert_auth || tls.client_auth == Some(ClientAuth::Required);
    (is_required && tls.client_ca.is_some()).then_some(tls)
}

/// Whether a port trusts the installation's CAs, and therefore follows its revocations.
pub(super) fn uses_record(dir: &Directory, tls: &ServerTls) -> bool {
    let own = dir.path(CLIENT_CAS).canonicalize().ok();
    tls.client_ca.as_ref().and_then(|ca| ca.canonicalize().ok()) == own
}

/// Returns the CAs that plain etcd trusts in place of the installation's.
pub(super) fn trusted_cas(record: &Record, now: i64) -> Result<String> {
    let hubs = record.hub_keys();
    let mut pem = String::new();
    for ca in &record.client_cas {
        if !has_revoked(record, ca, now) {
            pem += &format!("{}\n", ca.pem);
        }
        if ca.hub.as_ref().is_some_and(|hub| hubs.contains(hub)) {
            pem += &PublicKey::of_pem(&ca.pem)?.plain_client_ca()?;
        }
    }
    Ok(pem)
}

/// Whether the gateways may refuse a certificate of `ca` that has not expired.
fn has_revoked(record: &Record, ca: &ClientCa, now: i64) -> bool {
    // A revocation lasts this long only if it was made while the operator's CA was trusted.
    let covers_own_ca = |revocation: &Revocation| {
        revocation.until - revocation.time > i64::from(Clients::DAYS_MAX - 1) * DAY_MS
    };
    let mut revocations = record.clients.revoked.values();
    ca.is_closed
        || revocations.any(|revocation| {
            revocation.until > now && (ca.is_listed() || covers_own_ca(revocation))
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{clients::ClientCertificate, keys::split_certificates};

    /// Returns a record with two hubs' CAs. `app` and `stolen` are clients of the first, and `far` of the second.
    fn record() -> Record {
        let keys = [(); 2].map(|()| Key::generate().unwrap());
        let mut record = Record::default();
        for key in &keys {
            let ca = ClientCa::new(Some(key.public()), key.client_ca().unwrap());
            record.client_cas.push(ca);
        }
        for (name, key) in [("app", &keys[0]), ("stolen", &keys[0]), ("far", &keys[1])] {
            let certificate = ClientCertificate {
                name: name.to_owned(),
                expires: if name == "stolen" { 10 } else { 100 } * DAY_MS,
                days: 100,
                ca: key.public().id(),
                after: 0,
                pem: None,
            };
            (record.clients.certificates).insert(name.to_owned(), certificate);
        }
        record
    }

    fn add_own_ca(record: &mut Record) {
        let pem = Key::generate().unwrap().client_ca().unwrap();
        record.set_own_client_ca(&pem).unwrap();
    }

    /// Returns who is locked out, and how many CAs stay trusted.
    fn outcome(record: &Record, day: i64) -> (String, bool, usize) {
        let LockedOut { listed, has_own_ca } = LockedOut::of(record, day * DAY_MS);
        let trusted = split_certificates(&trusted_cas(record, day * DAY_MS).unwrap()).count();
        (Vec::from_iter(listed).join(" "), has_own_ca, trusted)
    }

    #[test]
    fn no_ca_is_trusted_while_it_may_have_a_revoked_certificate() {
        let mut record = record();
        assert_eq!(outcome(&record, 1), (String::new(), false, 2));
        record.revoke_client("stolen", DAY_MS).unwrap();
        add_own_ca(&mut record);
        assert_eq!(outcome(&record, 2), ("app far".to_owned(), false, 1));
        assert_eq!(outcome(&record, 11), (String::new(), false, 3));

        record.client_cas[1].is_closed = true;
        assert_eq!(outcome(&record, 11), ("far".to_owned(), false, 2));

        record.revoke_client("employee", 12 * DAY_MS).unwrap();
        assert_eq!(outcome(&record, 13), ("app far".to_owned(), true, 0));
    }
}
