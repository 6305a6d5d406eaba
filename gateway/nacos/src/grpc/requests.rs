//! The unary requests, and the pushes that they subscribe to.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use futures_util::{
    StreamExt,
    future::BoxFuture,
    stream::{self, BoxStream},
};
use meridian_catalog::{model::to_json, permissions::Access};
use meridian_runtime::{
    limits::{self, Resource},
    unix_ms,
};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::session::{Push, Session, Subject};
use crate::{
    call::Call,
    configs::{self, Attributes, Listener, ListenerBatch, Publication},
    error::{Error, Kind, Result, ensure},
    instance::{Instance, Lifetime, WATCHES_EACH},
    listing::{self, Listing, Page, Selection, Subscriber},
    names::{ConfigName, ServiceName, Variant},
    naming,
    wire::{Message, Text, append_json},
};

/// The start of a successful response, for responses whose other fields are already encoded.
const SUCCESS: &[u8] = br#"{"resultCode":200,"errorCode":0,"success":true"#;

/// Some clients lose a notification that overtakes the response to their `ConfigBatchListenRequest`.
const FIRST_NOTIFICATION_DELAY: Duration = Duration::from_millis(50);

/// As in Nacos, a subscriber gets its list once more after this time. A client may have replaced an earlier push with
/// the response to its subscription.
const CONFIRMATION_DELAY: Duration = Duration::from_millis(500);

/// The least time between two pushes of one list. Each has all instances, so many changes must share one.
const PUSH_PAUSE: Duration = Duration::from_millis(50);

/// A type of request.
pub(super) struct Method {
    pub(super) request: &'static str,
    response: &'static str,
    needs: Needs,
    /// Returns the JSON of the response.
    handle: for<'a> fn(Request<'a>) -> BoxFuture<'a, Result<Vec<u8>>>,
}

/// Each includes the earlier ones.
#[derive(PartialEq, PartialOrd)]
enum Needs {
    Nothing,
    Setup,
    Token,
}

#[derive(Clone, Copy)]
struct Request<'a> {
    session: &'a Session,
    call: &'a Call<'a>,
    message: &'a Message,
}

macro_rules! methods {
    ($($request:ident => $response:ident, $needs:ident, $handle:ident;)+) => {
        &[$(Method {
            request: stringify!($request),
            response: stringify!($response),
            needs: Needs::$needs,
            handle: |request| Box::pin($handle(request)),
        }),+]
    };
}

static METHODS: &[Method] = methods! {
    ServerCheckRequest => ServerCheckResponse, Nothing, check_server;
    HealthCheckRequest => HealthCheckResponse, Setup, check_health;
    ConfigQueryRequest => ConfigQueryResponse, Token, get_config;
    ConfigPublishRequest => ConfigPublishResponse, Token, publish_config;
    ConfigRemoveRequest => ConfigRemoveResponse, Token, remove_config;
    ConfigBatchListenRequest => ConfigChangeBatchListenResponse, Token, listen;
    InstanceRequest => InstanceResponse, Token, register;
    BatchInstanceRequest => BatchInstanceResponse, Token, register;
    PersistentInstanceRequest => InstanceResponse, Token, register_persistent;
    ServiceQueryRequest => QueryServiceResponse, Token, query_service;
    SubscribeServiceRequest => SubscribeServiceResponse, Token, subscribe;
    ServiceListRequest => ServiceListResponse, Token, list_services;
};

impl Method {
    pub(super) fn find(request: &str) -> Option<&'static Self> {
        METHODS.iter().find(|method| method.request == request)
    }

    pub(super) async fn run(
        &self,
        session: &Session,
        call: &Call<'_>,
        message: &Message,
    ) -> Result<Bytes> {
        if self.needs >= Needs::Setup {
            session.require_setup().await?;
        }
        if self.needs >= Needs::Token {
            call.authenticate().await?;
        }
        let json = (self.handle)(Request {
            session,
            call,
            message,
        })
        .await?;
        Ok(Message::new(self.response, json).frame())
    }
}

