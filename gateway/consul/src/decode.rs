//! Decodes request bodies like Go's `encoding/json`, whose quirks Consul's clients rely on.
//!
//! Field names are case-insensitive, `null` means the zero value, and errors have Go's wording.

use std::mem::discriminant;

use serde::de::{
    DeserializeOwned, Deserializer, Error as _, IntoDeserializer, Visitor,
    value::{MapDeserializer, SeqDeserializer},
};
use serde_json::{Error, Map, Result, Value, json};

/// A field with this name receives all keys that match no other field, like an embedded struct in Go.
/// `#[serde(flatten)]` cannot be used, because it hides the field names from the decoder.
const EMBEDDED: &str = "*";

/// Fields of Consul's types that clients send and Meridian does not need.
const IGNORED_FIELDS: [&str; 27] = [
    "Address",
    "AuthMethodNamespace",
    "ContentHash",
    "CreateIndex",
    "CreateTime",
    "Datacenter",
    "DeregisterCriticalServiceAfterDuration",
    "EnterpriseMeta",
    "ExposedPort",
    "Hash",
    "Interval",
    "IntervalDuration",
    "Legacy",
    "Locality",
    "ModifyIndex",
    "Namespace",
    "NodeID",
    "OSService",
    "Partition",
    "PeerName",
    "Shell",
    "TemplateID",
    "Timeout",
    "TimeoutDuration",
    "Token",
    "Type",
    "WriteRequest",
];

/// Fields that select other data than Meridian has, unless they have their default.
const SCOPE_FIELDS: [&str; 3] = ["Namespace", "Partition", "PeerName"];

/// Length at which the field path in an error message is cut off.
const PATH_BYTES_MAX: usize = 128;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// Rejects unknown fields.
    Strict,
    /// Like `Strict`, but also accepts `enable_tag_override` for `EnableTagOverride`.
    SnakeCase,
    /// Ignores unknown fields.
    Lenient,
}

/// Whether `name` stands for the only namespace or partition that Meridian has.
pub(crate) fn is_default_scope(name: &str) -> bool {
    name.is_empty() || name.eq_ignore_ascii_case("default")
}

/// Decodes the first JSON value in `bytes` and ignores what follows it.
pub(crate) fn from_slice<T: DeserializeOwned>(bytes: &[u8], mode: Mode) -> Result<T> {
    match serde_json::Deserializer::from_slice(bytes)
        .into_iter()
        .next()
    {
        Some(Ok(value)) => from_value(value, mode),
        Some(Err(error)) if error.is_eof() => Err(Error::custom("unexpected EOF")),
        Some(Err(error)) => Err(Error::custom(format!("invalid JSON: {error}"))),
        None => Err(Error::custom("EOF")),
    }
}

pub(crate) fn from_value<T: DeserializeOwned>(value: Value, mode: Mode) -> Result<T> {
    let path = "value".to_owned();
    T::deserialize(Decoder { value, path, mode })
}

struct Decoder {
    value: Value,
    /// The name of the value in error messages.
    path: String,
    mode: Mode,
}

impl Decoder {
    /// Takes the value, which must be null or have the same JSON type as `zero`.
    fn take(&mut self, zero: Value, go_type: &str) -> Result<Value> {
        let found = match self.value.take() {
            Value::Null => return Ok(zero),
            Value::Number(number) if number.is_f64() && zero.is_u64() => {
                &format!("number {number}")
            }
            value if discriminant(&value) == discriminant(&zero) => return Ok(value),
            Value::Bool(_) => "bool",
            Value::Number(_) => "number",
            Value::String(_) => "string",
            Value::Array(_) => "array",
            Value::Object(_) => "object",
        };
        let path = &self.path;
        Err(Error::custom(format!(
            "json: cannot unmarshal {found} into Go struct field {path} of type {go_type}"
        )))
    }

    fn take_object(&mut self, go_type: &str) -> Result<Map<String, Value>> {
        let mut value = self.take(json!({}), go_type)?;
        Ok(value
            .as_object_mut()
            .map(std::mem::take)
            .unwrap_or_default())
    }

    fn nested(&self, value: Value, path: &str) -> Self {
        // The path is copied for every nested value, so its length must be bounded.
        let path = path[..path.floor_char_boundary(PATH_BYTES_MAX)].to_owned();
        let mode = self.mode;
        Self { value, path, mode }
    }

    fn find_field<'a>(&self, fields: &[&'a str], key: &str) -> Option<&'a str> {
        let key = match self.mode {
            Mode::SnakeCase => &key.replace('_', ""),
            Mode::Strict | Mode::Lenient => key,
        };
        fields
            .iter()
            .copied()
            .find(|field| *field != EMBEDDED && field.eq_ignore_ascii_case(key))
    }
}

impl IntoDeserializer<'_, Error> for Decoder {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

macro_rules! scalars {
    ($($method:ident: $go_type:literal = $zero:literal,)*) => {$(
        fn $method<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value> {
            self.take(json!($zero), $go_type)?.$method(visitor)
        }
    )*};
}

