//! The reads under `/v1/acl/`. All datacenters share the records.

pub(super) mod identities;
mod json;
pub(crate) mod write;

use std::{sync::Arc, time::SystemTime};

use meridian_engine::Level;
use serde_json::{Value, json};

use super::{
    blocking::{ReadOptions, read, read_optional},
    request::ApiRequest,
    response::Response,
};
use crate::{
    acl::{AclEntry, AclRecord, Kind, MANAGEMENT_ID},
    catalog::CatalogIndex,
    error::{Result, api_error, ensure},
    model::Indexes,
    records::Records,
    topics,
};

/// The accessor id that the configured tokens report. They have no record.
const CONFIGURED_ID: &str = "00000000-0000-0000-0000-000000000003";

pub(super) async fn list(request: &ApiRequest, kind: Kind) -> Result<Response> {
    let region = request.region()?;
    let filters @ [policy, role, service, method] =
        ["policy", "role", "servicename", "authmethod"].map(|name| request.non_empty(name));
    ensure!(
        filters.iter().flatten().count() < 2,
        "can only filter by one of policy, role, serviceName, or methodName at a time"
    );
    let links_to = |ids: &[String], id: Option<&str>| {
        id.is_none_or(|id| ids.iter().any(|own| own.eq_ignore_ascii_case(id)))
    };
    let matches = |entry: &Arc<AclEntry>| {
        let record = &entry.record;
        links_to(&record.policies, policy)
            && links_to(&record.roles, role)
            && service.is_none_or(|name| identities::has_service(record, name))
            && method.is_none()
            && record.local_to.as_ref().is_none_or(|own| *own == region)
    };
    let query = |index: &CatalogIndex| {
        (
            Records::of(index)
                .acls
                .all(kind)
                .cloned()
                .collect::<Vec<_>>(),
            acl_index(index),
        )
    };
    read(request, topics::acls(), query, |entries| {
        let is_manager = request.permissions().is_manager();
        Response::list(entries.into_iter().filter(matches).map(|entry| {
            let mut body = json::render(&request.store, kind, &entry, is_manager);
            body.remove("Rules");
            body
        }))
    })
    .await
}

pub(super) async fn get(request: &ApiRequest, kind: Kind) -> Result<Response> {
    let id = request
        .required_name(&format!("{} ID", kind.as_str()))?
        .to_lowercase();
    read_one(request, kind, |index| {
        Records::of(index).acls.get(kind, &id).cloned()
    })
    .await
}

pub(super) async fn get_by_name(request: &ApiRequest, kind: Kind) -> Result<Response> {
    let name = request.required_name(&format!("{} Name", kind.as_str()))?;
    read_one(request, kind, |index| {
        Records::of(index).acls.named(kind, name).cloned()
    })
    .await
}

async fn read_one(
    request: &ApiRequest,
    kind: Kind,
    find: impl Fn(&CatalogIndex) -> Option<Arc<AclEntry>>,
) -> Result<Response> {
    let query = |index: &CatalogIndex, _: &_| (find(index), acl_index(index));
    read_optional(request, topics::acls(), query, |entry| {
        let Some(entry) = entry else {
            return Response::from(match kind {
                Kind::Token => api_error!(FORBIDDEN, "token does not exist: ACL not found"),
                Kind::Policy | Kind::Role => api_error!(
                    NOT_FOUND,
                    "Requested {} does not exist: ACL not found",
                    kind.as_str()
                ),
            });
        };
        let mut body = Value::from(json::render(
            &request.store,
            kind,
            &entry,
            request.permissions().is_manager(),
        ));
        if kind == Kind::Token && request.has("expanded") {
            let [roles, policies] = request
                .store
                .catalog
                .read(|index| Records::of(index).acls.linked(&entry.record));
            let render = |kind, entry: &AclEntry| json::render(&request.store, kind, entry, false);
            body["ExpandedRoles"] = roles.iter().map(|role| render(Kind::Role, role)).collect();
            body["ExpandedPolicies"] = policies
                .iter()
                .map(|policy| render(Kind::Policy, policy))
                .collect();
            let allows = request
                .acl_settings()
                .is_some_and(|settings| settings.allows_by_default);
            body["AgentACLDefaultPolicy"] = json!(if allows { "allow" } else { "deny" });
            body["AgentACLDownPolicy"] = json!("extend-cache");
            body["ResolvedByAgent"] = json!(request.store.config.agent);
        }
        Response::json(&body)
    })
    .await
}

/// Returns the request's own token. By default it needs no home, because clients use it to validate their token.
pub(super) async fn own_token(request: &ApiRequest) -> Result<Response> {
    let mut options = ReadOptions::with_default(request, Some(Level::Serializable))?;
    let view = options.admit().await?;
    // A client must not learn the secret of `default_token`.
    let secret = request
        .token()
        .ok_or_else(|| api_error!(FORBIDDEN, "token does not exist: ACL not found"))?;
    let entry = request
        .permissions_of(Some(secret))?
        .authorizer
        .token
        .unwrap_or_else(|| {
            let record = AclRecord {
                id: CONFIGURED_ID.to_owned(),
                name: secret.to_owned(),
                description: "From gateway.consul.tokens".to_owned(),
                policies: vec![MANAGEMENT_ID.to_owned()],
                ..AclRecord::default()
            };
            Arc::new(AclEntry {
                record,
                indexes: Indexes {
                    create: 1,
                    modify: 1,
                },
            })
        });
    let response = Response::json(&json::render(&request.store, Kind::Token, &entry, true));
    Ok(options.add_headers(response, &view, request.store.catalog.read(acl_index)))
}

/// Describes the replica as Consul describes a secondary datacenter's copy of the ACLs.
pub(super) async fn replication(request: &ApiRequest) -> Result<Response> {
    let store = &request.store;
    let view = store.admit(Level::Serializable).await?;
    let index = store.catalog.read(acl_index);
    let last_success = SystemTime::now()
        .checked_sub(view.staleness)
        .unwrap_or(SystemTime::UNIX_EPOCH);
    Ok(Response::json(&json!({
        "Enabled": true, "Running": store.engine.has_leader(), "SourceDatacenter": store.region, "ReplicationType": "tokens",
        "ReplicatedIndex": index, "ReplicatedRoleIndex": index, "ReplicatedTokenIndex": index,
        "LastSuccess": humantime::format_rfc3339_seconds(last_success.max(SystemTime::UNIX_EPOCH)).to_string(),
        "LastError": "0001-01-01T00:00:00Z", "LastErrorMessage": "",
    })))
}

pub(super) async fn unsupported(request: &ApiRequest) -> Result<Response> {
    Err(api_error!(
        NOT_IMPLEMENTED,
        "{} is not supported: Meridian has no auth methods and no legacy ACL API. Create tokens with PUT /v1/acl/token",
        request.path
    ))
}

fn acl_index(index: &CatalogIndex) -> u64 {
    Records::of(index).acls.index.max(index.floor)
}
