//! The settings that all machines of an installation share (decision 0037). This module does no I/O.
//!
//! The settings are not stored in etcd. So they can be changed while etcd accepts no writes, and etcd's backups contain no
//! secrets. Instead:
//!
//! 1. Each hub has a copy of all settings. An operator's change goes to one hub, and gives each changed key a new version.
//! 2. Machines merge the hubs' copies key by key, and the later version wins. An unset key stays as an entry without a value.
//! 3. A key applies to all regions (`KEY`) or to one region (`REGION/KEY`). The regional value takes precedence.
//!
//! A gateway or witness must never receive a setting that it does not use, because some settings are secrets.

pub(crate) mod applied;
pub(crate) mod arbiter;
pub(crate) mod format;
pub(crate) mod progress;
mod protections;
mod secrets;

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Error, Result, ensure};
use aws_lc_rs::digest::{Context, SHA256};
use base64::{Engine, prelude::BASE64_STANDARD};
use meridian_advice::Advice;
use meridian_conf::{HIDDEN, Kind, Scope, Setting, is_within, protocol_tables};
use serde::{Deserialize, Serialize};
use toml::Value;

pub(crate) use self::secrets::{ARCHIVE_KEY, FRONTEND_PASSWORD, HUB_PASSWORD, SECRETS};
use crate::record::{Machine, Record, Role, removal::FUTURE_MS_MAX};

/// The settings that a gateway which is restricted to key prefixes does not receive, besides the protocols' tables. With
/// the TLS keys it could pose as the other gateways, and `gateway.acl` contains tokens.
const NOT_OF_TENANTS: [&str; 5] = [
    "gateway.acl",
    "gateway.etcd.tls.cert",
    "gateway.etcd.tls.key",
    "tracing.tls.cert",
    "tracing.tls.key",
];

/// The tables that gateways receive. The next constant has the tables for witnesses.
const OF_GATEWAYS: [&str; 7] = [
    "audit", "gateway", "link", "log", "node", "quotas", "tracing",
];
const OF_WITNESSES: [&str; 1] = ["log"];

/// The tables that a running node can change without a restart.
const RELOADED: [&str; 5] = ["arbiter", "local_reads", "quotas", "site", SECRETS];

const BYTES_MAX: usize = 1 << 20;
const TOMBSTONES_MAX: usize = 2_048;

/// The settings of one machine, by key. The value of a file is its contents in Base64.
pub(crate) type Values = BTreeMap<String, Value>;

/// Identifies a set of changes. A digest reveals no value of a setting.
pub(crate) type Digest = u64;

/// The settings of an installation, by their name: `KEY`, or `REGION/KEY`.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct SharedSettings(BTreeMap<String, Entry>);

#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Entry {
    /// At least the time of the change in Unix milliseconds. Zero for an option of `meridian init`, and negative for a secret.
    #[serde(rename = "version")]
    version: i64,
    /// Orders changes with the same version.
    #[serde(rename = "nonce")]
    nonce: u64,
    /// `None` once the key has been unset.
    #[serde(rename = "value")]
    value: Option<Value>,
    /// Set for a new key of the archive: a hash of the operator's own archive key at that time. The hubs cannot replace the
    /// operator's key, so this shows whether the operator has replaced it since.
    #[serde(
        rename = "exposed_key",
        default,
        skip_serializing_if = "Option::is_none"
    )]
    exposed_key: Option<Vec<u8>>,
}

/// An operator's change. Repeating it has no further effect.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Edit {
    /// New values by name. The value of a file is its contents in Base64.
    pub set: BTreeMap<String, Value>,
    /// The names of the keys or tables to remove, unless `set` has them. `REGION/` stands for all settings of a region. An
    /// empty name stands for all settings except the options of `meridian init`. Those two forms name no protection.
    pub unset: Vec<String>,
    /// Further keys to remove, which the operator has not named. The change is refused if that would end a protection.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub omitted: Vec<String>,
}

/// How one setting has changed. Secrets are hidden.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the names describe the fields")]
pub struct Difference {
    pub name: String,
    pub old: Option<String>,
    pub new: Option<String>,
}

/// Splits the name of a setting into its region and its key.
pub fn split_name(name: &str) -> (Option<&str>, &str) {
    name.split_once('/')
        .map_or((None, name), |(region, key)| (Some(region), key))
}

fn is_within_any(key: &str, tables: &[&str]) -> bool {
    tables.iter().any(|table| is_within(key, table))
}

