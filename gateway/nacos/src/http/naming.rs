//! Instances and services over HTTP.

use std::collections::BTreeSet;

use meridian_catalog::{draft::Draft, model::or_default, permissions::Access};
use meridian_runtime::limits::{self, ResponseKind};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::request::{Request, Response, Version, coded, json_response};
use crate::{
    call::Call,
    error::{Kind, Result, ensure},
    instance::{self, Instance, Lifetime},
    listing::{self, Host, Listing, Selection, ServiceSettings},
    names::{self, ServiceName},
    naming,
    wire::{Text, parse_json},
};

/// The codes in the response to a heartbeat.
const RENEWED: u32 = 10200;
const UNKNOWN: u32 = 20404;
const UNKNOWN_IN_V3: u32 = 21003;

fn service_name(request: &Request) -> Result<ServiceName> {
    ServiceName::new(
        request.text("namespaceId"),
        request.text("groupName"),
        request.text("serviceName"),
    )
}

/// Accepts a JSON object, or `NAME=VALUE` with commas.
fn metadata(request: &Request) -> Result<Option<Map<String, Value>>> {
    let text = request.text("metadata").trim();
    limits::add_json_tree(text.as_bytes())?;
    if matches!(text, "" | "null") {
        return Ok(None);
    } else if text.starts_with('{') {
        return parse_json("metadata", text.as_bytes());
    }
    let pairs = text.split(',').map(|pair| {
        pair.split_once('=')
            .map(|(name, value)| (name.to_owned(), value.into()))
    });
    let map = pairs.collect::<Option<_>>();
    map.map(Some)
        .ok_or_else(|| Kind::Invalid.because("metadata must be a JSON object"))
}

fn described(request: &Request) -> Result<Instance> {
    Ok(Instance {
        ip: Text(request.text("ip").to_owned()),
        port: request
            .number("port")?
            .ok_or_else(|| Kind::Missing.because("port is missing"))?,
        cluster_name: Text(request.either("clusterName", "cluster").to_owned()),
        instance_id: Text::default(),
        weight: request.number("weight")?,
        healthy: request.flag("healthy")?,
        enabled: request.flag("enabled")?.or(request.flag("enable")?),
        metadata: metadata(request)?,
    })
}

fn lifetime(request: &Request) -> Result<Lifetime> {
    Ok(match request.flag("ephemeral")? {
        Some(false) => Lifetime::Persistent,
        Some(true) | None => Lifetime::Heartbeats,
    })
}

pub(super) async fn register(call: &Call<'_>, request: &Request) -> Result<Response> {
    let service = service_name(request)?;
    let instance = described(request)?;
    if request.flag("heartBeat")? == Some(true) {
        if naming::heartbeat(call, &service, &instance)
            .await?
            .is_none()
        {
            return Ok(coded(UNKNOWN_IN_V3, "the instance is not registered"));
        }
    } else if lifetime(request)? == Lifetime::Persistent {
        naming::register_persistent(call, &service, &instance).await?;
    } else {
        naming::register_for_heartbeats(call, &service, &instance).await?;
    }
    Ok(request.version.data("ok"))
}

pub(super) async fn deregister(call: &Call<'_>, request: &Request) -> Result<Response> {
    naming::deregister(
        call,
        &service_name(request)?,
        &described(request)?,
        lifetime(request)?,
    )
    .await?;
    Ok(request.version.data("ok"))
}

pub(super) async fn update(call: &Call<'_>, request: &Request) -> Result<Response> {
    naming::update(call, &service_name(request)?, &described(request)?).await?;
    Ok(request.version.data("ok"))
}

