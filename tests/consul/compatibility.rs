//! Tests with a real Consul and a real client library.
//!
//! `steps.txt` lists requests that are sent to both servers. Responses are compared without ids, indexes and
//! list order. A leading `~` marks a known difference (see `docs/reference/consul.md`).

use std::{collections::BTreeMap, net::SocketAddr, path::Path, time::Duration};

use anyhow::{Context, Result, ensure};
use http::Method;
use meridian_tests::{
    consul::Consul,
    plain_http::HttpResponse,
    ports,
    prerequisite::require,
    process::Process,
    release,
    wait::{TIMEOUT, eventually},
};
use serde_json::Value;

use crate::fixture::{TwoRegions, single};

/// Fields that differ by nature, or that one of the two versions does not have.
const IGNORED_FIELDS: [&str; 15] = [
    "CreateIndex",
    "ModifyIndex",
    "Interval",
    "Timeout",
    "ExposedPort",
    "Proxy",
    "Connect",
    "ContentHash",
    "ServiceProxy",
    "ServiceConnect",
    "Datacenter",
    "Vec",
    "Definition",
    "Type",
    "Meta",
];

fn normalize(value: Value) -> Value {
    match value {
        Value::Object(fields) => {
            let kept = fields
                .into_iter()
                .filter(|(name, _)| !IGNORED_FIELDS.contains(&name.as_str()));
            Value::Object(
                kept.map(|(name, value)| {
                    let id = name == "ID"
                        && value
                            .as_str()
                            .is_some_and(|id| id.len() == 36 || id.is_empty());
                    (name, if id { Value::Null } else { normalize(value) })
                })
                .collect(),
            )
        }
        Value::Array(items) => {
            let mut items: Vec<_> = items.into_iter().map(normalize).collect();
            items.sort_by_key(Value::to_string);
            Value::Array(items)
        }
        // Consul versions differ in whether an empty list is null.
        Value::Null => Value::Array(Vec::new()),
        // Go versions differ in whether they quote the duration.
        Value::String(text) if text.contains("invalid duration") => text.replace('"', "").into(),
        other => other,
    }
}

fn body(response: &HttpResponse, ids: &BTreeMap<String, String>) -> Value {
    let mut text = String::from_utf8_lossy(&response.body).trim().to_owned();
    for id in ids.values() {
        text = text.replace(id, "#");
    }
    normalize(serde_json::from_str(&text).unwrap_or(Value::String(text)))
}

struct Side {
    consul: Consul,
    ids: BTreeMap<String, String>,
}

impl Side {
    async fn send(&self, method: &Method, path: &str, sent: &str) -> Result<HttpResponse> {
        let mut path = path.to_owned();
        let mut sent = sent.to_owned();
        for (name, id) in &self.ids {
            path = path.replace(&format!("${name}"), id);
            sent = sent.replace(&format!("${name}"), id);
        }
        self.consul.request(method.clone(), &path, &sent).await
    }

    fn keep(&mut self, name: &str, response: &HttpResponse) -> Result<()> {
        let id = response.json()?["ID"].as_str().context("an ID")?.to_owned();
        self.ids.insert(name.to_owned(), id);
        Ok(())
    }
}

/// Starts a real Consul with more configuration, under which `token` can read nodes. Also returns its DNS address.
pub(crate) async fn oracle(
    path: &Path,
    dir: &Path,
    config: &str,
    token: &str,
) -> Result<(Process, Consul, SocketAddr)> {
    let [http, dns, server, lan, wan] = ports::free::<5>()?;
    let args = [
        "agent".to_owned(),
        "-dev".to_owned(),
        "-node=gw-1".to_owned(),
        "-bind=127.0.0.1".to_owned(),
        "-client=127.0.0.1".to_owned(),
        "-grpc-port=-1".to_owned(),
        format!("-hcl={config}"),
        format!("-http-port={}", http.port()),
        format!("-dns-port={}", dns.port()),
        format!("-server-port={}", server.port()),
        format!("-serf-lan-port={}", lan.port()),
        format!("-serf-wan-port={}", wan.port()),
    ];
    let process = Process::start("consul", path, &args, &[], &dir.join("consul.log"))?;
    let consul = Consul { address: http };
    eventually(TIMEOUT, "Consul serves", || async {
        let nodes = consul
            .get(&format!("/v1/catalog/nodes?token={token}"))
            .await?;
        ensure!(
            nodes.as_array().is_some_and(|nodes| !nodes.is_empty()),
            "not yet"
        );
        anyhow::Ok(())
    })
    .await?;
    Ok((process, consul, dns))
}

