//! The stored tokens, policies and roles as a whole, in whichever format they are (decision 0058).

use meridian_keyspace::{KeyRange, Record, SharedKeyspace};

use crate::{format::ACL_PREFIXES, keys};

/// The keys that turn the ACLs on and close the bootstrap. Without them a stranger has more access, not less.
const LOCKS: [&[u8]; 2] = [b"settings", b"bootstrap"];

/// Exists once a client has written or deleted data that needs a token. etcd's history and snapshots outlast the data.
///
/// It is under the ACLs' prefix, where an undo leaves it alone and earlier releases ignore it.
pub(crate) const PROTECTED: &str = "meridian/v1/catalog/acl/protected";

/// Limits the search for deleted keys. Any result of it is enough.
const VISITS_MAX: usize = 16;

/// Returns the prefixes of the keys.
pub fn prefixes() -> Vec<String> {
    ACL_PREFIXES.map(str::to_owned).into()
}

/// Whether a key is under one of the [`prefixes`].
pub fn contains(key: &[u8]) -> bool {
    name_of(key).is_some()
}

fn name_of(key: &[u8]) -> Option<&[u8]> {
    (ACL_PREFIXES.iter()).find_map(|prefix| key.strip_prefix(prefix.as_bytes()))
}

fn has_any(keys: &SharedKeyspace, name: &str) -> bool {
    let count = |prefix: &&str| keys::count(keys, [prefix, name].concat().as_bytes());
    ACL_PREFIXES.iter().any(|prefix| count(prefix) > 0)
}

/// Whether any token is stored, and with it a secret.
pub fn has_tokens(keys: &SharedKeyspace) -> bool {
    has_any(keys, "token/") || has_any(keys, "unconfirmed/")
}

/// Whether a client of any gateway has ever changed a key that [`Caller::protects`](crate::store::Caller::protects).
pub fn was_protected(keys: &SharedKeyspace) -> bool {
    keys.read(|keys| keys.get(PROTECTED.as_bytes()).is_some())
}

/// Whether a key exists under `prefix`, or the replica's history has one. That covers what was stored before tokens were needed.
pub fn is_or_was_used(keys: &SharedKeyspace, prefix: &[u8]) -> bool {
    let range = KeyRange::prefix(prefix);
    keys::count(keys, prefix) > 0
        || keys.read(|keys| {
            let changes = keys.revisions_in(range.span(), keys.floor().next(), VISITS_MAX);
            changes.is_none_or(|revisions| !revisions.is_empty())
        })
}

/// Whether all gateways enforce the ACLs.
pub fn is_enforced(keys: &SharedKeyspace) -> bool {
    has_any(keys, "settings")
}

/// Replaces the ACL keys in `restored` with those in `newest`. Returns whether they differed.
///
/// The ACLs stay on, and the bootstrap stays closed, if that is so in either state.
pub fn keep_newest(restored: &mut Vec<Record>, newest: &[Record]) -> bool {
    // A restored cluster has no history, so the marker goes back with the data.
    let is_rule = |record: &Record| contains(record.key()) && record.key() != PROTECTED.as_bytes();
    let newest: Vec<&Record> = newest.iter().filter(|record| is_rule(record)).collect();
    let is_missing = |lock: &[u8]| !newest.iter().any(|new| name_of(new.key()) == Some(lock));
    let is_replaced = |record: &mut Record| {
        let is_kept = |name: &[u8]| LOCKS.contains(&name) && is_missing(name);
        is_rule(record) && !name_of(record.key()).is_some_and(is_kept)
    };
    let mut old: Vec<Record> = restored.extract_if(.., is_replaced).collect();
    old.sort_by(|a, b| a.key().cmp(b.key()));
    let is_unchanged = |new: &&Record| {
        let found = old.binary_search_by(|record| record.key().cmp(new.key()));
        found.is_ok_and(|index| old[index].fields().value == new.fields().value)
    };
    let is_same = old.len() == newest.len() && newest.iter().all(is_unchanged);
    restored.extend(newest.into_iter().cloned());
    !is_same
}

#[cfg(test)]
mod tests {
    use meridian_keyspace::{Revision, record::Fields};

    use super::*;

    /// Parses words such as `catalog/acl/token/a=1`.
    fn records(text: &str) -> Vec<Record> {
        let record = |word: &str| {
            let (key, value) = word.split_once('=').unwrap_or((word, ""));
            Record::new(Fields {
                key: format!("meridian/v1/{key}").as_bytes(),
                value: value.as_bytes(),
                create_revision: Revision::new(2),
                mod_revision: Revision::new(2),
                version: 1,
                ..Fields::default()
            })
        };
        let mut all: Vec<_> = text.split_whitespace().map(record).collect();
        all.sort_by(|a, b| a.key().cmp(b.key()));
        all
    }

    #[test]
    fn restored_keys_get_the_newest_tokens_and_stay_locked() {
        for (restored, newest, expected, differs) in [
            // A deleted token, a narrowed policy and a new token. Other keys go back.
            (
                "catalog/acl/token/a catalog/acl/policy/p=wide catalog/node/n=old",
                "catalog/acl/token/b catalog/acl/policy/p=narrow catalog/node/n=new",
                "catalog/acl/token/b catalog/acl/policy/p=narrow catalog/node/n=old",
                true,
            ),
            // A time before the bootstrap.
            (
                "",
                "catalog/acl/bootstrap catalog/acl/settings",
                "catalog/acl/bootstrap catalog/acl/settings",
                true,
            ),
            // All keys were deleted since.
            (
                "catalog/acl/bootstrap catalog/acl/settings catalog/acl/token/a",
                "",
                "catalog/acl/bootstrap catalog/acl/settings",
                true,
            ),
            // A time before the migration. Two bootstrap markers would suspend all tokens.
            (
                "consul/acl/bootstrap consul/acl/token/a consul/kv/key",
                "catalog/acl/bootstrap catalog/acl/token/b",
                "catalog/acl/bootstrap catalog/acl/token/b consul/kv/key",
                true,
            ),
            // The marker is no rule.
            ("", "catalog/acl/protected", "", false),
            ("catalog/acl/protected", "", "catalog/acl/protected", false),
            (
                "catalog/acl/token/a catalog/acl/token/b",
                "catalog/acl/token/a catalog/acl/token/b",
                "catalog/acl/token/a catalog/acl/token/b",
                false,
            ),
        ] {
            let mut keys = records(restored);
            assert_eq!(
                keep_newest(&mut keys, &records(newest)),
                differs,
                "{restored}"
            );
            keys.sort_by(|a, b| a.key().cmp(b.key()));
            assert_eq!(keys, records(expected), "{restored}");
        }
    }
}
