//! `/v1/session/*`: what holds locks.
//!
//! A session with a TTL has a lease at the home, of twice its TTL as in Consul: the home's clock is
//! the one that counts, and a renewal is a keepalive. What becomes of a session that ends,
//! [`crate::sessions`] knows.

use std::{sync::Arc, time::Duration};

use http::Method;
use meridian_engine::View;
use meridian_keyspace::LeaseId;
use serde::{Deserialize, Serialize};

use crate::{
    catalog::{Index, Topic},
    decode::{Names, Nanos, Unknown},
    door::Store,
    http::{Response, Request, ApiError, Shown, admitted, read},
    keys::{self, Lowercase},
    model::{Behavior, Session, SessionRecord, Status, duration},
    nodes::{Agent, SERF_HEALTH},
    sessions,
    write::{Draft, home_error, write},
};

const LOCK_DELAY_DEFAULT: i64 = 15_000_000_000;
pub(crate) const LOCK_DELAY_MAX: i64 = 60_000_000_000;
const TTL_MIN: i64 = 10_000_000_000;
const TTL_MAX: i64 = 86_400_000_000_000;

/// A lease lives twice its session's TTL.
const LEASE_TTLS: i64 = 2;

pub(crate) async fn answer(store: &Store, request: &Request, rest: &str) -> Result<Response, ApiError> {
    let (verb, id) = rest.split_once('/').unwrap_or((rest, ""));
    match (verb, &request.method) {
        ("create", _) => create(store, request).await,
        ("destroy", &Method::PUT) => destroy(store, request, id).await,
        ("renew", _) => renew(store, request, id).await,
        ("info", _) => info(store, request, id).await,
        ("node", _) => list(store, request, Some(id)).await,
        _ => list(store, request, None).await,
    }
}

/// A session as Consul shows it.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct SessionJson<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    name: &'a str,
    node: &'a str,
    lock_delay: i64,
    behavior: Behavior,
    #[serde(rename = "TTL")]
    ttl: &'a str,
    node_checks: &'a [String],
    service_checks: Option<Vec<ServiceCheck>>,
    create_index: u64,
    modify_index: u64,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ServiceCheck {
    #[serde(rename = "ID")]
    id: String,
    namespace: String,
}

fn session_json(session: &Session) -> SessionJson<'_> {
    let record = &session.record;
    let checks = record.service_checks.iter().map(|id| ServiceCheck {
        id: id.clone(),
        namespace: String::new(),
    });
    SessionJson {
        id: &record.id,
        name: &record.name,
        node: &record.node,
        lock_delay: record.lock_delay,
        behavior: record.behavior,
        ttl: &record.ttl,
        node_checks: &record.node_checks,
        service_checks: (!record.service_checks.is_empty()).then(|| checks.collect()),
        create_index: session.indexes.create,
        modify_index: session.indexes.modify,
    }
}

/// What a client asks for.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct CreateRequest {
    lock_delay: Option<Nanos>,
    name: String,
    node: String,
    checks: Option<Vec<String>>,
    node_checks: Option<Vec<String>>,
    service_checks: Vec<ServiceCheck>,
    behavior: String,
    #[serde(rename = "TTL")]
    ttl: String,
}

async fn create(store: &Store, request: &Request) -> Result<Response, ApiError> {
    let region = store.request_region(request)?;
    let wanted: CreateRequest = if request.body.iter().all(u8::is_ascii_whitespace) {
        CreateRequest::default()
    } else {
        // As Consul: a field that it does not know is passed over here.
        request.decoded_as(Unknown::Ignored, Names::AnyCase)?
    };
    let agent = Agent::for_client(store, request);
    let record = new_session(&agent, wanted)?;
    let lease = match ttl(&record)? {
        0 => LeaseId::NONE,
        ttl => granted(store, ttl * LEASE_TTLS).await?,
    };
    let record = SessionRecord {
        lease: lease.get(),
        ..record
    };
    let made = write(store, |draft| plan(store, &agent, draft, &region, &record)).await;
    if made.is_err() && !lease.is_none() {
        // Nobody knows of it; if the way home is gone too, it ends by itself.
        let _ = store.cluster.lease_revoke(lease).await;
    }
    made?;
    #[derive(Serialize)]
    struct Created<'a> {
        #[serde(rename = "ID")]
        id: &'a str,
    }
    Ok(Response::json(&Created { id: &record.id }))
}

fn new_session(agent: &Agent, body: CreateRequest) -> Result<SessionRecord, ApiError> {
    // A number below a thousand was meant as seconds.
    let delay = match body.lock_delay {
        None => LOCK_DELAY_DEFAULT,
        Some(Nanos(seconds @ 1..1000)) => seconds * 1_000_000_000,
        Some(Nanos(nanos)) => nanos,
    };
    let behavior = match body.behavior.as_str() {
        "" | "release" => Behavior::Release,
        "delete" => Behavior::Delete,
        other => {
            return Err(ApiError::internal(format!(
                "Invalid Behavior setting '{other}'"
            )));
        }
    };
    let checks = body.node_checks.or(body.checks);
    let node = match body.node {
        node if node.is_empty() => agent.name.clone(),
        node => node,
    };
    Ok(SessionRecord {
        id: sessions::new_id(),
        name: body.name,
        node,
        lock_delay: delay.clamp(0, LOCK_DELAY_MAX),
        behavior,
        ttl: body.ttl,
        node_checks: checks.unwrap_or_else(|| vec![SERF_HEALTH.to_owned()]),
        service_checks: body
            .service_checks
            .into_iter()
            .map(|check| check.id)
            .collect(),
        lease: 0,
        ending: false,
    })
}

