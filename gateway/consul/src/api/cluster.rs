//! The endpoints that describe a Consul cluster: members, servers and network coordinates. A region's gateways
//! appear as its servers, and each gateway reports itself as the leader.

use std::{collections::BTreeMap, net::SocketAddr};

use meridian_engine::Level;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{blocking::read_optional, request::ApiRequest, response::Response};
use crate::{
    acl::Resource,
    catalog::{CatalogIndex, Topic},
    decode::Mode,
    draft::Draft,
    error::{Result, api_error, ensure},
    filter::schema,
    keys::{self, Lowercase},
    model::{Coordinate, NodeRecord, Status, or_default},
    nodes::{self, Agent, GOSSIP_PORT, VERSION, host_port, server_address},
    records::kv_layout,
    registration::NodeRef,
    store::Store,
};

/// Serf's member status of a dead machine.
const FAILED: u8 = 4;

const DIMENSIONS: usize = 8;

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct NodeCoordinate {
    #[serde(skip_serializing)]
    datacenter: String,
    node: String,
    segment: String,
    coord: Coordinate,
}

pub(super) async fn agent_self(request: &ApiRequest) -> Result<Response> {
    let store = &request.store;
    store.admit(Level::Serializable).await?;
    let client = request.agent();
    let agent = &client.name;
    let address = &client.address;
    Ok(Response::json(&json!({
        "Config": {
            "Datacenter": store.region, "PrimaryDatacenter": store.region,
            "NodeName": agent, "NodeID": client.id(store),
            "Revision": env!("CARGO_PKG_VERSION"), "Server": true, "Version": VERSION,
        },
        "DebugConfig": {
            "Datacenter": store.region, "NodeName": agent, "NodeID": client.id(store),
            "ClientAddrs": [request.settings.listen.ip().to_string()],
            "SerfAdvertiseAddrLAN": format!("tcp://{}", host_port(address, GOSSIP_PORT)),
            "ACLsEnabled": request.acl_settings().is_some() || !request.settings.acl.tokens.is_empty(),
            "ConnectEnabled": false, "GRPCPort": -1, "KVMaxValueSize": request.settings.table.kv_max_value_size,
            "GlobalPrefixes": &*kv_layout(store, &store.region).global_prefixes,
        },
        "Coord": {"Vec": [0.0, 0.0, 0.0, 0.0, 0.0, 0.0, 0.0, 0.0], "Error": 1.5, "Adjustment": 0.0, "Height": 1e-5},
        "Member": agent_member(store, &client),
        "Stats": {
            "agent": {"checks": request.checks.tracked_count().to_string()},
            "consul": {
                "server": "true", "known_datacenters": store.known_regions().len().to_string(),
                "leader": store.engine.has_leader().to_string(), "leader_addr": server_address(&store.config.address),
            },
            "runtime": {"arch": std::env::consts::ARCH, "os": std::env::consts::OS},
        },
        "Meta": {"meridian-version": env!("CARGO_PKG_VERSION"), "meridian-gateway": store.engine.node()},
        // There is no xDS server.
        "xDS": {"SupportedProxies": {"envoy": []}, "Port": -1, "Ports": {"Plaintext": -1, "TLS": -1}},
    })))
}

/// Lists the region's machines or, with `wan`, the gateway machines of all regions.
pub(super) async fn members(request: &ApiRequest) -> Result<Response> {
    let invalid = |error| {
        api_error!(
            BAD_REQUEST,
            "Failed to create boolean expression evaluator: {error}"
        )
    };
    let store = &request.store;
    let filter = request.filter(&schema::MEMBER).map_err(invalid)?;
    store.admit(Level::Serializable).await?;
    let members = match request.non_empty("wan") {
        None => lan_members(store, &request.agent()),
        Some(_) => wan_members(store),
    };
    let permissions = request.permissions();
    let visible = members
        .iter()
        .filter(|(name, _)| permissions.shows(Resource::Node, name));
    Ok(Response::list(
        visible
            .map(|(_, member)| member)
            .filter(|member| filter.matches(member)),
    ))
}

