//! The etcd keys of the catalog's records.
//!
//! Names are case-insensitive, so each key segment is a name in lower case, with `/` and `%` escaped.
//! The value has the original spelling. The catalog's extension has keys of the same form under its own prefix.
//!
//! | key under [`PREFIX`] | value |
//! |---|---|
//! | `node/REGION/NODE` | a node |
//! | `service/REGION/NODE/ID` | a service instance |
//! | `check/REGION/NODE/ID` | a health check |
//! | `removed/` and one of these | the stamp of its removal, on a lease |
//! | `query/REGION/ID`, `query/ID` | a prepared query of one datacenter, or of all |
//! | `query-name/REGION/NAME`, `query-name/NAME` | the id of the query that owns the name |
//! | `heard/REGION` | the gateway that reports the region's RTTs, on a lease |
//! | `region/REGION` | the region's RTTs to the other regions |
//! | `coordinate/REGION/NODE` | a node's network coordinate |
//! | `gateway/REGION/NAME` | a live gateway and its node, on a lease |
//! | `members/REGION` | the gateways that may end the region's sessions |
//! | `acl/` | the tokens of all protocols that use the catalog. The extension defines and indexes them |
//! | `acl/unconfirmed/SET.ID` | a token that works only once an operator has confirmed it |
//! | `claim/ID` | the keys that a write has claimed, on a lease |
//! | `writes` | the [authors](meridian_history::Manifest) of the last writes that have shared a revision |
//! | `format` | the [version](crate::format) of all these keys |

use std::{borrow::Borrow, sync::Arc};

use aws_lc_rs::digest::{SHA256, digest};
use meridian_keyspace::{KeyRange, LeaseId, RangeQuery, Record, SharedKeyspace, shared::Step};

/// The prefix of the catalog's records.
pub const PREFIX: &str = "meridian/v1/catalog/";

/// The prefix of the tokens and their rules.
pub const ACL_PREFIX: &str = "meridian/v1/catalog/acl/";

/// The prefix of the tokens that a migration has suspended.
pub const UNCONFIRMED: &str = "meridian/v1/catalog/acl/unconfirmed/";

pub(crate) const CLAIMS: &str = "meridian/v1/catalog/claim/";

const REMOVED: &str = "meridian/v1/catalog/removed/";

/// A case-insensitive name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Lowercase(Box<str>);

impl Lowercase {
    /// Converts a name to lower case.
    pub fn new(name: &str) -> Self {
        Self(name.to_lowercase().into())
    }

    /// Returns the name in lower case.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl Borrow<str> for Lowercase {
    fn borrow(&self) -> &str {
        &self.0
    }
}

/// Returns the names that follow the [`kind`] in a key, or `None` if the key is malformed.
pub fn names(key: &[u8]) -> Option<Vec<Lowercase>> {
    names_under(PREFIX, key)
}

/// Like [`names`], for a key under another prefix.
pub fn names_under(prefix: &str, key: &[u8]) -> Option<Vec<Lowercase>> {
    let parse = |segment: &str| {
        let name = Lowercase::new(&segment.replace("%2f", "/").replace("%25", "%"));
        // Accept only the canonical spelling. The API could not update or delete a key that is spelled differently.
        (escape(name.as_str()) == segment).then_some(name)
    };
    // A valid key has at most three names. Parse up to four, so that the caller can reject a longer key.
    let segments = str::from_utf8(key).ok()?.strip_prefix(prefix)?.split('/');
    segments.skip(1).take(4).map(parse).collect()
}

/// Returns the first segment after [`PREFIX`], such as `node`. Empty for other keys.
pub fn kind(key: &[u8]) -> &[u8] {
    kind_under(PREFIX, key)
}

/// Like [`kind`], for a key under another prefix.
pub fn kind_under<'k>(prefix: &str, key: &'k [u8]) -> &'k [u8] {
    let rest = key.strip_prefix(prefix.as_bytes()).unwrap_or_default();
    rest.split(|byte| *byte == b'/').next().unwrap_or_default()
}

/// Returns the component and the kind of one of Meridian's keys, such as `catalog` and `node`. Both are empty for
/// other keys.
pub(crate) fn component_and_kind(key: &[u8]) -> [&[u8]; 2] {
    let rest = key.strip_prefix(b"meridian/v1/").unwrap_or_default();
    let mut segments = rest.split(|byte| *byte == b'/');
    std::array::from_fn(|_| segments.next().unwrap_or_default())
}

/// Whether a key is that of a node, service, check or coordinate.
pub(crate) fn is_catalog_record(key: &[u8]) -> bool {
    matches!(kind(key), b"node" | b"service" | b"check" | b"coordinate")
}

/// Whether the catalog itself indexes a key.
pub(crate) fn is_own(key: &[u8]) -> bool {
    is_catalog_record(key)
        || matches!(
            kind(key),
            b"removed"
                | b"query"
                | b"query-name"
                | b"heard"
                | b"region"
                | b"gateway"
                | b"members"
                | b"claim"
                | b"writes"
        )
}

/// Returns the key of the marker that the removal of a catalog record leaves.
pub(crate) fn removed(key: &[u8]) -> Vec<u8> {
    [
        REMOVED.as_bytes(),
        key.get(PREFIX.len()..).unwrap_or_default(),
    ]
    .concat()
}

/// Returns the key of the record that a marker refers to.
pub(crate) fn removed_record(marker: &[u8]) -> Option<Vec<u8>> {
    Some([PREFIX.as_bytes(), marker.strip_prefix(REMOVED.as_bytes())?].concat())
}

