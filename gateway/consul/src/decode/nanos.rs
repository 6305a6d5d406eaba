//! Durations in JSON.

use serde::{Deserialize, de};
use serde_json::Value;

/// A duration as Consul takes it in JSON: Go's text, or nanoseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Nanos(pub i64);

impl Nanos {
    /// As a duration; nothing below zero.
    pub fn duration(self) -> std::time::Duration {
        std::time::Duration::from_nanos(self.0.max(0) as u64)
    }
}

impl<'de> Deserialize<'de> for Nanos {
    fn deserialize<D: de::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match Value::deserialize(deserializer)? {
            Value::Null => Ok(Self(0)),
            Value::Number(number) => {
                let nanos = number.as_i64().or(number.as_f64().map(|n| n as i64));
                Ok(Self(nanos.unwrap_or_default()))
            }
            Value::String(text) if text.is_empty() => Ok(Self(0)),
            Value::String(text) => crate::model::duration::parse(&text)
                .map(Self)
                .map_err(de::Error::custom),
            other => Err(de::Error::custom(format!("invalid duration {other}"))),
        }
    }
}