fn lan_members(store: &Store, client: &Agent) -> BTreeMap<String, Value> {
    let mut members = BTreeMap::from([(client.name.clone(), agent_member(store, client))]);
    let machines: Vec<_> = store.read_local_region(|region| {
        region
            .nodes
            .values()
            .filter_map(|entry| entry.node.clone().zip(nodes::serf_health(entry).cloned()))
            .collect()
    });
    for (node, health) in machines {
        let record = &node.record;
        let mut member_json = member(&record.node, &record.address, &node.region, &record.id);
        if health.record.machine.is_some() {
            member_json["Tags"]["role"] = json!("node");
        }
        if health.record.status == Status::Critical {
            member_json["Status"] = json!(FAILED);
        }
        members.insert(record.node.clone(), member_json);
    }
    members
}

fn wan_members(store: &Store) -> BTreeMap<String, Value> {
    let own = Agent::own(store).record(store);
    let others = store.catalog.read(nodes::gateway_nodes);
    let nodes = others
        .iter()
        .map(|node| (&node.record, &node.region))
        .chain([(&own, &store.region)]);
    nodes
        .map(|(node, region)| {
            let name = format!("{}.{region}", node.node);
            (name.clone(), member(&name, &node.address, region, &node.id))
        })
        .collect::<BTreeMap<_, _>>()
}

fn agent_member(store: &Store, agent: &Agent) -> Value {
    member(&agent.name, &agent.address, &store.region, &agent.id(store))
}

fn member(name: &str, address: &str, region: &str, id: &str) -> Value {
    json!({
        "Name": name, "Addr": address, "Port": GOSSIP_PORT,
        "Tags": {
            "acls": "0", "build": VERSION, "dc": region, "id": id, "port": "8300",
            "role": "consul", "segment": "", "vsn": "2",
        },
        "Status": 1, "ProtocolMin": 1, "ProtocolMax": 5, "ProtocolCur": 2,
        "DelegateMin": 2, "DelegateMax": 5, "DelegateCur": 4,
    })
}

/// Reports no leader while the home cannot accept writes.
pub(super) async fn leader(request: &ApiRequest) -> Result<Response> {
    let store = &request.store;
    store.admit(Level::Serializable).await?;
    let leader = if store.engine.has_leader() {
        &server_address(&store.config.address)
    } else {
        ""
    };
    Ok(Response::json(&leader))
}

pub(super) async fn peers(request: &ApiRequest) -> Result<Response> {
    let servers = servers(&request.store).await?;
    Ok(Response::json(&servers.keys().collect::<Vec<_>>()))
}

pub(super) async fn raft_configuration(request: &ApiRequest) -> Result<Response> {
    let store = &request.store;
    let servers = servers(store).await?.into_iter().map(|(address, node)| {
        let is_self = address == server_address(&store.config.address);
        json!({
            "ID": or_default(&node.id, &address), "Node": node.node, "Address": address,
            "Leader": is_self && store.engine.has_leader(), "Voter": true, "ProtocolVersion": "3",
        })
    });
    Ok(Response::json(
        &json!({"Servers": servers.collect::<Vec<_>>(), "Index": 0}),
    ))
}

async fn servers(store: &Store) -> Result<BTreeMap<String, NodeRecord>> {
    store.admit(Level::Serializable).await?;
    let own = Agent::own(store).record(store);
    Ok(store
        .catalog
        .read(|index| server_nodes(index, &store.region, own)))
}

/// Returns `own` and the nodes of the region's other live gateways, by server address.
fn server_nodes(
    index: &CatalogIndex,
    region: &str,
    own: NodeRecord,
) -> BTreeMap<String, NodeRecord> {
    let mut servers = BTreeMap::new();
    for (name, gateway) in index.gateways(region) {
        if gateway.node != own.node.to_lowercase()
            && let Ok(http) = gateway.http.parse::<SocketAddr>()
        {
            let node = match &index.region(region).node(&gateway.node).node {
                Some(node) => node.record.clone(),
                None => NodeRecord {
                    node: or_default(&gateway.node, name).to_owned(),
                    ..NodeRecord::default()
                },
            };
            servers.insert(server_address(&http.ip().to_string()), node);
        }
    }
    servers.insert(server_address(&own.address), own);
    servers
}

