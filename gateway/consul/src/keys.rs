//! Where Consul's records lie in the keyspace, versioned by their prefix.
//!
//! Invariant: each record has one key, and a key tells its record. A segment is a name folded to
//! lower case (Consul tells names apart without case) with `/` and `%` written as `%2f` and `%25`;
//! the spelling that was registered is in the value. KV is not here: its prefix is configured.
//!
//! | key under [`PREFIX`] | record |
//! |---|---|
//! | `node/REGION/NODE` | [`NodeRecord`](crate::model::NodeRecord) |
//! | `service/REGION/NODE/SERVICE-ID` | [`ServiceRecord`](crate::model::ServiceRecord) |
//! | `check/REGION/NODE/CHECK-ID` | [`CheckRecord`](crate::model::CheckRecord) |
//! | `session/REGION/ID` | [`SessionRecord`](crate::model::SessionRecord) |
//! | `alive/REGION/ID` | empty, on the session's lease: gone when its TTL has passed |
//! | `locks/REGION/ID` | a number that rises with each lock the session takes |
//! | `delay/KEY` | empty, on a lease of its own: the KV key KEY is inside a lock-delay |
//! | `query/ID` | a prepared query, of all regions |
//! | `query-name/NAME` | the id of the query that has this name: no two have one |
//! | `heard/REGION` | the gateway that measures for its region, on a lease: gone when the region is not heard of |
//! | `region/REGION` | how far the other regions are from a region, and where it can be measured |
//! | `coordinate/REGION/NODE` | a node's network coordinate |
//! | `gateway/REGION/NAME` | a live gateway and its node, on a lease |
//! | `event/REGION/ID` | a user event, on a lease |

use std::fmt;

/// Everything of ours but KV.
pub const PREFIX: &str = "meridian/v1/consul/";

/// Where KV lies unless configured otherwise.
pub const KV_PREFIX: &str = "meridian/v1/consul/kv/";

/// A name without regard to case.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Lowercase(Box<str>);

impl Lowercase {
    /// The name, folded.
    pub fn new(name: &str) -> Self {
        Self(name.to_lowercase().into())
    }

    /// As text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Lowercase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl std::borrow::Borrow<str> for Lowercase {
    fn borrow(&self) -> &str {
        &self.0
    }
}

/// What a key under [`PREFIX`] is of. Segments are folded.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Place {
    Node {
        region: String,
        node: String,
    },
    Service {
        region: String,
        node: String,
        id: String,
    },
    Check {
        region: String,
        node: String,
        id: String,
    },
    Session {
        region: String,
        id: String,
    },
    Alive {
        region: String,
        id: String,
    },
    Delay {
        key: String,
    },
    Query {
        id: String,
    },
    QueryName {
        name: String,
    },
    Region {
        region: String,
    },
    Heard {
        region: String,
    },
    Coordinate {
        region: String,
        node: String,
    },
    Gateway {
        region: String,
        name: String,
    },
    Event {
        region: String,
        id: String,
    },
}

impl Place {
    /// What a key is of; none if it is not under [`PREFIX`], or of a kind that is not known.
    pub fn parse(key: &[u8]) -> Option<Self> {
        let key = std::str::from_utf8(key).ok()?;
        let mut parts = key.strip_prefix(PREFIX)?.split('/');
        let kind = parts.next()?;
        if kind == "delay" {
            let key = parts.next()?.to_owned();
            return parts.next().is_none().then_some(Self::Delay { key });
        }
        // A second spelling of a name would be a record that no API call can update or delete.
        let mut next = || {
            let segment = parts.next()?;
            let (name, mut canonical) = (unescape(segment)?, String::new());
            escape(&name.to_lowercase(), &mut canonical);
            (canonical == segment).then_some(name)
        };
        let place = match kind {
            "node" => Self::Node {
                region: next()?,
                node: next()?,
            },
            "service" => Self::Service {
                region: next()?,
                node: next()?,
                id: next()?,
            },
            "check" => Self::Check {
                region: next()?,
                node: next()?,
                id: next()?,
            },
            "session" => Self::Session {
                region: next()?,
                id: next()?,
            },
            "alive" => Self::Alive {
                region: next()?,
                id: next()?,
            },
            "query" => Self::Query { id: next()? },
            "query-name" => Self::QueryName { name: next()? },
            "region" => Self::Region { region: next()? },
            "heard" => Self::Heard { region: next()? },
            "coordinate" => Self::Coordinate {
                region: next()?,
                node: next()?,
            },
            "gateway" => Self::Gateway {
                region: next()?,
                name: next()?,
            },
            "event" => Self::Event {
                region: next()?,
                id: next()?,
            },
            _ => return None,
        };
        parts.next().is_none().then_some(place)
    }
}

