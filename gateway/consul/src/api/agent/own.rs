//! What the agent tells of itself: who it is, who else there is, the machine it is on, its figures.

use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use meridian_engine::Level;
use serde_json::{Value, json};

use crate::{
    door::Store,
    filter::{self, Filter},
    http::{Response, Request, ApiError, admitted},
    model::Status,
    nodes::{self, Agent, GOSSIP_PORT, VERSION, host_port},
};

/// Serf's member status of a dead machine.
const FAILED: u8 = 4;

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

fn agent_member(store: &Store, agent: &Agent) -> Value {
    member(&agent.name, &agent.address, store.region(), &agent.id(store))
}

/// The machines of this region, always including the client's.
fn machines(store: &Store, agent: &Agent) -> Vec<Value> {
    let mut members = BTreeMap::from([(agent.name.clone(), agent_member(store, agent))]);
    let found: Vec<_> = store.catalog.read(|index| {
        let entries = index
            .region(store.region())
            .into_iter()
            .flat_map(|of| of.nodes());
        entries
            .filter_map(|entry| entry.node().cloned().zip(nodes::serf_health(entry).cloned()))
            .collect()
    });
    for (node, health) in found {
        let record = &node.record;
        let mut member_json = member(&record.node, &record.address, store.region(), &record.id);
        if health.record.machine.is_some() {
            member_json["Tags"]["role"] = json!("node");
        }
        if health.record.status == Status::Critical {
            member_json["Status"] = json!(FAILED);
        }
        members.insert(record.node.clone(), member_json);
    }
    members.into_values().collect()
}

/// `/v1/agent/self`
pub(super) async fn told(store: &Store, request: &Request) -> Result<Response, ApiError> {
    admitted(store, Level::Serializable).await?;
    let known = store.engine.has_leader();
    let client = Agent::for_client(store, request);
    let (agent, address) = (&client.name, &client.address);
    Ok(Response::json(&json!({
        "Config": {
            "Datacenter": store.region(), "PrimaryDatacenter": store.region(),
            "NodeName": agent, "NodeID": client.id(store),
            "Revision": env!("CARGO_PKG_VERSION"), "Server": true, "Version": VERSION,
        },
        "DebugConfig": {
            "Datacenter": store.region(), "NodeName": agent, "NodeID": client.id(store),
            "ClientAddrs": [store.listen.ip().to_string()],
            "SerfAdvertiseAddrLAN": format!("tcp://{}", host_port(address, GOSSIP_PORT)),
            "ACLsEnabled": !store.config.tokens.is_empty(),
            "ConnectEnabled": false, "GRPCPort": -1,
        },
        "Coord": {"Vec": [0.0, 0.0, 0.0, 0.0, 0.0, 0.0, 0.0, 0.0], "Error": 1.5, "Adjustment": 0.0, "Height": 1e-5},
        "Member": agent_member(store, &client),
        "Stats": {
            "agent": {"checks": store.checks.running().to_string()},
            "consul": {
                "server": "true", "known_datacenters": store.known_regions().len().to_string(),
                "leader": known.to_string(), "leader_addr": nodes::server_address(&store.config.address),
            },
            "runtime": {"arch": std::env::consts::ARCH, "os": std::env::consts::OS},
        },
        "Meta": {"meridian-version": env!("CARGO_PKG_VERSION"), "meridian-gateway": store.engine.node()},
        // No proxy is configured from here.
        "xDS": {"SupportedProxies": {"envoy": []}, "Port": -1, "Ports": {"Plaintext": -1, "TLS": -1}},
    })))
}

