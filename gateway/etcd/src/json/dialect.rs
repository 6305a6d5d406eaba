//! HTTP behavior that depends on the home's version, as observed on etcd 3.4.23 and 3.6.16.

use http::{StatusCode, header};
use meridian_etcd_api::{Dialect as RequestDialect, Method, Shape};
use serde_json::Value;
use tonic::Code;

use crate::{
    body::{JSON, Response, ResponseBody, plain, respond, with_header},
    failure::Failure,
};

/// The minor and patch version of etcd 3.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
pub(super) struct Dialect(u32, u32);

impl Dialect {
    /// Parses a version such as `3.6.16`. Anything else counts as the newest version.
    pub(super) fn new(version: &str) -> Self {
        let mut numbers = version.split(['.', '-', '+']).map(str::parse);
        match (numbers.next(), numbers.next(), numbers.next()) {
            (Some(Ok(3)), Some(Ok(minor)), Some(Ok(patch))) => Self(minor, patch),
            _ => Self(u32::MAX, 0),
        }
    }

    pub(super) fn since(self, minor: u32, patch: u32) -> bool {
        self >= Self(minor, patch)
    }

    /// etcd 3.6 switched to version 2 of grpc-gateway.
    fn is_gateway_v2(self) -> bool {
        self.since(6, 0)
    }

    pub(super) fn for_requests(self) -> RequestDialect {
        if self.is_gateway_v2() {
            RequestDialect::Lenient
        } else {
            RequestDialect::Strict
        }
    }

    /// Whether `/livez` and `/readyz` exist.
    pub(super) fn has_livez(self) -> bool {
        self.since(5, 11) || (self.since(4, 29) && !self.since(5, 0))
    }

    pub(super) fn has_route(self, method: Method) -> bool {
        match method {
            Method::AuthStatus | Method::MaintenanceDowngrade => self.since(5, 0),
            Method::MaintenanceHashKv => self.since(5, 1),
            _ => true,
        }
    }

