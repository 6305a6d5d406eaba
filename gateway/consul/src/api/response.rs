//! HTTP responses, with Consul's content types, `?pretty` and gzip.

use std::io::Write;

use bytes::{BufMut, Bytes};
use flate2::{Compression, write::GzEncoder};
use http::{HeaderMap, HeaderValue, StatusCode, header};
use http_body_util::Full;
use meridian_runtime::limits::{self, ResponseKind};
use serde::Serialize;
use serde_json::{Serializer, Value, ser::PrettyFormatter};

use crate::{error::ApiError, model::to_json};

const JSON: &str = "application/json";

/// A shorter body fits into one TCP segment anyway.
const GZIP_BYTES_MIN: usize = 1400;

/// Compression yields to other tasks after each chunk, which takes about a millisecond.
const CHUNK_BYTES: usize = 64 << 10;

/// Memory of a compressor.
const ENCODER_BYTES: usize = 512 << 10;

/// Maximum factor by which indentation may enlarge a body.
const PRETTY_GROWTH_MAX: usize = 8;

/// The default response has status 200 and no body.
#[derive(Debug, Default)]
pub(super) struct Response(pub(super) http::Response<Bytes>);

impl Response {
    pub(super) fn new(content_type: &'static str, body: impl Into<Bytes>) -> Self {
        Self(http::Response::new(body.into()))
            .with_header("content-type", HeaderValue::from_static(content_type))
    }

    pub(super) fn json(value: &impl Serialize) -> Self {
        Self::raw_json(to_json(value))
    }

    pub(super) fn list(items: impl IntoIterator<Item: Serialize>) -> Self {
        Self::json(&Vec::from_iter(items))
    }

    pub(super) fn raw_json(json: Vec<u8>) -> Self {
        Self::new(JSON, json)
    }

    pub(super) fn text(status: StatusCode, text: impl Into<Bytes>) -> Self {
        Self::new("text/plain; charset=utf-8", text).with_status(status)
    }

    pub(super) fn not_found() -> Self {
        Self::default().with_status(StatusCode::NOT_FOUND)
    }

    pub(super) fn with_status(mut self, status: StatusCode) -> Self {
        *self.0.status_mut() = status;
        self
    }

    /// Adds a header, unless the value is invalid.
    pub(super) fn with_header(
        mut self,
        name: &'static str,
        value: impl TryInto<HeaderValue>,
    ) -> Self {
        if let Ok(value) = value.try_into() {
            self.0.headers_mut().insert(name, value);
        }
        self
    }

    /// Indents a JSON body, unless the result would exceed [`PRETTY_GROWTH_MAX`].
    pub(super) fn pretty(mut self) -> Self {
        let bytes_max = PRETTY_GROWTH_MAX * self.0.body().len();
        let buffer = Vec::<u8>::new().limit(bytes_max).writer();
        let mut writer = Serializer::with_formatter(buffer, PrettyFormatter::with_indent(b"    "));
        if self
            .0
            .headers()
            .get(header::CONTENT_TYPE)
            .is_some_and(|kind| kind == JSON)
            && let Ok(value) = serde_json::from_slice::<Value>(self.0.body())
            && value.serialize(&mut writer).is_ok()
        {
            *self.0.body_mut() = writer.into_inner().into_inner().into_inner().into();
        }
        self
    }

    /// Compresses the body if that is worthwhile.
    pub(super) async fn compressed(mut self) -> Self {
        let body = self.0.body_mut();
        if body.len() >= GZIP_BYTES_MIN
            && let Some(compressed) = gzip(body).await
            && compressed.len() < body.len()
        {
            *body = compressed;
            return self.with_header("content-encoding", "gzip");
        }
        self
    }

    pub(super) fn into_http(self) -> http::Response<Full<Bytes>> {
        self.0.map(Full::new)
    }
}

impl From<ApiError> for Response {
    fn from(error: ApiError) -> Self {
        Self::text(error.status, error.text)
    }
}

/// Appends a JSON array of items that are already serialized.
pub(super) fn append_array<'a>(json: &mut Vec<u8>, items: impl Iterator<Item = &'a [u8]>) {
    json.push(b'[');
    for (position, item) in items.enumerate() {
        if position > 0 {
            json.push(b',');
        }
        json.extend_from_slice(item);
    }
    json.push(b']');
}

pub(super) fn accepts_gzip(headers: &HeaderMap) -> bool {
    let accepts = |coding: &str| {
        let lines = headers
            .get_all(header::ACCEPT_ENCODING)
            .iter()
            .flat_map(HeaderValue::to_str);
        let mut entries = lines
            .flat_map(|line| line.split(','))
            .map(|entry| entry.split_once(';').unwrap_or((entry, "")));
        let (_, weight) = entries.find(|(name, _)| name.trim().eq_ignore_ascii_case(coding))?;
        Some(
            weight
                .trim()
                .strip_prefix("q=")
                .is_none_or(|q| q.parse().is_ok_and(|q: f32| q > 0.0)),
        )
    };
    accepts("gzip").or_else(|| accepts("*")).unwrap_or(false)
}

async fn gzip(body: &[u8]) -> Option<Bytes> {
    if body.len() > CHUNK_BYTES {
        limits::reserve_response(2 * body.len() + ENCODER_BYTES, ResponseKind::Other).ok()?;
    }
    let buffer = Vec::with_capacity(body.len() / 4);
    let mut encoder = GzEncoder::new(buffer, Compression::fast());
    for (step, chunk) in body.chunks(CHUNK_BYTES).enumerate() {
        if step > 0 {
            tokio::task::yield_now().await;
        }
        encoder.write_all(chunk).ok()?;
    }
    encoder.finish().ok().map(Bytes::from)
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    fn accepted(values: &[&'static str]) -> bool {
        let mut headers = HeaderMap::new();
        for value in values {
            headers.append(header::ACCEPT_ENCODING, HeaderValue::from_static(value));
        }
        accepts_gzip(&headers)
    }

    #[test]
    fn accept_encoding_is_parsed() {
        assert!(
            accepted(&["gzip"]) && accepted(&["deflate, GZIP;q=0.5"]) && accepted(&["br", "gzip"])
        );
        assert!(accepted(&["*"]) && !accepted(&["*, gzip;q=0"]));
        assert!(!accepted(&[]) && !accepted(&["identity"]) && !accepted(&["gzip;q=0"]));
    }

    #[test]
    fn pretty_leaves_deeply_nested_json_compact() {
        let pretty = |json: &str| Response::raw_json(json.into()).pretty().0.into_body();
        assert_eq!(pretty("[1]"), "[\n    1\n]");
        let nested = "[".repeat(100) + &"]".repeat(100);
        assert_eq!(pretty(&nested), nested);
    }

    #[tokio::test]
    async fn only_large_compressible_bodies_are_compressed() {
        let noise = (0..GZIP_BYTES_MIN * 2).map(|_| fastrand::u8(..)).collect();
        for (body, is_compressed) in [
            (vec![7; GZIP_BYTES_MIN - 1], false),
            (noise, false),
            (vec![7; CHUNK_BYTES + 1], true),
        ] {
            let Response(response) = Response::raw_json(body.clone()).compressed().await;
            assert_eq!(
                response.headers().contains_key(header::CONTENT_ENCODING),
                is_compressed
            );
            let mut decoded = Vec::new();
            let _ = flate2::read::GzDecoder::new(&response.body()[..]).read_to_end(&mut decoded);
            assert!(
                body == if is_compressed {
                    decoded
                } else {
                    response.body().to_vec()
                }
            );
        }
    }
}
