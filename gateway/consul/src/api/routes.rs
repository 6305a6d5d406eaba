//! The routing table, with the ACL rule of every endpoint, and the steps that all endpoints share.

use std::sync::atomic::Ordering::Relaxed;

use futures_util::future::BoxFuture;
use http::{Method, StatusCode};
use meridian_engine::Level;
use meridian_home::durability;

use super::{
    acl, agent,
    catalog::{self, Endpoints, ServicesFormat},
    cluster, event, kv,
    permissions::Rule::{self, AnyToken, On, OnMachine, OnName, PerRecord, Public},
    query, register, reload,
    request::ApiRequest,
    response::Response,
    scope, session, txn,
};
use crate::{
    acl::{
        Access::{Read, Write},
        Kind,
        Resource::{Acl, Agent, Event, Key, Node, Operator, Service},
    },
    error::{Result, api_error, ensure},
    model::Status,
    store::Caller,
};

pub(super) struct Route {
    /// A path under `/v1/`. A `*` matches anything, including slashes, and becomes [`ApiRequest::name`].
    pattern: &'static str,
    handlers: &'static [Handler],
}

pub(super) struct Handler {
    method: &'static str,
    /// The name in metrics and traces.
    pub(super) name: &'static str,
    rule: Rule,
    run: fn(&ApiRequest) -> BoxFuture<'_, Result<Response>>,
}

macro_rules! routes {
    ($($pattern:literal => $($method:ident [$rule:expr] $($handler:ident)::+ $(($argument:expr))?),+;)*) => {
        &[$(Route {
            pattern: $pattern,
            handlers: &[$(Handler {
                method: stringify!($method),
                name: concat!(stringify!($method), " ", $pattern),
                rule: $rule,
                run: |request| Box::pin($($handler)::+(request $(, $argument)?)),
            }),+],
        }),*]
    };
}

