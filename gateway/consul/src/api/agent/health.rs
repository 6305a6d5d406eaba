//! `/v1/agent/health/*`: how the agent's services are, in the status of the answer too.

use std::sync::Arc;

use http::StatusCode;
use serde_json::{Value, json};

use super::{NODE_MAINTENANCE, SERF_HEALTH, SERVICE_MAINTENANCE, nodes, on_agent, shown};
use crate::{
    catalog::NodeEntry,
    door::Door,
    http::{Answer, Ask, Refusal},
    model::{Check, Service, Status, wire::CheckAnswer},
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
            told_by_clients && check.counts_for(id)
        };
        Self {
            service: Arc::clone(service),
            checks: entry.checks().filter(counts).cloned().collect(),
        }
    }

    fn judged(self, door: &Door) -> (Aggregated, Value) {
        let checks = door.checks.newest(self.checks);
        let worst = checks.iter().map(|check| Aggregated::of(check)).max();
        let worst = worst.unwrap_or(Aggregated::Of(Status::Passing));
        let checks: Vec<_> = checks.iter().map(|check| CheckAnswer::of(check)).collect();
        let shown = json!({
            "AggregatedStatus": worst.word(), "Service": shown(door, &self.service), "Checks": checks,
        });
        (worst, shown)
    }
}

/// Whether the client wants the word alone.
fn wants_text(ask: &Ask) -> bool {
    let accepts = ask.header("accept").unwrap_or_default();
    ask.param("format") == Some("text") || accepts.starts_with("text/plain")
}

fn told(ask: &Ask, worst: Aggregated, shown: &Value) -> Answer {
    let answer = if wants_text(ask) {
        Answer::text(worst.status(), worst.word())
    } else {
        Answer::json(shown).status(worst.status())
    };
    answer.with("X-Consul-Reason", worst.word())
}

/// What is told of a service that is not there.
fn unknown(ask: &Ask, shown: &Value, text: String) -> Answer {
    let answer = if wants_text(ask) {
        Answer::text(StatusCode::NOT_FOUND, text)
    } else {
        Answer::json(shown).status(StatusCode::NOT_FOUND)
    };
    answer.with("X-Consul-Reason", "critical")
}

pub(super) async fn by_id(door: &Door, ask: &Ask, id: &str) -> Result<Answer, Refusal> {
    let found = on_agent(door, ask, |entry| {
        Some(Found::of(entry, entry.service(id)?))
    })
    .await?;
    let Some(found) = found.flatten() else {
        let nothing = json!({"AggregatedStatus": "critical", "Service": null, "Checks": null});
        return Ok(unknown(ask, &nothing, format!("ServiceId {id} not found")));
    };
    let (worst, shown) = found.judged(door);
    Ok(told(ask, worst, &shown))
}

pub(super) async fn by_name(door: &Door, ask: &Ask, name: &str) -> Result<Answer, Refusal> {
    let found = on_agent(door, ask, |entry| {
        let named = nodes::services(entry)
            .filter(|service| service.record.service.eq_ignore_ascii_case(name));
        named
            .map(|service| Found::of(entry, service))
            .collect::<Vec<_>>()
    });
    let found = found.await?.unwrap_or_default();
    let judged: Vec<_> = found.into_iter().map(|found| found.judged(door)).collect();
    let Some(worst) = judged.iter().map(|(worst, _)| *worst).max() else {
        let text = format!("ServiceName {name} Not Found");
        return Ok(unknown(ask, &json!([]), text));
    };
    let shown: Vec<_> = judged.into_iter().map(|(_, shown)| shown).collect();
    Ok(told(ask, worst, &Value::Array(shown)))
}
