//! Converts JSON requests to protobuf, and protobuf responses to JSON, like etcd 3.4.23 and 3.6.16.
//!
//! Known differences:
//! - Unknown enum numbers are rejected; etcd passes them on.
//! - etcd 3.4 escapes `<`, `>` and `&`; this module does not. The texts of parse errors differ.
//! - etcd 3.6 also accepts `1e1` and `1.0` as integers, and rejects duplicate fields and `null` in lists.

use base64::{
    Engine as _, alphabet,
    engine::general_purpose::{GeneralPurpose, NO_PAD, PAD, STANDARD},
};
use bytes::Bytes;
use prost::Message;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;

use crate::{
    method::{Method, Service, method_table},
    proto::{authpb, etcdserverpb, v3electionpb, v3lockpb},
};

/// How an etcd release parses JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dialect {
    /// Before 3.6: base64 must be standard and padded, and unknown enum names are errors.
    Strict,
    /// Since 3.6: base64 may be URL-safe or unpadded, and unknown enum names are ignored.
    Lenient,
}

/// An invalid JSON request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}{}{reason}", if field.is_empty() { "" } else { ": " })]
pub struct JsonError {
    /// A path such as `success[0].request_put.key`; empty for the body as a whole.
    field: String,
    reason: String,
}

impl JsonError {
    fn new(reason: impl ToString) -> Self {
        Self {
            field: String::new(),
            reason: reason.to_string(),
        }
    }

    fn within(mut self, parent: &str) -> Self {
        if !self.field.is_empty() && !self.field.starts_with('[') {
            self.field.insert(0, '.');
        }
        self.field.insert_str(0, parent);
        self
    }
}

/// A response that cannot be converted to JSON.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    /// The bytes are not a message of the method's response type.
    #[error("cannot decode the response")]
    Wire(#[from] prost::DecodeError),
    /// The message contains an unknown enum number.
    #[error("cannot write the response as JSON")]
    Json(#[from] serde_json::Error),
}

macro_rules! define_codec {
    ($($service:ident $package:ident $prefix:literal {$(
        $variant:ident $name:literal $shape:ident $effect:ident $latency:ident
        $request:ident => $response:ident $routes:tt;
    )*})*) => {
        /// Encodes the first JSON value of `body` as a request. An empty body is the default request.
        ///
        /// Accepts field names in snake or camel case, numbers as strings, and enums by name or number.
        /// Ignores unknown and `null` fields.
        pub fn request_from_json(method: Method, body: &[u8], dialect: Dialect) -> Result<Bytes, JsonError> {
            let value = parse(body, method, dialect)?;
            match method { $($(Method::$variant => encode::<$package::$request>(value),)*)* }
        }

        /// Writes an encoded response as one line of JSON, without a trailing newline. It copies no key or value.
        pub fn response_to_json(method: Method, message: Bytes, out: &mut dyn std::io::Write) -> Result<(), DecodeError> {
            match method { $($(Method::$variant => write::<$package::$response>(message, out),)*)* }
        }
    };
}

method_table!(define_codec);

fn encode<M: Message + DeserializeOwned>(value: Value) -> Result<Bytes, JsonError> {
    let message: M = serde_path_to_error::deserialize(value).map_err(|error| {
        JsonError::new(error.inner()).within(error.path().to_string().trim_start_matches('.'))
    })?;
    Ok(message.encode_to_vec().into())
}

fn write<M: Message + Default + Serialize>(
    message: Bytes,
    out: &mut dyn std::io::Write,
) -> Result<(), DecodeError> {
    Ok(serde_json::to_writer(out, &M::decode(message)?)?)
}

fn parse(body: &[u8], method: Method, dialect: Dialect) -> Result<Value, JsonError> {
    let mut values = serde_json::Deserializer::from_slice(body).into_iter();
    let mut value = match values.next().transpose().map_err(JsonError::new)? {
        None | Some(Value::Null) => Value::Object(Default::default()),
        Some(value) => value,
    };
    normalize(&mut value, method, dialect)?;
    Ok(value)
}

/// Rewrites `value` into the form that pbjson accepts. serde_json limits the depth to 128.
fn normalize(value: &mut Value, method: Method, dialect: Dialect) -> Result<(), JsonError> {
    if let Value::Object(fields) = value {
        fields.retain(|_, value| !value.is_null());
        if dialect == Dialect::Lenient {
            fields.retain(|name, value| retain_known_enums(value, name, method));
        }
        for (name, value) in fields {
            let result = match value {
                Value::String(text) if bytes_fields(method).contains(&name.as_str()) => {
                    normalize_base64(text, dialect)
                }
                _ => normalize(value, method, dialect),
            };
            result.map_err(|error| error.within(name))?;
        }
    } else if let Value::Array(items) = value {
        for (i, item) in items.iter_mut().enumerate() {
            normalize(item, method, dialect).map_err(|error| error.within(&format!("[{i}]")))?;
        }
    }
    Ok(())
}

/// Returns the names of the `bytes` fields. Within a service, a name always has the same type.
fn bytes_fields(method: Method) -> &'static [&'static str] {
    match method.service() {
        Service::Lock | Service::Election => &["key", "name", "value"],
        _ => &["key", "range_end", "rangeEnd", "value"],
    }
}

