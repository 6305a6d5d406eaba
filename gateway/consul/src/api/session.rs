//! `/v1/session/*`.

use std::{ops::RangeInclusive, sync::Arc};

use meridian_keyspace::LeaseId;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    blocking::{read, read_optional},
    request::ApiRequest,
    response::Response,
};
use crate::{
    acl::{Access, Resource},
    catalog::CatalogIndex,
    decode::Mode,
    draft::Draft,
    error::{Result, api_error, ensure},
    go,
    keys::{self, Lowercase},
    model::{CheckRecord, Status, or_default, random_uuid},
    nodes::SERF_HEALTH,
    records::{Behavior, Records, Session, SessionRecord},
    registration::NodeRef,
    sessions::{self, EndReason, LOCK_DELAY_MAX},
    topics,
};

const SECOND: i64 = 1_000_000_000;
const LOCK_DELAY_DEFAULT: i64 = 15 * SECOND;
const TTL_RANGE: RangeInclusive<i64> = 10 * SECOND..=86_400 * SECOND;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct CreateRequest {
    lock_delay: Option<Value>,
    name: String,
    node: String,
    checks: Option<Vec<String>>,
    node_checks: Option<Vec<String>>,
    service_checks: Vec<ServiceCheck>,
    behavior: String,
    #[serde(rename = "TTL")]
    ttl: String,
}

#[derive(Deserialize)]
struct ServiceCheck {
    #[serde(default, rename = "ID")]
    id: String,
}

impl CreateRequest {
    fn into_record(self, default_node: &str) -> Result<SessionRecord> {
        let lock_delay = match self
            .lock_delay
            .map_or(Ok(LOCK_DELAY_DEFAULT), go::nanos::deserialize)
        {
            // Consul reads a small number as seconds.
            Ok(seconds @ 1..1000) => seconds * SECOND,
            result => {
                result.map_err(|error| api_error!(BAD_REQUEST, "Request decode failed: {error}"))?
            }
        };
        Ok(SessionRecord {
            id: random_uuid(),
            name: self.name,
            node: or_default(&self.node, default_node).to_owned(),
            lock_delay: lock_delay.clamp(0, LOCK_DELAY_MAX.as_nanos() as i64),
            behavior: match self.behavior.as_str() {
                "" | "release" => Behavior::Release,
                "delete" => Behavior::Delete,
                other => return Err(api_error!("Invalid Behavior setting '{other}'")),
            },
            ttl: self.ttl,
            node_checks: self
                .node_checks
                .or(self.checks)
                .unwrap_or_else(|| vec![SERF_HEALTH.to_owned()]),
            service_checks: self
                .service_checks
                .into_iter()
                .map(|check| check.id)
                .collect(),
            ..SessionRecord::default()
        })
    }
}

pub(super) async fn create(request: &ApiRequest) -> Result<Response> {
    let store = &request.store;
    let region = request.region()?;
    let agent = request.agent();
    let body = match request.body.trim_ascii() {
        [] => CreateRequest::default(),
        _ => request.json(Mode::Lenient)?,
    };
    let mut record = body.into_record(&agent.name)?;
    request
        .permissions()
        .require_write(Resource::Session, &record.node)?;
    let lease = match go::parse_duration(or_default(&record.ttl, "0")) {
        Ok(0) => LeaseId::NONE,
        // As in Consul, a session expires only after twice its TTL.
        Ok(ttl) if TTL_RANGE.contains(&ttl) => store.grant_lease(2 * go::to_duration(ttl)).await?,
        Ok(ttl) => {
            return Err(api_error!(
                "Invalid Session TTL '{ttl}', must be between [10s=24h0m0s]"
            ));
        }
        Err(error) => return Err(api_error!("Session TTL '{}' invalid: {error}", record.ttl)),
    };
    record.lease = lease.get();
    let node = NodeRef::new(&region, &record.node);
    let plan = |draft: &mut Draft| {
        if node.name.eq_ignore_ascii_case(&agent.name) && region == store.region {
            agent.ensure_node(store, draft);
        }
        node.require(draft)?;
        for id in record.node_checks.iter().chain(&record.service_checks) {
            let check: CheckRecord = draft
                .get_json(&node.check_key(id))
                .ok_or_else(|| api_error!("Missing check '{id}' registration"))?;
            ensure!(
                check.status != Status::Critical,
                "Check '{id}' is in critical state"
            );
        }
        draft.put_json(keys::session(&region, &record.id), &record);
        if !lease.is_none() {
            draft.put_leased(keys::alive(&region, &record.id), Vec::new(), lease);
        }
        Ok(Response::json(&json!({"ID": record.id})))
    };
    let result = store.write(request, plan).await;
    if result.is_err() {
        store.revoke_lease(lease).await;
    }
    result
}

