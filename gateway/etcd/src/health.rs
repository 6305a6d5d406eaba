//! etcd's `/health`, `/livez` and `/readyz`, and the service `grpc.health.v1.Health`.
//!
//! The check `serializable_read` needs only a complete replica. The other checks report on the home.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::StatusCode;
use meridian_engine::{Engine, Level, Mode, Reader};
use meridian_etcd_api::{
    Method,
    etcdserverpb::{AlarmRequest, AlarmResponse, AlarmType},
};
use meridian_home::Call;
use meridian_keyspace::Revision;
use prost::Message;
use tokio::time::Instant;
use tonic::Code;

use crate::{
    body::{Frames, Response, TEXT, plain, respond},
    call::Frontend,
    failure::Failure,
    wire,
};

/// Timeout of one check. Load balancers typically wait 5 s.
const CHECK_TIMEOUT: Duration = Duration::from_secs(4);

// `HealthCheckResponse.ServingStatus`. The request and the response have one field each, so they
// encode like protobuf's wrappers of a string and an integer.
const SERVING: i32 = 1;
const NOT_SERVING: i32 = 2;
const SERVICE_UNKNOWN: i32 = 3;

/// Like etcd, the gateway has only the service `""`, the server as a whole.
fn serving_status(is_known: bool, mode: Mode) -> i32 {
    match mode {
        _ if !is_known => SERVICE_UNKNOWN,
        Mode::Starting => NOT_SERVING,
        Mode::Local | Mode::Authorizing => SERVING,
    }
}

/// Handles `Health.Check`.
pub(crate) fn grpc_check(engine: &Engine, message: Bytes) -> Result<Bytes, Failure> {
    let service = String::decode(message).map_err(Failure::malformed_request)?;
    match serving_status(service.is_empty(), engine.mode()) {
        SERVICE_UNKNOWN => Err(Failure::new(Code::NotFound, "unknown service")),
        status => Ok(wire::frame(&status)),
    }
}

/// Handles `Health.Watch`: sends the current status and each change.
pub(crate) fn grpc_watch(frontend: &Frontend, message: Bytes) -> Result<Frames, Failure> {
    let service = String::decode(message).map_err(Failure::malformed_request)?;
    let state = (Arc::clone(&frontend.engine), service.is_empty(), None);
    let statuses = stream::unfold(state, async |(engine, is_known, last)| {
        let mut mode = engine.mode();
        while last == Some(serving_status(is_known, mode)) {
            mode = engine.wait_for_mode_change(mode).await;
        }
        let status = serving_status(is_known, mode);
        Some((Ok(wire::frame(&status)), (engine, is_known, Some(status))))
    });
    let draining = frontend.server.draining().cancelled_owned();
    Ok(statuses.take_until(draining).boxed())
}

/// A check of `/livez` or `/readyz`.
#[derive(Clone, Copy)]
pub(crate) enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
}

type Checks = &'static [(&'static str, Check)];

const LIVEZ: Checks = &[("serializable_read", Check::SerializableRead)];
const READYZ: Checks = &[
    ("data_corruption", Check::DataCorruption),
    ("serializable_read", Check::SerializableRead),
    ("linearizable_read", Check::LinearizableRead),
    ("non_learner", Check::NonLearner),
];

impl Check {
    async fn run(self, engine: &Engine) -> Result<(), String> {
        match self {
            Self::DataCorruption if has_alarm(engine, AlarmType::Corrupt).await => {
                Err("alarm activated: CORRUPT".to_owned())
            }
            Self::SerializableRead if engine.mode() == Mode::Starting => {
                Err("meridian: the replica is not complete yet".to_owned())
            }
            Self::LinearizableRead => {
                // With authentication enabled, only probes with the node's login get a revision.
                let policy = engine.auth().policy_age();
                let reader = policy.map_or(Reader::Anonymous, |_| Reader::Authorized);
                let deadline = Some(Instant::now() + CHECK_TIMEOUT.max(engine.failover_timeout()));
                let read = engine.admit_for(reader, Level::Linearizable, Revision::ZERO, deadline);
                read.await.map(drop).map_err(|error| error.to_string())
            }
            Self::DataCorruption | Self::SerializableRead | Self::NonLearner => Ok(()),
        }
    }
}

