//! Registers the services and checks of `service_files` on the gateway's own node, at the start, on SIGHUP and on `agent/reload`.

use std::{net::Ipv4Addr, sync::Arc, time::Duration};

use http::StatusCode;
use meridian_engine::Level;
use meridian_keyspace::fnv1a;
use serde_json::Value;
use tokio::{sync::Mutex, task::JoinSet};

use super::{register, request::ApiRequest, response::Response, scripts::Script};
use crate::{
    checks::Checks,
    config::Settings,
    draft::Draft,
    error::{ApiError, Background, Result, api_error},
    service_files::{field, read_service_files},
    store::Store,
};

const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The fields that give a definition its id. A check inside a service does not use the last.
const ID_FIELDS: [&str; 3] = ["checkid", "id", "name"];

/// Loads the files now, and again whenever the process reloads its files.
pub(super) async fn run(settings: Arc<Settings>, store: Arc<Store>, checks: Arc<Checks>) {
    let mut requests = meridian_runtime::reload::subscribe();
    requests.mark_changed();
    while requests.changed().await.is_ok() {
        load_when_possible(&settings, &store, &checks).await;
    }
}

/// Loads the files as soon as the catalog can be written.
async fn load_when_possible(settings: &Arc<Settings>, store: &Arc<Store>, checks: &Arc<Checks>) {
    while let Err(error) = load(settings, store, checks).await {
        if !is_transient(&error) {
            return tracing::error!(
                error = error.text,
                "gateway.consul.service_files not loaded completely"
            );
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

pub(super) async fn reload(request: &ApiRequest) -> Result<Response> {
    // Other machines have no files here.
    let agent = request.agent();
    if agent.machine.is_none() && !agent.is_other_gateway() {
        load(&request.settings, &request.store, &request.checks).await?;
    }
    Ok(Response::default())
}

fn is_transient(error: &ApiError) -> bool {
    matches!(
        error.status,
        StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS
    )
}

/// Registers every valid definition. Then removes what only earlier versions of this gateway's files had.
async fn load(settings: &Arc<Settings>, store: &Arc<Store>, checks: &Arc<Checks>) -> Result<()> {
    if settings.table.service_files.is_empty() {
        return Ok(());
    }
    // The lock also keeps a slow load from removing what a later one has registered.
    static SCRIPTS: Mutex<Option<JoinSet<Option<()>>>> = Mutex::const_new(None);
    let mut running = SCRIPTS.lock().await;
    let mut started = JoinSet::new();
    let _ = store.has_clients.set(());
    store
        .admit(Level::Serializable)
        .await
        .map_err(|error| api_error!(SERVICE_UNAVAILABLE, "{}", ApiError::from(error)))?;
    let definitions =
        read_service_files(&settings.table.service_files).map_err(|error| api_error!("{error}"))?;
    // Several gateways can share a node.
    let owner = format!("{}/", store.name);
    let version = format!("{owner}{:x}", fnv1a(format!("{definitions:?}").as_bytes()));
    let request = |body: Vec<u8>| {
        let (parts, ()) = http::Request::new(()).into_parts();
        let settings = settings.clone();
        let store = store.clone();
        let checks = checks.clone();
        let peer = Ipv4Addr::LOCALHOST.into();
        let mut request = ApiRequest::new(settings, store, checks, parts, body, peer)?;
        request.is_trusted = true;
        Ok::<_, ApiError>(request)
    };
    let mut problems = Vec::new();
    let mut failed = Vec::new();
    for mut definition in definitions {
        let body = &mut definition.body;
        let is_service = definition.is_service;
        let scripts =
            (settings.table.enable_local_script_checks).then(|| take_scripts(body, is_service));
        body["FileVersion"] = version.clone().into();
        let registration = request(body.to_string().into_bytes())?;
        let result = if is_service {
            register::service(&registration).await
        } else {
            register::check(&registration).await
        };
        match result {
            Err(error) if is_transient(&error) => return Err(error),
            Err(error) => {
                let file = definition.file.display();
                problems.push(format!("{file}: {}: {}", body["name"], error.text));
                failed.push((is_service, id_of(body, &ID_FIELDS)));
            }
            Ok(_) => {
                for (id, script) in scripts.into_iter().flatten() {
                    let mut update = request(Vec::new())?;
                    update.name = id;
                    let draining = store.draining.clone();
                    started.spawn(draining.run_until_cancelled_owned(script.run(update)));
                }
            }
        }
    }
    *running = Some(started);
    // A definition that has failed keeps its earlier registration.
    let has_failed = |is_service: bool, id: &str| failed.contains(&(is_service, id.to_lowercase()));
    let agent = request(Vec::new())?.agent();
    let is_old = |loaded: &str| loaded.starts_with(&owner) && loaded != version;
    let (services, checks) = store.read_local_region(|region| {
        let node = region.node(&agent.name);
        let services = node
            .services()
            .map(|service| &service.record)
            .filter(|service| is_old(&service.file_version) && !has_failed(true, &service.id));
        let checks = node
            .checks()
            .map(|check| &check.record)
            .filter(|check| is_old(&check.file_version) && !has_failed(false, &check.check_id))
            .filter(|check| check.service_id.is_empty() || !has_failed(true, &check.service_id));
        (
            services
                .map(|service| service.id.clone())
                .collect::<Vec<_>>(),
            checks
                .map(|check| check.check_id.clone())
                .collect::<Vec<_>>(),
        )
    });
    let node = store.node(&agent.name);
    // One at a time, because a transaction has a limited number of operations.
    for (id, is_service) in services
        .iter()
        .map(|id| (id, true))
        .chain(checks.iter().map(|id| (id, false)))
    {
        let plan = |draft: &mut Draft| {
            // The index may not show this load's registrations yet.
            let key = if is_service {
                node.service_key(id)
            } else {
                node.check_key(id)
            };
            let record = draft.get_json::<Value>(&key).unwrap_or_default();
            match (
                record["FileVersion"].as_str().is_some_and(is_old),
                is_service,
            ) {
                (true, true) => _ = node.delete_agent_service(draft, &store.catalog, id),
                (true, false) => _ = draft.delete(&key),
                (false, _) => {}
            }
            Ok(())
        };
        store
            .write_catalog(&Background, &store.region, plan)
            .await?;
    }
    if !problems.is_empty() {
        return Err(api_error!("{}", problems.join("\n")));
    }
    Ok(())
}

/// Removes the scripts from a definition. Returns them with the ids of their checks.
fn take_scripts(body: &mut Value, is_service: bool) -> Vec<(String, Script)> {
    let own = id_of(body, &ID_FIELDS);
    if !is_service {
        return Vec::from_iter(Script::take(body).map(|script| (own, script)));
    }
    let checks: Vec<_> = body["checks"]
        .as_array_mut()
        .into_iter()
        .flatten()
        .collect();
    let is_single = checks.len() == 1;
    let scripts = checks.into_iter().zip(1..).filter_map(|(check, number)| {
        let id = match id_of(check, &ID_FIELDS[..2]) {
            id if !id.is_empty() => id,
            _ if is_single => format!("service:{own}"),
            _ => format!("service:{own}:{number}"),
        };
        Some((id, Script::take(check)?))
    });
    scripts.collect()
}

/// Returns the first of these fields that a definition has, in lowercase.
fn id_of(body: &Value, names: &[&str]) -> String {
    let mut ids = names.iter().filter_map(|name| field(body, name)?.as_str());
    ids.find(|id| !id.is_empty()).unwrap_or("").to_lowercase()
}
