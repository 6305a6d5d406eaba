//! JSON as Go's decoder takes it, since Consul's clients rely on how it does.
//!
//! Field names match without regard to case, `null` leaves a field as it was, unknown fields are
//! refused or passed over as the caller says, and errors have Go's texts. It knows no record: a
//! type says its fields through serde, each with a default.

mod access;
mod nanos;

use std::fmt;

use serde::de::{self, DeserializeOwned, IntoDeserializer, Visitor};
use serde_json::Value;

use access::{Entries, Items};

pub use nanos::Nanos;

/// What to do with a field that the type does not have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unknown {
    /// Refuse the document.
    Refused,
    /// Pass over it.
    Ignored,
}

/// How field names are matched.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Names {
    /// Without regard to case.
    AnyCase,
    /// Without regard to case and to underscores: `enable_tag_override` is `EnableTagOverride`.
    AnyStyle,
}

/// Why a document is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct DecodeError(String);

impl de::Error for DecodeError {
    fn custom<T: fmt::Display>(text: T) -> Self {
        Self(text.to_string())
    }
}

/// Reads a document.
///
/// # Errors
/// [`DecodeError`], with the text that Go's decoder has.
pub fn from_slice<T: DeserializeOwned>(
    bytes: &[u8],
    unknown: Unknown,
    names: Names,
) -> Result<T, DecodeError> {
    from_value(parse(bytes)?, unknown, names)
}

/// Parses a document; nothing but whitespace is Go's `EOF`.
///
/// # Errors
/// If it is no JSON.
pub fn parse(bytes: &[u8]) -> Result<Value, DecodeError> {
    if bytes.iter().all(u8::is_ascii_whitespace) {
        return Err(DecodeError("EOF".to_owned()));
    }
    // Go reads one value and leaves what follows it.
    let mut values = serde_json::Deserializer::from_slice(bytes).into_iter::<Value>();
    match values.next() {
        Some(Ok(value)) => Ok(value),
        Some(Err(error)) if error.is_eof() => Err(DecodeError("unexpected EOF".to_owned())),
        Some(Err(error)) => Err(DecodeError(format!("invalid JSON: {error}"))),
        None => Err(DecodeError("EOF".to_owned())),
    }
}

/// Reads a parsed document.
///
/// # Errors
/// As [`from_slice`].
pub fn from_value<T: DeserializeOwned>(
    value: Value,
    unknown: Unknown,
    names: Names,
) -> Result<T, DecodeError> {
    T::deserialize(Go {
        value,
        field: String::new(),
        unknown,
        names,
    })
}

/// Fields of Consul's own types that mean nothing here: clients of all versions send some.
const PASSED: [&str; 22] = [
    "Address",
    "ContentHash",
    "CreateIndex",
    "Datacenter",
    "DeregisterCriticalServiceAfterDuration",
    "EnterpriseMeta",
    "ExposedPort",
    "Interval",
    "IntervalDuration",
    "Locality",
    "ModifyIndex",
    "Namespace",
    "NodeID",
    "OSService",
    "Partition",
    "PeerName",
    "Shell",
    "Timeout",
    "TimeoutDuration",
    "Token",
    "Type",
    "WriteRequest",
];

/// Length at which the field path in an error message is cut off.
const PATH_BYTES_MAX: usize = 128;

struct Go {
    value: Value,
    /// Where in the document, for errors.
    field: String,
    unknown: Unknown,
    names: Names,
}

impl Go {
    fn inner(&self, value: Value, name: &str) -> Self {
        // The path is copied for every nested value, so its length must be bounded.
        let name = &name[..name.floor_char_boundary(PATH_BYTES_MAX)];
        let field = if self.field.is_empty() {
            name.to_owned()
        } else if self.field.len() >= PATH_BYTES_MAX {
            self.field.clone()
        } else {
            format!("{}.{name}", self.field)
        };
        Self {
            value,
            field,
            unknown: self.unknown,
            names: self.names,
        }
    }

    fn mismatch<T>(&self, wanted: &str) -> Result<T, DecodeError> {
        let found = match &self.value {
            Value::Null => "null",
            Value::Bool(_) => "bool",
            Value::Number(_) => "number",
            Value::String(_) => "string",
            Value::Array(_) => "array",
            Value::Object(_) => "object",
        };
        let place = if self.field.is_empty() {
            "value"
        } else {
            &self.field
        };
        Err(DecodeError(format!(
            "json: cannot unmarshal {found} into Go struct field {place} of type {wanted}"
        )))
    }

    fn integer<'de, V: Visitor<'de>>(
        self,
        visitor: V,
        wanted: &str,
    ) -> Result<V::Value, DecodeError> {
        match &self.value {
            Value::Null => visitor.visit_u64(0),
            Value::Number(number) => match (number.as_u64(), number.as_i64()) {
                (Some(number), _) => visitor.visit_u64(number),
                (None, Some(number)) => visitor.visit_i64(number),
                (None, None) => {
                    let told = format!("number {number}");
                    Err(DecodeError(format!(
                        "json: cannot unmarshal {told} into Go struct field {} of type {wanted}",
                        self.field
                    )))
                }
            },
            _ => self.mismatch(wanted),
        }
    }
}