/// A heartbeat with the parameter `beat` also registers an unknown instance.
pub(super) async fn heartbeat(call: &Call<'_>, request: &Request) -> Result<Response> {
    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct Beat {
        ip: Text,
        /// Clients in dynamic languages can send numbers as strings.
        port: Value,
        weight: Value,
        cluster: Text,
        metadata: Option<Map<String, Value>>,
    }
    let service = service_name(request)?;
    let text = request.text("beat").as_bytes();
    limits::add_json_tree(text)?;
    let instance = if text.is_empty() {
        described(request)?
    } else {
        let Beat {
            ip,
            port,
            weight,
            cluster,
            metadata,
        } = parse_json("beat", text)?;
        let number = |value: Value| value.as_f64().or_else(|| value.as_str()?.parse().ok());
        Instance {
            ip,
            port: number(port).ok_or_else(|| Kind::Missing.because("beat has no port"))? as i64,
            cluster_name: Text(or_default(&cluster, request.text("clusterName")).to_owned()),
            weight: number(weight),
            metadata,
            ..Instance::default()
        }
    };
    let mut meta = naming::heartbeat(call, &service, &instance)
        .await?
        .map(|registered| registered.record.meta.clone());
    if meta.is_none() && !text.is_empty() {
        meta = Some(instance::metadata(instance.metadata.as_ref())?);
        naming::register_for_heartbeats(call, &service, &instance).await?;
    }
    let code = if meta.is_some() { RENEWED } else { UNKNOWN };
    let interval = instance::heartbeat_interval_ms(&meta.unwrap_or_default());
    Ok(json_response(
        &json!({"code": code, "clientBeatInterval": interval, "lightBeatEnabled": true}),
    ))
}

pub(super) async fn list(call: &Call<'_>, request: &Request) -> Result<Response> {
    let selection = Selection::new(
        service_name(request)?,
        request.either("clusters", "clusterName"),
        request.flag("healthyOnly")? == Some(true),
    )?;
    let listing = selection.list(call).await?;
    let mut json = Vec::new();
    match request.version {
        Version::V1 | Version::V2 => {
            listing.append_info(call.store, &selection, &selection.service.long(), &mut json)
        }
        Version::V3 => listing.append_hosts(call.store, &selection.service, &mut json),
    }
    Ok(request.version.encoded(json))
}

/// Returns what is registered in this region, without regard to prepared queries and the threshold.
pub(super) async fn registered(
    call: &Call<'_>,
    service: &ServiceName,
    clusters: &str,
) -> Result<Listing> {
    call.require_service(service, Access::Read)?;
    call.store.admit_regional().await?;
    Ok(Selection::new(service.clone(), clusters, false)?.registered(call.store))
}

/// Returns whether a service has an instance in this region. The caller has checked the right to the service.
fn has_instances(call: &Call<'_>, service: &ServiceName) -> bool {
    Selection::new(service.clone(), "", false)
        .is_ok_and(|all| !all.registered(call.store).instances.is_empty())
}

pub(super) async fn instance(call: &Call<'_>, request: &Request) -> Result<Response> {
    let service = service_name(request)?;
    let wanted = described(request)?;
    let mut listing = registered(call, &service, names::cluster(&wanted.cluster_name)?).await?;
    listing.instances.retain(|instance| {
        *instance.address() == *wanted.ip && instance.service.record.port == wanted.port
    });
    ensure!(
        !listing.instances.is_empty(),
        NotFound,
        "{} has no such instance",
        service.long()
    );
    listing.instances.truncate(1);
    let mut json = Vec::new();
    listing.append_hosts(call.store, &service, &mut json);
    let mut fields: Value = parse_json("the instance", &json[1..json.len() - 1])?;
    fields["service"] = service.long().into();
    Ok(request.version.data(fields))
}

