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
    door::Door,
    http::{Answer, Ask, Effective, Mode, Refusal, admitted, headed},
    keys::Folded,
    query::{self, Executed, ResolveError, Resolved, Why},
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
    fn of(door: &Door, effective: Effective) -> Self {
        let age = match effective {
            Effective::Stale => door.engine.staleness().unwrap_or_default(),
            Effective::Leader | Effective::Consistent => Duration::ZERO,
        };
        Self {
            index: 0,
            last_contact: u64::try_from(age.as_nanos()).unwrap_or(u64::MAX),
            known_leader: door.engine.has_leader(),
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
    fn of(door: &Door, ask: &'a Ask) -> Result<Self, Refusal> {
        let limit = match ask.filled("limit") {
            None => 0,
            Some(text) => text.parse::<i64>().map_err(|_| {
                Refusal::internal(format!(
                    "Bad limit: strconv.Atoi: parsing {text:?}: invalid syntax"
                ))
            })?,
        };
        let connect = match ask.filled("connect") {
            None | Some("0" | "f" | "F" | "false" | "FALSE" | "False") => false,
            Some("1" | "t" | "T" | "true" | "TRUE" | "True") => true,
            Some(text) => {
                let text = format!(
                    "Error parsing 'connect' value: strconv.ParseBool: parsing {text:?}: invalid syntax"
                );
                return Err(Refusal::internal(text));
            }
        };
        Ok(Self {
            region: door.region(ask)?,
            near: ask.filled("near"),
            // Below zero is no limit, as in Consul.
            limit: usize::try_from(limit).unwrap_or(0),
            connect,
        })
    }

    fn run(&self, door: &Door, ask: &Ask, resolved: &Resolved) -> Executed {
        let by_distance = self.near.is_some() || !resolved.service().near.is_empty();
        let agent = by_distance.then(|| crate::nodes::Agent::of(door, ask).name);
        let ask = query::Ask {
            region: &self.region,
            here: door.here(),
            agent: agent.as_deref().unwrap_or_default(),
            near: self.near,
            source: Some(ask.source.to_canonical()),
            limit: self.limit,
            connect: self.connect,
        };
        query::execute(&door.catalog, &door.regions, resolved, ask)
    }
}

/// The mode of a request: from the replica as it is, unless more is asked for.
fn mode(door: &Door, ask: &Ask) -> Result<Mode, Refusal> {
    let mut mode = Mode::of(door, ask)?;
    if mode.effective == Effective::Leader && !ask.has("leader") {
        mode.level = Level::Serializable;
        mode.effective = Effective::Stale;
    }
    Ok(mode)
}

fn resolve(door: &Door, name: &str) -> Result<Resolved, Refusal> {
    let found = door.catalog.read(|index| index.queries().resolve(name));
    found.map_err(|error| match error {
        ResolveError::NotFound => Refusal::not_found(error.to_string()),
        ResolveError::TemplateById | ResolveError::Nameless => Refusal::internal(error.to_string()),
    })
}

/// Lets a query that the replica does not know yet arrive, should another gateway have made it a
/// moment ago; not for who has asked for the replica as it is.
async fn await_unknown(door: &Door, ask: &Ask, name: &str) {
    let as_it_is = ["stale", "max_stale", "cached"]
        .iter()
        .any(|name| ask.has(name));
    if as_it_is
        || !matches!(resolve(door, name), Err(refusal) if refusal.status == StatusCode::NOT_FOUND)
    {
        return;
    }
    let until = Some(Instant::now() + UNKNOWN_PATIENCE);
    let home = door.engine.admit_for(
        meridian_engine::Reader::OfDoor,
        Level::Linearizable,
        Revision::ZERO,
        until,
    );
    // With the home away it is not found all the same.
    let _ = home.await;
}

pub(super) async fn execute(door: &Door, ask: &Ask, name: &str) -> Result<Answer, Refusal> {
    let mode = mode(door, ask)?;
    let wanted = Wanted::of(door, ask)?;
    let view = admitted(door, mode.level).await?;
    await_unknown(door, ask, name).await;
    let until = Instant::now() + mode.wait;
    let mut first = None;
    let (resolved, executed, index) = loop {
        let resolved = resolve(door, name)?;
        // Entered before the look, so that nothing between the two is missed.
        let watched = resolved.prepared.definition.meridian.watch;
        let topics = match watched && mode.index > 0 {
            true => topics(door, &resolved, &wanted),
            false => Vec::new(),
        };
        let waiters: Vec<_> = topics
            .into_iter()
            .map(|topic| door.catalog.waiter(topic))
            .collect();
        let executed = wanted.run(door, ask, &resolved);
        let index = if watched { executed.index } else { 1 };
        let changed = *first.get_or_insert(index) != index;
        if waiters.is_empty()
            || changed
            || index > mode.index
            || Instant::now() >= until
            || door.draining.is_cancelled()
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
            () = door.draining.cancelled() => {}
        }
    };
    let body = body(&resolved, &executed, &Meta::of(door, mode.effective));
    let answer = headed(door, Answer::encoded(body.into()), &view, &mode);
    Ok(told(answer, &executed).with("X-Consul-Index", index.to_string()))
}

/// What a watcher of a query waits for.
fn topics(door: &Door, resolved: &Resolved, wanted: &Wanted<'_>) -> Vec<Topic> {
    let service = Folded::new(&resolved.service().service);
    let regions = query::concerns(&door.regions, resolved, &wanted.region);
    let services = regions
        .iter()
        .map(|region| Topic::Service(Folded::new(region), service.clone()));
    services.chain([Topic::Queries]).collect()
}

fn body(resolved: &Resolved, executed: &Executed, meta: &Meta) -> Vec<u8> {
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
fn told(answer: Answer, executed: &Executed) -> Answer {
    if executed.passed.is_empty() {
        return answer;
    }
    let regions = executed.passed.iter().map(|passed| {
        let region: &Arc<str> = &passed.region;
        match passed.why {
            Why::Empty => format!("{region};empty"),
            Why::Skipped(age) => format!("{region};skipped;age={}ms", age.as_millis()),
            Why::Stale(age) => format!("{region};served;age={}ms", age.as_millis()),
        }
    });
    answer.with(REGIONS_HEADER, regions.collect::<Vec<_>>().join(", "))
}

pub(super) async fn explain(door: &Door, ask: &Ask, name: &str) -> Result<Answer, Refusal> {
    let mode = mode(door, ask)?;
    let wanted = Wanted::of(door, ask)?;
    let view = admitted(door, mode.level).await?;
    await_unknown(door, ask, name).await;
    let resolved = resolve(door, name)?;
    let definition = resolved.definition();
    let regions = query::concerns(&door.regions, &resolved, &wanted.region);
    let regions = regions.iter().map(|region| {
        json!({
            "Region": &**region,
            "RTTms": door.regions.rtt(&wanted.region, region).map(|rtt| rtt.as_secs_f64() * 1e3),
            "AgeMs": door.regions.age(region).map(|age| age.as_millis() as u64),
            "Tells": door.regions.tells(region),
            "TooOld": door.regions.too_old(region).is_some(),
        })
    });
    let mut explained = serde_json::to_value(Meta::of(door, mode.effective)).unwrap_or_default();
    explained["Query"] = serde_json::to_value(Entry::of(&resolved.prepared, &definition))
        .map_err(|_| Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, "cannot show the query"))?;
    explained["Meridian"] = json!({ "Regions": regions.collect::<Vec<_>>() });
    let answer = headed(door, Answer::json(&explained), &view, &mode);
    Ok(answer.with("X-Consul-Index", "1"))
}