    /// Returns the response to a call that fails before its first message.
    pub(super) fn error_response(self, failure: &Failure, shape: Shape) -> Response {
        let code = failure.code as i32;
        let message = self.quote(&failure.message);
        let text = match (shape == Shape::Unary, self.is_gateway_v2()) {
            (true, true) => format!(r#"{{"code":{code},"message":{message}}}"#),
            (true, false) => format!(r#"{{"error":{message},"message":{message},"code":{code}}}"#),
            (false, true) => self.stream_error(failure) + "\n",
            (false, false) => self.stream_error(failure),
        };
        respond(self.http_status(failure.code), JSON, text)
    }

    /// Returns the last line of a failed stream, without a newline.
    pub(super) fn stream_error(self, failure: &Failure) -> String {
        let code = failure.code as i32;
        let message = self.quote(&failure.message);
        if self.is_gateway_v2() {
            return format!(r#"{{"error":{{"code":{code},"message":{message}}}}}"#);
        }
        let status = self.http_status(failure.code);
        format!(
            r#"{{"error":{{"grpc_code":{code},"http_code":{},"message":{message},"http_status":"{}"}}}}"#,
            status.as_u16(),
            status.canonical_reason().unwrap_or_default(),
        )
    }

    /// Returns `text` as a JSON string. Before 3.6, etcd also escapes it for HTML.
    fn quote(self, text: &str) -> String {
        let text = Value::from(text).to_string();
        if self.is_gateway_v2() {
            return text;
        }
        text.replace('<', "\\u003c")
            .replace('>', "\\u003e")
            .replace('&', "\\u0026")
    }

    fn http_status(self, code: Code) -> StatusCode {
        match code {
            Code::Ok => StatusCode::OK,
            Code::Cancelled if self.is_gateway_v2() => {
                StatusCode::from_u16(499).expect("499 is between 100 and 999")
            }
            Code::Cancelled => StatusCode::REQUEST_TIMEOUT,
            Code::FailedPrecondition if !self.since(5, 0) => StatusCode::PRECONDITION_FAILED,
            Code::InvalidArgument | Code::OutOfRange | Code::FailedPrecondition => {
                StatusCode::BAD_REQUEST
            }
            Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
            Code::PermissionDenied => StatusCode::FORBIDDEN,
            Code::Unauthenticated => StatusCode::UNAUTHORIZED,
            Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
            Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
            Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }

    pub(super) fn empty_stream(self) -> Response {
        let chunks = Box::pin(futures_util::stream::empty());
        let response = Response::new(ResponseBody::Chunks(chunks));
        if self.is_gateway_v2() {
            response
        } else {
            with_header(response, header::CONTENT_TYPE, JSON)
        }
    }

    pub(super) fn not_found(self) -> Response {
        if self.is_gateway_v2() {
            self.error_response(&Failure::new(Code::NotFound, "Not Found"), Shape::Unary)
        } else {
            plain(StatusCode::NOT_FOUND, "Not Found\n")
        }
    }

    pub(super) fn wrong_method(self) -> Response {
        let failure = Failure::new(Code::Unimplemented, "Method Not Allowed");
        if self.is_gateway_v2() {
            self.error_response(&failure, Shape::Unary)
        } else {
            plain(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n")
        }
    }

    /// Redirects `/v3` to `/v3/`, like Go's router.
    pub(super) fn redirect(self) -> Response {
        let (status, text) = if self.is_gateway_v2() {
            (StatusCode::TEMPORARY_REDIRECT, "Temporary Redirect")
        } else {
            (StatusCode::MOVED_PERMANENTLY, "Moved Permanently")
        };
        let link = format!("<a href=\"/v3/\">{text}</a>.\n\n");
        let response = respond(status, "text/html; charset=utf-8", link);
        with_header(response, header::LOCATION, "/v3/")
    }

    pub(super) fn version_response(self, server: &str) -> Response {
        let release = server.split(['-', '+']).next().unwrap_or_default();
        let cluster = match release.rsplit_once('.') {
            Some((minor, _)) => format!("{minor}.0"),
            None => "not_decided".to_owned(),
        };
        let mut text = format!(r#"{{"etcdserver":"{server}","etcdcluster":"{cluster}""#);
        if self.since(6, 0) {
            text += &format!(r#","storage":"{cluster}""#);
        }
        respond(StatusCode::OK, JSON, text + "}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: Dialect = Dialect(4, 23);
    const NEW: Dialect = Dialect(6, 16);

    fn text(response: Response) -> String {
        let ResponseBody::Full(body) = response.body() else {
            panic!("the body is streamed")
        };
        format!(
            "{} {}",
            response.status().as_u16(),
            String::from_utf8_lossy(body)
        )
    }

    #[test]
    fn cluster_version_omits_the_patch_and_the_pre_release() {
        for server in ["3.7.2", "3.7.0-rc.1"] {
            let body = text(NEW.version_response(server));
            assert!(body.contains(r#""etcdcluster":"3.7.0""#), "{body}");
        }
    }

    #[test]
    fn errors_match_the_etcd_version() {
        let failure = Failure::new(Code::FailedPrecondition, "a<b");
        let error = |dialect: Dialect, shape| text(dialect.error_response(&failure, shape));
        assert_eq!(
            error(OLD, Shape::Unary),
            r#"412 {"error":"a\u003cb","message":"a\u003cb","code":9}"#
        );
        assert_eq!(
            error(NEW, Shape::Unary),
            r#"400 {"code":9,"message":"a<b"}"#
        );
        assert_eq!(
            error(OLD, Shape::Bidi),
            r#"412 {"error":{"grpc_code":9,"http_code":412,"message":"a\u003cb","http_status":"Precondition Failed"}}"#
        );
        assert_eq!(
            error(NEW, Shape::Bidi),
            "400 {\"error\":{\"code\":9,\"message\":\"a<b\"}}\n"
        );
    }

    #[test]
    fn routing_errors_match_the_etcd_version() {
        assert_eq!(text(OLD.not_found()), "404 Not Found\n");
        assert_eq!(
            text(NEW.not_found()),
            r#"404 {"code":5,"message":"Not Found"}"#
        );
        assert_eq!(text(OLD.wrong_method()), "405 Method Not Allowed\n");
        assert_eq!(
            text(NEW.wrong_method()),
            r#"501 {"code":12,"message":"Method Not Allowed"}"#
        );
    }

    #[test]
    fn livez_exists_since_3_4_29_and_3_5_11() {
        let has_livez = |version| Dialect::new(version).has_livez();
        assert!(["3.4.29", "3.5.11", "3.6.0", ""].into_iter().all(has_livez));
        assert!(!["3.4.23", "3.5.10"].into_iter().any(has_livez));
    }
}
