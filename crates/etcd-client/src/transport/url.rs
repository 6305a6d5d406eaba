//! Parses endpoint URLs.

use std::{fmt, str::FromStr};

use http::Uri;

/// `http://host:port` or `https://host:port`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndpointUrl {
    text: String,
    scheme: Scheme,
    host: String,
    port: u16,
}

/// The protocol of an endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scheme {
    /// Plain HTTP/2.
    Http,
    /// HTTP/2 over TLS.
    Https,
}

/// An invalid endpoint URL.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("endpoint {text:?} {reason}; write it as {example}")]
pub struct UrlError {
    text: String,
    reason: &'static str,
    example: String,
}

impl EndpointUrl {
    /// The protocol.
    pub fn scheme(&self) -> Scheme {
        self.scheme
    }

    /// The name or address to connect to; an IPv6 address without its brackets.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// The TCP port.
    pub fn port(&self) -> u16 {
        self.port
    }

    pub(crate) fn authority(&self) -> String {
        let Self { host, port, .. } = self;
        if host.contains(':') {
            format!("[{host}]:{port}")
        } else {
            format!("{host}:{port}")
        }
    }

    pub(crate) fn origin(&self) -> Uri {
        let scheme = match self.scheme {
            Scheme::Http => "http",
            Scheme::Https => "https",
        };
        Uri::builder()
            .scheme(scheme)
            .authority(self.authority())
            .path_and_query("/")
            .build()
            .expect("host and port came out of a parsed authority")
    }
}

impl FromStr for EndpointUrl {
    type Err = UrlError;

    fn from_str(text: &str) -> Result<Self, UrlError> {
        let (scheme, rest) = match text.split_once("://") {
            Some(("http", rest)) => (Scheme::Http, rest),
            Some(("https", rest)) => (Scheme::Https, rest),
            Some(_) => return Err(invalid(text, "has a scheme that is not http or https")),
            None => return Err(invalid(text, "has no scheme")),
        };
        let authority = rest.strip_suffix('/').unwrap_or(rest);
        if authority.contains(['/', '?', '#']) {
            return Err(invalid(text, "has a path"));
        }
        if authority.contains('@') {
            return Err(invalid(text, "has a user name"));
        }
        let parsed: http::uri::Authority = authority
            .parse()
            .map_err(|_| invalid(text, "has no valid host and port"))?;
        let port = parsed.port_u16().filter(|port| *port != 0);
        let port = port.ok_or_else(|| invalid(text, "has no port"))?;
        let host = parsed
            .host()
            .trim_start_matches('[')
            .trim_end_matches(']')
            .to_owned();
        if host.is_empty() {
            return Err(invalid(text, "has no host"));
        }
        Ok(Self {
            text: text.to_owned(),
            scheme,
            host,
            port,
        })
    }
}

impl fmt::Display for EndpointUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

fn invalid(text: &str, reason: &'static str) -> UrlError {
    UrlError {
        text: text.to_owned(),
        reason,
        example: suggest_url(text),
    }
}

/// Suggests a corrected URL, or a generic one.
fn suggest_url(text: &str) -> String {
    let bare = text.split_once("://").map_or(text, |(_, rest)| rest);
    let bare = bare.split(['/', '?', '#']).next().unwrap_or_default();
    let bare = bare.rsplit('@').next().unwrap_or_default();
    let scheme = if text.starts_with("https://") {
        "https"
    } else {
        "http"
    };
    let fixed = [
        format!("{scheme}://{bare}"),
        format!("{scheme}://{bare}:2379"),
    ];
    let is_valid = |url: &&String| {
        url.parse::<http::Uri>()
            .is_ok_and(|u| u.port_u16().is_some_and(|port| port != 0))
    };
    fixed
        .iter()
        .find(is_valid)
        .cloned()
        .unwrap_or_else(|| "http://127.0.0.1:2379".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn parts(text: &str) -> (Scheme, String, u16, String) {
        let url: EndpointUrl = text.parse().unwrap();
        (
            url.scheme(),
            url.host().to_owned(),
            url.port(),
            url.origin().to_string(),
        )
    }

    #[track_caller]
    fn refusal(text: &str) -> String {
        text.parse::<EndpointUrl>().unwrap_err().to_string()
    }

    #[test]
    fn http_and_https_urls_parse() {
        let plain = (
            Scheme::Http,
            "127.0.0.1".into(),
            2379,
            "http://127.0.0.1:2379/".into(),
        );
        assert_eq!(parts("http://127.0.0.1:2379"), plain);
        assert_eq!(parts("http://127.0.0.1:2379/"), plain);
        let secure = (
            Scheme::Https,
            "etcd-0.home".into(),
            443,
            "https://etcd-0.home:443/".into(),
        );
        assert_eq!(parts("https://etcd-0.home:443"), secure);
    }

    #[test]
    fn ipv6_brackets_are_stripped_only_from_the_host() {
        assert_eq!(
            parts("http://[::1]:2379"),
            (
                Scheme::Http,
                "::1".into(),
                2379,
                "http://[::1]:2379/".into()
            )
        );
    }

    #[test]
    fn missing_scheme_error_suggests_a_url() {
        assert_eq!(
            refusal("10.0.0.1:2379"),
            r#"endpoint "10.0.0.1:2379" has no scheme; write it as http://10.0.0.1:2379"#
        );
        assert_eq!(
            refusal("[::1]:2379"),
            r#"endpoint "[::1]:2379" has no scheme; write it as http://[::1]:2379"#
        );
    }

    #[test]
    fn errors_name_the_invalid_part() {
        assert_eq!(
            refusal("https://etcd"),
            r#"endpoint "https://etcd" has no port; write it as https://etcd:2379"#
        );
        assert!(refusal("unix:///run/etcd.sock").contains("a scheme that is not http or https"));
        assert!(refusal("http://a:1/v3").contains("has a path"));
        assert!(refusal("http://root:x@a:1").ends_with("write it as http://a:1"));
        assert!(refusal("http://a:0").ends_with("has no port; write it as http://127.0.0.1:2379"));
        assert!(refusal("http://:2379").contains("has no"));
        assert!(refusal("http://a b:1").contains("has no valid host and port"));
        assert!(refusal("").contains("has no scheme"));
    }
}