/// Removes unknown enum names from a list. Returns false if `value` itself is an unknown name.
fn retain_known_enums(value: &mut Value, field: &str, method: Method) -> bool {
    let Some(exists) = enum_validator(method, field) else {
        return true;
    };
    let is_known = |value: &Value| value.as_str().is_none_or(exists);
    if let Value::Array(items) = value {
        items.retain(is_known);
    }
    is_known(value)
}

/// If `field` is an enum, returns a function that recognizes its names.
fn enum_validator(method: Method, field: &str) -> Option<fn(&str) -> bool> {
    use etcdserverpb::{
        AlarmType, alarm_request, compare, downgrade_request,
        range_request::{SortOrder, SortTarget},
        watch_create_request::FilterType,
    };
    Some(match field {
        "sort_order" | "sortOrder" => |name| SortOrder::from_str_name(name).is_some(),
        "sort_target" | "sortTarget" => |name| SortTarget::from_str_name(name).is_some(),
        "result" => |name| compare::CompareResult::from_str_name(name).is_some(),
        "target" => |name| compare::CompareTarget::from_str_name(name).is_some(),
        "filters" => |name| FilterType::from_str_name(name).is_some(),
        "permType" => |name| authpb::permission::Type::from_str_name(name).is_some(),
        "alarm" => |name| AlarmType::from_str_name(name).is_some(),
        "action" if method == Method::MaintenanceDowngrade => {
            |name| downgrade_request::DowngradeAction::from_str_name(name).is_some()
        }
        "action" => |name| alarm_request::AlarmAction::from_str_name(name).is_some(),
        _ => return None,
    })
}

/// Decodes base64 like Go, which ignores line breaks and trailing bits, and encodes it for pbjson.
fn normalize_base64(text: &mut String, dialect: Dialect) -> Result<(), JsonError> {
    const fn decoder(alphabet: &alphabet::Alphabet, padded: bool) -> GeneralPurpose {
        let config = if padded { PAD } else { NO_PAD };
        GeneralPurpose::new(alphabet, config.with_decode_allow_trailing_bits(true))
    }
    // protojson detects the alphabet and the padding before it removes line breaks.
    let url_safe = text.contains(['-', '_']);
    let padded = text.len().is_multiple_of(4);
    let decoder = match (dialect, url_safe, padded) {
        (Dialect::Strict, ..) | (_, false, true) => const { decoder(&alphabet::STANDARD, true) },
        (_, false, false) => const { decoder(&alphabet::STANDARD, false) },
        (_, true, true) => const { decoder(&alphabet::URL_SAFE, true) },
        (_, true, false) => const { decoder(&alphabet::URL_SAFE, false) },
    };
    text.retain(|character| !matches!(character, '\r' | '\n'));
    let bytes = decoder.decode(&*text).map_err(|error| match dialect {
        Dialect::Strict => JsonError::new(format!("not standard base64 with padding: {error}")),
        Dialect::Lenient => JsonError::new(format!("not base64: {error}")),
    })?;
    text.clear();
    STANDARD.encode_string(bytes, text);
    Ok(())
}

#[cfg(test)]
mod tests;