/// Which kind of record a key is of; empty for one that is not under [`PREFIX`].
pub fn kind(key: &[u8]) -> &[u8] {
    let rest = key.strip_prefix(PREFIX.as_bytes()).unwrap_or_default();
    rest.split(|byte| *byte == b'/').next().unwrap_or_default()
}

/// The most bytes that a record's key and value may have together. KV entries have their own limit.
pub(crate) fn record_bytes_max(key: &[u8]) -> usize {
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

/// The key of a session.
pub fn session(region: &str, id: &str) -> Vec<u8> {
    path("session", &[region, id])
}

/// The key that is there while a session's TTL runs.
pub fn alive(region: &str, id: &str) -> Vec<u8> {
    path("alive", &[region, id])
}

/// The key that every newly taken lock of a session changes, so that a session that ends cannot miss
/// one.
pub fn locks(region: &str, id: &str) -> Vec<u8> {
    path("locks", &[region, id])
}

/// The key that is there while a KV key may not be acquired.
pub fn delay(key: &[u8]) -> Vec<u8> {
    format!("{PREFIX}delay/{}", delay_segment(key)).into_bytes()
}

/// A KV key, any bytes, as one segment.
pub fn delay_segment(key: &[u8]) -> String {
    let mut text = String::with_capacity(key.len() + 8);
    for byte in key {
        match byte {
            b'/' | b'%' | 0..=0x1f | 0x7f.. => text.push_str(&format!("%{byte:02x}")),
            _ => text.push(char::from(*byte)),
        }
    }
    text
}

/// The key of a prepared query.
pub fn query(id: &str) -> Vec<u8> {
    path("query", &[id])
}

/// The key that reserves a prepared query's name.
pub fn query_name(name: &str) -> Vec<u8> {
    path("query-name", &[name])
}

/// The key of what a region measures of the others.
pub fn region(region: &str) -> Vec<u8> {
    path("region", &[region])
}

/// The key that is there while a region is heard of.
pub fn reporter(region: &str) -> Vec<u8> {
    path("heard", &[region])
}

/// The key of a node's coordinate.
pub fn coordinate(region: &str, node: &str) -> Vec<u8> {
    path("coordinate", &[region, node])
}

/// The key of a gateway.
pub fn gateway(region: &str, name: &str) -> Vec<u8> {
    path("gateway", &[region, name])
}

/// The key of a user event.
pub fn event(region: &str, id: &str) -> Vec<u8> {
    path("event", &[region, id])
}

fn path(kind: &str, segments: &[&str]) -> Vec<u8> {
    let mut key = format!("{PREFIX}{kind}");
    for segment in segments {
        key.push('/');
        escape(&segment.to_lowercase(), &mut key);
    }
    key.into_bytes()
}

fn escape(segment: &str, into: &mut String) {
    for char in segment.chars() {
        match char {
            '/' => into.push_str("%2f"),
            '%' => into.push_str("%25"),
            char => into.push(char),
        }
    }
}

pub(crate) fn unescape(segment: &str) -> Option<String> {
    if !segment.contains('%') {
        return Some(segment.to_owned());
    }
    let bytes = segment.as_bytes();
    let mut out = Vec::with_capacity(bytes.len());
    let mut at = 0;
    while let Some(byte) = bytes.get(at) {
        if *byte == b'%' {
            let hex = segment.get(at + 1..at + 3)?;
            out.push(u8::from_str_radix(hex, 16).ok()?);
            at += 3;
        } else {
            out.push(*byte);
            at += 1;
        }
    }
    String::from_utf8(out).ok()
}

/// The first key after all that begin with `prefix`.
pub fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < 0xff {
            end.push(last + 1);
            return end;
        }
    }
    // etcd's "to the end of all keys".
    vec![0]
}

#[cfg(test)]
mod tests;
