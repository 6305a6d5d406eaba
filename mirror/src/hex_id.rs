//! Serializes 64-bit ids as hexadecimal strings, the form that etcdctl uses.
//!
//! As JSON numbers they would be rounded by jq and JavaScript.

use std::fmt::LowerHex;

use serde::{Deserialize, Deserializer, Serializer, de::Error};

pub(crate) fn serialize<S: Serializer>(
    id: &impl LowerHex,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&format_args!("{id:x}"))
}

/// Reads a lease id. Also accepts a number, which earlier releases wrote.
pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<i64, D::Error> {
    match serde_json::Value::deserialize(deserializer)? {
        serde_json::Value::String(text) => u64::from_str_radix(&text, 16)
            .map(u64::cast_signed)
            .map_err(Error::custom),
        other => i64::deserialize(other).map_err(Error::custom),
    }
}

/// Formats a digest.
pub(crate) fn encode(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
