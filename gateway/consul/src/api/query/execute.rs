//! Execute and explain.
//!
//! Invariant: the body is put together from what each instance's JSON is already, so an answer costs what
//! it holds. What became of regions whose state is too old, a header says.

use std::{
    future::Future,
    pin::Pin,
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::future::select_all;
use http::StatusCode;
use meridian_engine::Level;
use meridian_keyspace::Revision;
use serde::Serialize;
use serde_json::json;

use super::Entry;
use crate::{
    catalog::Topic,
    door::Store,
    http::{Response, Request, Effective, Mode, ApiError, admitted, headed},
    keys::Lowercase,
    query::{self, QueryResult, ResolveError, Resolved, StaleOutcome},
};

/// Says which regions were passed over, or served although their state is too old.
const REGIONS_HEADER: &str = "X-Meridian-Regions";

/// How long an unknown query is waited for.
const UNKNOWN_PATIENCE: Duration = Duration::from_secs(1);

/// What both answers say of how they were read.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Meta {
    index: u64,
    last_contact: u64,
    known_leader: bool,
    consistency_level: &'static str,
}

impl Meta {
    fn of(store: &Store, effective: Effective) -> Self {
        let age = match effective {
            Effective::Stale => store.engine.staleness().unwrap_or_default(),
            Effective::Leader | Effective::Consistent => Duration::ZERO,
        };
        Self {
            index: 0,
            last_contact: u64::try_from(age.as_nanos()).unwrap_or(u64::MAX),
            known_leader: store.engine.has_leader(),
            consistency_level: effective.as_str(),
        }
    }
}

/// What the request says of an execution.
struct Wanted<'a> {
    region: String,
    near: Option<&'a str>,
    limit: usize,
    connect: bool,
}

impl<'a> Wanted<'a> {
    fn of(store: &Store, request: &'a Request) -> Result<Self, ApiError> {
        let limit = match request.non_empty("limit") {
            None => 0,
            Some(text) => text.parse::<i64>().map_err(|_| {
                ApiError::internal(format!(
                    "Bad limit: strconv.Atoi: parsing {text:?}: invalid syntax"
                ))
            })?,
        };
        let connect = match request.non_empty("connect") {
            None | Some("0" | "f" | "F" | "false" | "FALSE" | "False") => false,
            Some("1" | "t" | "T" | "true" | "TRUE" | "True") => true,
            Some(text) => {
                let text = format!(
                    "Error parsing 'connect' value: strconv.ParseBool: parsing {text:?}: invalid syntax"
                );
                return Err(ApiError::internal(text));
            }
        };
        Ok(Self {
            region: store.request_region(request)?,
            near: request.non_empty("near"),
            // Below zero is no limit, as in Consul.
            limit: usize::try_from(limit).unwrap_or(0),
            connect,
        })
    }

    fn run(&self, store: &Store, request: &Request, resolved: &Resolved) -> QueryResult {
        let by_distance = self.near.is_some() || !resolved.service().near.is_empty();
        let agent = by_distance.then(|| crate::nodes::Agent::for_client(store, request).name);
        let request = query::QueryOptions {
            region: &self.region,
            local_region: store.region(),
            agent: agent.as_deref().unwrap_or_default(),
            near: self.near,
            source: Some(request.source.to_canonical()),
            limit: self.limit,
            connect: self.connect,
        };
        query::execute(&store.catalog, &store.regions, resolved, request)
    }
}

/// The mode of a request: from the replica as it is, unless more is asked for.
fn mode(store: &Store, request: &Request) -> Result<Mode, ApiError> {
    let mut mode = Mode::of(store, request)?;
    if mode.effective == Effective::Leader && !request.has("leader") {
        mode.level = Level::Serializable;
        mode.effective = Effective::Stale;
    }
    Ok(mode)
}

fn resolve(store: &Store, name: &str) -> Result<Resolved, ApiError> {
    let found = store.catalog.read(|index| index.queries().resolve(name));
    found.map_err(|error| match error {
        ResolveError::NotFound => ApiError::not_found(error.to_string()),
        ResolveError::TemplateById | ResolveError::EmptyName => ApiError::internal(error.to_string()),
    })
}

/// Lets a query that the replica does not know yet arrive, should another gateway have made it a
/// moment ago; not for who has asked for the replica as it is.
async fn await_unknown(store: &Store, request: &Request, name: &str) {
    let as_it_is = ["stale", "max_stale", "cached"]
        .iter()
        .any(|name| request.has(name));
    if as_it_is
        || !matches!(resolve(store, name), Err(error) if error.status == StatusCode::NOT_FOUND)
    {
        return;
    }
    let until = Some(Instant::now() + UNKNOWN_PATIENCE);
    let home = store.engine.admit_for(
        meridian_engine::Reader::Node,
        Level::Linearizable,
        Revision::ZERO,
        until,
    );
    // With the home away it is not found all the same.
    let _ = home.await;
}

