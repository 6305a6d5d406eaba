//! `/v1/agent/health/*`: how the agent's services are, in the status of the answer too.

use std::sync::Arc;

use http::StatusCode;
use serde_json::{Value, json};

use super::{NODE_MAINTENANCE, SERF_HEALTH, SERVICE_MAINTENANCE, nodes, on_agent, shown};
use crate::{
    catalog::NodeEntry,
    door::Store,
    http::{Response, Request, ApiError},
    model::{Check, Service, Status, wire::CheckJson},
};

/// An instance's health as the agent tells it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Aggregated {
    Of(Status),
    Maintenance,
}

impl Aggregated {
    fn of(check: &Check) -> Self {
        let name = &check.record.check_id;
        if name == NODE_MAINTENANCE || name.starts_with(SERVICE_MAINTENANCE) {
            Self::Maintenance
        } else {
            Self::Of(check.record.status)
        }
    }

    fn word(self) -> &'static str {
        match self {
            Self::Of(status) => status.as_str(),
            Self::Maintenance => "maintenance",
        }
    }

    fn status(self) -> StatusCode {
        match self {
            Self::Of(Status::Passing) => StatusCode::OK,
            Self::Of(Status::Warning) => StatusCode::TOO_MANY_REQUESTS,
            Self::Of(Status::Critical) | Self::Maintenance => StatusCode::SERVICE_UNAVAILABLE,
        }
    }
}

/// A service, and the checks that count for it.
struct Found {
    service: Arc<Service>,
    checks: Vec<Arc<Check>>,
}

impl Found {
    fn of(entry: &NodeEntry, service: &Arc<Service>) -> Self {
        let id = &service.record.id;
        let counts = |check: &&Arc<Check>| {
            let told_by_clients = check.record.check_id != SERF_HEALTH;
            told_by_clients && check.applies_to(id)
        };
        Self {
            service: Arc::clone(service),
            checks: entry.checks().filter(counts).cloned().collect(),
        }
    }

    fn judged(self, store: &Store) -> (Aggregated, Value) {
        let checks = store.checks.with_latest_output(self.checks);
        let worst = checks.iter().map(|check| Aggregated::of(check)).max();
        let worst = worst.unwrap_or(Aggregated::Of(Status::Passing));
        let checks: Vec<_> = checks.iter().map(|check| CheckJson::new(check)).collect();
        let shown = json!({
            "AggregatedStatus": worst.word(), "Service": shown(store, &self.service), "Checks": checks,
        });
        (worst, shown)
    }
}

/// Whether the client wants the word alone.
fn wants_text(request: &Request) -> bool {
    let accepts = request.header("accept").unwrap_or_default();
    request.param("format") == Some("text") || accepts.starts_with("text/plain")
}

fn told(request: &Request, worst: Aggregated, shown: &Value) -> Response {
    let answer = if wants_text(request) {
        Response::text(worst.status(), worst.word())
    } else {
        Response::json(shown).status(worst.status())
    };
    answer.with_header("X-Consul-Reason", worst.word())
}

/// What is told of a service that is not there.
fn unknown(request: &Request, shown: &Value, text: String) -> Response {
    let answer = if wants_text(request) {
        Response::text(StatusCode::NOT_FOUND, text)
    } else {
        Response::json(shown).status(StatusCode::NOT_FOUND)
    };
    answer.with_header("X-Consul-Reason", "critical")
}

pub(super) async fn by_id(store: &Store, request: &Request, id: &str) -> Result<Response, ApiError> {
    let found = on_agent(store, request, |entry| {
        Some(Found::of(entry, entry.service(id)?))
    })
    .await?;
    let Some(found) = found.flatten() else {
        let nothing = json!({"AggregatedStatus": "critical", "Service": null, "Checks": null});
        return Ok(unknown(request, &nothing, format!("ServiceId {id} not found")));
    };
    let (worst, shown) = found.judged(store);
    Ok(told(request, worst, &shown))
}

pub(super) async fn by_name(store: &Store, request: &Request, name: &str) -> Result<Response, ApiError> {
    let found = on_agent(store, request, |entry| {
        let named = nodes::services(entry)
            .filter(|service| service.record.service.eq_ignore_ascii_case(name));
        named
            .map(|service| Found::of(entry, service))
            .collect::<Vec<_>>()
    });
    let found = found.await?.unwrap_or_default();
    let judged: Vec<_> = found.into_iter().map(|found| found.judged(store)).collect();
    let Some(worst) = judged.iter().map(|(worst, _)| *worst).max() else {
        let text = format!("ServiceName {name} Not Found");
        return Ok(unknown(request, &json!([]), text));
    };
    let shown: Vec<_> = judged.into_iter().map(|(_, shown)| shown).collect();
    Ok(told(request, worst, &Value::Array(shown)))
}
