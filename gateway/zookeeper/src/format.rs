//! The version of ZooKeeper's keys. `docs/reference/zookeeper.md` describes the layout, which has not changed yet.
//!
//! A release that changes the layout first writes the key `format`. A gateway that cannot read that version stops
//! serving, because its next checkpoint would overwrite what it has not understood.

use meridian_format::Format;
use meridian_keyspace::SharedKeyspace;
use serde_json::{Map, Value};

/// Returns why this release must not use the keys under `prefix`.
pub(crate) fn problem(prefix: &str, replica: &SharedKeyspace) -> Option<String> {
    let key = [prefix, "format"].concat();
    let version = replica.read(|keys| keys.get(key.as_bytes()).cloned())?;
    let decoded = Format::UNMARKED.decode::<Map<String, Value>>(version.fields().value);
    let repair =
        "Put its previous value back in etcd, or delete it if no gateway runs a newer release";
    Some(
        decoded
            .err()?
            .explain(format_args!("the key {key}"), repair),
    )
}
