//! Sends the requests of `steps.txt` with several tokens, and compares the verdicts with those of a real Consul.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use anyhow::{Context, Result, ensure};
use hickory_proto::rr::RecordType;
use meridian_tests::{
    cluster::Cluster,
    consul::{Consul, ConsulGateway},
    prerequisite::require,
    release::{self, Release},
    wait::{TIMEOUT, eventually},
};
use serde_json::{Value, json};

use super::{ANONYMOUS, ROOT, call, create};
use crate::{
    compatibility::oracle,
    dns::{over_udp, question},
    fixture::plan,
};

const STEPS: &str = include_str!("steps.txt");

/// The strings whose presence in a response is compared.
const NAMES: &str = "app/ app/a app/private/ app/private/b app/sub/ app/sub/c other ${x}/d n1 n2 web db web-sidecar-proxy \
                     web-check db-check n1-check n2-check web-event db-event root-secret <hidden> record";
/// Consul's agent copies these into the catalog later, so they count only under `/v1/agent/`.
const AGENT_NAMES: &str = "gw-1 web-agent db-agent agent-web-check agent-db-check agent-node-check";

/// The policies of each token, in all the forms that HCL 1 allows.
const TOKENS: &[&[&str]] = &[
    &[],
    &[
        r#"key_prefix "app/" { policy = "write", } key_prefix "app/private/" { policy = "deny" }
         /* a comment */ "service_prefix" "web" { "policy" = "write", intentions = "read" } // another
         node "n1"
         { Policy = "read" }
         query_prefix = { "web" = { policy = "write" } }
         event { "web-event" { policy = "write" } }
         key_prefix "${x}" { policy = "read"
         } # a third
         session "n1" { policy = "write" }, datacenters = ["ignored"]"#,
    ],
    &[
        r#"{"key_prefix": {"": {"policy": "read"}, "app/": {"policy": "list"}}, "key": [{"app/a": [{"policy": "write"}]}],
          "node_prefix": {"": {"policy": "write"}}, "node": {"n2": {"policy": "deny"}}, "service": {"db": {"policy": "read"}},
          "agent_prefix": {"": {"policy": "read"}}, "session_prefix": {"n": {"policy": "read"}}, "acl": "read", "operator": "read"}"#,
    ],
    &[
        r#"key_prefix "" { policy = "write" } service_prefix "" { policy = "write" } node_prefix "" { policy = "read" }
           key "app/sub/c" { policy = "read" } query_prefix "" { policy = "read" } event_prefix "" { policy = "read" }
           key_prefix "app/sub/" { policy = "deny" } agent "gw-1" { policy = "write" } operator = "deny""#,
        r#"key_prefix "" { policy = "read" } service_prefix "db" { policy = "deny" } service "db" { policy = "read" }
           key "app/sub/c" { policy = "write" } key_prefix "app/sub/" { policy = "write" } operator = "write""#,
    ],
    &[
        "acl = \"read\"\nacl = \"write\"\nkey \"other\" { policy = \"write\"\nsentinel { code = <<EOF\nmain = \"}\nEOF\n} }",
    ],
];

/// Consul accepts the first three.
const SYNTAX: &[&str] = &[
    "",
    "unknown \"a\" { b = 1 }\r\nkeyring = \"write\"",
    "{}",
    "key \"a\" { policy = \"all\" }",
    "key \"a\" { }",
    "key \"a\" { policy = \"read\"",
    "key = \"read\"",
    "node \"a\" { policy = \"list\" }",
    "service \"a\" { policy = \"read\" intentions = \"x\" }",
    "operator \"\" { policy = \"read\" }",
    "acl = \"list\"",
];

struct Server {
    consul: Consul,
    dns: SocketAddr,
    is_real: bool,
}

