//! Side by side with a real Consul: the same requests, the same statuses, texts and shapes.
//!
//! Method: `steps.txt` is a script; ids and indexes are left out, lists compared in any order. A line
//! that begins with `~` is one of the reviewed differences: docs/consul.md says why, or it is a text
//! that later Consuls have changed.

use std::{collections::BTreeMap, path::PathBuf, process::Command};

use anyhow::{Context, Result, ensure};
use http::Method;
use meridian_tests::{
    consul::Consul,
    plain_http::HttpResponse,
    ports,
    process::Process,
    wait::{TIMEOUT, eventually},
};
use serde_json::Value;

use crate::world::single;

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

fn binary() -> Option<PathBuf> {
    let named = std::env::var_os("CONSUL_BIN").map(PathBuf::from);
    let path = named.unwrap_or_else(|| "consul".into());
    let works = Command::new(&path)
        .arg("version")
        .output()
        .is_ok_and(|out| out.status.success());
    works.then_some(path)
}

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
        // What an absent list is depends on the version.
        Value::Null => Value::Array(Vec::new()),
        Value::String(text) => Value::String(text.replace("meridian-dc1", "oracle")),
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
        let (mut path, mut sent) = (path.to_owned(), sent.to_owned());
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

async fn oracle(path: &std::path::Path, dir: &std::path::Path) -> Result<(Process, Consul)> {
    let [http, dns, server, lan, wan] = ports::free::<5>()?;
    let args = [
        "agent".to_owned(),
        "-dev".to_owned(),
        "-node=oracle".to_owned(),
        "-bind=127.0.0.1".to_owned(),
        "-client=127.0.0.1".to_owned(),
        "-grpc-port=-1".to_owned(),
        format!("-http-port={}", http.port()),
        format!("-dns-port={}", dns.port()),
        format!("-server-port={}", server.port()),
        format!("-serf-lan-port={}", lan.port()),
        format!("-serf-wan-port={}", wan.port()),
    ];
    let process = Process::start("consul", path, &args, &[], &dir.join("consul.log"))?;
    let consul = Consul { address: http };
    eventually(TIMEOUT, "Consul serves", || async {
        let nodes = consul.get("/v1/catalog/nodes").await?;
        ensure!(
            nodes.as_array().is_some_and(|nodes| !nodes.is_empty()),
            "not yet"
        );
        anyhow::Ok(())
    })
    .await?;
    Ok((process, consul))
}

#[tokio::test]
async fn responses_match_a_real_consul() -> Result<()> {
    let Some(path) = binary() else {
        println!("SKIPPED: no consul binary (set CONSUL_BIN, or put one into PATH)");
        return Ok(());
    };
    let dir = tempfile::tempdir()?;
    let (_process, theirs) = oracle(&path, dir.path()).await?;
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
        let (method, path) = (
            parts.next().context("method")?,
            parts.next().context("path")?,
        );
        let (method, sent) = (method.parse::<Method>()?, parts.next().unwrap_or_default());
        let our = ours.send(&method, path, sent).await?;
        let their = theirs.send(&method, path, sent).await?;
        if let Some(name) = name {
            ours.keep(name, &our)?;
            theirs.keep(name, &their)?;
        }
        let (here, there) = (body(&our, &ours.ids), body(&their, &theirs.ids));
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
