//! `[quotas]`: limits on what a tenant stores and writes.

use std::collections::BTreeMap;

use crate::{
    section::{Section, tables},
    values::{number, string_if},
};

/// Every write is compared with each quota.
const QUOTAS_MAX: usize = 1000;

tables! {
    /// The quota of one prefix or user.
    pub struct Quota checked by check {
        /// Covers the etcd keys, and the names in every other protocol, that start with this.
        prefix: Option<String> = optional(string_if("a prefix that is not empty", |text| !text.is_empty())),
        /// Covers the writes of this etcd user, and the keys that it may write.
        user: Option<String> = optional(string_if("a user name", |text| !text.is_empty())),
        /// Maximum number of keys.
        keys: Option<u64> = optional(number(0..=1 << 40)),
        /// Maximum size of the keys and their current values.
        bytes: Option<u64> = optional(number(0..=1 << 50)),
        /// Maximum number of writes per second, through all gateways together.
        writes_per_second: Option<u64> = optional(number(1..=1_000_000_000)),
    }
}

impl Quota {
    fn check(&self, section: &mut Section<'_>) {
        match (&self.prefix, &self.user) {
            (None, None) => section.report("prefix", "is missing; set either prefix or user"),
            (Some(_), Some(_)) => section.report(
                "user",
                "cannot be combined with prefix; use one quota for each",
            ),
            (Some(_), None) | (None, Some(_)) => {}
        }
        if [self.keys, self.bytes, self.writes_per_second] == [None; 3] {
            section.report(
                "keys",
                "is missing; set at least one of keys, bytes and writes_per_second",
            );
        }
    }
}

pub(crate) fn read_quotas(section: &mut Section<'_>) -> Option<BTreeMap<String, Quota>> {
    let mut names = section.unread_keys();
    let mut quotas = Vec::new();
    if names.is_empty() {
        // Only the reference visits this table.
        names.push("NAME".to_owned());
    }
    for (count, name) in names.into_iter().enumerate() {
        if !name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
            || !(1..=63).contains(&name.len())
        {
            section.report(
                &name,
                "is not a valid name; use 1 to 63 letters, digits, - and _",
            );
        } else if count == QUOTAS_MAX {
            section.report(
                &name,
                format!("is one quota too many; use at most {QUOTAS_MAX}"),
            );
        }
        let quota = section
            .key(&name, "One quota. NAME appears in errors and metrics.")
            .optional_table(Quota::read);
        quotas.extend(quota.map_or(Some(None), |quota| Some(Some((name, quota?)))));
    }
    quotas.into_iter().collect()
}
