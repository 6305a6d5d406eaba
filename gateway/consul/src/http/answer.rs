//! What is answered: Consul's statuses, texts and headers.

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Response as HttpResponse, StatusCode, header};
use http_body_util::Full;
use serde::Serialize;

use crate::door::Store;

/// An answer to be sent.
#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) status: StatusCode,
    pub(crate) body: Bytes,
    kind: Kind,
    headers: Vec<(&'static str, String)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Json,
    Text,
    Raw,
    Nothing,
}

impl Response {
    /// 200 with an object.
    pub(crate) fn json(value: &impl Serialize) -> Self {
        let body = serde_json::to_vec(value).unwrap_or_else(|_| b"null".to_vec());
        Self::encoded(body.into())
    }

    /// 200 with JSON that is written already.
    pub(crate) fn encoded(body: Bytes) -> Self {
        Self::of(StatusCode::OK, Kind::Json, body)
    }

    /// 200 with a JSON array of items that are written already.
    pub(crate) fn array<B: AsRef<[u8]>>(items: impl IntoIterator<Item = B>) -> Self {
        let mut body = vec![b'['];
        for item in items {
            if body.len() > 1 {
                body.push(b',');
            }
            body.extend_from_slice(item.as_ref());
        }
        body.push(b']');
        Self::encoded(body.into())
    }

    /// 200 with nothing.
    pub(crate) fn ok() -> Self {
        Self::of(StatusCode::OK, Kind::Nothing, Bytes::new())
    }

    /// A status with nothing.
    pub(crate) fn empty(status: StatusCode) -> Self {
        Self::of(status, Kind::Nothing, Bytes::new())
    }

    /// A text.
    pub(crate) fn text(status: StatusCode, text: impl Into<String>) -> Self {
        Self::of(status, Kind::Text, text.into().into())
    }

    /// A KV value as it is; browsers are told to run nothing of it.
    pub(crate) fn raw(value: Bytes) -> Self {
        Self::of(StatusCode::OK, Kind::Raw, value)
            .with_header("X-Content-Type-Options", "nosniff")
            .with_header("Content-Security-Policy", "sandbox")
    }

    /// With another status.
    pub(crate) fn status(mut self, status: StatusCode) -> Self {
        self.status = status;
        self
    }

    /// With a header.
    pub(crate) fn with_header(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.headers.push((name, value.into()));
        self
    }

    fn of(status: StatusCode, kind: Kind, body: Bytes) -> Self {
        Self {
            status,
            body,
            kind,
            headers: Vec::new(),
        }
    }

    /// As it goes out.
    pub(crate) fn response(self, store: &Store, pretty: bool) -> HttpResponse<Full<Bytes>> {
        let Self {
            status,
            body,
            kind,
            headers,
        } = self;
        let body = match kind {
            Kind::Json if pretty => indented(&body),
            Kind::Json | Kind::Text | Kind::Raw | Kind::Nothing => body,
        };
        let mut response = HttpResponse::new(Full::new(body));
        *response.status_mut() = status;
        let out = response.headers_mut();
        let content = match kind {
            Kind::Json => Some("application/json"),
            Kind::Text => Some("text/plain; charset=utf-8"),
            Kind::Raw => Some("text/plain"),
            Kind::Nothing => None,
        };
        if let Some(content) = content {
            out.insert(header::CONTENT_TYPE, HeaderValue::from_static(content));
        }
        out.insert(header::VARY, HeaderValue::from_static("Accept-Encoding"));
        let policy = HeaderValue::from_static(store.acl_policy());
        out.insert(
            HeaderName::from_static("x-consul-default-acl-policy"),
            policy,
        );
        for (name, value) in headers {
            let name = HeaderName::from_bytes(name.as_bytes());
            if let (Ok(name), Ok(value)) = (name, HeaderValue::from_str(&value)) {
                out.insert(name, value);
            }
        }
        response
    }
}

/// As `?pretty` has it.
fn indented(body: &Bytes) -> Bytes {
    let Ok(value) = serde_json::from_slice::<serde_json::Value>(body) else {
        return body.clone();
    };
    let mut out = Vec::with_capacity(body.len() * 2);
    let four = serde_json::ser::PrettyFormatter::with_indent(b"    ");
    let mut writer = serde_json::Serializer::with_formatter(&mut out, four);
    match value.serialize(&mut writer) {
        Ok(()) => out.into(),
        Err(_) => body.clone(),
    }
}

/// A request that is refused: Consul answers these as plain text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ApiError {
    pub(crate) status: StatusCode,
    pub(crate) text: String,
}

impl ApiError {
    pub(crate) fn new(status: StatusCode, text: impl Into<String>) -> Self {
        Self {
            status,
            text: text.into(),
        }
    }

    /// 400: the client's mistake.
    pub(crate) fn bad_request(text: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, text)
    }

    /// 500: what Consul says when its servers refuse.
    pub(crate) fn internal(text: impl Into<String>) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, text)
    }

    /// 404.
    pub(crate) fn not_found(text: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, text)
    }

    /// 503: this gateway cannot answer yet.
    pub(crate) fn unavailable(text: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, text)
    }

    /// 413.
    pub(crate) fn too_large(limit: usize) -> Self {
        let text = format!("Request body too large, max size: {limit} bytes.");
        Self::new(StatusCode::PAYLOAD_TOO_LARGE, text)
    }

    pub(crate) fn answer(self) -> Response {
        Response::text(self.status, self.text)
    }
}
