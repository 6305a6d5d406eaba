//! The secrets that the hubs create: the etcd passwords of the hubs and of the frontends, and the archive's key.
//!
//! They travel with the shared settings, but no command shows or changes them. When a machine is removed, the
//! installation's record calls for new secrets, and the home's hub creates them.
//!
//! A new secret does not overwrite the old secret. It is a further entry, `SECRET.VERSION.NONCE`, where `VERSION` is the
//! version of the record. No merge can lose such an entry. So a node always has the former password that its etcd may still
//! expect, and the key of every backup.

use anyhow::Result;
use aws_lc_rs::digest::{SHA256, digest};
use meridian_conf::is_within;
use toml::Value;

use super::{Entry, SharedSettings, Values};
use crate::record::Rotations;

pub(crate) const SECRETS: &str = "secret";
pub(crate) const HUB_PASSWORD: &str = "secret.hub";
pub(crate) const FRONTEND_PASSWORD: &str = "secret.frontend";
pub(crate) const ARCHIVE_KEY: &str = "secret.archive";
const ALL: [&str; 3] = [HUB_PASSWORD, FRONTEND_PASSWORD, ARCHIVE_KEY];

/// How many former passwords are kept. A site that is down during more replacements than this cannot log in at its own etcd.
const PASSWORDS_MAX: usize = 32;

/// Adds the entry `name` to `values`, where a secret has one line for each entry, with the newest first. Call this for the
/// oldest entry first.
pub(super) fn insert(values: &mut Values, name: &str, value: &Value) {
    let Some(((secret, _), new)) = parse(name).zip(value.as_str()) else {
        return;
    };
    let lines = match values.get(secret).and_then(Value::as_str) {
        Some(former) => format!("{new}\n{former}"),
        None => new.to_owned(),
    };
    values.insert(secret.to_owned(), lines.into());
}

/// Returns the secret that an entry belongs to, and the version of the record that has called for the entry.
fn parse(name: &str) -> Option<(&'static str, i64)> {
    let secret = ALL.into_iter().find(|secret| is_within(name, secret))?;
    if name == secret {
        return Some((secret, 0));
    }
    let version = name.split('.').nth(2)?.parse().ok()?;
    // Accept only the zero-padded form, because only names of that form sort by their version.
    let is_padded = name.starts_with(&prefix(secret, version));
    is_padded.then_some((secret, version))
}

fn prefix(secret: &str, version: i64) -> String {
    format!("{secret}.{version:020}.")
}

fn random_secret() -> Result<Value> {
    let mut bytes = [0; 32];
    aws_lc_rs::rand::fill(&mut bytes)?;
    let digits: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    Ok(digits.into())
}

impl SharedSettings {
    /// Creates each first secret that is missing, or takes it from the values `in_use`. If two hubs create the same secret,
    /// the older entry wins the merge.
    pub(crate) fn create_secrets(&mut self, in_use: &Values, now: i64) -> Result<()> {
        for name in ALL {
            if !self.0.contains_key(name) {
                let value = in_use.get(name).cloned().map_or_else(random_secret, Ok)?;
                self.insert_secret(name.to_owned(), value, now);
            }
        }
        Ok(())
    }

    /// Whether `wanted` calls for a secret that has not been created yet.
    pub(crate) fn lacks_secrets(&self, wanted: Rotations) -> bool {
        !self.missing_prefixes(wanted).is_empty()
    }

    /// Creates the secrets that `wanted` calls for.
    pub(crate) fn rotate(&mut self, wanted: Rotations, now: i64) -> Result<()> {
        for prefix in self.missing_prefixes(wanted) {
            let name = format!("{prefix}{:016x}", fastrand::u64(..));
            self.insert_secret(name, random_secret()?, now);
        }
        Ok(())
    }

    /// Whether the archive is still written with an operator's key from before the last rotation.
    pub(crate) fn uses_exposed_archive_key(&self) -> bool {
        let newest = self
            .0
            .iter()
            .rfind(|(name, _)| is_within(name, ARCHIVE_KEY));
        let exposed = newest.and_then(|(_, entry)| entry.exposed_key.as_ref());
        exposed.is_some() && exposed == self.own_archive_key().as_ref()
    }

    fn own_archive_key(&self) -> Option<Vec<u8>> {
        let text = |key: &str| self.0.get(key)?.value.as_ref()?.as_str();
        text("archive.url")?;
        let key = text("archive.key_file")?;
        Some(digest(&SHA256, key.as_bytes()).as_ref().to_vec())
    }

    fn missing_prefixes(&self, wanted: Rotations) -> Vec<String> {
        let versions = [
            (HUB_PASSWORD, wanted.hub_password),
            (FRONTEND_PASSWORD, wanted.frontend_password),
            (ARCHIVE_KEY, wanted.archive_key),
        ];
        let is_missing = |(secret, version): &(&str, i64)| {
            let mut created = self.0.keys().filter_map(|name| parse(name));
            *version > 0 && !created.any(|(of, at)| of == *secret && at >= *version)
        };
        let missing = versions.into_iter().filter(is_missing);
        missing
            .map(|(secret, version)| prefix(secret, version))
            .collect()
    }

    fn insert_secret(&mut self, name: String, value: Value, now: i64) {
        let entry = Entry {
            // The version is negative, so that the older of two entries with the same name wins a merge.
            version: -now,
            nonce: fastrand::u64(..),
            value: Some(value),
            exposed_key: if is_within(&name, ARCHIVE_KEY) {
                self.own_archive_key()
            } else {
                None
            },
        };
        self.0.insert(name, entry);
    }

    /// Leaves out the secrets that only records after `version` call for. `version` is that of the receiving machine's record.
    ///
    /// So a hub has a new secret only once it refuses the machine that must not get that secret. And the thief of a machine cannot
    /// plant the secret that will follow its own removal.
    pub(crate) fn without_secrets_after(&self, version: i64) -> Self {
        let is_due = |name: &str| parse(name).is_some_and(|(_, wanted_by)| wanted_by <= version);
        let mut due = self.clone();
        planted!(AdoptsAnySecret, return due);
        due.0
            .retain(|name, _| !is_within(name, SECRETS) || is_due(name));
        due
    }

    pub(crate) fn without_secrets(mut self) -> Self {
        self.0.retain(|name, _| !is_within(name, SECRETS));
        self
    }

    pub(super) fn drop_old_passwords(&mut self) {
        for secret in [HUB_PASSWORD, FRONTEND_PASSWORD] {
            let replacements = self
                .0
                .keys()
                .filter(|name| is_within(name, secret) && *name != secret);
            let old: Vec<_> = replacements.rev().skip(PASSWORDS_MAX).cloned().collect();
            self.0.retain(|name, _| !old.contains(name));
        }
    }
}
