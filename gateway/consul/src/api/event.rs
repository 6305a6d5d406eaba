//! `/v1/event/*`: user events, of which a region keeps the newest for a while.
//!
//! Each is a key on a lease; its revision is its time. In Consul they are gossip: here too nobody is
//! promised to see one, but who fires it knows that it is kept.

use std::time::{Duration, Instant};

use base64::{Engine, prelude::BASE64_STANDARD};
use http::StatusCode;
use meridian_engine::{Level, View};
use serde::{Deserialize, Serialize};

use super::{catalog::to_json, session::granted};
use crate::{
    catalog::Topic,
    door::Store,
    http::{Response, Request, Mode, ApiError, admitted},
    keys::{self, Lowercase},
    sessions::new_id,
    write::{Draft, write},
};

/// Events that a region keeps, as a Consul agent does, and for how long.
const EVENTS_MAX: usize = 256;
const KEPT: Duration = Duration::from_secs(3600);

/// Bytes of a payload, as gossip bounds them: 3 MiB for all that are kept.
const PAYLOAD_BYTES_MAX: usize = 9000;

/// An event as it is stored and shown.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Event {
    #[serde(rename = "ID")]
    id: String,
    name: String,
    payload: Option<String>,
    node_filter: String,
    service_filter: String,
    tag_filter: String,
    version: u32,
    #[serde(rename = "LTime")]
    time: u64,
}

pub(crate) async fn answer(store: &Store, request: &Request, rest: &str) -> Result<Response, ApiError> {
    match rest.strip_prefix("fire/") {
        Some(name) => fire(store, request, name).await,
        None => list(store, request).await,
    }
}

async fn fire(store: &Store, request: &Request, name: &str) -> Result<Response, ApiError> {
    if name.is_empty() {
        return Err(ApiError::bad_request("Missing name"));
    }
    if request.body.len() > PAYLOAD_BYTES_MAX {
        let text = format!("user event exceeds limit of {PAYLOAD_BYTES_MAX} bytes");
        return Err(ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, text));
    }
    let region = store.request_region(request)?;
    let text = |name| request.param(name).unwrap_or_default().to_owned();
    let event = Event {
        id: new_id(),
        name: name.to_owned(),
        payload: (!request.body.is_empty()).then(|| BASE64_STANDARD.encode(&request.body)),
        node_filter: text("node"),
        service_filter: text("service"),
        tag_filter: text("tag"),
        version: 1,
        time: 0,
    };
    let lease = granted(store, KEPT.as_nanos() as i64).await?;
    write(store, |draft| {
        let mut kept = draft.list(&keys::event(&region, ""));
        kept.sort_by_key(|(_, found)| found.create);
        let over = (kept.len() + 1).saturating_sub(EVENTS_MAX);
        for (key, _) in kept.iter().take(over) {
            draft.delete(key);
        }
        draft.put_leased(keys::event(&region, &event.id), to_json(&event), lease);
        Ok(())
    })
    .await?;
    Ok(Response::json(&event))
}

/// The region's events of a name, the oldest first.
fn kept(view: View, region: &str, name: Option<&str>) -> Vec<Event> {
    let found = Draft::new(view.keyspace).list(&keys::event(region, ""));
    let events = found.into_iter().filter_map(|(_, found)| {
        let event: Event = serde_json::from_slice(&found.value).ok()?;
        Some(Event {
            time: found.create,
            ..event
        })
    });
    let mut events: Vec<_> = events
        .filter(|event| name.is_none_or(|name| event.name == name))
        .collect();
    events.sort_by_key(|event| event.time);
    events
}

/// What clients take for the index of an event: the halves of its id, one upon the other. It does not rise.
fn index_of(id: &str) -> u64 {
    let digits = id.replace('-', "");
    let half = |from: Option<&str>| from.and_then(|half| u64::from_str_radix(half, 16).ok());
    let (first, last) = (half(digits.get(..16)), half(digits.get(16..)));
    first.unwrap_or_default() ^ last.unwrap_or_default()
}

async fn list(store: &Store, request: &Request) -> Result<Response, ApiError> {
    let region = store.request_region(request)?;
    let mode = Mode::of(store, request)?;
    let until = Instant::now() + mode.wait;
    loop {
        let waiter = store.catalog.waiter(Topic::Events(Lowercase::new(&region)));
        let view = admitted(store, Level::Serializable).await?;
        let events = kept(view, &region, request.non_empty("name"));
        let index = events.last().map_or(0, |newest| index_of(&newest.id));
        let is_news = index != 0 && index != mode.index;
        let over = Instant::now() >= until || store.draining.is_cancelled();
        if mode.index == 0 || is_news || over {
            return Ok(Response::json(&events).with_header("X-Consul-Index", index.max(1).to_string()));
        }
        drop(events);
        tokio::select! {
            () = waiter.changed() => {}
            () = tokio::time::sleep_until(until.into()) => {}
            () = store.draining.cancelled() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::index_of;

    #[test]
    fn an_index_is_made_of_both_halves_of_an_id() {
        let id = "00000000-0000-0001-0000-000000000003";
        assert_eq!(index_of(id), 2);
    }
}