/// Returns the prefix of a region's records of one kind.
pub fn all_of(kind: &str, region: &str) -> Vec<u8> {
    path(kind, &[region, ""])
}

/// The key of the gateways that may end a region's locks.
pub fn members(region: &str) -> Vec<u8> {
    path("members", &[region])
}

/// Returns the size limit of a record's key and value together.
pub fn record_bytes_max(key: &[u8]) -> usize {
    match kind(key) {
        b"query" | b"region" | b"gateway" | b"heard" | b"coordinate" => 32 << 10,
        _ => 256 << 10,
    }
}

/// The key of a node.
pub fn node(region: &str, node: &str) -> Vec<u8> {
    path("node", &[region, node])
}

/// The key of a service instance.
pub fn service(region: &str, node: &str, id: &str) -> Vec<u8> {
    path("service", &[region, node, id])
}

/// The key of a check.
pub fn check(region: &str, node: &str, id: &str) -> Vec<u8> {
    path("check", &[region, node, id])
}

/// The key of a prepared query. `scope` is its datacenter, or `None` for a global one.
pub fn query(scope: Option<&str>, id: &str) -> Vec<u8> {
    path("query", &scope.into_iter().chain([id]).collect::<Vec<_>>())
}

/// The key that reserves the name of a prepared query.
pub fn query_name(scope: Option<&str>, name: &str) -> Vec<u8> {
    path(
        "query-name",
        &scope.into_iter().chain([name]).collect::<Vec<_>>(),
    )
}

/// The key of a region's RTTs.
pub fn region(region: &str) -> Vec<u8> {
    path("region", &[region])
}

pub(crate) fn claim(lease: LeaseId) -> Vec<u8> {
    format!("{CLAIMS}{:x}", lease.get()).into_bytes()
}

pub(crate) fn reporter(region: &str) -> Vec<u8> {
    path("heard", &[region])
}

/// The key of a node's coordinate.
pub fn coordinate(region: &str, node: &str) -> Vec<u8> {
    path("coordinate", &[region, node])
}

/// The key of a live gateway.
pub fn gateway(region: &str, name: &str) -> Vec<u8> {
    path("gateway", &[region, name])
}

/// The key that reserves the name of an ACL record. It has only a hash, because keys appear in logs and a token's
/// name is its secret.
pub fn acl_name(kind: &str, name: &str) -> Vec<u8> {
    let hash = digest(&SHA256, format!("{kind}/{name}").as_bytes());
    let hex: String = (hash.as_ref().iter())
        .map(|byte| format!("{byte:02x}"))
        .collect();
    path("acl", &["name", &hex])
}

/// Which of two independent sets of ACLs a suspended token comes from.
#[derive(Clone, Copy)]
pub(crate) enum TokenSet {
    First,
    Second,
}

/// The key of a suspended token. Both sets can have a token with the same id.
pub(crate) fn unconfirmed_token(set: TokenSet, id: &[u8]) -> Vec<u8> {
    let set = match set {
        TokenSet::First => "first.",
        TokenSet::Second => "second.",
    };
    [UNCONFIRMED.as_bytes(), set.as_bytes(), id].concat()
}

/// Returns the key of a record of any kind.
pub fn path(kind: &str, segments: &[&str]) -> Vec<u8> {
    path_under(PREFIX, kind, segments)
}

/// Like [`path`], for a key under another prefix.
pub fn path_under(prefix: &str, kind: &str, segments: &[&str]) -> Vec<u8> {
    let mut key = format!("{prefix}{kind}");
    for segment in segments {
        key.push('/');
        key.push_str(&escape(&segment.to_lowercase()));
    }
    key.into_bytes()
}

fn escape(name: &str) -> String {
    name.replace('%', "%25").replace('/', "%2f")
}

/// Visits every record under a prefix. Returns the revision of the read.
pub fn scan(keyspace: &Arc<SharedKeyspace>, prefix: &[u8], mut visit: impl FnMut(&Record)) -> u64 {
    let range = KeyRange::prefix(prefix);
    let Ok(mut scan) = keyspace.scan(RangeQuery::of(range.span())) else {
        return 0;
    };
    while scan.step(&mut visit) == Step::More {}
    scan.revision().get() as u64
}

/// Counts the keys that start with `prefix`, without visiting each.
pub fn count(keyspace: &SharedKeyspace, prefix: &[u8]) -> usize {
    let range = KeyRange::prefix(prefix);
    let query = RangeQuery {
        count_only: true,
        ..RangeQuery::of(range.span())
    };
    let summary = keyspace.read(|keyspace| keyspace.range(&query, &mut |_| {}));
    summary.map_or(0, |summary| summary.count as usize)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_name_has_exactly_one_spelling() {
        assert_eq!(
            service("us", "Web/1", "a%b/c"),
            b"meridian/v1/catalog/service/us/web%2f1/a%25b%2fc"
        );
        for other in ["Web", "a%2Fb", "%61", "%"] {
            assert_eq!(names(format!("{PREFIX}node/us/{other}").as_bytes()), None);
        }
    }

    proptest::proptest! {
        #[test]
        fn names_round_trip(node in ".{1,20}", id in "[%/25fF]{1,12}") {
            let expected = ["us", &node, &id].map(Lowercase::new).to_vec();
            assert_eq!(names(&check("us", &node, &id)), Some(expected));
        }
    }
}
