//! Nacos' gRPC messages. Each is JSON in the same protobuf envelope.

use std::ops::Deref;

use bytes::Bytes;
use prost::Message as _;
use serde::{Deserialize, Deserializer, Serialize, de::DeserializeOwned};

use crate::error::{Kind, Result};

/// Clients add this to the port that they are configured with.
pub const GRPC_PORT_OFFSET: u16 = 1000;

/// The unary method, for all requests of a client.
pub const REQUEST_PATH: &str = "/Request/request";

/// The streaming method, for the setup and for pushes.
pub const STREAM_PATH: &str = "/BiRequestStream/requestBiStream";

/// A flag for compression, and the length.
pub const PREFIX_BYTES: usize = 5;

/// Decoded headers take many times their encoded size.
const METADATA_BYTES_MAX: usize = 16 << 10;

#[derive(prost::Message)]
struct Payload {
    #[prost(bytes = "bytes", tag = "2")]
    metadata: Bytes,
    #[prost(message, optional, tag = "3")]
    body: Option<Any>,
}

#[derive(prost::Message)]
struct Any {
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

/// The envelope of a message.
#[derive(prost::Message)]
pub struct Metadata {
    /// The name of its type, such as `ConfigQueryRequest`.
    #[prost(string, tag = "3")]
    pub kind: String,
    /// Its headers, among them `accessToken`.
    #[prost(message, repeated, tag = "7")]
    pub headers: Vec<Header>,
    /// The address that the client claims to have.
    #[prost(string, tag = "8")]
    pub client_ip: String,
}

/// An entry of [`Metadata::headers`].
#[derive(prost::Message)]
pub struct Header {
    /// Its name, in any case.
    #[prost(bytes = "bytes", tag = "1")]
    pub name: Bytes,
    /// Its value.
    #[prost(bytes = "bytes", tag = "2")]
    pub value: Bytes,
}

/// A request, a response or a push.
pub struct Message {
    /// Its envelope.
    pub metadata: Metadata,
    /// Its fields.
    pub json: Bytes,
}

impl Message {
    /// Creates one without headers.
    pub fn new(kind: &str, json: impl Into<Bytes>) -> Self {
        Self {
            metadata: Metadata {
                kind: kind.to_owned(),
                ..Metadata::default()
            },
            json: json.into(),
        }
    }

    /// Decodes the bytes after gRPC's prefix. Returns `None` if they are malformed.
    pub fn decode(bytes: Bytes) -> Option<Self> {
        let payload = Payload::decode(bytes)
            .ok()
            .filter(|payload| payload.metadata.len() <= METADATA_BYTES_MAX)?;
        Some(Self {
            metadata: Metadata::decode(payload.metadata).ok()?,
            json: payload.body.unwrap_or_default().value,
        })
    }

    /// Encodes it, with gRPC's prefix.
    pub fn frame(self) -> Bytes {
        let payload = Payload {
            metadata: self.metadata.encode_to_vec().into(),
            body: Some(Any { value: self.json }),
        };
        let length = payload.encoded_len();
        let mut frame = Vec::with_capacity(PREFIX_BYTES + length);
        frame.push(0);
        frame.extend((length as u32).to_be_bytes());
        payload.encode(&mut frame).expect("a vector grows");
        frame.into()
    }

    /// Returns a header, or else an empty string.
    pub(crate) fn header(&self, name: &str) -> &str {
        let mut headers = self.metadata.headers.iter();
        let found = headers.find(|header| header.name.eq_ignore_ascii_case(name.as_bytes()));
        found
            .and_then(|header| str::from_utf8(&header.value).ok())
            .unwrap_or_default()
    }

    pub(crate) fn fields<T: DeserializeOwned>(&self) -> Result<T> {
        parse_json(&self.metadata.kind, &self.json)
    }
}

/// Parses an object. An error names it as `what`, and the field.
pub(crate) fn parse_json<T: DeserializeOwned>(what: &str, json: &[u8]) -> Result<T> {
    // Serde would also take an array for a struct.
    if !json.trim_ascii_start().starts_with(b"{") {
        return Err(Kind::Unreadable.because(format!("{what} is not a JSON object")));
    }
    serde_json::from_slice(json).map_err(|error| {
        let tracked = serde_path_to_error::deserialize::<_, T>(
            &mut serde_json::Deserializer::from_slice(json),
        );
        let problem = tracked
            .err()
            .map_or_else(|| error.to_string(), |tracked| tracked.to_string());
        Kind::Unreadable.because(format!("{what} is malformed: {problem}"))
    })
}

pub(crate) fn append_json(out: &mut Vec<u8>, value: &impl Serialize) {
    serde_json::to_writer(out, value).expect("all maps have string keys");
}

/// A string that clients may also send as `null`.
#[derive(Clone, Default, PartialEq, Eq, Hash, Serialize)]
pub(crate) struct Text(pub(crate) String);

impl<'de> Deserialize<'de> for Text {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self(Option::deserialize(deserializer)?.unwrap_or_default()))
    }
}

impl Deref for Text {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}