/// `/v1/agent/members`: the region's machines, or the gateways of all regions for `wan`.
pub(super) async fn members(store: &Store, request: &Request) -> Result<Response, ApiError> {
    let filter = request.non_empty("filter").map(|text| {
        Filter::new(text, &filter::MEMBER).map_err(|error| {
            let text = format!("Failed to create boolean expression evaluator: {error}");
            ApiError::bad_request(text)
        })
    });
    let filter = filter.transpose()?;
    admitted(store, Level::Serializable).await?;
    let members = match request.non_empty("wan") {
        None => machines(store, &Agent::for_client(store, request)),
        Some(_) => wan_members(store),
    };
    let wanted = |member: &Value| filter.as_ref().is_none_or(|filter| filter.matches(member));
    let members: Vec<_> = members.into_iter().filter(wanted).collect();
    Ok(Response::json(&members))
}

fn wan_members(store: &Store) -> Vec<Value> {
    let named = |agent: &str, region: &str| format!("{agent}.{region}");
    let here = named(&store.config.agent, store.region());
    let own = member(
        &here,
        &store.config.address,
        store.region(),
        &Agent::own(store).id(store),
    );
    let mut members = BTreeMap::from([(here, own)]);
    for agent in store.catalog.read(nodes::agents) {
        let (record, region) = (&agent.record, &agent.region);
        let name = named(&record.node, region);
        let member_json = member(&name, &record.address, region, &record.id);
        members.entry(name).or_insert(member_json);
    }
    members.into_values().collect()
}

/// `/v1/agent/version`
pub(super) fn version() -> Response {
    Response::json(&json!({"HumanVersion": VERSION}))
}

/// `/v1/agent/host`
pub(super) fn host() -> Response {
    let memory = |name| proc_field("/proc/meminfo", name).map(|kilobytes| kilobytes * 1024);
    Response::json(&json!({
        "Host": {"hostname": hostname(), "os": std::env::consts::OS, "kernelArch": std::env::consts::ARCH},
        "Memory": {"total": memory("MemTotal:"), "available": memory("MemAvailable:")},
        "CPU": null, "Disk": null,
        "CollectionTime": now().as_nanos() as u64,
        "Errors": null,
    }))
}

/// `/v1/agent/metrics`: what clients of Consul look for; all there is, is on the admin port.
pub(super) fn metrics(store: &Store) -> Response {
    let machine = hostname();
    let gauge = |name: &str, value: u64| json!({"Name": format!("consul.{machine}.{name}"), "Value": value, "Labels": {}});
    let memory = |name| proc_field("/proc/self/status", name).unwrap_or_default() * 1024;
    let [nodes, services] = store.catalog.read(|index| {
        let of = index.region(store.region());
        let count = |count: usize| count as u64;
        [
            count(of.map_or(0, |of| of.nodes().count())),
            count(of.map_or(0, |of| of.services().count())),
        ]
    });
    Response::json(&json!({
        "Timestamp": date(now().as_secs()),
        "Gauges": [
            gauge("runtime.alloc_bytes", memory("VmRSS:")),
            gauge("runtime.sys_bytes", memory("VmSize:")),
            gauge("state.nodes", nodes),
            gauge("state.services", services),
        ],
        "Points": [], "Counters": [], "Samples": [],
    }))
}

fn now() -> Duration {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
}

fn hostname() -> String {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    name.trim().to_owned()
}

/// The number that follows a name in one of the kernel's lists.
fn proc_field(file: &str, name: &str) -> Option<u64> {
    let text = std::fs::read_to_string(file).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    line.split_whitespace().next()?.parse().ok()
}

/// A moment, in seconds since 1970, as Go prints it.
fn date(seconds: u64) -> String {
    let moment = UNIX_EPOCH + Duration::from_secs(seconds);
    let text = humantime::format_rfc3339_seconds(moment).to_string();
    text.replace('T', " ").replace('Z', " +0000 UTC")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_moment_is_shown_as_a_date() {
        assert_eq!(date(0), "1970-01-01 00:00:00 +0000 UTC");
        assert_eq!(date(951_782_400), "2000-02-29 00:00:00 +0000 UTC");
        assert_eq!(date(1_735_689_599), "2024-12-31 23:59:59 +0000 UTC");
    }
}