/// A request's status, and which of the [`NAMES`] its response has.
type Verdict = (u16, Vec<&'static str>);

impl Server {
    /// Runs the steps with a new token, which has the same links as the anonymous token that DNS uses.
    async fn run(&self, round: usize, links: &Value) -> Result<Vec<(&'static str, Verdict)>> {
        let token = create(self.consul, "token", links.clone()).await?;
        create(self.consul, &format!("token/{ANONYMOUS}"), links.clone()).await?;
        let secret = token["SecretID"].as_str().context("a secret")?;
        let mut verdicts = Vec::new();
        let mut ids = BTreeMap::from([("round", format!("{round:02}"))]);
        for line in STEPS
            .lines()
            .filter(|line| !line.is_empty() && !line.starts_with('#'))
        {
            let (step, name) = line.split_once(" =>").unwrap_or((line, ""));
            let mut step = step.trim_start_matches(['+', '~']).to_owned();
            for (name, id) in &ids {
                step = step.replace(&format!("${name}"), id);
            }
            if line.starts_with('+') {
                let response = call(self.consul, ROOT, &step).await?;
                ensure!(response.status.is_success(), "{step}: {:?}", response.body);
                if !name.is_empty() {
                    ids.insert(
                        name,
                        response.json()?["ID"].as_str().context("an id")?.to_owned(),
                    );
                }
            } else if let Some(step) = step.strip_prefix('-') {
                call(self.consul, ROOT, step).await?;
            } else if let Some(name) = step.strip_prefix("DNS ") {
                let kind = if name.ends_with("arpa.") {
                    RecordType::PTR
                } else {
                    RecordType::A
                };
                let reply = over_udp(self.dns, &question(name, kind, true)?).await?;
                // For an unknown address, Consul 1.7 returns SERVFAIL instead of NXDOMAIN.
                let code = u16::from(reply.metadata.response_code);
                verdicts.push((
                    line,
                    (
                        if kind == RecordType::PTR {
                            code.min(1)
                        } else {
                            code
                        },
                        vec!["answer"; reply.answers.len()],
                    ),
                ));
            } else if !(self.is_real && line.starts_with('~')) {
                let response = call(self.consul, secret, &step).await?;
                let body = response.json().unwrap_or_default().to_string();
                let names = if step.contains("/v1/agent/") {
                    AGENT_NAMES
                } else {
                    NAMES
                };
                // Only Consul labels its metrics with names.
                let names = if step.ends_with("/metrics") {
                    Vec::new()
                } else {
                    names.split(' ').collect()
                };
                let found = names
                    .into_iter()
                    .filter(|name| body.contains(&format!("\"{name}\"")));
                verdicts.push((line, (response.status.as_u16(), found.collect())));
            }
        }
        Ok(verdicts)
    }

    async fn run_all(&self) -> Result<Vec<Vec<(&'static str, Verdict)>>> {
        for event in ["web-event", "db-event"] {
            eventually(TIMEOUT, "the event is listed", || async {
                call(self.consul, ROOT, &format!("PUT /v1/event/fire/{event}")).await?;
                let events = call(
                    self.consul,
                    ROOT,
                    &format!("GET /v1/event/list?name={event}"),
                )
                .await?
                .json()?;
                events.get(0).map(drop).context("not yet")
            })
            .await?;
        }
        let mut all = vec![
            json!({"ServiceIdentities": [{"ServiceName": "web"}, {"ServiceName": "db", "Datacenters": ["dc2"]}]}),
        ];
        for (number, policies) in TOKENS.iter().enumerate() {
            let mut links = Vec::new();
            for (position, rules) in policies.iter().enumerate() {
                let name = format!("policy-{number}-{position}");
                create(
                    self.consul,
                    "policy",
                    json!({"Name": name, "Rules": rules, "Datacenters": ["dc1"]}),
                )
                .await?;
                links.push(json!({"Name": name}));
            }
            // The first policy is linked directly, and the others through a role.
            let role = json!({"Name": format!("role-{number}"), "Policies": links.split_off(links.len().min(1))});
            all.push(json!({"Policies": links, "Roles": [{"ID": create(self.consul, "role", role).await?["ID"]}]}));
        }
        let mut rounds = vec![Vec::new()];
        for (number, rules) in SYNTAX.iter().enumerate() {
            let body = json!({"Name": format!("syntax-{number}"), "Rules": rules});
            let status = call(self.consul, ROOT, &format!("PUT /v1/acl/policy {body}"))
                .await?
                .status;
            rounds[0].push((*rules, (status.as_u16(), Vec::new())));
        }
        for (round, links) in all.iter().enumerate() {
            rounds.push(self.run(round, links).await?);
        }
        Ok(rounds)
    }
}

async fn start(settings: &str) -> Result<(Cluster, ConsulGateway, Server)> {
    let cluster = Cluster::single(Release::newest()?).await?;
    let lines = format!("tokens = [{ROOT:?}]\n[gateway.acl]\n{settings}");
    let gateway = ConsulGateway::start(&plan(&cluster.endpoint(0), "dc1", 1), &lines).await?;
    let server = Server {
        consul: gateway.consul,
        dns: gateway.dns,
        is_real: false,
    };
    Ok((cluster, gateway, server))
}

async fn compare(settings: &str) -> Result<()> {
    let Some(path) = require("Consul", release::consul())? else {
        return Ok(());
    };
    let dir = tempfile::tempdir()?;
    let config = format!(
        "primary_datacenter = \"dc1\"\nacl {{ enabled = true\n{settings}\ntokens {{ master = {ROOT:?} }} }}"
    );
    let (_process, consul, dns) = oracle(&path, dir.path(), &config, ROOT).await?;
    eventually(TIMEOUT, "Consul's ACLs are ready", || {
        create(consul, "token", json!({}))
    })
    .await?;
    let theirs = Server {
        consul,
        dns,
        is_real: true,
    };
    let (_cluster, _gateway, ours) = start(settings).await?;
    let (ours, theirs) = tokio::try_join!(ours.run_all(), theirs.run_all())?;
    let mut differing = Vec::new();
    for (round, (ours, theirs)) in ours.iter().zip(&theirs).enumerate() {
        let pairs = ours
            .iter()
            .filter(|(line, _)| !line.starts_with('~'))
            .zip(theirs);
        let pairs = pairs.filter(|(our, their)| our != their);
        differing.extend(pairs.map(|((line, our), (_, their))| {
            format!("{round}: {line}\n  ours {our:?}, theirs {their:?}")
        }));
    }
    ensure!(
        differing.is_empty(),
        "{} verdicts differ:\n{}",
        differing.len(),
        differing.join("\n")
    );
    Ok(())
}

#[tokio::test]
async fn verdicts_match_a_real_consul_that_denies_by_default() -> Result<()> {
    compare("default_policy = \"deny\"").await
}

#[tokio::test]
async fn verdicts_match_a_real_consul_that_allows_by_default_and_checks_key_lists() -> Result<()> {
    compare("default_policy = \"allow\"\nenable_key_list_policy = true").await
}

#[tokio::test]
async fn no_route_shows_or_changes_anything_for_a_token_without_rights() -> Result<()> {
    // Only a query's own token, and the id of an unnamed query, grant anything.
    const GRANTED: [&str; 3] = [
        "GET /v1/query/$qnone",
        "GET /v1/query/db-$round/execute",
        "DNS db-$round.query.consul.",
    ];
    let (_cluster, _gateway, server) = start("").await?;
    let verdicts = server.run(0, &json!({})).await?;
    for (line, (status, names)) in &verdicts {
        let is_read =
            line.contains("GET ") || line.contains("DNS ") || line.contains(r#""Verb":"get"#);
        // As in Consul, an empty result of a query still names its service.
        let is_empty = names.is_empty() || (line.ends_with("/execute") && *names == ["web"]);
        ensure!(is_empty || GRANTED.contains(line), "{line} shows {names:?}");
        ensure!(
            *status != 500 && (is_read || [403, 409, 501].contains(status)),
            "{line}: {status}"
        );
    }
    let source = include_str!("../../../gateway/consul/src/api/routes.rs");
    let table = source
        .split("const ROUTES")
        .nth(1)
        .and_then(|rest| rest.split("};").next());
    let routes: Vec<_> = table
        .context("the routing table")?
        .split(';')
        .filter_map(|route| {
            let (pattern, handlers) = route.split_once("\" =>")?;
            Some((pattern.split_once('"')?.1, handlers))
        })
        .collect();
    let mut missing = BTreeSet::new();
    for (pattern, handlers) in &routes {
        let methods = ["GET", "PUT", "POST", "DELETE"].into_iter();
        missing.extend(
            methods
                .filter(|method| handlers.contains(method))
                .map(|method| (method, *pattern)),
        );
    }
    ensure!(
        missing.len() > 90,
        "only {} routes were found",
        missing.len()
    );
    for (line, _) in &verdicts {
        let mut words = line.trim_start_matches('~').split([' ', '?']);
        let method = words.next().unwrap_or_default();
        let path = words.next().unwrap_or_default().trim_start_matches("/v1/");
        let matches = |pattern: &&str| match pattern.split_once('*') {
            Some((start, end)) => path
                .strip_prefix(start)
                .is_some_and(|rest| rest.ends_with(end)),
            None => path == *pattern,
        };
        missing.remove(&(
            method,
            routes
                .iter()
                .map(|(pattern, _)| *pattern)
                .find(matches)
                .unwrap_or_default(),
        ));
    }
    ensure!(
        missing.is_empty(),
        "add these routes to steps.txt: {missing:?}"
    );
    Ok(())
}