/// The TTL in nanoseconds; zero for none.
fn ttl(record: &SessionRecord) -> Result<i64, ApiError> {
    if record.ttl.is_empty() {
        return Ok(0);
    }
    let invalid =
        |error| ApiError::internal(format!("Session TTL '{}' invalid: {error}", record.ttl));
    match duration::parse(&record.ttl).map_err(invalid)? {
        0 => Ok(0),
        nanos if (TTL_MIN..=TTL_MAX).contains(&nanos) => Ok(nanos),
        nanos => Err(ApiError::internal(format!(
            "Invalid Session TTL '{nanos}', must be between [10s=24h0m0s]"
        ))),
    }
}

/// A lease of at least so many nanoseconds.
pub(crate) async fn granted(store: &Store, nanos: i64) -> Result<LeaseId, ApiError> {
    let seconds = Duration::from_nanos(nanos.max(0) as u64)
        .as_secs_f64()
        .ceil() as i64;
    let id = LeaseId::new(fastrand::i64(1..i64::MAX));
    store.cluster
        .lease_grant(id, seconds.max(1))
        .await
        .map_err(home_error)?;
    Ok(id)
}

fn plan(
    store: &Store,
    agent: &Agent,
    draft: &mut Draft,
    region: &str,
    record: &SessionRecord,
) -> Result<(), ApiError> {
    let node = &record.node;
    if node.eq_ignore_ascii_case(&agent.name) && region == store.region() {
        agent.ensure_node(store, draft);
    }
    if draft.get(&keys::node(region, node)).is_none() {
        return Err(ApiError::internal("Missing node registration"));
    }
    for id in record.node_checks.iter().chain(&record.service_checks) {
        let Some(found) = draft.get(&keys::check(region, node, id)) else {
            return Err(ApiError::internal(format!(
                "Missing check '{id}' registration"
            )));
        };
        let check = serde_json::from_slice::<crate::model::CheckRecord>(&found.value);
        if check.is_ok_and(|check| check.status == Status::Critical) {
            return Err(ApiError::internal(format!(
                "Check '{id}' is in critical state"
            )));
        }
    }
    draft.put(
        keys::session(region, &record.id),
        super::catalog::to_json(record),
    );
    if record.lease != 0 {
        let lease = LeaseId::new(record.lease);
        draft.put_leased(keys::alive(region, &record.id), Vec::new(), lease);
    }
    Ok(())
}

async fn destroy(store: &Store, request: &Request, id: &str) -> Result<Response, ApiError> {
    if id.is_empty() {
        return Err(ApiError::bad_request("Missing session"));
    }
    store.request_region(request)?;
    sessions::end(store, id, sessions::EndReason::Destroyed).await?;
    Ok(Response::json(&true))
}

/// A session that is there and has not begun to end.
fn lasting(index: &Index, id: &str) -> Option<Arc<Session>> {
    let session = index.session(id)?;
    (!session.record.ending).then(|| Arc::clone(session))
}

async fn renew(store: &Store, request: &Request, id: &str) -> Result<Response, ApiError> {
    if id.is_empty() {
        return Err(ApiError::bad_request("Missing session"));
    }
    store.request_region(request)?;
    let found = |store: &Store| store.catalog.read(|index| lasting(index, id));
    let session = match found(store) {
        Some(session) => Some(session),
        None => {
            admitted(store, meridian_engine::Level::Linearizable).await?;
            found(store)
        }
    };
    let unknown = || ApiError::not_found(format!("Session id '{id}' not found"));
    let session = session.ok_or_else(unknown)?;
    if session.record.lease != 0 {
        let lease = LeaseId::new(session.record.lease);
        let renewed = store.engine.renew_as_node(lease).await.map_err(home_error)?;
        if renewed.ttl <= 0 {
            return Err(unknown());
        }
    }
    Ok(Response::json(&[session_json(&session)]))
}

async fn info(store: &Store, request: &Request, id: &str) -> Result<Response, ApiError> {
    if id.is_empty() {
        return Err(ApiError::bad_request("Missing session"));
    }
    let region = store.request_region(request)?;
    let look = |index: &Index, _: &View| {
        let session = lasting(index, id);
        let table = index
            .region(&region)
            .map_or(index.floor(), |of| of.sessions_index());
        let at = session
            .as_ref()
            .map_or(table, |session| session.indexes.modify);
        Ok(Shown {
            index: at,
            found: session.is_some(),
            what: session,
        })
    };
    let topic = Topic::Sessions(Lowercase::new(&region));
    read(store, request, topic, look, |session| {
        let shown: Vec<_> = session.iter().map(|session| session_json(session)).collect();
        Ok(Response::json(&shown))
    })
    .await
}

async fn list(store: &Store, request: &Request, node: Option<&str>) -> Result<Response, ApiError> {
    if node == Some("") {
        return Err(ApiError::bad_request("Missing node name"));
    }
    let region = store.request_region(request)?;
    let look = |index: &Index, _: &View| {
        let of_region = index.sessions().filter(|session| session.region == region);
        let of_region = of_region.filter(|session| !session.record.ending);
        let wanted = of_region.filter(|session| {
            node.is_none_or(|node| node.eq_ignore_ascii_case(&session.record.node))
        });
        let mut sessions: Vec<_> = wanted.cloned().collect();
        sessions.sort_by(|a, b| a.record.id.cmp(&b.record.id));
        let at = index
            .region(&region)
            .map_or(index.floor(), |of| of.sessions_index());
        Ok(Shown::at(at, sessions))
    };
    let topic = Topic::Sessions(Lowercase::new(&region));
    read(store, request, topic, look, |sessions| {
        let shown: Vec<_> = sessions.iter().map(|session| session_json(session)).collect();
        Ok(Response::json(&shown))
    })
    .await
}