/// Encodes an error. The type `ErrorResponse` makes a client try another gateway.
pub(super) fn failure(method: Option<&Method>, Error { kind, message, .. }: &Error) -> Bytes {
    let is_general = matches!(
        kind,
        Kind::Loading | Kind::NotSetUp | Kind::Unreadable | Kind::Refused
    );
    let response = match method {
        Some(method) if !is_general => method.response,
        Some(_) | None => "ErrorResponse",
    };
    let result = if *kind == Kind::Refused { 400 } else { 500 };
    let mut fields = json!({"resultCode": result, "errorCode": kind.code(), "success": false, "message": message});
    // Clients with strict types need the fields that Java cannot leave out.
    match response {
        "ConfigQueryResponse" => {
            fields["beta"] = false.into();
            fields["lastModified"] = 0.into();
        }
        "ConfigChangeBatchListenResponse" => fields["changedConfigs"] = json!([]),
        "ServiceListResponse" => fields["count"] = 0.into(),
        _ => {}
    }
    Message::new(response, to_json(&fields)).frame()
}

fn success() -> Vec<u8> {
    [SUCCESS, b"}"].concat()
}

/// Encodes a successful response with the additional `fields`, which take about `bytes` bytes.
fn success_with(fields: &impl Serialize, bytes: usize) -> Vec<u8> {
    #[derive(Serialize)]
    #[serde(rename_all = "camelCase")]
    struct Success<T> {
        result_code: u16,
        error_code: u16,
        success: bool,
        #[serde(flatten)]
        fields: T,
    }

    let response = Success {
        result_code: 200,
        error_code: 0,
        success: true,
        fields,
    };
    let mut json = Vec::with_capacity(256 + bytes + bytes / 8);
    append_json(&mut json, &response);
    json
}

/// Fails while the gateway cannot serve, so that the client chooses another.
async fn check_server(Request { session, call, .. }: Request<'_>) -> Result<Vec<u8>> {
    call.client.view().await?;
    let id = format!(
        "{}_{}_{}",
        unix_ms(),
        session.peer.ip(),
        session.peer.port()
    );
    Ok(success_with(
        &json!({"connectionId": id, "supportAbilityNegotiation": true}),
        0,
    ))
}