impl<'de> Deserializer<'de> for Decoder {
    type Error = Error;

    scalars! {
        deserialize_bool: "bool" = false,
        deserialize_i64: "int" = 0,
        deserialize_u32: "uint32" = 0,
        deserialize_u64: "uint64" = 0,
        deserialize_f64: "float64" = 0.0,
        deserialize_string: "string" = "",
    }

    serde::forward_to_deserialize_any! {
        i8 i16 i32 u8 u16 f32 char str bytes byte_buf unit unit_struct newtype_struct tuple tuple_struct
        identifier ignored_any
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.value.deserialize_any(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.value {
            Value::Null => visitor.visit_none(),
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_seq<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value> {
        let mut array = self.take(json!([]), "[]string")?;
        let items = array.as_array_mut().into_iter().flatten();
        visitor.visit_seq(SeqDeserializer::new(
            items.map(|item| self.nested(item.take(), &self.path)),
        ))
    }

    fn deserialize_map<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value> {
        let object = self.take_object("map[string]string")?;
        visitor.visit_map(MapDeserializer::new(object.into_iter().map(
            |(key, value)| {
                let value = self.nested(value, &format!("{}.{key}", self.path));
                (key, value)
            },
        )))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        mut self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        let mut known = json!({});
        for (key, value) in self.take_object(name)? {
            match self.find_field(fields, &key) {
                Some(_) if value.is_null() => {}
                Some(field) => known[field] = value,
                // Without this mistyped limit, a policy or an identity would apply in all datacenters.
                None if key.eq_ignore_ascii_case("Datacenter")
                    && fields.contains(&"Datacenters")
                    && self.mode == Mode::Strict =>
                {
                    return Err(Error::custom(format!(
                        "json: unknown field {key:?}; write \"Datacenters\", with a list"
                    )));
                }
                None if fields.contains(&EMBEDDED) => known[EMBEDDED][key] = value,
                None if self.find_field(&SCOPE_FIELDS, &key).is_some()
                    && !value.as_str().is_none_or(is_default_scope) =>
                {
                    return Err(Error::custom(format!(
                        "field {key:?} is not supported: Meridian has no namespaces, partitions or peers. Remove it"
                    )));
                }
                None if self.mode == Mode::Lenient
                    || self.find_field(&IGNORED_FIELDS, &key).is_some() => {}
                None => return Err(Error::custom(format!("json: unknown field {key:?}"))),
            }
        }
        self.nested(known, name).deserialize_map(visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        mut self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        self.take(json!(""), name)?
            .deserialize_enum(name, variants, visitor)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, Default, PartialEq, Deserialize)]
    #[serde(default, rename_all = "PascalCase")]
    struct Sample {
        name: String,
        tags: Option<Vec<String>>,
        port: i64,
        enable_tag_override: bool,
        #[serde(with = "crate::go::nanos")]
        wait: i64,
    }

    fn strict(text: &str) -> std::result::Result<Sample, String> {
        from_slice(text.as_bytes(), Mode::Strict).map_err(|e| e.to_string())
    }

    #[test]
    fn names_match_without_case_and_null_is_ignored() {
        let sample = strict(r#"{"NAME":"a","tags":null,"Port":3,"wait":"1m30s"}"#);
        let expected = Sample {
            name: "a".into(),
            port: 3,
            wait: 90_000_000_000,
            ..Sample::default()
        };
        assert_eq!(sample, Ok(expected));
    }

    #[test]
    fn unknown_field_is_rejected_with_the_go_error_message() {
        assert_eq!(
            strict(r#"{"Nmae":"a"}"#),
            Err(r#"json: unknown field "Nmae""#.into())
        );
        assert!(from_slice::<Sample>(br#"{"Nmae":"a"}"#, Mode::Lenient).is_ok());
        let snake_case = from_slice::<Sample>(br#"{"enable_tag_override":true}"#, Mode::SnakeCase);
        assert!(snake_case.is_ok_and(|sample| sample.enable_tag_override));
    }

    #[test]
    fn type_error_names_the_field() {
        let result = strict(r#"{"Name":3}"#);
        assert_eq!(
            result,
            Err(
                "json: cannot unmarshal number into Go struct field Sample.Name of type string"
                    .into()
            )
        );
        assert_eq!(strict("  "), Err("EOF".into()));
    }

    proptest! {
        #[test]
        fn random_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..256)) {
            let _ = from_slice::<Sample>(&bytes, Mode::Strict);
        }

        #[test]
        fn mutated_documents_never_panic(at in 0usize..60, byte: u8) {
            let mut bytes = br#"{"Name":"a","Tags":["b"],"Port":3,"Wait":"10s","EnableTagOverride":true}"#.to_vec();
            bytes[at] = byte;
            let _ = from_slice::<Sample>(&bytes, Mode::SnakeCase);
        }
    }
}