fn is_reloaded(name: &str) -> bool {
    is_within_any(split_name(name).1, &RELOADED)
}

fn display(name: &str, value: &Value) -> String {
    match Setting::find(split_name(name).1) {
        Ok(setting) if setting.kind != Kind::File => setting.display(value),
        Ok(_) | Err(_) => HIDDEN.to_owned(),
    }
}

/// The regions that have a machine or a token.
fn regions_of(record: &Record) -> BTreeSet<&str> {
    let invited = record.invitations.iter().map(|token| token.region.as_str());
    record
        .machines
        .iter()
        .map(|machine| machine.region.as_str())
        .chain(invited)
        .collect()
}

impl Edit {
    /// Checks each name and value by itself.
    fn check(&self, record: &Record, stored: &SharedSettings) -> Result<()> {
        let regions = regions_of(record);
        for (name, value) in &self.set {
            let (region, key) = split_name(name);
            let setting = Setting::find(key).map_err(Error::msg)?;
            if setting.kind != Kind::File {
                setting.check(key, value).map_err(Error::msg)?;
            }
            format::check_prefixes(key, value)?;
            let sites: BTreeSet<_> = record.hubs().into_iter().map(|hub| &hub.region).collect();
            ensure!(
                (key, value.as_str()) != ("move.on_standby_loss", Some("wait")) || sites.len() > 1,
                "{key}: \"wait\" would stop all writes, because there is no standby. Join a second site first"
            );
            if let Some(region) = region {
                ensure!(
                    setting.scope == Scope::Region,
                    "{key}: must be the same in all regions; set it without a region"
                );
                ensure!(
                    regions.contains(region),
                    "the region {region:?} has no machine and no token. Use one of {regions:?}"
                );
            }
        }
        let paths = self.unset.iter().map(|name| split_name(name).1);
        // A stored key can be unset even if this release does not know it.
        let is_stored = |path: &str| {
            !is_within(path, SECRETS)
                && stored.present().any(|(name, _)| split_name(name).1 == path)
        };
        paths
            .filter(|path| !path.is_empty() && !is_stored(path))
            .try_for_each(Setting::check_path)
            .map_err(Error::msg)
    }

    /// Whether the operator has named the setting for removal, or a table that contains it.
    fn names(&self, name: &str) -> bool {
        let mut paths = self.unset.iter();
        paths.any(|path| !split_name(path).1.is_empty() && is_within(name, path))
    }

    fn removes(&self, name: &str, entry: &Entry) -> bool {
        let replaces = |scope: &String| split_name(scope).1.is_empty() && name.starts_with(scope);
        let is_replaced =
            entry.version > 0 && !is_within(name, SECRETS) && self.unset.iter().any(replaces);
        let is_omitted = !is_within(name, SECRETS) && self.omitted.iter().any(|key| key == name);
        !self.set.contains_key(name) && (self.names(name) || is_replaced || is_omitted)
    }
}

impl SharedSettings {
    /// Returns the settings that the options of `meridian init` stand for.
    pub(crate) fn of_init(record: &Record, password: Option<String>) -> Self {
        let mut all = Self::default();
        let file = record
            .user
            .as_ref()
            .and(password)
            .map(|text| BASE64_STANDARD.encode(text));
        for (key, option) in [
            ("home.password_file", &file),
            ("archive.url", &record.archive),
            ("home.user", &record.user),
        ] {
            if let Some(text) = option {
                all.set_option(key, text);
            }
        }
        all
    }

    /// Stores an option of `meridian init`.
    pub(crate) fn set_option(&mut self, key: &str, text: &str) {
        let entry = Entry {
            version: 0,
            nonce: 0,
            value: Some(text.into()),
            exposed_key: None,
        };
        self.0.insert(key.to_owned(), entry);
    }