#[tokio::test]
async fn responses_match_a_real_consul() -> Result<()> {
    let Some(path) = require("Consul", release::consul())? else {
        return Ok(());
    };
    let dir = tempfile::tempdir()?;
    let (_process, theirs, _) = oracle(&path, dir.path(), "", "").await?;
    let (_cluster, gateway) = single().await?;
    let mut ours = Side {
        consul: gateway.consul,
        ids: BTreeMap::new(),
    };
    let mut theirs = Side {
        consul: theirs,
        ids: BTreeMap::new(),
    };
    let mut differing = Vec::new();
    let lines = include_str!("steps.txt").lines();
    for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (reviewed, step) = match line.strip_prefix('~') {
            Some(step) => (true, step),
            None => (false, line),
        };
        let (step, name) = step
            .split_once(" =>")
            .map_or((step, None), |(s, name)| (s, Some(name)));
        let mut parts = step.splitn(3, ' ');
        let method = parts.next().context("method")?;
        let path = parts.next().context("path")?;
        let method = method.parse::<Method>()?;
        let sent = parts.next().unwrap_or_default();
        let our = ours.send(&method, path, sent).await?;
        let their = theirs.send(&method, path, sent).await?;
        if let Some(name) = name {
            ours.keep(name, &our)?;
            theirs.keep(name, &their)?;
        }
        let here = body(&our, &ours.ids);
        let there = body(&their, &theirs.ids);
        if !reviewed && (our.status != their.status || here != there) {
            differing.push(format!(
                "{line}\n  ours   {} {here}\n  theirs {} {there}",
                our.status, their.status
            ));
        }
    }
    ensure!(
        differing.is_empty(),
        "{} steps differ:\n{}",
        differing.len(),
        differing.join("\n")
    );
    Ok(())
}

/// Uses Python's `py-consul` against two gateways of one region.
const SCRIPT: &str = r#"
import sys, threading, time
import consul

one, two = (consul.Consul(host="127.0.0.1", port=int(port)) for port in sys.argv[1:3])
assert one.kv.put("py/a", "1") and two.kv.get("py/a")[1]["Value"] == b"1"
assert one.kv.get("py/none")[1] is None
index, found = one.kv.get("py/a")
assert one.kv.put("py/a", "2", cas=found["ModifyIndex"]) and not two.kv.put("py/a", "3", cas=1)
woken = []
before = one.kv.get("py/a")[0]
watch = threading.Thread(target=lambda: woken.append(two.kv.get("py/a", index=before, wait="60s")))
watch.start()
time.sleep(0.3)
one.kv.put("py/a", "4")
watch.join(60)
assert woken and woken[0][1]["Value"] == b"4", woken

holder = one.session.create(ttl=60, lock_delay=0, behavior="delete")
other = two.session.create(ttl=60, lock_delay=0)
assert one.kv.put("py/lock", "x", acquire=holder) and not two.kv.put("py/lock", "y", acquire=other)
assert one.session.destroy(holder) and two.kv.get("py/lock")[1] is None
assert two.kv.put("py/lock", "y", acquire=other) and two.session.destroy(other)
try:
    one.kv.put("py/lock", "z", acquire="00000000-0000-0000-0000-000000000009")
    raise SystemExit("an unknown session was accepted")
except consul.ConsulException as error:
    assert "invalid session" in str(error), error

one.agent.service.register("pyweb", service_id="py1", port=80, address="10.0.0.5", check=consul.Check.ttl("60s"))
two.agent.check.ttl_pass("service:py1")
assert len(one.health.service("pyweb", passing=True)[1]) == 1
assert "py1" in two.agent.services() and "service:py1" in two.agent.checks()
assert "pyweb" in one.catalog.services()[1] and len(one.catalog.service("pyweb")[1]) == 1
two.agent.service.deregister("py1")
assert one.health.service("pyweb")[1] == []

answer = one.txn.put([{"KV": {"Verb": "set", "Key": "py/t", "Value": "MQ=="}}])
assert answer["Errors"] is None and two.kv.get("py/t")[1]["Value"] == b"1"
query = one.query.create("pyweb", name="py-query")
assert two.query.execute("py-query")["Nodes"] == []
one.query.delete(query["ID"])
assert one.catalog.datacenters()[0] == "us" and one.status.leader()
one.kv.delete("py/", recurse=True)
print("ok")
"#;

#[tokio::test]
async fn pythons_consul_works_through_two_gateways() -> Result<()> {
    let Some(python) = require("py-consul", release::python_with("consul"))? else {
        return Ok(());
    };
    let regions = TwoRegions::start().await?;
    let ports = regions
        .us
        .iter()
        .map(|gateway| gateway.consul.address.port().to_string());
    let mut command = tokio::process::Command::new(&python);
    let running = command.args(["-c", SCRIPT]).args(ports).output();
    let out = tokio::time::timeout(Duration::from_secs(180), running).await??;
    let output = String::from_utf8_lossy(&out.stdout);
    ensure!(
        output.ends_with("ok\n"),
        "{output}{}",
        String::from_utf8_lossy(&out.stderr)
    );
    Ok(())
}
