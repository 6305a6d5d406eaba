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

/// Reads a lease id.
pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<i64, D::Error> {
    let id = u64::from_str_radix(&String::deserialize(deserializer)?, 16);
    id.map(u64::cast_signed).map_err(Error::custom)
}

/// Formats a digest.
pub(crate) fn encode(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