/// Puts this region at the origin, and each other region on an axis at the distance of its measured RTT.
pub(super) async fn region_coordinates(request: &ApiRequest) -> Result<Response> {
    let store = &request.store;
    store.admit(Level::Serializable).await?;
    let gateways = store.catalog.read(nodes::gateway_nodes);
    Ok(Response::list(
        store
            .known_regions()
            .iter()
            .enumerate()
            .map(|(axis, region)| {
                let mut vec = [0.0; DIMENSIONS];
                vec[axis % DIMENSIONS] = store
                    .regions
                    .rtt(&store.region, region)
                    .unwrap_or_default()
                    .as_secs_f64();
                let coord = json!({"Vec": vec, "Error": 0.1, "Adjustment": 0.0, "Height": 1e-5});
                let remote = gateways
                    .iter()
                    .find(|node| node.region == *region && *region != store.region);
                let name = remote.map_or(&store.config.agent, |node| &node.record.node);
                let node =
                    json!({"Node": format!("{name}.{region}"), "Segment": "", "Coord": coord});
                json!({"Datacenter": region, "AreaID": "wan", "Coordinates": [node]})
            }),
    ))
}

pub(super) async fn node_coordinate(request: &ApiRequest) -> Result<Response> {
    coordinates(request, Some(Lowercase::new(&request.name))).await
}

pub(super) async fn coordinates(request: &ApiRequest, node: Option<Lowercase>) -> Result<Response> {
    let region = request.region()?;
    let query = |index: &CatalogIndex, _: &_| {
        let region = index.region(&region);
        let found = match &node {
            Some(node) => region
                .coordinates
                .get(node)
                .map(|coordinate| vec![coordinate.clone()]),
            None => Some(region.coordinates.values().cloned().collect()),
        };
        (found, region.coordinates_index.get())
    };
    let topic = Topic::Coordinates(Lowercase::new(&region));
    read_optional(request, topic, query, |found| {
        let mut found = found.unwrap_or_default();
        let permissions = request.permissions();
        found.retain(|coordinate: &Value| {
            permissions.shows(
                Resource::Node,
                coordinate["Node"].as_str().unwrap_or_default(),
            )
        });
        if found.is_empty() && node.is_some() {
            Response::not_found()
        } else {
            Response::list(found)
        }
    })
    .await
}

pub(super) async fn update_coordinate(request: &ApiRequest) -> Result<Response> {
    let update: NodeCoordinate = request.json(Mode::Lenient)?;
    let region = request.region_from_body(&update.datacenter)?;
    ensure!(
        update.coord.vec.len() == DIMENSIONS,
        BAD_REQUEST,
        "invalid coordinate"
    );
    let plan = |draft: &mut Draft| {
        request
            .permissions()
            .at(&region)
            .require_node(draft, NodeRef::new(&region, &update.node))?;
        // Consul also ignores the coordinate of an unknown node.
        if draft.exists(&keys::node(&region, &update.node)) {
            draft.put_json(keys::coordinate(&region, &update.node), &update);
        }
        Ok(Response::default())
    };
    request.store.write_catalog(request, &region, plan).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Fixture;

    #[test]
    fn each_server_is_listed_once_under_its_own_name() {
        let fixture = Fixture::new();
        for (node, http) in [("a", "10.9.9.9:8500"), ("b", "10.0.0.2:8500")] {
            let gateway = json!({"HTTP": http, "Node": node});
            fixture.put(keys::gateway("us", node), &gateway);
        }
        fixture.put(keys::node("us", "b"), &json!({"Node": "B"}));
        let own = NodeRecord {
            node: "A".to_owned(),
            address: "10.0.0.1".to_owned(),
            ..NodeRecord::default()
        };
        let servers = fixture.catalog.read(|index| server_nodes(index, "us", own));
        let servers = servers
            .iter()
            .map(|(address, node)| format!("{} {address}", node.node));
        assert_eq!(
            servers.collect::<Vec<_>>(),
            ["A 10.0.0.1:8300", "B 10.0.0.2:8300"]
        );
    }
}
