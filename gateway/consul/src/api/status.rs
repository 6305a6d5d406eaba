//! `/v1/status/*`: who leads and who follows, in Consul's terms: the gateways of this region.

use std::{collections::BTreeSet, net::SocketAddr};

use meridian_engine::Level;
use serde_json::json;

use crate::{
    door::Store,
    http::{Response, Request, ApiError, admitted},
    nodes::{Agent, server_address},
};

pub(crate) async fn answer(store: &Store, request: &Request, rest: &str) -> Result<Response, ApiError> {
    store.request_region(request)?;
    admitted(store, Level::Serializable).await?;
    if rest == "peers" {
        return Ok(Response::json(&peers(store)));
    }
    let own = server_address(&store.config.address);
    // Without a home nothing can be written: Consul then has no leader.
    let leader = if store.engine.has_leader() {
        own
    } else {
        String::new()
    };
    Ok(Response::json(&leader))
}

/// The region's gateways, this one among them, each machine once.
fn peers(store: &Store) -> BTreeSet<String> {
    let others: Vec<SocketAddr> = store.catalog.read(|index| {
        index
            .gateways(store.region())
            .flat_map(|(_, gateway)| gateway.http.parse())
            .collect()
    });
    let others = others.into_iter();
    let others = others.map(|http: SocketAddr| server_address(&http.ip().to_string()));
    others.chain([server_address(&store.config.address)]).collect()
}

/// `/v1/operator/raft/configuration`: the same, as tools ask who may vote.
pub(crate) async fn servers(store: &Store, request: &Request) -> Result<Response, ApiError> {
    store.request_region(request)?;
    admitted(store, Level::Serializable).await?;
    let own = server_address(&store.config.address);
    let shown = peers(store).into_iter().map(|address| {
        let (leads, id) = match address == own {
            true => (store.engine.has_leader(), Agent::own(store).id(store)),
            false => (false, address.clone()),
        };
        json!({
            "ID": id, "Node": store.config.agent, "Address": address,
            "Leader": leads, "Voter": true, "ProtocolVersion": "3",
        })
    });
    let shown: Vec<_> = shown.collect();
    Ok(Response::json(&json!({"Servers": shown, "Index": 0})))
}
