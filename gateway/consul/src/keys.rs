//! The etcd keys of Consul's records.
//!
//! Consul's names are case-insensitive, so each key segment is a name in lower case, with `/` and `%` escaped.
//! The value has the original spelling. KV entries have a separate, configurable prefix.
//!
//! | key under [`PREFIX`] | value |
//! |---|---|
//! | `node/REGION/NODE` | a node |
//! | `service/REGION/NODE/ID` | a service instance |
//! | `check/REGION/NODE/ID` | a health check |
//! | `session/REGION/ID` | a session |
//! | `alive/REGION/ID` | empty, on the session's lease |
//! | `locks/REGION/ID` | a counter that increases with each lock that the session acquires |
//! | `delay/KEY` | empty, on a lease: the KV entry is in its lock delay |
//! | `query/ID` | a prepared query, shared by all regions |
//! | `query-name/NAME` | the id of the query that owns the name |
//! | `heard/REGION` | the gateway that reports the region's RTTs, on a lease |
//! | `region/REGION` | the region's RTTs to the other regions |
//! | `coordinate/REGION/NODE` | a node's network coordinate |
//! | `gateway/REGION/NAME` | a live gateway and its node, on a lease |
//! | `event/REGION/ID` | a user event, on a lease |

use std::{borrow::Borrow, sync::Arc};

use meridian_keyspace::{KeyRange, RangeQuery, Record, SharedKeyspace, shared::Step};

/// The prefix of all records except KV entries.
pub const PREFIX: &str = "meridian/v1/consul/";

/// The default prefix of KV entries.
pub const KV_PREFIX: &str = "meridian/v1/consul/kv/";

/// A case-insensitive name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Lowercase(Box<str>);

impl Lowercase {
    pub(crate) fn new(name: &str) -> Self {
        Self(name.to_lowercase().into())
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }
}

impl Borrow<str> for Lowercase {
    fn borrow(&self) -> &str {
        &self.0
    }
}

/// Returns the names that follow the [`kind`] in a key, or `None` if the key is malformed.
pub(crate) fn names(key: &[u8]) -> Option<Vec<Lowercase>> {
    let parse = |segment: &str| {
        let name = Lowercase::new(&segment.replace("%2f", "/").replace("%25", "%"));
        // Accept only the canonical spelling. The API could not update or delete a key that is spelled differently.
        (escape(name.as_str()) == segment).then_some(name)
    };
    // A valid key has at most three names. Parse up to four, so that the caller can reject a longer key.
    let segments = str::from_utf8(key).ok()?.strip_prefix(PREFIX)?.split('/');
    segments.skip(1).take(4).map(parse).collect()
}

/// Returns the first segment after [`PREFIX`], such as `node`. Empty for other keys.
pub(crate) fn kind(key: &[u8]) -> &[u8] {
    let rest = key.strip_prefix(PREFIX.as_bytes()).unwrap_or_default();
    rest.split(|byte| *byte == b'/').next().unwrap_or_default()
}

/// Returns the size limit of a record's key and value together. KV entries have their own limit.
pub(crate) fn record_bytes_max(key: &[u8]) -> usize {
    match kind(key) {
        b"query" | b"region" | b"gateway" | b"heard" | b"coordinate" => 32 << 10,
        _ => 256 << 10,
    }
}

pub(crate) fn node(region: &str, node: &str) -> Vec<u8> {
    path("node", &[region, node])
}

pub(crate) fn service(region: &str, node: &str, id: &str) -> Vec<u8> {
    path("service", &[region, node, id])
}

pub(crate) fn check(region: &str, node: &str, id: &str) -> Vec<u8> {
    path("check", &[region, node, id])
}

pub(crate) fn session(region: &str, id: &str) -> Vec<u8> {
    path("session", &[region, id])
}

pub(crate) fn alive(region: &str, id: &str) -> Vec<u8> {
    path("alive", &[region, id])
}

pub(crate) fn locks(region: &str, id: &str) -> Vec<u8> {
    path("locks", &[region, id])
}

pub(crate) fn delay(key: &[u8]) -> Vec<u8> {
    let mut text = format!("{PREFIX}delay/");
    for byte in key {
        match byte {
            b'/' | b'%' | 0..=0x1f | 0x7f.. => text.push_str(&format!("%{byte:02x}")),
            _ => text.push(char::from(*byte)),
        }
    }
    text.into_bytes()
}

pub(crate) fn query(id: &str) -> Vec<u8> {
    path("query", &[id])
}

pub(crate) fn query_name(name: &str) -> Vec<u8> {
    path("query-name", &[name])
}

pub(crate) fn region(region: &str) -> Vec<u8> {
    path("region", &[region])
}

pub(crate) fn reporter(region: &str) -> Vec<u8> {
    path("heard", &[region])
}

pub(crate) fn coordinate(region: &str, node: &str) -> Vec<u8> {
    path("coordinate", &[region, node])
}

pub(crate) fn gateway(region: &str, name: &str) -> Vec<u8> {
    path("gateway", &[region, name])
}

pub(crate) fn event(region: &str, id: &str) -> Vec<u8> {
    path("event", &[region, id])
}

fn path(kind: &str, segments: &[&str]) -> Vec<u8> {
    let mut key = format!("{PREFIX}{kind}");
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
pub(crate) fn scan(
    keyspace: &Arc<SharedKeyspace>,
    prefix: &[u8],
    mut visit: impl FnMut(&Record),
) -> u64 {
    let range = KeyRange::prefix(prefix);
    let Ok(mut scan) = keyspace.scan(RangeQuery::of(range.span())) else {
        return 0;
    };
    while scan.step(&mut visit) == Step::More {}
    scan.revision().get() as u64
}

/// Counts the keys that start with `prefix`, without visiting each.
pub(crate) fn count(keyspace: &SharedKeyspace, prefix: &[u8]) -> usize {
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
            b"meridian/v1/consul/service/us/web%2f1/a%25b%2fc"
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