pub(super) async fn execute(store: &Store, request: &Request, name: &str) -> Result<Response, ApiError> {
    let mode = mode(store, request)?;
    let wanted = Wanted::of(store, request)?;
    let view = admitted(store, mode.level).await?;
    await_unknown(store, request, name).await;
    let until = Instant::now() + mode.wait;
    let mut first = None;
    let (resolved, executed, index) = loop {
        let resolved = resolve(store, name)?;
        // Entered before the look, so that nothing between the two is missed.
        let watched = resolved.prepared.definition.meridian.watch;
        let topics = match watched && mode.index > 0 {
            true => topics(store, &resolved, &wanted),
            false => Vec::new(),
        };
        let waiters: Vec<_> = topics
            .into_iter()
            .map(|topic| store.catalog.waiter(topic))
            .collect();
        let executed = wanted.run(store, request, &resolved);
        let index = if watched { executed.index } else { 1 };
        let changed = *first.get_or_insert(index) != index;
        if waiters.is_empty()
            || changed
            || index > mode.index
            || Instant::now() >= until
            || store.draining.is_cancelled()
        {
            break (resolved, executed, index);
        }
        drop((resolved, executed));
        let changes = waiters.iter().map(|waiter| {
            Box::pin(waiter.changed()) as Pin<Box<dyn Future<Output = ()> + Send + '_>>
        });
        tokio::select! {
            _ = select_all(changes) => {}
            () = tokio::time::sleep_until(until.into()) => {}
            () = store.draining.cancelled() => {}
        }
    };
    let body = body(&resolved, &executed, &Meta::of(store, mode.effective));
    let answer = headed(store, Response::encoded(body.into()), &view, &mode);
    Ok(told(answer, &executed).with_header("X-Consul-Index", index.to_string()))
}

/// What a watcher of a query waits for.
fn topics(store: &Store, resolved: &Resolved, wanted: &Wanted<'_>) -> Vec<Topic> {
    let service = Lowercase::new(&resolved.service().service);
    let regions = query::candidate_regions(&store.regions, resolved, &wanted.region);
    let services = regions
        .iter()
        .map(|region| Topic::Service(Lowercase::new(region), service.clone()));
    services.chain([Topic::Queries]).collect()
}

fn body(resolved: &Resolved, executed: &QueryResult, meta: &Meta) -> Vec<u8> {
    let bytes: usize = executed
        .instances
        .iter()
        .map(|one| one.json().len() + 1)
        .sum();
    let mut body = Vec::with_capacity(bytes + 512);
    let text = |body: &mut Vec<u8>, value: &str| {
        // Writing to memory does not fail.
        let _ = serde_json::to_writer(body, value);
    };
    body.extend_from_slice(b"{\"Service\":");
    text(&mut body, &resolved.service().service);
    body.extend_from_slice(b",\"Nodes\":[");
    for (at, instance) in executed.instances.iter().enumerate() {
        if at > 0 {
            body.push(b',');
        }
        body.extend_from_slice(instance.json());
    }
    body.extend_from_slice(b"],\"DNS\":{\"TTL\":");
    text(&mut body, &resolved.prepared.definition.dns.ttl);
    body.extend_from_slice(b"},\"Datacenter\":");
    text(&mut body, &executed.region);
    body.extend_from_slice(format!(",\"Failovers\":{},", executed.failovers).as_bytes());
    let meta = serde_json::to_vec(meta).unwrap_or_default();
    body.extend_from_slice(meta.get(1..).unwrap_or(b"}"));
    body
}

/// With the header that tells of regions whose state is too old.
fn told(answer: Response, executed: &QueryResult) -> Response {
    if executed.stale_regions.is_empty() {
        return answer;
    }
    let regions = executed.stale_regions.iter().map(|passed| {
        let region: &Arc<str> = &passed.region;
        match passed.outcome {
            StaleOutcome::Empty => format!("{region};empty"),
            StaleOutcome::Skipped(age) => format!("{region};skipped;age={}ms", age.as_millis()),
            StaleOutcome::Served(age) => format!("{region};served;age={}ms", age.as_millis()),
        }
    });
    answer.with_header(REGIONS_HEADER, regions.collect::<Vec<_>>().join(", "))
}

pub(super) async fn explain(store: &Store, request: &Request, name: &str) -> Result<Response, ApiError> {
    let mode = mode(store, request)?;
    let wanted = Wanted::of(store, request)?;
    let view = admitted(store, mode.level).await?;
    await_unknown(store, request, name).await;
    let resolved = resolve(store, name)?;
    let definition = resolved.definition();
    let regions = query::candidate_regions(&store.regions, &resolved, &wanted.region);
    let regions = regions.iter().map(|region| {
        json!({
            "Region": &**region,
            "RTTms": store.regions.rtt(&wanted.region, region).map(|rtt| rtt.as_secs_f64() * 1e3),
            "AgeMs": store.regions.age(region).map(|age| age.as_millis() as u64),
            "Tells": store.regions.has_reported(region),
            "TooOld": store.regions.stale_age(region).is_some(),
        })
    });
    let mut explained = serde_json::to_value(Meta::of(store, mode.effective)).unwrap_or_default();
    explained["Query"] = serde_json::to_value(Entry::of(&resolved.prepared, &definition))
        .map_err(|_| ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "cannot show the query"))?;
    explained["Meridian"] = json!({ "Regions": regions.collect::<Vec<_>>() });
    let answer = headed(store, Response::json(&explained), &view, &mode);
    Ok(answer.with_header("X-Consul-Index", "1"))
}
