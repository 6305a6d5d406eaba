//! The etcd keys that have another name in format 2 than in format 1, for the stored values that name key prefixes.
//!
//! In format 1, the service catalog and the ACLs were under Consul's prefix. Only `record::format` and `settings::format` use this
//! module. The gateways move the keys themselves.

const CONSUL: &str = "meridian/v1/consul/";
const CATALOG: &str = "meridian/v1/catalog/";

/// The longest prefix that covers both. No other key of Meridian starts with it.
pub(crate) const CONSUL_AND_CATALOG: &str = "meridian/v1/c";

/// The kinds of keys that went from [`CONSUL`] to [`CATALOG`].
const MOVED: [&str; 12] = [
    "acl/",
    "check/",
    "coordinate/",
    "gateway/",
    "heard/",
    "members/",
    "node/",
    "query-name/",
    "query/",
    "region/",
    "removed/",
    "service/",
];

/// The kinds of keys that are under [`CONSUL`] in both formats.
const STAYED: [&str; 8] = [
    "alive/",
    "dc/",
    "delay/",
    "event/",
    "global-prefixes",
    "kv/",
    "locks/",
    "session/",
];

/// Where the keys that a prefix has covered in format 1 are now.
#[derive(Debug, PartialEq)]
pub(crate) enum Coverage {
    /// The prefix still covers them all.
    Unchanged,
    /// They are all under this prefix. The old prefix covers nothing.
    Moved(String),
    /// Some have stayed, and the others are under this prefix.
    Split(String),
}

impl Coverage {
    pub(crate) fn of(prefix: &str) -> Self {
        if CATALOG.starts_with(prefix) {
            return Self::Unchanged;
        }
        let rest = match prefix.strip_prefix(CONSUL) {
            Some(rest) => rest,
            None if CONSUL.starts_with(prefix) => "",
            None => return Self::Unchanged,
        };
        let overlaps = |kind: &&str| kind.starts_with(rest) || rest.starts_with(kind);
        match (MOVED.iter().any(overlaps), STAYED.iter().any(overlaps)) {
            (false, _) => Self::Unchanged,
            (true, false) => Self::Moved(format!("{CATALOG}{rest}")),
            (true, true) => Self::Split(format!("{CATALOG}{rest}")),
        }
    }
}

/// Whether only format 1 has keys of this kind.
pub(crate) fn is_former_key(key: &[u8]) -> bool {
    key.strip_prefix(CONSUL.as_bytes())
        .is_some_and(|rest| MOVED.iter().any(|kind| rest.starts_with(kind.as_bytes())))
}

#[cfg(test)]
mod tests {
    use super::{Coverage::*, *};

    #[test]
    fn prefix_follows_exactly_the_keys_that_it_has_covered() {
        let catalog = |rest: &str| format!("meridian/v1/catalog/{rest}");
        for (prefix, expected) in [
            ("app/", Unchanged),
            ("meridian/", Unchanged),
            ("meridian/v1/c", Unchanged),
            ("meridian/v1/catalog/service/", Unchanged),
            ("meridian/v1/consul/kv/service/", Unchanged),
            ("meridian/v1/consul/session/", Unchanged),
            ("meridian/v1/consul/services/", Unchanged),
            ("meridian/v1/consul/acl", Moved(catalog("acl"))),
            (
                "meridian/v1/consul/service/us/",
                Moved(catalog("service/us/")),
            ),
            ("meridian/v1/consul/se", Split(catalog("se"))),
            ("meridian/v1/consul/", Split(catalog(""))),
            ("meridian/v1/consul", Split(catalog(""))),
        ] {
            assert_eq!(Coverage::of(prefix), expected, "{prefix}");
        }
    }
}