macro_rules! integers {
    ($($method:ident $wanted:literal)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
            self.integer(visitor, $wanted)
        }
    )*};
}

impl<'de> de::Deserializer<'de> for Go {
    type Error = DecodeError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        match self.value {
            Value::Null => visitor.visit_unit(),
            Value::Bool(value) => visitor.visit_bool(value),
            Value::Number(number) => match (number.as_u64(), number.as_i64()) {
                (Some(number), _) => visitor.visit_u64(number),
                (None, Some(number)) => visitor.visit_i64(number),
                (None, None) => visitor.visit_f64(number.as_f64().unwrap_or_default()),
            },
            Value::String(text) => visitor.visit_string(text),
            Value::Array(_) => self.deserialize_seq(visitor),
            Value::Object(_) => self.deserialize_map(visitor),
        }
    }

    integers! {
        deserialize_i8 "int8" deserialize_i16 "int16" deserialize_i32 "int32" deserialize_i64 "int"
        deserialize_u8 "uint8" deserialize_u16 "uint16" deserialize_u32 "uint32" deserialize_u64 "uint64"
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        match self.value {
            Value::Null => visitor.visit_bool(false),
            Value::Bool(value) => visitor.visit_bool(value),
            _ => self.mismatch("bool"),
        }
    }

    fn deserialize_f64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        match self.value.as_f64() {
            Some(value) => visitor.visit_f64(value),
            None if self.value.is_null() => visitor.visit_f64(0.0),
            None => self.mismatch("float64"),
        }
    }

    fn deserialize_f32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        self.deserialize_f64(visitor)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        match self.value {
            Value::Null => visitor.visit_string(String::new()),
            Value::String(text) => visitor.visit_string(text),
            _ => self.mismatch("string"),
        }
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        self.deserialize_string(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        match self.value {
            Value::Null => visitor.visit_none(),
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, DecodeError> {
        match self.value.take() {
            Value::Null => visitor.visit_seq(Items {
                of: self,
                items: Vec::new().into_iter(),
            }),
            Value::Array(items) => visitor.visit_seq(Items {
                of: self,
                items: items.into_iter(),
            }),
            other => {
                self.value = other;
                self.mismatch("[]string")
            }
        }
    }

    fn deserialize_map<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, DecodeError> {
        let entries: Vec<(String, Value)> = match self.value.take() {
            Value::Null => Vec::new(),
            Value::Object(entries) => entries.into_iter().collect(),
            other => {
                self.value = other;
                return self.mismatch("map[string]string");
            }
        };
        visitor.visit_map(Entries {
            of: self,
            entries: entries.into_iter(),
            value: None,
        })
    }

    fn deserialize_struct<V: Visitor<'de>>(
        mut self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        let found = match self.value.take() {
            Value::Null => serde_json::Map::new(),
            Value::Object(found) => found,
            other => {
                self.value = other;
                return self.mismatch(name);
            }
        };
        let mut entries: Vec<(String, Value)> = Vec::with_capacity(found.len());
        for (key, value) in found {
            match (field_of(fields, &key, self.names), self.unknown) {
                (Some(_), _) if value.is_null() => {}
                (Some(field), _) => match entries.iter_mut().find(|(known, _)| known == field) {
                    // Go takes the last of several spellings.
                    Some((_, earlier)) => *earlier = value,
                    None => entries.push((field.to_owned(), value)),
                },
                (None, Unknown::Ignored) => {}
                (None, Unknown::Refused) if field_of(&PASSED, &key, self.names).is_some() => {}
                (None, Unknown::Refused) => {
                    return Err(DecodeError(format!("json: unknown field {key:?}")));
                }
            }
        }
        name.clone_into(&mut self.field);
        visitor.visit_map(Entries {
            of: self,
            entries: entries.into_iter(),
            value: None,
        })
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        _variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        match self.value {
            Value::String(word) => visitor.visit_enum(word.into_deserializer()),
            _ => self.mismatch(name),
        }
    }

    serde::forward_to_deserialize_any! {
        i128 u128 char bytes byte_buf unit unit_struct tuple tuple_struct identifier ignored_any
    }
}

fn field_of(fields: &'static [&'static str], key: &str, names: Names) -> Option<&'static str> {
    let exact = fields.iter().find(|field| **field == key);
    let same = |field: &&&str| match names {
        Names::AnyCase => field.eq_ignore_ascii_case(key),
        Names::AnyStyle => {
            let plain = |text: &str| text.replace('_', "").to_ascii_lowercase();
            plain(field) == plain(key)
        }
    };
    exact.or_else(|| fields.iter().find(same)).copied()
}

#[cfg(test)]
mod tests;
