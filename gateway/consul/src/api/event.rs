//! `/v1/event/*`. A user event is a key on a lease, and its create revision is its Lamport time.

use std::time::Duration;

use base64::{Engine, prelude::BASE64_STANDARD};
use meridian_engine::Level;
use serde::{Deserialize, Serialize};

use super::{blocking::ReadOptions, request::ApiRequest, response::Response};
use crate::{
    acl::Resource,
    draft::Draft,
    error::{Result, ensure},
    keys::{self, Lowercase},
    model::{Indexes, random_uuid, to_json},
    topics,
};

/// The limits of Consul's gossip.
const EVENTS_MAX: usize = 256;
const PAYLOAD_BYTES_MAX: usize = 9000;

/// Well below the operations that etcd allows in a transaction.
const DELETIONS_MAX: usize = 64;

const EVENT_TTL: Duration = Duration::from_secs(3600);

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

pub(super) async fn fire(request: &ApiRequest) -> Result<Response> {
    let name = request.required_name("name")?;
    let region = request.region()?;
    let fits = request.body.len() <= PAYLOAD_BYTES_MAX;
    ensure!(
        fits,
        PAYLOAD_TOO_LARGE,
        "user event exceeds limit of {PAYLOAD_BYTES_MAX} bytes"
    );
    let text = |name| request.param(name).unwrap_or_default().to_owned();
    let event = Event {
        id: random_uuid(),
        name: name.to_owned(),
        payload: (!request.body.is_empty()).then(|| BASE64_STANDARD.encode(&request.body)),
        node_filter: text("node"),
        service_filter: text("service"),
        tag_filter: text("tag"),
        version: 1,
        time: 0,
    };
    let lease = request.store.grant_lease(EVENT_TTL).await?;
    let plan = |draft: &mut Draft| {
        let mut events = draft.list_unguarded(&keys::event(&region, ""));
        events.sort_by_key(|(_, stored)| stored.indexes.create);
        events.truncate(events.len().saturating_sub(EVENTS_MAX - 1));
        // Concurrent events leave more than the limit. Each deletes its own choice of those, so that they keep up.
        fastrand::shuffle(&mut events);
        for (key, _) in events.into_iter().take(DELETIONS_MAX) {
            draft.delete_unread(key);
        }
        draft.is_ranked = true;
        draft.put_leased(keys::event(&region, &event.id), to_json(&event), lease);
        Ok(Response::json(&event))
    };
    request.store.write(request, plan).await
}

pub(super) async fn list(request: &ApiRequest) -> Result<Response> {
    let region = request.region()?;
    let options = ReadOptions::new(request)?;
    let waiter = request
        .store
        .catalog
        .waiter([topics::events(Lowercase::new(&region))]);
    loop {
        let keyspace = request.store.admit(Level::Serializable).await?.keyspace;
        let mut events = Vec::new();
        keys::scan(&keyspace, &keys::event(&region, ""), |record| {
            let time = Indexes::of(record).create;
            events.extend(
                serde_json::from_slice(record.fields().value).map(|event| Event { time, ..event }),
            );
        });
        events.sort_by_key(|event| event.time);
        events.drain(..events.len().saturating_sub(EVENTS_MAX));
        let permissions = request.permissions();
        events.retain(|event| {
            request
                .non_empty("name")
                .is_none_or(|name| event.name == name)
                && permissions.shows(Resource::Event, &event.name)
        });
        let index = events.last().map_or(0, |newest| index_of(&newest.id));
        if options.index == 0 || (index != 0 && index != options.index) || options.must_return() {
            return Ok(Response::json(&events).with_header("x-consul-index", index.max(1)));
        }
        drop((events, keyspace));
        options.wait(&waiter).await;
    }
}

/// Clients expect an event's index to be the XOR of the halves of its id, so it is not monotonic.
fn index_of(id: &str) -> u64 {
    let bits = u128::from_str_radix(&id.replace('-', ""), 16).unwrap_or(0);
    (bits >> 64) as u64 ^ bits as u64
}

#[cfg(test)]
mod tests {
    use super::index_of;

    #[test]
    fn event_index_is_the_xor_of_the_id_halves() {
        let id = "00000000-0000-0001-0000-000000000003";
        assert_eq!(index_of(id), 2);
    }
}