    /// Removes what ties a restored installation to the old machines, their archive and their arbiter. Returns a warning
    /// for each setting that the operator has to make again.
    pub(crate) fn detach(&mut self, has_archive: bool) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.present().any(|(name, _)| name == arbiter::URL) {
            warnings.push(format!(
                "the old installation's arbiter.url is not restored, so that a drill does not use its bucket. Unless you \
                 have passed --arbiter, failover is manual until you run `{}` or join a witness",
                Advice::ConfigSetTo(&"arbiter.url=URL")
            ));
        }
        self.0.retain(|name, _| match split_name(name).1 {
            "archive.retention" => has_archive,
            key => !is_within_any(key, &["arbiter", "archive", SECRETS, "link.neighbours"]),
        });
        let policy = self
            .0
            .remove("move.on_standby_loss")
            .and_then(|entry| entry.value);
        if policy.as_ref().and_then(Value::as_str) == Some("wait") {
            warnings.push(format!(
                "writes cannot wait for a standby yet. When a second site has joined, run `{}` again",
                Advice::ConfigSetTo(&"move.on_standby_loss=wait")
            ));
        }
        warnings
    }

    /// Adds the changes that only `other` has.
    pub(crate) fn merge(&mut self, other: &Self, now: i64) {
        for (name, new) in &other.0 {
            let is_later = |old: &Entry| (new.version, new.nonce) > (old.version, old.nonce);
            if new.version < now + FUTURE_MS_MAX && self.0.get(name).is_none_or(is_later) {
                self.0.insert(name.clone(), new.clone());
            }
        }
        self.migrate();
        self.drop_old_passwords();
        // Limit the number of unset entries for quotas. Only quotas have an unbounded number of possible names.
        let unset = self.0.iter().filter(|(name, entry)| {
            entry.value.is_none() && is_within(split_name(name).1, "quotas")
        });
        let tombstones: BTreeSet<_> = unset
            .map(|(name, entry)| (entry.version, name.clone()))
            .collect();
        for (_, name) in tombstones.iter().rev().skip(TOMBSTONES_MAX) {
            self.0.remove(name);
        }
    }

    /// Makes an operator's change, and returns the differences.
    ///
    /// With `is_retry`, values that stay the same get a new version too, so that a machine on which they have failed tries
    /// them again.
    pub(crate) fn edit(
        &mut self,
        edit: &Edit,
        record: &Record,
        is_retry: bool,
        now: i64,
    ) -> Result<Vec<Difference>> {
        edit.check(record, self)?;
        for region in edit.unset.iter().filter_map(|name| split_name(name).0) {
            ensure!(
                regions_of(record).contains(region)
                    || self.0.keys().any(|name| split_name(name).0 == Some(region)),
                "the region {region:?} has no machine and no settings. `{}` lists the machines",
                Advice::Status
            );
        }
        let removed = self
            .0
            .iter()
            .filter(|(name, entry)| edit.removes(name, entry));
        let mut changes: BTreeMap<_, _> = removed.map(|(name, _)| (name, None)).collect();
        changes.extend(edit.set.iter().map(|(name, value)| (name, Some(value))));
        let version = now.max(self.version() + 1);
        let mut later = Self::default();
        let mut differences = Vec::new();
        for (name, new) in changes {
            let old = self.0.get(name).and_then(|entry| entry.value.as_ref());
            if old != new {
                differences.push(Difference {
                    name: name.clone(),
                    old: old.map(|value| display(name, value)),
                    new: new.map(|value| display(name, value)),
                });
            }
            if old != new || is_retry {
                let entry = Entry {
                    version,
                    nonce: fastrand::u64(..),
                    value: new.cloned(),
                    exposed_key: None,
                };
                later.0.insert(name.clone(), entry);
            }
        }
        ensure!(
            edit.set.is_empty() || serde_json::to_vec(&[&*self, &later])?.len() <= BYTES_MAX,
            "the settings would take more than 1 MiB. Unset some first"
        );
        let mut new = self.clone();
        new.merge(&later, now);
        new.check_protections(self.present(), edit)?;
        *self = new;
        Ok(differences)
    }

    /// The version of the last change.
    pub(crate) fn version(&self) -> i64 {
        self.0.values().map(|entry| entry.version).fold(0, i64::max)
    }

    pub(crate) fn digest(&self) -> Digest {
        digest_of(self.0.iter())
    }

    /// The regions that have settings of their own.
    pub(crate) fn regions(&self) -> BTreeSet<&str> {
        self.present()
            .filter_map(|(name, _)| split_name(name).0)
            .collect()
    }

    /// Returns the operator's settings by name, with secrets hidden.
    pub(crate) fn displayed(&self) -> BTreeMap<String, String> {
        let shown = self.present().filter(|(name, _)| !is_within(name, SECRETS));
        shown
            .map(|(name, value)| (name.clone(), display(name, value)))
            .collect()
    }

    /// Returns the settings that `machine` may receive. A hub gets all settings, because it passes them on.
    pub(crate) fn visible_to(&self, machine: &Machine) -> Self {
        match machine.role {
            Role::Site => self.clone(),
            Role::Gateway | Role::Witness => Self(
                self.used_by(machine)
                    .map(|(name, entry)| (name.clone(), entry.clone()))
                    .collect(),
            ),
        }
    }

    /// Returns the values that apply on `machine`.
    pub(crate) fn values_for(&self, machine: &Machine) -> Values {
        let mut used: Vec<_> = self.used_by(machine).collect();
        used.sort_by_key(|(name, _)| split_name(name).0.is_some());
        let mut values = Values::new();
        for (name, value) in used
            .into_iter()
            .filter_map(|(name, entry)| Some((name, entry.value.as_ref()?)))
        {
            if is_within(name, SECRETS) {
                secrets::insert(&mut values, name, value);
            } else {
                values.insert(split_name(name).1.to_owned(), value.clone());
            }
        }
        values
    }

    /// Returns the key prefixes of the frontends that any region runs.
    pub(crate) fn frontend_prefixes(&self) -> BTreeSet<String> {
        let mut prefixes = BTreeSet::new();
        for (name, value) in self.present() {
            let key = split_name(name).1;
            for table in protocol_tables() {
                let Some(relative) = table.relative(key) else {
                    continue;
                };
                prefixes.insert(table.prefix.to_owned());
                prefixes.extend(table.shared_prefix.map(str::to_owned));
                if table.prefix_key == Some(relative) {
                    prefixes.extend(value.as_str().map(str::to_owned));
                }
            }
        }
        prefixes
    }

    /// Returns a digest that changes with [`Self::values_for`], and with each attempt to unset a key that needs a restart.
    pub(crate) fn digest_for(&self, machine: &Machine) -> Digest {
        digest_of(
            self.used_by(machine)
                .filter(|(name, entry)| entry.value.is_some() || !is_reloaded(name)),
        )
    }

    /// Like [`Self::digest_for`], without the keys that never need a restart.
    pub(crate) fn restart_digest_for(&self, machine: &Machine) -> Digest {
        digest_of(self.used_by(machine).filter(|(name, _)| !is_reloaded(name)))
    }

    fn present(&self) -> impl Iterator<Item = (&String, &Value)> {
        self.0
            .iter()
            .filter_map(|(name, entry)| Some((name, entry.value.as_ref()?)))
    }

    fn used_by(&self, machine: &Machine) -> impl Iterator<Item = (&String, &Entry)> {
        // A hub considers the frontends of all regions. Every hub must be able to create the frontends' etcd user,
        // whichever region runs the frontends.
        let names = self
            .present()
            .filter(|(name, _)| machine.role == Role::Site || uses(machine, name));
        let present: BTreeSet<_> = names.map(|(name, _)| split_name(name)).collect();
        let needs_login = protocol_tables()
            .iter()
            .map(|table| table.path)
            .any(|table| {
                let user = format!("{table}.user");
                let has_user = |region| {
                    present
                        .iter()
                        .any(|(of, key)| *key == user && (of.is_none() || *of == region))
                };
                present
                    .iter()
                    .any(|(region, key)| is_within(key, table) && !has_user(*region))
            });
        self.0.iter().filter(move |(name, _)| {
            if is_within(name, FRONTEND_PASSWORD) {
                needs_login
            } else {
                uses(machine, name)
            }
        })
    }
}

