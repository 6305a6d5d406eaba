//! Reads the stored settings of any format: [`SharedSettings`], and a machine's [`Applied`] values.
//!
//! Format 1 differs in two ways:
//!
//! - The table `gateway.acl` was `gateway.consul.acl`.
//! - Quotas and local reads named the catalog's keys under Consul's prefix (see `moved_keys`).
//!
//! The settings have no marker, and a release that writes format 2 keeps and passes on the entries of format 1 without using
//! them. So one copy can have both, and such entries can arrive from another hub at any time. [`SharedSettings::migrate`] therefore
//! handles whatever can only be from format 1, after each read and each merge. [`SharedSettings::migrate_format_1`] handles what
//! has another meaning in each format, and runs only if the caller knows the origin.
//!
//! Each machine migrates its own copy. The new entries depend only on the old ones, so the copies still merge, and a repeated
//! migration changes nothing.

use anyhow::{Result, bail};
use meridian_conf::is_within;
use meridian_format::{Format, FormatError};
use toml::Value;

use super::{Entry, SharedSettings, Values, applied::Applied, split_name};
use crate::moved_keys::{CONSUL_AND_CATALOG, Coverage, is_former_key};

const SETTINGS_FORMAT: Format = Format::UNMARKED;
const APPLIED_FORMAT: Format = Format::UNMARKED;

const FORMER_ACL: &str = "gateway.consul.acl";
const ACL: &str = "gateway.acl";

/// Consul's table, and the address at which format 1 served Consul if that table had no key but those of its ACLs.
const CONSUL: &str = "gateway.consul";
const CONSUL_PORT: (&str, &str) = ("gateway.consul.http", "127.0.0.1:8500");

const LOCAL_READS: &str = "local_reads.prefixes";

/// The limit of [`LOCAL_READS`] in format 2.
const LOCAL_READS_MAX: usize = 31;

/// The nonce of an entry under [`FORMER_ACL`] that has been migrated. Such an entry has no value, and wins a merge against the
/// original, which other machines may still have.
const MIGRATED: u64 = u64::MAX;

/// Returns the name that a stored setting has in this release.
pub fn current_setting_name(name: &str) -> String {
    if is_within(split_name(name).1, FORMER_ACL) {
        name.replacen(FORMER_ACL, ACL, 1)
    } else {
        name.to_owned()
    }
}

/// Fails if an operator's new value names keys that have moved.
pub(super) fn check_prefixes(key: &str, value: &Value) -> Result<()> {
    let prefixes = match value {
        Value::Array(list) if key == LOCAL_READS => list.as_slice(),
        _ if is_quota_prefix(key) => std::slice::from_ref(value),
        _ => &[],
    };
    for prefix in prefixes.iter().filter_map(Value::as_str) {
        if let Coverage::Moved(new) = Coverage::of(prefix) {
            bail!("{key}: the keys under {prefix} have moved. Use {new}");
        }
    }
    Ok(())
}

impl SharedSettings {
    pub(crate) fn decode(json: &[u8]) -> Result<Self, FormatError> {
        let mut settings: Self = SETTINGS_FORMAT.decode(json)?;
        settings.migrate();
        Ok(settings)
    }

    /// Migrates the entries that have no meaning in format 2.
    pub(crate) fn migrate(&mut self) {
        self.rename_acl();
        self.rewrite_prefixes(false);
    }

    /// Completes the migration of settings that are known to have format 1.
    pub(crate) fn migrate_format_1(&mut self) {
        self.migrate();
        self.rewrite_prefixes(true);
        self.keep_consul_port();
    }

    /// Completes the migration of archived settings. Only the `keys` that were archived with them show their format.
    pub(crate) fn migrate_for(&mut self, keys: &[meridian_keyspace::Record]) {
        if keys.iter().any(|record| is_former_key(record.key())) {
            self.migrate_format_1();
        }
    }

    fn rename_acl(&mut self) {
        let former: Vec<_> = (self.0.iter())
            .filter(|(name, entry)| {
                is_within(split_name(name).1, FORMER_ACL) && entry.nonce != MIGRATED
            })
            .map(|(name, entry)| (name.clone(), entry.clone()))
            .collect();
        for (name, old) in former {
            let new_name = current_setting_name(&name);
            let new = old.backdated();
            let is_wanted = match (&old.value, self.0.get(&new_name)) {
                // Once the setting has its new name, unsetting all of Consul's table must not turn the ACLs off.
                (None, existing) => existing.is_none(),
                (Some(value), _)
                    if grants_access(&new_name, value) && self.has_acl_since(old.version) =>
                {
                    false
                }
                (Some(_), existing) => existing
                    .is_none_or(|entry| (entry.version, entry.nonce) < (new.version, new.nonce)),
            };
            if is_wanted {
                self.0.insert(new_name, new);
            }
            let migrated = Entry {
                nonce: MIGRATED,
                value: None,
                ..old
            };
            self.0.insert(name, migrated);
        }
    }