pub(super) async fn all_instances(call: &Call<'_>, request: &Request) -> Result<Response> {
    let service = service_name(request)?;
    let mut listing = registered(call, &service, request.text("clusterName")).await?;
    let mut json = format!(r#"{{"count":{},"list":"#, listing.instances.len()).into_bytes();
    listing.instances = request.page()?.of(listing.instances).collect();
    limits::reserve_response(listing.bytes(call.store), ResponseKind::Other)?;
    listing.append_hosts(call.store, &service, &mut json);
    json.push(b'}');
    Ok(request.version.encoded(json))
}

pub(super) async fn service_names(call: &Call<'_>, request: &Request) -> Result<Response> {
    listing::refuse_selector(request.text("selector"))?;
    let (count, names) = listing::service_names(
        call,
        request.text("namespaceId"),
        request.text("groupName"),
        request.page()?,
    )
    .await?;
    let field = if request.version == Version::V1 {
        "doms"
    } else {
        "services"
    };
    Ok(request.version.data(json!({"count": count, field: names})))
}

/// Lists the services of all groups.
pub(super) async fn all_services(call: &Call<'_>, request: &Request) -> Result<Response> {
    let namespace = names::namespace(request.text("namespaceId"))?;
    let is_wanted = |service: &ServiceName| {
        service.namespace == namespace
            && service.name.contains(request.text("serviceNameParam"))
            && service.group.contains(request.text("groupNameParam"))
    };
    let mut all = listing::services(call, is_wanted).await?;
    if request.flag("hasIpCount")? == Some(true) {
        all.retain(|service| has_instances(call, service));
    }
    let count = all.len();
    let mut list = Vec::new();
    for service in request.page()?.of(all) {
        let instances = registered(call, &service, "").await?.instances;
        let healthy = instances
            .iter()
            .filter(|instance| Host::of(call.store, instance).is_healthy)
            .count();
        list.push(json!({"name": service.name, "groupName": service.group, "ipCount": instances.len(), "healthyInstanceCount": healthy}));
        limits::reserve_response(list.len() << 10, ResponseKind::Other)?;
        limits::yield_if_due().await;
    }
    Ok(json_response(&json!({"count": count, "serviceList": list})))
}

pub(super) async fn service(call: &Call<'_>, request: &Request) -> Result<Response> {
    let service = service_name(request)?;
    let instances = registered(call, &service, "").await?.instances;
    let settings = ServiceSettings::read(&call.client.view().await?, &service);
    ensure!(
        settings.is_some() || !instances.is_empty(),
        NotFound,
        "{} does not exist",
        service.long()
    );
    let settings = settings.unwrap_or_default();
    let clusters: BTreeSet<_> = instances
        .iter()
        .map(|instance| &Host::of(call.store, instance).cluster)
        .collect();
    let describe = |name| json!({"name": name, "healthChecker": {"type": "TCP"}, "metadata": {}});
    Ok(json_response(&json!({
        "namespaceId": service.namespace, "groupName": service.group, "name": service.name,
        "protectThreshold": settings.protect_threshold, "metadata": settings.metadata,
        "selector": {"type": "none", "contextType": "NONE"},
        "clusters": clusters.into_iter().map(describe).collect::<Value>(),
    })))
}

/// As in Nacos, a service that has settings or instances cannot be created again. Start-up scripts rely on that.
pub(super) async fn create_service(call: &Call<'_>, request: &Request) -> Result<Response> {
    let service = service_name(request)?;
    call.require_service_everywhere(&service)?;
    let settings = service_settings(request)?;
    call.store.admit_regional().await?;
    let key = service.settings_key();
    let plan = |draft: &mut Draft| {
        ensure!(
            !draft.exists(&key) && !has_instances(call, &service),
            ServiceExists,
            "{} already exists; change it with PUT",
            service.long()
        );
        draft.put_json(key.clone(), &settings);
        Ok(())
    };
    call.write(plan).await?;
    Ok(request.version.data("ok"))
}

/// Replaces the settings of a service. The service may have its instances in another region, so it need not exist here.
pub(super) async fn update_service(call: &Call<'_>, request: &Request) -> Result<Response> {
    let service = service_name(request)?;
    call.require_service_everywhere(&service)?;
    ensure!(
        request.version != Version::V1 || !request.text("protectThreshold").is_empty(),
        Missing,
        "protectThreshold is missing"
    );
    let settings = service_settings(request)?;
    let plan = |draft: &mut Draft| {
        draft.put_json(service.settings_key(), &settings);
        Ok(())
    };
    call.write(plan).await?;
    Ok(request.version.data("ok"))
}

fn service_settings(request: &Request) -> Result<ServiceSettings> {
    listing::refuse_selector(request.text("selector"))?;
    let settings = ServiceSettings {
        protect_threshold: request.number("protectThreshold")?.unwrap_or(0.0),
        metadata: instance::metadata(metadata(request)?.as_ref())?,
    };
    ensure!(
        (0.0..=1.0).contains(&settings.protect_threshold),
        Invalid,
        "protectThreshold must be from 0 to 1"
    );
    Ok(settings)
}

pub(super) async fn delete_service(call: &Call<'_>, request: &Request) -> Result<Response> {
    let service = service_name(request)?;
    call.require_service_everywhere(&service)?;
    ensure!(
        registered(call, &service, "").await?.instances.is_empty(),
        Refused,
        "{} has instances; deregister them first",
        service.long()
    );
    call.delete(&service.settings_key()).await?;
    Ok(request.version.data("ok"))
}
