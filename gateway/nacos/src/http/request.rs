//! The parameters of an HTTP request, and the forms of its response.

use std::{str::FromStr, time::Duration};

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, header, request::Parts};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use meridian_catalog::model::{or_default, to_json};
use meridian_runtime::limits;
use percent_encoding::percent_decode;
use serde_json::{Value, json};

use crate::{
    error::{Error, Kind, Result, ensure},
    listing::Page,
};

/// Maximum time to receive a request's headers, and then its body.
pub(super) const RECEIVE_TIMEOUT: Duration = Duration::from_secs(30);

const BODY_BYTES_MAX: usize = 10 << 20;
const LONG_BODY_BYTES: usize = 128 << 10;
const PARAMETERS_MAX: usize = 64;
const PAGE_SIZE_DEFAULT: i64 = 100;

pub(super) type Response = http::Response<Bytes>;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Version {
    V1,
    V2,
    V3,
}

impl Version {
    pub(super) fn of(path: &str) -> Self {
        match path.split('/').next() {
            Some("v2") => Self::V2,
            Some("v3") => Self::V3,
            _ => Self::V1,
        }
    }

    /// Responds with encoded JSON, which later versions wrap.
    pub(super) fn encoded(self, data: Vec<u8>) -> Response {
        let body = match self {
            Self::V1 => data,
            Self::V2 | Self::V3 => {
                [br#"{"code":0,"message":"success","data":"#, &data[..], b"}"].concat()
            }
        };
        typed("application/json;charset=UTF-8", body)
    }

    /// In v1, a string is plain text.
    pub(super) fn data(self, data: impl Into<Value>) -> Response {
        match data.into() {
            Value::String(text) if self == Self::V1 => text_response(text),
            data => self.encoded(to_json(&data)),
        }
    }

    pub(super) fn failure(self, Error { kind, message }: Error) -> Response {
        let (status, code) = kind.http();
        let mut response = match self {
            Self::V1 => text_response(message + "\n"),
            Self::V2 | Self::V3 => coded(code, &message),
        };
        *response.status_mut() = status;
        response
    }
}

/// Returns an error of v2 or v3, with the status 200.
pub(super) fn coded(code: u32, message: &str) -> Response {
    json_response(&json!({"code": code, "message": message, "data": null}))
}

pub(super) fn json_response(body: &Value) -> Response {
    Version::V1.encoded(to_json(body))
}

pub(super) fn text_response(body: impl Into<Bytes>) -> Response {
    typed("text/plain;charset=UTF-8", body)
}

fn typed(kind: &'static str, body: impl Into<Bytes>) -> Response {
    let mut response = Response::new(body.into());
    for (name, value) in [
        (header::CONTENT_TYPE, kind),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::CACHE_CONTROL, "no-store"),
    ] {
        response
            .headers_mut()
            .insert(name, HeaderValue::from_static(value));
    }
    response
}

pub(super) struct Request {
    pub(super) version: Version,
    headers: HeaderMap,
    /// Those of the query, and then those of the body.
    parameters: Vec<(String, String)>,
}

impl Request {
    pub(super) async fn read(head: Parts, body: Incoming, version: Version) -> Result<Self> {
        let body = tokio::time::timeout(RECEIVE_TIMEOUT, read_body(body)).await;
        let body = body.map_err(|_| Kind::Unreadable.because("the body is incomplete"))??;
        if body.len() >= LONG_BODY_BYTES {
            limits::expect_long_work().await;
        }
        let forms = [head.uri.query().unwrap_or_default().as_bytes(), &body];
        let pairs = forms
            .into_iter()
            .flat_map(|form| form.split(|byte| *byte == b'&'));
        let mut parameters = Vec::new();
        for pair in pairs.filter(|pair| !pair.is_empty()) {
            ensure!(
                parameters.len() < PARAMETERS_MAX,
                Invalid,
                "a request may have at most {PARAMETERS_MAX} parameters"
            );
            let mut parts = pair.splitn(2, |byte| *byte == b'=').map(decode);
            let name = String::from_utf8_lossy(&parts.next().unwrap_or_default()).into_owned();
            let value = String::from_utf8(parts.next().unwrap_or_default());
            let value =
                value.map_err(|_| Kind::Invalid.because(format!("{name} must be UTF-8")))?;
            parameters.push((name, value));
        }
        Ok(Self {
            version,
            headers: head.headers,
            parameters,
        })
    }

    /// Returns a parameter, or else an empty string.
    pub(super) fn text(&self, name: &str) -> &str {
        let found = self
            .parameters
            .iter()
            .find(|(known, value)| known == name && !value.is_empty());
        found.map_or("", |(_, value)| value)
    }

    /// Returns a parameter that has different names in different versions.
    pub(super) fn either(&self, name: &str, other: &str) -> &str {
        or_default(self.text(name), self.text(other))
    }

    pub(super) fn header(&self, name: &str) -> &str {
        self.headers
            .get(name)
            .and_then(|it| it.to_str().ok())
            .unwrap_or_default()
    }

    pub(super) fn header_or_text(&self, name: &str) -> &str {
        or_default(self.header(name), self.text(name))
    }

    pub(super) fn token(&self) -> &str {
        self.header("authorization")
            .strip_prefix("Bearer ")
            .unwrap_or_else(|| self.header_or_text("accessToken"))
    }

    pub(super) fn number<T: FromStr>(&self, name: &str) -> Result<Option<T>> {
        let given = Some(self.text(name)).filter(|it| !it.is_empty());
        given
            .map(str::parse)
            .transpose()
            .map_err(|_| Kind::Invalid.because(format!("{name} must be a number")))
    }

    pub(super) fn flag(&self, name: &str) -> Result<Option<bool>> {
        match &*self.text(name).to_ascii_lowercase() {
            "" => Ok(None),
            "true" | "1" => Ok(Some(true)),
            "false" | "0" => Ok(Some(false)),
            _ => Err(Kind::Invalid.because(format!("{name} must be true or false"))),
        }
    }

    pub(super) fn page(&self) -> Result<Page> {
        Ok(Page {
            number: self.number("pageNo")?.unwrap_or(1),
            size: self.number("pageSize")?.unwrap_or(PAGE_SIZE_DEFAULT),
        })
    }
}

async fn read_body(mut body: Incoming) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        let chunk = frame
            .map_err(|_| Kind::Unreadable.because("the body is incomplete"))?
            .into_data()
            .unwrap_or_default();
        ensure!(
            bytes.len() + chunk.len() <= BODY_BYTES_MAX,
            Invalid,
            "the body must have at most {BODY_BYTES_MAX} bytes"
        );
        // The decoded parameters are a second copy.
        limits::add_request_bytes(2 * chunk.len())?;
        bytes.extend_from_slice(&chunk);
    }
    Ok(bytes)
}

/// Decodes a name or value of a form. Libraries replace invalid UTF-8, which would change a config without an error.
fn decode(text: &[u8]) -> Vec<u8> {
    let spaced: Vec<_> = text
        .iter()
        .map(|byte| if *byte == b'+' { b' ' } else { *byte })
        .collect();
    percent_decode(&spaced).collect()
}