/// Returns the checks of a path such as `/readyz` or `/readyz/non_learner`.
pub(crate) fn checks_at(path: &str) -> Option<Checks> {
    let only = |checks: Checks, name| checks.chunks(1).find(|check| check[0].0 == name);
    match path.rsplit_once('/')? {
        ("", "livez") => Some(LIVEZ),
        ("", "readyz") => Some(READYZ),
        ("/livez", name) => only(LIVEZ, name),
        ("/readyz", name) => only(READYZ, name),
        _ => None,
    }
}

pub(crate) async fn run_checks(engine: &Engine, checks: Checks, query: &str) -> Response {
    let mut text = String::new();
    let mut failed = false;
    for (name, check) in checks {
        if !is_excluded(query, name) {
            let result = check.run(engine).await;
            failed |= result.is_err();
            text += &match result {
                Ok(()) => format!("[+]{name} ok\n"),
                Err(error) => format!("[-]{name} failed: {error}\n"),
            };
        }
    }
    match parameter(query, "verbose").next() {
        _ if failed => plain(StatusCode::SERVICE_UNAVAILABLE, text + "\n"),
        Some(_) => plain(StatusCode::OK, text + "ok\n"),
        None => plain(StatusCode::OK, "ok\n"),
    }
}

/// Handles `/health`.
pub(crate) async fn health(engine: &Engine, query: &str, with_reason: bool) -> Response {
    let problem = find_problem(engine, query).await;
    let mut text = format!(r#"{{"health":"{}""#, problem.is_none());
    if with_reason {
        let reason = serde_json::Value::from(problem.as_deref().unwrap_or_default());
        text += &format!(r#","reason":{reason}"#);
    }
    match problem {
        None => respond(StatusCode::OK, TEXT, text + "}"),
        Some(_) => plain(StatusCode::SERVICE_UNAVAILABLE, text + "}\n"),
    }
}

/// Runs the checks of `/health` in etcd's order.
async fn find_problem(engine: &Engine, query: &str) -> Option<String> {
    let read = if parameter(query, "serializable").last() == Some("true") {
        Check::SerializableRead
    } else if !engine.has_leader() {
        return Some("RAFT NO LEADER".to_owned());
    } else {
        for alarm in [AlarmType::Nospace, AlarmType::Corrupt] {
            if !is_excluded(query, alarm.as_str_name()) && has_alarm(engine, alarm).await {
                return Some(format!("ALARM {}", alarm.as_str_name()));
            }
        }
        Check::LinearizableRead
    };
    Some(format!("RANGE ERROR:{}", read.run(engine).await.err()?))
}

/// Returns false if the home does not respond; the read checks report that.
async fn has_alarm(engine: &Engine, alarm: AlarmType) -> bool {
    let request = AlarmRequest {
        alarm: alarm.into(),
        ..Default::default()
    };
    let mut call = Call::new(Method::MaintenanceAlarm, request.encode_to_vec().into());
    call.deadline = Some(Instant::now() + CHECK_TIMEOUT);
    match tokio::time::timeout(CHECK_TIMEOUT, engine.home().unary(call)).await {
        Ok(Ok(reply)) => {
            let response = AlarmResponse::decode(reply.message).unwrap_or_default();
            response.alarms.iter().any(|active| active.alarm() == alarm)
        }
        // A health check has no login. The home's description has the alarms too, but is some seconds old.
        Ok(Err(error)) if error.is_auth_required() => {
            engine.home().describe().alarms.contains(&alarm)
        }
        Ok(Err(_)) | Err(_) => false,
    }
}

fn is_excluded(query: &str, check: &str) -> bool {
    parameter(query, "exclude").any(|name| name == check)
}

fn parameter<'a>(query: &'a str, name: &'a str) -> impl Iterator<Item = &'a str> {
    query.split('&').filter_map(move |pair| {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        (key == name).then_some(value)
    })
}