fn uses(machine: &Machine, name: &str) -> bool {
    let (region, key) = split_name(name);
    let is_for_role = match machine.role {
        Role::Site => key != "link.neighbours",
        Role::Gateway if is_restricted(machine) && !is_for_tenants(key) => false,
        Role::Gateway => is_within_any(key, &OF_GATEWAYS),
        Role::Witness => is_within_any(key, &OF_WITNESSES),
    };
    is_for_role && region.is_none_or(|region| region == machine.region)
}

fn is_for_tenants(key: &str) -> bool {
    let mut tables = protocol_tables().iter();
    !is_within_any(key, &NOT_OF_TENANTS) && !tables.any(|table| is_within(key, table.path))
}

pub(crate) fn is_restricted(machine: &Machine) -> bool {
    !machine.grant.prefixes.is_empty()
}

fn digest_of<'a>(entries: impl Iterator<Item = (&'a String, &'a Entry)>) -> Digest {
    let mut context = Context::new(&SHA256);
    for (name, Entry { version, nonce, .. }) in entries {
        context.update(format!("{name} {version} {nonce}\n").as_bytes());
    }
    Digest::from_le_bytes(
        *context
            .finish()
            .as_ref()
            .first_chunk()
            .expect("SHA-256 has 32 bytes"),
    )
}

#[cfg(test)]
pub(crate) mod tests;