    /// Whether an operator has configured the ACLs under their new name. The former values must then not allow more than the
    /// operator has chosen.
    fn has_acl_since(&self, version: i64) -> bool {
        self.0.iter().any(|(name, entry)| {
            is_within(split_name(name).1, ACL) && entry.value.is_some() && entry.version >= version
        })
    }

    /// Makes quotas and local reads follow the keys that have moved. With `splits`, that includes the prefixes that still cover
    /// some keys.
    fn rewrite_prefixes(&mut self, splits: bool) {
        for (name, entry) in &mut self.0 {
            let key = split_name(name).1;
            let new = match &entry.value {
                Some(Value::String(prefix)) if is_quota_prefix(key) => match Coverage::of(prefix) {
                    Coverage::Moved(new) => new.into(),
                    // A quota has one prefix, and two quotas would allow twice as much.
                    Coverage::Split(_) if splits => CONSUL_AND_CATALOG.into(),
                    Coverage::Split(_) | Coverage::Unchanged => continue,
                },
                Some(Value::Array(prefixes)) if key == LOCAL_READS => local_reads(prefixes, splits),
                Some(_) | None => continue,
            };
            if entry.value.as_ref() != Some(&new) {
                // The new value wins a merge against the old value, and loses against any later change.
                entry.nonce = entry.nonce.saturating_add(1);
                entry.value = Some(new);
            }
        }
    }

    /// Keeps Consul's port open where only the ACLs' table has turned it on. `gateway.acl` opens no port.
    fn keep_consul_port(&mut self) {
        let former: Vec<_> = (self.0.iter())
            .filter(|(name, _)| is_within(split_name(name).1, FORMER_ACL))
            .filter_map(|(name, _)| {
                let acl = self.0.get(&current_setting_name(name))?;
                acl.value.as_ref()?;
                Some((split_name(name).0.map(str::to_owned), acl.version))
            })
            .collect();
        for (region, version) in former {
            let has_table = self.present().any(|(name, _)| {
                let (of, key) = split_name(name);
                is_within(key, CONSUL) && (of.is_none() || of == region.as_deref())
            });
            if !has_table {
                let (key, address) = CONSUL_PORT;
                let name = region.map_or(key.to_owned(), |region| format!("{region}/{key}"));
                let entry = Entry {
                    // The key may have been unset before.
                    version: self.0.get(&name).map_or(version, |unset| unset.version),
                    nonce: u64::MAX,
                    value: Some(address.into()),
                    exposed_key: None,
                };
                self.0.insert(name, entry);
            }
        }
    }
}

impl Entry {
    /// Returns a copy that loses a merge against every change that an operator has made. Such copies keep their order among each
    /// other: the version is in seconds instead of milliseconds, and the milliseconds lead the nonce.
    fn backdated(&self) -> Self {
        Self {
            version: (self.version / 1000).max(1),
            nonce: (self.version % 1000).unsigned_abs() << 54 | self.nonce >> 10,
            ..self.clone()
        }
    }
}

impl Applied {
    pub(crate) fn decode(json: &[u8]) -> Result<Self, FormatError> {
        let mut applied: Self = APPLIED_FORMAT.decode(json)?;
        migrate_values(&mut applied.values);
        // Going back from a trial must not turn the ACLs off either.
        if let Some(trial) = &mut applied.trial {
            migrate_values(&mut trial.previous);
        }
        Ok(applied)
    }
}

/// Migrates one machine's values by the same rules as the settings that they came from.
fn migrate_values(values: &mut Values) {
    let entry = |value| Entry {
        version: i64::MAX,
        nonce: 0,
        value: Some(value),
        exposed_key: None,
    };
    let entries = std::mem::take(values).into_iter();
    let mut settings = SharedSettings(entries.map(|(key, value)| (key, entry(value))).collect());
    settings.migrate();
    values.extend(
        settings
            .present()
            .map(|(key, value)| (key.clone(), value.clone())),
    );
}

/// Whether this setting of the ACLs allows more than its default.
fn grants_access(name: &str, value: &Value) -> bool {
    name.ends_with("_token") || value.as_str() == Some("allow")
}

fn is_quota_prefix(key: &str) -> bool {
    is_within(key, "quotas") && key.ends_with(".prefix")
}

