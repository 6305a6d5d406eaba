//! Protects HTTP ports from web pages: CORS, cross-site requests and DNS rebinding.
//!
//! A page can make a browser send a request to any port, and omitting CORS headers only hides the
//! response. So a request with a foreign `Origin` is rejected before it has any effect. A page whose
//! own domain resolves to this machine sends GET requests without an `Origin`; the `Host` check
//! rejects those. Neither check looks at the content type.

use std::net::Ipv4Addr;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, header, request::Parts};

/// Marks the requests of Meridian's health checks. Every node rejects such requests. Otherwise a client could
/// register a check against a node's own ports and read the response in the check's output.
pub const HEALTH_CHECK_HEADER: &str = "x-meridian-health-check";

/// The origins and host names that one HTTP port accepts. In each list, `*` matches everything.
#[derive(Clone, Debug, Default)]
pub struct BrowserPolicy {
    /// Origins of the pages that may call the port, such as `https://ui.example.org`.
    pub origins: Vec<String>,
    /// Lowercase host names, or `*.DOMAIN`. IP addresses and names without a dot always pass, because
    /// nobody can register them in the public DNS.
    pub hosts: Vec<String>,
}

/// The result of [`BrowserPolicy::check`].
#[derive(Debug)]
pub enum Verdict {
    /// Handle the request, and add these headers to its response.
    Allow(CorsHeaders),
    /// Send this rejection or preflight response instead.
    Respond(Response<Bytes>),
}

/// The CORS headers of one response; none unless the request came from a web page.
#[derive(Debug)]
pub struct CorsHeaders(Option<HeaderValue>);

impl CorsHeaders {
    /// Adds them to `response`.
    pub fn apply<B>(self, mut response: Response<B>) -> Response<B> {
        if let Some(origin) = self.0 {
            let headers = response.headers_mut();
            headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
            headers.insert(
                header::ACCESS_CONTROL_EXPOSE_HEADERS,
                HeaderValue::from_static("*"),
            );
            headers.append(header::VARY, HeaderValue::from_static("Origin"));
        }
        response
    }
}

impl BrowserPolicy {
    /// Decides whether a request may be handled.
    pub fn check(&self, request: &Parts) -> Verdict {
        let headers = &request.headers;
        if headers.contains_key(HEALTH_CHECK_HEADER) {
            return reject(
                StatusCode::FORBIDDEN,
                "health checks may not call Meridian's own ports\n",
            );
        }
        let authority = request.uri.authority().map(|host| host.as_str().as_bytes());
        let host = authority.or_else(|| headers.get(header::HOST).map(HeaderValue::as_bytes));
        if host.is_some_and(|host| !self.allows_host(host)) {
            return reject(
                StatusCode::MISDIRECTED_REQUEST,
                "the request's host name is not allowed (protection against DNS rebinding). Add it to \
                 allowed_hosts in this port's configuration, or connect by IP address.\n",
            );
        }
        match headers.get(header::ORIGIN) {
            None if !is_embedded(headers) => Verdict::Allow(CorsHeaders(None)),
            Some(origin)
                if self
                    .origins
                    .iter()
                    .any(|allowed| allowed == "*" || allowed == origin) =>
            {
                let cors = CorsHeaders(Some(origin.clone()));
                match preflight(request) {
                    Some(response) => Verdict::Respond(cors.apply(response)),
                    None => Verdict::Allow(cors),
                }
            }
            None | Some(_) => reject(
                StatusCode::FORBIDDEN,
                "requests from this web page are not allowed. Add its origin to allowed_origins in \
                 this port's configuration.\n",
            ),
        }
    }

    fn allows_host(&self, authority: &[u8]) -> bool {
        let Ok(authority) = str::from_utf8(authority) else {
            return false;
        };
        let host = authority
            .split_once(':')
            .map_or(authority, |(host, _)| host);
        // IPv6 addresses pass too: `host` is then the part before the first colon, which has no dot.
        if !host.contains('.') || host.parse::<Ipv4Addr>().is_ok() {
            return true;
        }
        let host = host.trim_end_matches('.').to_ascii_lowercase();
        let mut allowed = self.hosts.iter().map(String::as_str).chain(["localhost"]);
        allowed.any(|allowed| match allowed.strip_prefix('*') {
            Some(suffix) => host.ends_with(suffix),
            None => host == allowed,
        })
    }
}

/// Whether another site's page loads the URL as an image, script or frame. Such requests have no
/// `Origin`.
fn is_embedded(headers: &HeaderMap) -> bool {
    headers
        .get("sec-fetch-site")
        .is_some_and(|site| site != "none" && site != "same-origin")
        && headers
            .get("sec-fetch-dest")
            .is_none_or(|destination| destination != "document")
}

fn preflight(request: &Parts) -> Option<Response<Bytes>> {
    if request.method != Method::OPTIONS {
        return None;
    }
    let method = request.headers.get(header::ACCESS_CONTROL_REQUEST_METHOD)?;
    let mut response = Response::new(Bytes::new());
    let headers = response.headers_mut();
    headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, method.clone());
    if let Some(names) = request.headers.get(header::ACCESS_CONTROL_REQUEST_HEADERS) {
        headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, names.clone());
    }
    Some(response)
}

fn reject(status: StatusCode, reason: &'static str) -> Verdict {
    let mut response = Response::new(Bytes::from(reason));
    *response.status_mut() = status;
    let text = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, text);
    Verdict::Respond(response)
}