/// The first matching route wins.
const ROUTES: &[Route] = routes! {
    "kv/*" => GET [PerRecord] kv::get, PUT [OnName(Key, Write)] kv::put, DELETE [PerRecord] kv::delete;
    "txn" => PUT [PerRecord] txn::execute;

    "query" => GET [PerRecord] query::list, POST [PerRecord] query::create;
    "query/*/execute" => GET [PerRecord] query::execute;
    "query/*/explain" => GET [PerRecord] query::explain;
    "query/*" => GET [PerRecord] query::get, PUT [PerRecord] query::update, DELETE [PerRecord] query::delete;

    "health/service/*" => GET [PerRecord] catalog::service_health(Endpoints::All);
    "health/connect/*" => GET [PerRecord] catalog::service_health(Endpoints::Connect);
    "health/checks/*" => GET [PerRecord] catalog::service_checks;
    "health/node/*" => GET [PerRecord] catalog::node_checks;
    "health/state/*" => GET [PerRecord] catalog::checks_in_state;
    "health/ingress/*" => GET [AnyToken] catalog::empty;

    "catalog/register" => PUT [PerRecord] catalog::register;
    "catalog/deregister" => PUT [PerRecord] catalog::deregister;
    "catalog/datacenters" => GET [Public] catalog::datacenters;
    "catalog/nodes" => GET [PerRecord] catalog::nodes;
    "catalog/services" => GET [PerRecord] catalog::services;
    "catalog/service/*" => GET [PerRecord] catalog::service(Endpoints::All);
    "catalog/connect/*" => GET [PerRecord] catalog::service(Endpoints::Connect);
    "catalog/node/*" => GET [PerRecord] catalog::node(ServicesFormat::Map);
    "catalog/node-services/*" => GET [PerRecord] catalog::node(ServicesFormat::List);

    "agent/check/pass/*" => PUT [PerRecord] register::set_status(Status::Passing);
    "agent/check/warn/*" => PUT [PerRecord] register::set_status(Status::Warning);
    "agent/check/fail/*" => PUT [PerRecord] register::set_status(Status::Critical);
    "agent/check/update/*" => PUT [PerRecord] register::update_check;
    "agent/check/register" => PUT [PerRecord] register::check;
    "agent/check/deregister/*" => PUT [PerRecord] register::deregister_check;
    "agent/service/register" => PUT [PerRecord] register::service;
    "agent/service/deregister/*" => PUT [PerRecord] register::deregister_service;
    "agent/service/maintenance/*" => PUT [PerRecord] register::service_maintenance;
    "agent/maintenance" => PUT [OnMachine(Node, Write)] register::node_maintenance;
    "agent/service/*" => GET [PerRecord] agent::service;
    "agent/services" => GET [PerRecord] agent::services;
    "agent/checks" => GET [PerRecord] agent::checks;
    "agent/health/service/id/*" => GET [PerRecord] agent::health_by_id;
    "agent/health/service/name/*" => GET [OnName(Service, Read)] agent::health_by_name;
    "agent/host" => GET [On(Operator, Read)] agent::host;
    "agent/metrics" => GET [OnMachine(Agent, Read)] agent::metrics;
    "agent/version" => GET [Public] agent::version;
    "agent/self" => GET [OnMachine(Agent, Read)] cluster::agent_self;
    "agent/members" => GET [PerRecord] cluster::members;
    "agent/leave" => PUT [OnMachine(Agent, Write)] agent::leave;
    "agent/join/*" => PUT [OnMachine(Agent, Write)] agent::ignore;
    "agent/force-leave/*" => PUT [On(Operator, Write)] agent::force_leave;
    "agent/reload" => PUT [OnMachine(Agent, Write)] reload::reload;
    "agent/token/*" => PUT [OnMachine(Agent, Write)] agent::set_token;

    "session/create" => PUT [PerRecord] session::create;
    "session/destroy/*" => PUT [PerRecord] session::destroy;
    "session/renew/*" => PUT [PerRecord] session::renew;
    "session/info/*" => GET [PerRecord] session::info;
    "session/node/*" => GET [PerRecord] session::list_for_node;
    "session/list" => GET [PerRecord] session::list(None);

    "event/fire/*" => PUT [OnName(Event, Write)] event::fire;
    "event/list" => GET [PerRecord] event::list;

    "coordinate/update" => PUT [PerRecord] cluster::update_coordinate;
    "coordinate/datacenters" => GET [Public] cluster::region_coordinates;
    "coordinate/nodes" => GET [PerRecord] cluster::coordinates(None);
    "coordinate/node/*" => GET [PerRecord] cluster::node_coordinate;
    "status/leader" => GET [Public] cluster::leader;
    "status/peers" => GET [Public] cluster::peers;
    "operator/raft/configuration" => GET [On(Operator, Read)] cluster::raft_configuration;

    "acl/bootstrap" => PUT [Public] acl::write::bootstrap;
    "acl/replication" => GET [Public] acl::replication;
    "acl/settings" => DELETE [On(Acl, Write)] acl::write::delete_settings;
    "acl/token/self" => GET [AnyToken] acl::own_token;
    "acl/token/*/clone" => PUT [On(Acl, Write)] acl::write::clone_token;
    "acl/tokens" => GET [On(Acl, Read)] acl::list(Kind::Token);
    "acl/token" => PUT [On(Acl, Write)] acl::write::put(Kind::Token);
    "acl/token/*" => GET [On(Acl, Read)] acl::get(Kind::Token), PUT [On(Acl, Write)] acl::write::put(Kind::Token),
        DELETE [On(Acl, Write)] acl::write::delete(Kind::Token);
    "acl/policies" => GET [On(Acl, Read)] acl::list(Kind::Policy);
    "acl/policy" => PUT [On(Acl, Write)] acl::write::put(Kind::Policy);
    "acl/policy/name/*" => GET [On(Acl, Read)] acl::get_by_name(Kind::Policy);
    "acl/policy/*" => GET [On(Acl, Read)] acl::get(Kind::Policy), PUT [On(Acl, Write)] acl::write::put(Kind::Policy),
        DELETE [On(Acl, Write)] acl::write::delete(Kind::Policy);
    "acl/roles" => GET [On(Acl, Read)] acl::list(Kind::Role);
    "acl/role" => PUT [On(Acl, Write)] acl::write::put(Kind::Role);
    "acl/role/name/*" => GET [On(Acl, Read)] acl::get_by_name(Kind::Role);
    "acl/role/*" => GET [On(Acl, Read)] acl::get(Kind::Role), PUT [On(Acl, Write)] acl::write::put(Kind::Role),
        DELETE [On(Acl, Write)] acl::write::delete(Kind::Role);
    "acl/templated-policies" => GET [On(Acl, Read)] acl::identities::list_templates;
    "acl/templated-policy/name/*" => GET [On(Acl, Read)] acl::identities::get_template;
    "acl/templated-policy/preview/*" => POST [On(Acl, Read)] acl::identities::preview_template;
    "acl/auth-methods" => GET [On(Acl, Read)] catalog::empty;
    "acl/binding-rules" => GET [On(Acl, Read)] catalog::empty;
    "acl/*" => GET [Public] acl::unsupported, PUT [Public] acl::unsupported, POST [Public] acl::unsupported,
        DELETE [Public] acl::unsupported;
};

