//! Goal: errors and unknown routes have the shapes of the home's version. Method: literals taken
//! from etcd 3.4.23 and 3.6.16.

use futures_util::FutureExt;
use http_body_util::BodyExt;
use tonic::Code;

use super::{dialect::ErrorPlacement, *};
use crate::failure::Failure;

fn into_parts(response: Response<ResponseBody>) -> (u16, String, String) {
    let status = response.status().as_u16();
    let content_type = response.headers()[header::CONTENT_TYPE]
        .to_str()
        .unwrap()
        .to_owned();
    let body = response
        .into_body()
        .collect()
        .now_or_never()
        .unwrap()
        .unwrap()
        .to_bytes();
    (status, content_type, String::from_utf8(body.to_vec()).unwrap())
}

const OLD: Option<&str> = Some("3.4.23");
const NEW: Option<&str> = Some("3.6.16");

fn failure(version: Option<&str>, placement: ErrorPlacement, code: Code, text: &'static str) -> (u16, String) {
    let (status, content_type, body) =
        into_parts(Dialect::for_version(version).failure(&Failure::new(code, text), placement));
    assert_eq!(content_type, "application/json");
    (status, body)
}

#[test]
fn unary_errors_match_the_etcd_version() {
    let text = "etcdserver: lease already exists";
    let old = r#"{"error":"etcdserver: lease already exists","message":"etcdserver: lease already exists","code":9}"#;
    let code = Code::FailedPrecondition;
    assert_eq!(
        failure(OLD, ErrorPlacement::Body, code, text),
        (412, old.to_owned())
    );
    let new = r#"{"code":9,"message":"etcdserver: lease already exists"}"#;
    assert_eq!(
        failure(NEW, ErrorPlacement::Body, code, text),
        (400, new.to_owned())
    );
}

#[test]
fn stream_errors_match_the_etcd_version() {
    let old = r#"{"error":{"grpc_code":2,"http_code":500,"message":"auth: user name is empty","http_status":"Internal Server Error"}}"#;
    let text = "auth: user name is empty";
    assert_eq!(
        failure(OLD, ErrorPlacement::Stream, Code::Unknown, text),
        (500, old.to_owned())
    );
    let new = "{\"error\":{\"code\":3,\"message\":\"etcdserver: user name is empty\"}}\n";
    let text = "etcdserver: user name is empty";
    assert_eq!(
        failure(NEW, ErrorPlacement::Stream, Code::InvalidArgument, text),
        (400, new.to_owned())
    );
}

#[test]
fn errors_before_3_6_are_html_escaped() {
    let (_, old) = failure(OLD, ErrorPlacement::Body, Code::Internal, "<&>");
    assert!(old.contains(r#""message":"\u003c\u0026\u003e""#), "{old}");
}

#[test]
fn http_statuses_match_grpc_gateway() {
    let status = |version, code| failure(version, ErrorPlacement::Body, code, "").0;
    assert_eq!(status(NEW, Code::ResourceExhausted), 429);
    assert_eq!(status(OLD, Code::OutOfRange), 400);
    assert_eq!(status(NEW, Code::Unauthenticated), 401);
    assert_eq!(status(NEW, Code::DeadlineExceeded), 504);
    assert_eq!(status(NEW, Code::Unavailable), 503);
    assert_eq!(status(NEW, Code::Cancelled), 499);
    assert_eq!(status(OLD, Code::Cancelled), 408);
}

#[test]
fn routing_errors_match_the_etcd_version() {
    let plain = "text/plain; charset=utf-8".to_owned();
    let json = "application/json".to_owned();
    let (old, new) = (Dialect::for_version(OLD), Dialect::for_version(NEW));
    assert_eq!(
        into_parts(old.not_found()),
        (404, plain.clone(), "Not Found\n".to_owned())
    );
    let body = r#"{"code":5,"message":"Not Found"}"#.to_owned();
    assert_eq!(into_parts(new.not_found()), (404, json.clone(), body));
    assert_eq!(
        into_parts(old.wrong_method()),
        (405, plain, "Method Not Allowed\n".to_owned())
    );
    let body = r#"{"code":12,"message":"Method Not Allowed"}"#.to_owned();
    assert_eq!(into_parts(new.wrong_method()), (501, json, body));
    assert_eq!(into_parts(old.redirect()).0, 301);
    assert_eq!(into_parts(new.redirect()).0, 307);
}

#[test]
fn probes_exist_from_the_versions_that_brought_them() {
    let has = |version| Dialect::for_version(Some(version)).has_probes();
    assert!(!has("3.4.23") && has("3.4.29") && !has("3.5.10") && has("3.5.11") && has("3.6.0"));
    assert!(Dialect::for_version(None).has_probes());
}

#[test]
fn routes_exist_from_the_versions_that_brought_them() {
    let has = |version, method| Dialect::for_version(Some(version)).has_route(method);
    assert!(!has("3.4.23", Method::AuthStatus) && has("3.5.0", Method::AuthStatus));
    assert!(!has("3.5.0", Method::MaintenanceHashKv) && has("3.5.1", Method::MaintenanceHashKv));
    assert!(has("3.4.23", Method::KvRange));
}
