//! `/v1/status/*`: who leads and who follows, in Consul's terms: the gateways of this region.

use std::{collections::BTreeSet, net::SocketAddr};

use meridian_engine::Level;
use serde_json::json;

use crate::{
    door::Door,
    http::{Answer, Ask, Refusal, admitted},
    nodes::{Agent, server},
};

pub(crate) async fn answer(door: &Door, ask: &Ask, rest: &str) -> Result<Answer, Refusal> {
    door.region(ask)?;
    admitted(door, Level::Serializable).await?;
    if rest == "peers" {
        return Ok(Answer::json(&peers(door)));
    }
    let own = server(&door.config.address);
    // Without a home nothing can be written: Consul then has no leader.
    let leader = if door.engine.has_leader() {
        own
    } else {
        String::new()
    };
    Ok(Answer::json(&leader))
}

/// The region's gateways, this one among them, each machine once.
fn peers(door: &Door) -> BTreeSet<String> {
    let others: Vec<SocketAddr> = door.catalog.read(|index| {
        index
            .gateways(door.here())
            .flat_map(|(_, gateway)| gateway.http.parse())
            .collect()
    });
    let others = others.into_iter();
    let others = others.map(|http: SocketAddr| server(&http.ip().to_string()));
    others.chain([server(&door.config.address)]).collect()
}

/// `/v1/operator/raft/configuration`: the same, as tools ask who may vote.
pub(crate) async fn servers(door: &Door, ask: &Ask) -> Result<Answer, Refusal> {
    door.region(ask)?;
    admitted(door, Level::Serializable).await?;
    let own = server(&door.config.address);
    let shown = peers(door).into_iter().map(|address| {
        let (leads, id) = match address == own {
            true => (door.engine.has_leader(), Agent::own(door).id(door)),
            false => (false, address.clone()),
        };
        json!({
            "ID": id, "Node": door.config.agent, "Address": address,
            "Leader": leads, "Voter": true, "ProtocolVersion": "3",
        })
    });
    let shown: Vec<_> = shown.collect();
    Ok(Answer::json(&json!({"Servers": shown, "Index": 0})))
}
