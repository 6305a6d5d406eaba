//! The parameters of an HTTP request, and the forms of its response.

use std::{convert::Infallible, str::FromStr, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use futures_util::stream;
use http::{HeaderMap, HeaderValue, Uri, header, request::Parts};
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

    pub(super) fn failure(self, Error { kind, message, .. }: Error) -> Response {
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

/// Returns the path without `/nacos/`, which a proxy may have removed already.
pub(super) fn own_path(uri: &Uri) -> &str {
    let path = uri.path().trim_matches('/');
    let path = path.strip_prefix("nacos/").unwrap_or(path);
    path.trim_start_matches('/')
}

pub(super) struct Request {
    pub(super) version: Version,
    uri: Uri,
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
        let mut request = Self {
            version,
            uri: head.uri.clone(),
            headers: head.headers,
            parameters: Vec::new(),
        };
        request.add_form(head.uri.query().unwrap_or_default().as_bytes())?;
        if !body.is_empty() {
            request.add_body(body).await?;
        }
        Ok(request)
    }

    /// A body of another type is refused. If it were read as a form, a part of a file could become a parameter.
    async fn add_body(&mut self, body: Vec<u8>) -> Result<()> {
        let content_type = self.header("content-type").to_owned();
        let media_type = content_type.split(';').next().unwrap_or_default();
        match &*media_type.trim().to_ascii_lowercase() {
            "" | "application/x-www-form-urlencoded" => self.add_form(&body),
            "multipart/form-data" => self.add_parts(&content_type, body).await,
            other => Err(Kind::Invalid.because(format!(
                "Content-Type {other} is not supported; send the parameters as application/x-www-form-urlencoded or multipart/form-data"
            ))),
        }
    }

    fn add_form(&mut self, form: &[u8]) -> Result<()> {
        let pairs = form.split(|byte| *byte == b'&');
        for pair in pairs.filter(|pair| !pair.is_empty()) {
            let mut parts = pair.splitn(2, |byte| *byte == b'=').map(decode);
            let name = String::from_utf8_lossy(&parts.next().unwrap_or_default()).into_owned();
            self.add(name, parts.next().unwrap_or_default())?;
        }
        Ok(())
    }

    async fn add_parts(&mut self, content_type: &str, body: Vec<u8>) -> Result<()> {
        let malformed = |error: multer::Error| {
            Kind::Unreadable.because(format!("the multipart body is malformed: {error}"))
        };
        // The parser has a copy of the body.
        limits::add_request_bytes(body.len())?;
        let boundary = multer::parse_boundary(content_type).map_err(malformed)?;
        let chunks = stream::iter([Ok::<_, Infallible>(Bytes::from(body))]);
        let mut parts = multer::Multipart::new(chunks, boundary);
        while let Some(part) = parts.next_field().await.map_err(malformed)? {
            let name = part.name().unwrap_or_default().to_owned();
            let value = part.bytes().await.map_err(malformed)?;
            self.add(name, value.to_vec())?;
        }
        Ok(())
    }

    fn add(&mut self, name: String, value: Vec<u8>) -> Result<()> {
        ensure!(
            self.parameters.len() < PARAMETERS_MAX,
            Invalid,
            "a request may have at most {PARAMETERS_MAX} parameters"
        );
        let value = String::from_utf8(value);
        let value = value.map_err(|_| Kind::Invalid.because(format!("{name} must be UTF-8")))?;
        self.parameters.push((name, value));
        Ok(())
    }

    /// Returns the path under `/nacos/`, still encoded.
    pub(super) fn path(&self) -> &str {
        own_path(&self.uri)
    }

    /// Returns whether the request has a parameter, even an empty one.
    pub(super) fn has(&self, name: &str) -> bool {
        self.parameters.iter().any(|(known, _)| known == name)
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
            .and_then(|value| value.to_str().ok())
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

    /// Returns the password of HTTP's basic authentication, or else the header or parameter `password`.
    pub(super) fn basic_or_own_password(&self) -> String {
        let encoded = self.header("authorization").strip_prefix("Basic ");
        let login = encoded.and_then(|encoded| STANDARD.decode(encoded).ok());
        match String::from_utf8_lossy(&login.unwrap_or_default()).split_once(':') {
            Some((_, password)) => password.to_owned(),
            None => self.header_or_text("password").to_owned(),
        }
    }

    pub(super) fn number<T: FromStr>(&self, name: &str) -> Result<Option<T>> {
        let given = Some(self.text(name)).filter(|text| !text.is_empty());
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