async fn check_health(_: Request<'_>) -> Result<Vec<u8>> {
    Ok(success())
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ConfigFields {
    tenant: Text,
    group: Text,
    data_id: Text,
    tag: Text,
    content: Text,
    md5: Text,
    cas_md5: Text,
    addition_map: Option<Box<Additions>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Additions {
    #[serde(rename = "type")]
    kind: Text,
    tag: Text,
    beta_ips: Text,
    encrypted_data_key: Text,
    gray_name: Text,
    app_name: Option<String>,
    #[serde(rename = "config_tags")]
    config_tags: Option<String>,
    desc: Option<String>,
    effect: Option<String>,
    schema: Option<String>,
    #[serde(rename = "src_user")]
    src_user: Option<String>,
    #[serde(rename = "use")]
    usage: Option<String>,
}

impl Additions {
    fn take_descriptions(&mut self) -> BTreeMap<String, String> {
        let all = [
            ("appName", &mut self.app_name),
            ("configTags", &mut self.config_tags),
            ("desc", &mut self.desc),
            ("effect", &mut self.effect),
            ("schema", &mut self.schema),
            ("srcUser", &mut self.src_user),
            ("use", &mut self.usage),
        ];
        all.into_iter()
            .filter_map(|(name, text)| Some((name.to_owned(), text.take()?)))
            .collect()
    }
}

impl ConfigFields {
    fn name(&self) -> Result<ConfigName> {
        ConfigName::new(&self.tenant, &self.group, &self.data_id)
    }
}

async fn get_config(
    Request {
        session,
        call,
        message,
    }: Request<'_>,
) -> Result<Vec<u8>> {
    let fields: ConfigFields = message.fields()?;
    let audience = session.audience(message)?;
    let (config, variant) = configs::get(call, &fields.name()?, &audience, &fields.tag).await?;
    Ok(success_with(
        &config.response(variant),
        config.content.len(),
    ))
}

async fn publish_config(Request { call, message, .. }: Request<'_>) -> Result<Vec<u8>> {
    let mut fields: ConfigFields = message.fields()?;
    let mut more = fields.addition_map.take().unwrap_or_default();
    ensure!(
        more.gray_name.is_empty(),
        Invalid,
        "grayName is not supported; use betaIps or tag"
    );
    let publication = Publication {
        content: &fields.content,
        attributes: Attributes {
            descriptions: more.take_descriptions(),
            kind: more.kind.0,
            encrypted_data_key: more.encrypted_data_key.0,
            beta_ips: more.beta_ips.0,
        },
        tag: &more.tag,
        expected_md5: &fields.cas_md5,
    };
    configs::publish(call, &fields.name()?, publication).await?;
    Ok(success())
}

async fn remove_config(Request { call, message, .. }: Request<'_>) -> Result<Vec<u8>> {
    let fields: ConfigFields = message.fields()?;
    configs::remove(call, &fields.name()?, Variant::of_tag(&fields.tag)?).await?;
    Ok(success())
}

async fn listen(
    Request {
        session,
        call,
        message,
    }: Request<'_>,
) -> Result<Vec<u8>> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Fields {
        listen: Option<bool>,
        config_listen_contexts: Option<Vec<ConfigFields>>,
    }
    limits::add_json_tree(&message.json)?;
    let fields: Fields = message.fields()?;
    let mut batch = ListenerBatch::new(call, session.audience(message)?).await?;
    let mut subscriptions = Vec::new();
    let mut changed = Vec::new();
    for config in fields.config_listen_contexts.unwrap_or_default() {
        let mut pushes = None;
        if fields.listen != Some(false)
            && let Some((listener, is_changed)) = batch.add(config.name(), &config.md5)
        {
            let mut key =
                json!({"tenant": config.tenant, "group": config.group, "dataId": config.data_id});
            if is_changed {
                changed.push(key.clone());
            }
            key["module"] = "config".into();
            pushes = Some(notifications(call, listener, to_json(&key))?);
        }
        subscriptions.push((
            Subject::Config([config.tenant.0, config.group.0, config.data_id.0]),
            pushes,
        ));
        limits::yield_if_due().await;
    }
    batch.finish()?;
    for (subject, pushes) in subscriptions {
        session.subscribe(subject, pushes)?;
    }
    Ok(success_with(&json!({"changedConfigs": changed}), 0))
}

fn notifications(
    call: &Call<'_>,
    listener: Listener,
    mut fields: Vec<u8>,
) -> Result<BoxStream<'static, Push>> {
    let charge = call
        .client
        .account
        .charge(Resource::Watches, WATCHES_EACH)?;
    let start = Instant::now() + FIRST_NOTIFICATION_DELAY;
    fields.pop();
    let changes = stream::unfold(
        Box::new((listener, call.client.clone(), charge)),
        move |mut state| async move {
            let (listener, client, _) = &mut *state;
            listener.changed(client).await;
            if Instant::now() < start {
                sleep_until(start).await;
            }
            Some(((), state))
        },
    );
    Ok(changes
        .map(move |()| ("ConfigChangeNotifyRequest", fields.clone()))
        .boxed())
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct NamingFields {
    namespace: Text,
    group_name: Text,
    service_name: Text,
    #[serde(rename = "type")]
    action: Text,
    instance: Option<Instance>,
    instances: Option<Vec<Instance>>,
    cluster: Text,
    clusters: Text,
    healthy_only: Option<bool>,
    subscribe: Option<bool>,
    page_no: Option<i64>,
    page_size: Option<i64>,
    selector: Text,
}

impl NamingFields {
    fn of(message: &Message) -> Result<Self> {
        limits::add_json_tree(&message.json)?;
        message.fields()
    }

    fn service(&self) -> Result<ServiceName> {
        ServiceName::new(&self.namespace, &self.group_name, &self.service_name)
    }

    fn instance(&self) -> Result<&Instance> {
        self.instance
            .as_ref()
            .ok_or_else(|| Kind::Missing.because("instance is missing"))
    }

    fn unknown_action(&self) -> Error {
        Kind::Refused.because(format!("type {:?} is not supported", &*self.action))
    }
}

/// Replaces the connection's instances of a service. A deregistration removes them whatever address it names.
async fn register(
    Request {
        session,
        call,
        message,
    }: Request<'_>,
) -> Result<Vec<u8>> {
    let fields = NamingFields::of(message)?;
    let service = fields.service()?;
    call.require_service(&service, Access::Write)?;
    let instances = match &*fields.action {
        "registerInstance" => std::slice::from_ref(fields.instance()?),
        "batchRegisterInstance" => fields
            .instances
            .as_deref()
            .ok_or_else(|| Kind::Missing.because("instances is missing"))?,
        "deregisterInstance" => &[],
        _ => return Err(fields.unknown_action()),
    };
    let registration = session.registration(&service.in_catalog)?;
    let mut slot = registration.slot.lock().await;
    let mut new = None;
    if !instances.is_empty() {
        let watches = instances.iter().map(Instance::watches).sum();
        let charge = call.client.account.charge(Resource::Watches, watches)?;
        new = Some((
            naming::register_for_connection(call, &service, instances).await?,
            charge,
        ));
    }
    // Only now, so that the service is never empty in between.
    if let Some((former, _)) = std::mem::replace(&mut *slot, new) {
        call.client.owners().release(former).await?;
    }
    Ok(success_with(&json!({"type": fields.action}), 0))
}

async fn register_persistent(Request { call, message, .. }: Request<'_>) -> Result<Vec<u8>> {
    let fields = NamingFields::of(message)?;
    let service = fields.service()?;
    match &*fields.action {
        "registerInstance" => {
            naming::register_persistent(call, &service, fields.instance()?).await?
        }
        "deregisterInstance" => {
            naming::deregister(call, &service, fields.instance()?, Lifetime::Persistent).await?
        }
        _ => return Err(fields.unknown_action()),
    }
    Ok(success_with(&json!({"type": fields.action}), 0))
}

fn service_info(call: &Call<'_>, selection: &Selection, listing: &Listing) -> Vec<u8> {
    let mut json = Vec::with_capacity(512 + listing.bytes(call.store));
    json.extend_from_slice(SUCCESS);
    json.extend_from_slice(br#","serviceInfo":"#);
    listing.append_info(call.store, selection, &selection.service.name, &mut json);
    json.push(b'}');
    json
}

async fn query_service(Request { call, message, .. }: Request<'_>) -> Result<Vec<u8>> {
    let fields = NamingFields::of(message)?;
    let selection = Selection::new(
        fields.service()?,
        &fields.cluster,
        fields.healthy_only == Some(true),
    )?;
    Ok(service_info(call, &selection, &selection.list(call).await?))
}

async fn subscribe(
    Request {
        session,
        call,
        message,
    }: Request<'_>,
) -> Result<Vec<u8>> {
    let fields = NamingFields::of(message)?;
    let selection = Selection::new(fields.service()?, &fields.clusters, false)?;
    let listing = selection.list(call).await?;
    let response = service_info(call, &selection, &listing);
    let pushes = (fields.subscribe == Some(true))
        .then(|| lists(call, Subscriber::new(call, selection.clone(), &listing)));
    session.subscribe(Subject::Service(Box::new(selection)), pushes.transpose()?)?;
    Ok(response)
}

fn lists(call: &Call<'_>, subscriber: Subscriber) -> Result<BoxStream<'static, Push>> {
    let charge = call
        .client
        .account
        .charge(Resource::Watches, WATCHES_EACH)?;
    let confirmation = Some(Instant::now() + CONFIRMATION_DELAY);
    let state = Box::new((subscriber, confirmation, call.client.clone(), charge));
    let pushes = stream::unfold(state, |mut state| async move {
        let (subscriber, confirmation, client, _) = &mut *state;
        sleep(PUSH_PAUSE).await;
        let listing = loop {
            let Some(due) = *confirmation else {
                break subscriber.changed(client).await;
            };
            if let Ok(listing) = timeout_at(due, subscriber.changed(client)).await {
                break listing;
            }
            *confirmation = None;
            subscriber.digest = None;
        };
        let selection = &subscriber.selection;
        let mut json = br#"{"module":"naming","serviceInfo":"#.to_vec();
        listing.append_info(
            client.store(),
            selection,
            &selection.service.name,
            &mut json,
        );
        Some((("NotifySubscriberRequest", json), state))
    });
    Ok(pushes.boxed())
}

async fn list_services(Request { call, message, .. }: Request<'_>) -> Result<Vec<u8>> {
    let fields = NamingFields::of(message)?;
    listing::refuse_selector(&fields.selector)?;
    let page = Page {
        number: fields.page_no.unwrap_or(1),
        size: fields.page_size.unwrap_or(0),
    };
    let (count, names) =
        listing::service_names(call, &fields.namespace, &fields.group_name, page).await?;
    Ok(success_with(
        &json!({"count": count, "serviceNames": names}),
        0,
    ))
}
