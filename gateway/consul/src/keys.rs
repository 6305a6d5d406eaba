//! The etcd keys of the records that only Consul has. Global KV entries have a separate, configurable prefix.
//!
//! | key under [`OWN_PREFIX`] | value |
//! |---|---|
//! | `dc/REGION/KEY` | a KV entry of one datacenter |
//! | `global-prefixes` | the prefixes of the KV entries that all datacenters share |
//! | `session/REGION/ID` | a session |
//! | `alive/REGION/ID` | empty, on the session's lease |
//! | `locks/REGION/ID` | written with each lock that the session acquires |
//! | `delay/KEY` | empty, on a lease: the KV entry is in its lock delay |
//! | `event/REGION/ID` | a user event, on a lease |
//!
//! All protocols that use the catalog share the ACLs, so those are under its prefix.
//!
//! | key under [`PREFIX`] | value |
//! |---|---|
//! | `acl/token/ID`, `acl/policy/ID`, `acl/role/ID` | an ACL record |
//! | `acl/name/HASH` | the id of the ACL record that owns a name or a secret |
//! | `acl/settings`, `acl/bootstrap` | ACLs are enabled; they have been bootstrapped |
//! | `acl/protected` | empty: a client has changed data that needs a token |

pub(crate) use meridian_catalog::keys::*;

/// The prefix of the records that no other protocol uses.
pub(crate) const OWN_PREFIX: &str = "meridian/v1/consul/";

/// The prefix of the KV entries of all datacenters.
pub(crate) const DATACENTERS: &str = "meridian/v1/consul/dc/";

/// The key of the global prefixes.
pub(crate) const GLOBAL_PREFIXES: &str = "meridian/v1/consul/global-prefixes";

/// The default prefix of global KV entries.
pub(crate) const KV_PREFIX: &str = "meridian/v1/consul/kv/";

/// The prefix of the service instances.
pub(crate) const SERVICES: &str = "meridian/v1/catalog/service/";

/// The prefixes of the KV entries, and of the prepared queries, which can contain a token.
pub(crate) fn private_prefixes(kv_prefix: &str) -> [&str; 3] {
    [kv_prefix, DATACENTERS, "meridian/v1/catalog/query"]
}

/// The prefix of one datacenter's KV entries.
pub(crate) fn entries(region: &str) -> Vec<u8> {
    path_under(OWN_PREFIX, "dc", &[region, ""])
}

/// The key of a session.
pub(crate) fn session(region: &str, id: &str) -> Vec<u8> {
    path_under(OWN_PREFIX, "session", &[region, id])
}

/// The key on a session's lease.
pub(crate) fn alive(region: &str, id: &str) -> Vec<u8> {
    path_under(OWN_PREFIX, "alive", &[region, id])
}

pub(crate) fn locks(region: &str, id: &str) -> Vec<u8> {
    path_under(OWN_PREFIX, "locks", &[region, id])
}

pub(crate) fn delay(key: &[u8]) -> Vec<u8> {
    let mut text = format!("{OWN_PREFIX}delay/");
    for byte in key {
        match byte {
            b'/' | b'%' | 0..=0x1f | 0x7f.. => text.push_str(&format!("%{byte:02x}")),
            _ => text.push(char::from(*byte)),
        }
    }
    text.into_bytes()
}

/// The key of a user event.
pub(crate) fn event(region: &str, id: &str) -> Vec<u8> {
    path_under(OWN_PREFIX, "event", &[region, id])
}

/// A key of the ACL system.
pub(crate) fn acl(names: &[&str]) -> Vec<u8> {
    path("acl", names)
}