/// The route of `/`. Its pattern is used only as a metric label.
const ROOT: &[Route] = routes! { "/" => GET [Public] welcome; };

impl Route {
    /// Returns the route of a path, and the part that its `*` matches.
    pub(super) fn find(path: &str) -> Option<(&'static Self, &str)> {
        let Some(path) = path.strip_prefix("/v1/") else {
            return (path == "/").then_some((&ROOT[0], ""));
        };
        ROUTES
            .iter()
            // Rules out most routes without searching their patterns.
            .filter(|route| route.pattern.as_bytes().first() == path.as_bytes().first())
            .find_map(|route| match route.pattern.split_once('*') {
                None => (path == route.pattern).then_some((route, "")),
                Some((prefix, suffix)) => {
                    Some((route, path.strip_prefix(prefix)?.strip_suffix(suffix)?))
                }
            })
    }

    fn family(&self) -> &'static str {
        self.pattern.split('/').next().unwrap_or_default()
    }

    pub(super) fn handler(&self, method: &Method) -> Option<&'static Handler> {
        let method = if method == Method::HEAD {
            "GET"
        } else {
            method.as_str()
        };
        self.handlers
            .iter()
            .find(|handler| handler.method == method)
    }

    /// Runs a request's handler between the checks of its rule. `blocks` means that it is a blocking query.
    pub(super) async fn call(&self, request: &ApiRequest, blocks: bool) -> Result<Response> {
        let Some(handler) = self.handler(&request.method) else {
            let response = match request.method {
                Method::OPTIONS => Response::default(),
                _ => api_error!(METHOD_NOT_ALLOWED, "method {} not allowed", request.method).into(),
            };
            let allowed: Vec<_> = self.handlers.iter().map(|handler| handler.method).collect();
            return Ok(response.with_header("allow", format!("OPTIONS,{}", allowed.join(","))));
        };
        scope::check(request)?;
        let rule = handler.rule;
        let is_read = handler.method == "GET";
        rule.admit(request).await?;
        let response = tokio::select! {
            biased;
            response = self.run(handler, request) => response?,
            error = rule.revoked(request), if blocks && is_read => return Err(error),
        };
        if !request.is_authorized() {
            return Err(meridian_catalog::error::Error::Unauthorized.into());
        }
        if is_read {
            rule.check(request)?;
        }
        // A client without a token does not learn that there is more.
        Ok(
            if request.is_filtered.load(Relaxed)
                && request.token().is_some_and(|secret| secret != "anonymous")
            {
                response.with_header("x-consul-results-filtered-by-acls", "true")
            } else {
                response
            },
        )
    }

    async fn run(&self, handler: &Handler, request: &ApiRequest) -> Result<Response> {
        let method = handler.method;
        let handler = handler.run;
        if self.family() == "acl" {
            if request.acl_settings().is_none() {
                request.store.admit(Level::Serializable).await?;
                request.store.try_catch_up(Level::Linearizable).await;
            }
            ensure!(
                request.acl_settings().is_some(),
                UNAUTHORIZED,
                "ACL support disabled"
            );
            request.region()?;
        } else if request.is_discovery() {
            request.store.wait_until_registered().await;
            if method == "GET" && request.non_empty("peer").is_some() {
                return catalog::empty(request).await;
            }
        } else if self.family() == "agent" && method == "PUT" {
            // Wait until the replica is readable: the handler looks up the client's node in the catalog.
            request.store.admit(Level::Serializable).await?;
        } else if matches!(
            self.family(),
            "kv" | "query" | "session" | "status" | "operator"
        ) {
            // An unknown datacenter is an error even for data that all regions share.
            let region = request.region()?;
            if method != "GET" && self.pattern != "session/destroy/*" {
                request.store.require_contact(&region)?;
            }
        }
        let header = request.headers.get(durability::DURABILITY);
        ensure!(
            header.is_none_or(|value| durability::parse(value.as_bytes()).is_some()),
            BAD_REQUEST,
            "meridian: header Meridian-Durability must be home or standby"
        );
        handler(request).await
    }
}

async fn welcome(_: &ApiRequest) -> Result<Response> {
    Ok(Response::text(
        StatusCode::OK,
        "Meridian serves Consul's HTTP API under /v1/.\n",
    ))
}