fn local_reads(prefixes: &[Value], splits: bool) -> Value {
    let mut all = prefixes.to_vec();
    for (index, prefix) in prefixes.iter().enumerate() {
        match prefix.as_str().map(Coverage::of) {
            Some(Coverage::Moved(new)) => all[index] = new.into(),
            Some(Coverage::Split(new)) if splits && !all.contains(&new.as_str().into()) => {
                if all.len() < LOCAL_READS_MAX {
                    all.push(new.into());
                } else {
                    all[index] = CONSUL_AND_CATALOG.into();
                }
            }
            Some(Coverage::Split(_) | Coverage::Unchanged) | None => {}
        }
    }
    all.into()
}

#[cfg(test)]
pub(crate) mod tests {
    use serde_json::json;

    use super::*;
    use crate::{
        record::Record,
        settings::{Edit, tests::register_protocol},
    };

    const STORED_AT: i64 = 1_700_000_000_000;
    const NOW: i64 = STORED_AT + 100;

    /// A key and settings in format 1, for the tests of a directory.
    pub(crate) const OLD_KEY: &[u8] = b"meridian/v1/consul/acl/settings";
    pub(crate) const OLD_SETTINGS: &str =
        "gateway.consul.acl.default_policy=deny quotas.all.prefix=meridian/v1/consul/";
    pub(crate) const MIGRATED_SETTINGS: &str = "gateway.acl.default_policy=deny gateway.consul.http=127.0.0.1:8500 quotas.all.prefix=meridian/v1/c";

    /// Returns stored settings. Each word is `NAME=VALUE`, or a name that was unset. Later words are later changes.
    pub(crate) fn stored(words: &str) -> String {
        let entries = words.split(' ').zip(STORED_AT..).map(|(word, version)| {
            let (name, value) = match word.split_once('=') {
                Some((LOCAL_READS, list)) => {
                    (LOCAL_READS, json!(list.split(',').collect::<Vec<_>>()))
                }
                Some((name, text)) => (name, json!(text)),
                None => (word, json!(null)),
            };
            (
                name.to_owned(),
                json!({ "version": version, "nonce": 7, "value": value }),
            )
        });
        json!(entries.collect::<serde_json::Map<_, _>>()).to_string()
    }

    /// The reverse of [`stored`], without the names that were unset.
    pub(crate) fn words(settings: &SharedSettings) -> String {
        let word = |(name, value): (&String, &Value)| {
            format!("{name}={value}").replace(['"', '[', ']', ' '], "")
        };
        settings.present().map(word).collect::<Vec<_>>().join(" ")
    }

    fn decoded(words: &str) -> SharedSettings {
        SharedSettings::decode(stored(words).as_bytes()).unwrap()
    }

    /// The same settings as a hub has them that does not migrate.
    fn unmigrated(words: &str) -> SharedSettings {
        serde_json::from_str(&stored(words)).unwrap()
    }

    #[test]
    fn acl_settings_get_their_new_names_in_every_region() {
        let settings = decoded(
            "gateway.consul.acl.default_policy=allow gateway.consul.acl.default_token=secret \
             eu/gateway.consul.acl.dns_token=other gateway.consul.acl.dns_token",
        );
        assert_eq!(
            words(&settings),
            "eu/gateway.acl.dns_token=other gateway.acl.default_policy=allow gateway.acl.default_token=secret"
        );
    }

    #[test]
    fn former_acl_settings_never_turn_off_or_loosen_the_new_ones() {
        let new = "gateway.acl.default_policy=deny";
        for former in [
            "gateway.consul.acl.default_policy",
            "gateway.consul.acl.default_policy=allow",
        ] {
            assert_eq!(words(&decoded(&format!("{former} {new}"))), new);
            assert_eq!(words(&decoded(&format!("{new} {former}"))), new);
            // Each of two hubs has only one of the entries.
            let mut merged = decoded(new);
            merged.merge(&decoded(&format!("log.level {former}")), NOW);
            assert_eq!(words(&merged), new);
        }
        let regional =
            "eu/gateway.consul.acl.default_policy=allow gateway.consul.acl.default_token=secret";
        assert_eq!(words(&decoded(&format!("{regional} {new}"))), new);
        let stricter =
            decoded("gateway.consul.acl.default_policy=deny gateway.acl.dns_token=secret");
        assert_eq!(
            words(&stricter),
            format!("{new} gateway.acl.dns_token=secret")
        );
    }

    #[test]
    fn hub_that_has_missed_a_change_in_format_1_does_not_undo_it() {
        let stale = decoded("gateway.consul.acl.default_token=secret");
        let current = decoded("log.level gateway.consul.acl.default_token");
        for (mut own, other) in [(stale.clone(), &current), (current.clone(), &stale)] {
            own.merge(other, NOW);
            assert_eq!(words(&own), "");
        }
    }

