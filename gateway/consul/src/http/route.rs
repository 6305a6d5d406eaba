//! Which handler takes which path.

use std::sync::Arc;

use http::{Method, StatusCode};

use super::{Response, Request, ApiError};
use crate::{api, door::Store, metrics};

/// Answers a request.
pub(super) async fn answer(store: &Arc<Store>, ask: Request) -> Response {
    let began = std::time::Instant::now();
    let blocking = ask.non_empty("index").is_some_and(|index| index != "0");
    let (family, methods) = family(&ask.path);
    let answer = match methods {
        None => Response::empty(StatusCode::NOT_FOUND),
        Some(methods) if ask.method == Method::OPTIONS => {
            Response::ok().with_header("Allow", format!("OPTIONS,{}", methods.join(",")))
        }
        Some(methods) if !allowed(methods, &ask.method) => {
            let text = format!("method {} not allowed", ask.method);
            let allow = format!("OPTIONS,{}", methods.join(","));
            Response::text(StatusCode::METHOD_NOT_ALLOWED, text).with_header("Allow", allow)
        }
        Some(_) => {
            let handled = match store.authorise(&ask) {
                Ok(()) => handle(store, &ask).await,
                Err(error) => Err(error),
            };
            handled.unwrap_or_else(ApiError::answer)
        }
    };
    let took = (!blocking).then(|| began.elapsed());
    metrics::answered(family, answer.status, took);
    answer
}

fn allowed(methods: &[&str], method: &Method) -> bool {
    methods.contains(&method.as_str()) || (*method == Method::HEAD && methods.contains(&"GET"))
}

/// What is at the root, where people and probes look first.
const WELCOME: &str = "Meridian answers Consul's API here, under /v1/.\n";

const GET: &[&str] = &["GET"];
const PUT: &[&str] = &["PUT"];

/// The endpoint family, for metrics, and the methods that a path takes; none for an unknown path.
fn family(path: &str) -> (&'static str, Option<&'static [&'static str]>) {
    let Some(rest) = path.strip_prefix("/v1/") else {
        return match path {
            "/" => ("none", Some(GET)),
            _ => ("none", None),
        };
    };
    let (first, rest) = rest.split_once('/').unwrap_or((rest, ""));
    match first {
        "kv" => ("kv", Some(&["GET", "PUT", "DELETE"])),
        "catalog" => ("catalog", catalog(rest)),
        "health" => ("health", health(rest)),
        "agent" => ("agent", agent(rest)),
        "session" => ("session", session(rest)),
        "txn" if rest.is_empty() => ("txn", Some(PUT)),
        "coordinate" => ("coordinate", coordinate(rest)),
        "status" => ("status", matches!(rest, "leader" | "peers").then_some(GET)),
        "event" => ("event", event(rest)),
        "query" => ("query", Some(query(rest))),
        "operator" => ("operator", (rest == "raft/configuration").then_some(GET)),
        "acl" => ("acl", Some(&["GET", "PUT", "POST", "DELETE"])),
        _ => ("none", None),
    }
}

fn catalog(rest: &str) -> Option<&'static [&'static str]> {
    match rest {
        "register" | "deregister" => Some(PUT),
        "datacenters" | "nodes" | "services" => Some(GET),
        rest => {
            let known = ["node/", "service/", "connect/", "node-services/"];
            known.iter().any(|p| rest.starts_with(p)).then_some(GET)
        }
    }
}

fn health(rest: &str) -> Option<&'static [&'static str]> {
    let known = [
        "node/", "checks/", "service/", "connect/", "state/", "ingress/",
    ];
    known.iter().any(|p| rest.starts_with(p)).then_some(GET)
}

fn agent(rest: &str) -> Option<&'static [&'static str]> {
    const READS: [&str; 9] = [
        "self",
        "members",
        "services",
        "checks",
        "host",
        "version",
        "metrics",
        "service/",
        "health/service/",
    ];
    const WRITES: [&str; 9] = [
        "service/register",
        "service/deregister/",
        "service/maintenance/",
        "maintenance",
        "check/register",
        "check/deregister/",
        "check/pass/",
        "check/warn/",
        "check/fail/",
    ];
    const MORE: [&str; 6] = [
        "check/update/",
        "join/",
        "leave",
        "force-leave/",
        "reload",
        "token/",
    ];
    let is =
        |known: &&'static str| rest == *known || (known.ends_with('/') && rest.starts_with(*known));
    if WRITES.iter().chain(&MORE).any(is) {
        return Some(PUT);
    }
    READS.iter().any(is).then_some(GET)
}

fn session(rest: &str) -> Option<&'static [&'static str]> {
    let (verb, _) = rest.split_once('/').unwrap_or((rest, ""));
    match verb {
        "create" | "destroy" | "renew" => Some(PUT),
        "info" | "node" | "list" => Some(GET),
        _ => None,
    }
}

fn coordinate(rest: &str) -> Option<&'static [&'static str]> {
    match rest {
        "update" => Some(PUT),
        "datacenters" | "nodes" => Some(GET),
        rest => rest.starts_with("node/").then_some(GET),
    }
}

fn event(rest: &str) -> Option<&'static [&'static str]> {
    match rest {
        "list" => Some(GET),
        rest => rest.starts_with("fire/").then_some(PUT),
    }
}

fn query(rest: &str) -> &'static [&'static str] {
    if rest.is_empty() {
        &["GET", "POST"]
    } else if rest.ends_with("/execute") || rest.ends_with("/explain") {
        GET
    } else {
        &["GET", "PUT", "DELETE"]
    }
}

async fn handle(store: &Arc<Store>, ask: &Request) -> Result<Response, ApiError> {
    let Some(path) = ask.path.strip_prefix("/v1/") else {
        return Ok(Response::text(StatusCode::OK, WELCOME));
    };
    let (first, rest) = path.split_once('/').unwrap_or((path, ""));
    match first {
        "kv" => api::kv::answer(store, ask, rest).await,
        "catalog" => api::catalog::answer(store, ask, rest).await,
        "health" => api::health::answer(store, ask, rest).await,
        "agent" => api::agent::answer(store, ask, rest).await,
        "session" => api::session::answer(store, ask, rest).await,
        "txn" => api::txn::answer(store, ask).await,
        "coordinate" => api::coordinate::answer(store, ask, rest).await,
        "status" => api::status::answer(store, ask, rest).await,
        "event" => api::event::answer(store, ask, rest).await,
        "query" => api::query::answer(store, ask, rest).await,
        "operator" => api::status::servers(store, ask).await,
        "acl" if store.config.tokens.is_empty() => {
            let text = "ACL support disabled";
            Err(ApiError::new(StatusCode::UNAUTHORIZED, text))
        }
        _ => Ok(Response::empty(StatusCode::NOT_FOUND)),
    }
}