pub(super) async fn destroy(request: &ApiRequest) -> Result<Response> {
    let store = &request.store;
    let id = request.required_name("session")?;
    let session = store
        .find_or_catch_up(|index| Records::of(index).session(id).cloned())
        .await?;
    if writable(request, session)?.is_some() {
        sessions::end(store, request, id, EndReason::Destroyed).await?;
    }
    Ok(Response::json(&true))
}

pub(super) async fn renew(request: &ApiRequest) -> Result<Response> {
    let store = &request.store;
    let id = request.required_name("session")?;
    if let Some(session) = writable(
        request,
        store.find_or_catch_up(|index| find(index, id)).await?,
    )? && sessions::renew(store, request, &session).await?
    {
        return Ok(render(request, [session]));
    }
    Err(api_error!(NOT_FOUND, "Session id '{id}' not found"))
}

pub(super) async fn info(request: &ApiRequest) -> Result<Response> {
    let id = request.required_name("session")?;
    let region = request.region()?;
    let query = |index: &CatalogIndex, _: &_| match find(index, id) {
        Some(session) => (Some(Arc::clone(&session)), session.indexes.modify),
        None => (None, Records::of(index).sessions_index(&region)),
    };
    read_optional(
        request,
        topics::sessions(Lowercase::new(&region)),
        query,
        |session| render(request, session),
    )
    .await
}

pub(super) async fn list_for_node(request: &ApiRequest) -> Result<Response> {
    list(request, Some(request.required_name("node name")?)).await
}

pub(super) async fn list(request: &ApiRequest, node: Option<&str>) -> Result<Response> {
    let region = request.region()?;
    let query = |index: &CatalogIndex| {
        let sessions = Records::of(index)
            .sessions
            .values()
            .filter(|session| session.region == region && !session.record.ending);
        let sessions = sessions.filter(|session| {
            node.is_none_or(|node| node.eq_ignore_ascii_case(&session.record.node))
        });
        (
            sessions.cloned().collect::<Vec<_>>(),
            Records::of(index).sessions_index(&region),
        )
    };
    read(
        request,
        topics::sessions(Lowercase::new(&region)),
        query,
        |sessions| render(request, sessions),
    )
    .await
}

/// Fails if the session exists and the token may not write it.
fn writable(request: &ApiRequest, session: Option<Arc<Session>>) -> Result<Option<Arc<Session>>> {
    let permissions = request.permissions();
    if let Some(session) = &session {
        permissions
            .at(&session.region)
            .require_write(Resource::Session, &session.record.node)?;
    }
    Ok(session)
}

fn find(index: &CatalogIndex, id: &str) -> Option<Arc<Session>> {
    Records::of(index)
        .session(id)
        .filter(|session| !session.record.ending)
        .cloned()
}

fn render(request: &ApiRequest, sessions: impl IntoIterator<Item = Arc<Session>>) -> Response {
    let permissions = request.permissions();
    let is_visible = |session: &Arc<Session>| {
        let region = &session.region;
        let node = &session.record.node;
        permissions.keep(permissions.authorizer.allows(
            region,
            Resource::Session,
            node,
            Access::Read,
        ))
    };
    Response::list(sessions.into_iter().filter(is_visible).map(|session| {
        let record = &session.record;
        let checks: Vec<_> = record.service_checks.iter().map(|id| json!({"ID": id, "Namespace": ""})).collect();
        json!({
            "ID": record.id, "Name": record.name, "Node": record.node, "LockDelay": record.lock_delay,
            "Behavior": record.behavior, "TTL": record.ttl, "NodeChecks": record.node_checks,
            "ServiceChecks": (!checks.is_empty()).then_some(checks),
            "CreateIndex": session.indexes.create, "ModifyIndex": session.indexes.modify,
        })
    }))
}