    #[test]
    fn only_unsetting_the_new_name_turns_the_acls_off() {
        register_protocol();
        let former = "gateway.consul.acl.default_policy=deny";
        let mut settings = decoded(former);
        settings.merge(
            &unmigrated("log.level gateway.consul.acl.default_policy"),
            NOW,
        );
        assert_eq!(words(&settings), "gateway.acl.default_policy=deny");
        let unset = Edit {
            unset: vec![ACL.to_owned()],
            ..Edit::default()
        };
        settings
            .edit(&unset, &Record::default(), false, NOW)
            .unwrap();
        settings.merge(&unmigrated(former), NOW);
        settings.merge(&decoded(former), NOW);
        assert_eq!(words(&settings), "");
    }

    #[test]
    fn migration_wins_every_merge_with_the_original_and_can_be_repeated() {
        let original = "gateway.consul.acl.default_policy=deny quotas.all.prefix=meridian/v1/consul/ \
                        local_reads.prefixes=meridian/v1/consul/node/,meridian/v1/consul/";
        let mut migrated = decoded(original);
        migrated.migrate_format_1();
        let mut again = migrated.clone();
        again.migrate_format_1();
        again.merge(&unmigrated(original), NOW);
        again.merge(&decoded(original), NOW);
        assert!(again == migrated);
        for (name, old) in &unmigrated(original).0 {
            let new = &migrated.0[name];
            assert!(
                (new.version, new.nonce) > (old.version, old.nonce),
                "{name}"
            );
        }
    }

    #[test]
    fn prefix_of_all_consul_keys_is_widened_only_in_format_1() {
        let mut settings = decoded(
            "local_reads.prefixes=app/,meridian/v1/consul/service/,meridian/v1/consul/ \
             quotas.all.prefix=meridian/v1/consul/ quotas.kv.prefix=meridian/v1/consul/kv/ \
             us/quotas.nodes.prefix=meridian/v1/consul/node/",
        );
        let rest = "quotas.kv.prefix=meridian/v1/consul/kv/ us/quotas.nodes.prefix=meridian/v1/catalog/node/";
        let local = "local_reads.prefixes=app/,meridian/v1/catalog/service/,meridian/v1/consul/";
        assert_eq!(
            words(&settings),
            format!("{local} quotas.all.prefix=meridian/v1/consul/ {rest}")
        );
        settings.migrate_format_1();
        assert_eq!(
            words(&settings),
            format!("{local},meridian/v1/catalog/ quotas.all.prefix=meridian/v1/c {rest}")
        );
    }

    #[test]
    fn new_value_that_names_moved_keys_is_refused() {
        register_protocol();
        let set = [(
            "quotas.nodes.prefix".to_owned(),
            "meridian/v1/consul/node/".into(),
        )];
        let edit = Edit {
            set: set.into(),
            ..Edit::default()
        };
        let refused = SharedSettings::default().edit(&edit, &Record::default(), false, NOW);
        assert!(
            refused
                .unwrap_err()
                .to_string()
                .ends_with("Use meridian/v1/catalog/node/")
        );
    }

    #[test]
    fn consul_port_stays_open_where_only_the_acls_have_opened_it() {
        for (before, after) in [
            (
                "gateway.consul.http eu/gateway.consul.acl.default_policy=deny us/gateway.consul.http=:1",
                "eu/gateway.acl.default_policy=deny eu/gateway.consul.http=127.0.0.1:8500 us/gateway.consul.http=:1",
            ),
            (
                "gateway.consul.dns=:53 eu/gateway.consul.acl.default_policy=deny",
                "eu/gateway.acl.default_policy=deny gateway.consul.dns=:53",
            ),
            ("gateway.consul.acl.default_policy", ""),
        ] {
            let mut settings = decoded(before);
            settings.migrate_format_1();
            assert_eq!(words(&settings), after);
        }
    }

    #[test]
    fn applied_values_keep_their_acls_also_when_a_trial_fails() {
        let values =
            json!({ "gateway.consul.acl.default_policy": "deny", "secret.hub": "password" });
        let json =
            json!({ "values": values, "trial": { "previous": values, "digest": 1, "starts": 1 } });
        let mut applied = Applied::decode(json.to_string().as_bytes()).unwrap();
        let expected = json!({ "gateway.acl.default_policy": "deny", "secret.hub": "password" });
        assert_eq!(json!(applied.values), expected);
        assert!(applied.revert(String::new()));
        assert_eq!(json!(applied.values), expected);
    }
}
