//! Each parameter, header and field that Consul reads is applied, is refused, or cannot affect the result.

use anyhow::{Result, ensure};
use http::{HeaderName, Method};
use meridian_tests::{
    consul::Consul,
    effects::Effect,
    plain_http::{self, HttpResponse},
    wait::{TIMEOUT, eventually},
    wan::Network,
};

use crate::fixture::{REGISTER, TwoRegions, single};

const READS: &[(&str, Effect, &str)] = &[
    ("kv/a/b", Effect::Applied, "raw keys pretty"),
    ("kv/a/?keys", Effect::Applied, "separator=b seperator=b"),
    ("kv/a/", Effect::Applied, "recurse"),
    (
        "kv/a/b",
        Effect::None,
        "dc=dc1 datacenter=dc1 stale consistent leader cached max_stale=5s index=1 wait=1s token=x",
    ),
    (
        "kv/a/b",
        Effect::None,
        "ns= ns=default ns=* partition=default",
    ),
    (
        "catalog/nodes",
        Effect::Applied,
        "node-meta=rack:1 filter=Node==n2",
    ),
    (
        "catalog/services",
        Effect::Applied,
        "node-meta=rack:1 filter=Node==n2 peer=other",
    ),
    (
        "catalog/service/web",
        Effect::Applied,
        "tag=one node-meta=rack:1 filter=Node==n2 near=n2 peer=other",
    ),
    (
        "catalog/node/n1",
        Effect::Applied,
        "filter=Port==1 peer=other",
    ),
    (
        "catalog/node-services/n1",
        Effect::Applied,
        "filter=Port==1 peer=other",
    ),
    (
        "catalog/node-services/n1",
        Effect::None,
        "merge-central-config",
    ),
    (
        "health/service/web",
        Effect::Applied,
        "passing tag=one node-meta=rack:1 filter=Node.Node==n2 near=n2 peer=other",
    ),
    (
        "health/service/web",
        Effect::None,
        "merge-central-config cached",
    ),
    (
        "health/service/web",
        Effect::Refused,
        "sameness-group=g sg=g",
    ),
    (
        "health/checks/web",
        Effect::Applied,
        "node-meta=rack:1 filter=Node==n2 near=n2 peer=other",
    ),
    (
        "health/node/n1",
        Effect::Applied,
        "filter=Node==n2 peer=other",
    ),
    (
        "health/state/any",
        Effect::Applied,
        "node-meta=rack:1 filter=Node==n2 near=n2 peer=other",
    ),
    ("query/web/execute", Effect::Applied, "limit=1 connect=true"),
    ("agent/services", Effect::Applied, "filter=Port==1"),
    ("agent/checks", Effect::Applied, "filter=Name==x"),
    (
        "agent/health/service/name/own",
        Effect::Applied,
        "format=text",
    ),
    ("agent/members", Effect::Applied, "wan=1 filter=Name==x"),
    ("agent/members", Effect::None, "segment=_all"),
    ("agent/members", Effect::Refused, "segment=alpha"),
    ("coordinate/nodes", Effect::Refused, "segment=alpha"),
    ("event/list", Effect::Applied, "name=other"),
    ("event/list", Effect::Refused, "filter=Name==x"),
];

const SCOPES: [&str; 3] = ["ns=staging", "partition=team", "authmethod-ns=staging"];
const SCOPE_HEADERS: [&str; 2] = ["x-consul-namespace", "x-consul-partition"];

/// Writes with `FIELD` where their body can name a namespace.
const WRITES: &[(&str, &str)] = &[
    ("PUT kv/a/b", "changed"),
    ("DELETE kv/?recurse", ""),
    (
        "PUT txn",
        r#"[{"KV": {FIELD "Verb": "delete-tree", "Key": ""}}]"#,
    ),
    (
        "PUT txn",
        r#"[{"Node": {"Verb": "delete", "Node": {FIELD "Node": "n1"}}}]"#,
    ),
    (
        "PUT catalog/register",
        r#"{"Node": "n1", "Address": "10.0.0.9", "Service": {FIELD "Service": "web"}}"#,
    ),
    ("PUT catalog/deregister", r#"{FIELD "Node": "n1"}"#),
    ("PUT agent/service/register", r#"{FIELD "Name": "web"}"#),
    (
        "PUT agent/check/register",
        r#"{FIELD "Name": "disk", "TTL": "1h"}"#,
    ),
    ("PUT agent/service/deregister/own", ""),
    ("PUT session/create", r#"{FIELD "Name": "lock"}"#),
];

pub(crate) async fn send(
    consul: Consul,
    line: &str,
    header: Option<(&'static str, &str)>,
    body: &str,
) -> Result<HttpResponse> {
    let (method, path) = line.split_once(' ').unwrap_or(("GET", line));
    let (method, path) = (method.parse::<Method>()?, format!("/v1/{path}"));
    let mut request = plain_http::request(consul.address, method, &path, body.to_owned().into())?;
    if let Some((name, value)) = header {
        request
            .headers_mut()
            .insert(HeaderName::from_static(name), value.parse()?);
    }
    plain_http::call(consul.address, request).await
}

fn with(line: &str, parameter: &str) -> String {
    format!(
        "{line}{}{parameter}",
        if line.contains('?') { '&' } else { '?' }
    )
}

fn is_refusal(response: &HttpResponse, parameter: &str) -> bool {
    let name = parameter.split('=').next().unwrap_or_default();
    !response.status.is_success() && String::from_utf8_lossy(&response.body).contains(name)
}

async fn fill(consul: Consul) -> Result<()> {
    consul.put("/v1/kv/a/b", "kept").await?;
    consul.put("/v1/kv/a/bc", "kept").await?;
    for (number, tag, status) in [(1, "one", "passing"), (2, "two", "warning")] {
        let node = format!("n{number}");
        let registration = serde_json::json!({
            "Node": node, "Address": format!("10.0.0.{number}"), "NodeMeta": {"rack": number.to_string()},
            "Service": {"Service": "web", "Tags": [tag], "Port": 80},
            "Check": {"Name": "up", "ServiceID": "web", "Status": status},
        });
        consul
            .put("/v1/catalog/register", &registration.to_string())
            .await?;
        let coordinate = serde_json::json!({
            "Node": node, "Coord": {"Vec": [number, 0, 0, 0, 0, 0, 0, 0], "Error": 1, "Adjustment": 0, "Height": 0.001},
        });
        consul
            .put("/v1/coordinate/update", &coordinate.to_string())
            .await?;
    }
    consul
        .put(
            REGISTER,
            r#"{"Name": "own", "Check": {"TTL": "1h", "Status": "passing"}}"#,
        )
        .await?;
    consul.put("/v1/event/fire/deploy", "").await?;
    let query = r#"{"Name": "web", "Service": {"Service": "web", "Near": "n1"}}"#;
    ensure!(send(consul, "POST query", None, query).await?.status == 200);
    Ok(())
}

#[tokio::test]
async fn each_parameter_of_a_read_has_its_effect() -> Result<()> {
    let (_cluster, gateway) = single().await?;
    let consul = gateway.consul;
    fill(consul).await?;
    let mut wrong = Vec::new();
    for (path, expected, parameters) in READS {
        let scopes = SCOPES.map(|scope| (scope, Effect::Refused));
        for (parameter, expected) in parameters
            .split(' ')
            .map(|parameter| (parameter, *expected))
            .chain(scopes)
        {
            let without = send(consul, path, None, "").await?;
            let response = send(consul, &with(path, parameter), None, "").await?;
            let is_right = match expected {
                Effect::Applied => response.status == 200 && response.body != without.body,
                Effect::Refused => response.status == 400 && is_refusal(&response, parameter),
                Effect::None => response.status == 200 && response.body == without.body,
            };
            if !is_right {
                wrong.push(format!(
                    "{path} with {parameter} is not {expected:?}: {response:?}"
                ));
            }
        }
    }
    ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
    Ok(())
}

#[tokio::test]
async fn write_to_another_namespace_is_refused_and_changes_nothing() -> Result<()> {
    let (_cluster, gateway) = single().await?;
    let consul = gateway.consul;
    fill(consul).await?;
    let state = async || {
        let mut bodies = Vec::new();
        for path in [
            "kv/?recurse",
            "health/service/web",
            "agent/services",
            "agent/checks",
            "session/list",
        ] {
            bodies.push(send(consul, path, None, "").await?.body);
        }
        anyhow::Ok(bodies)
    };
    let before = state().await?;
    for (line, template) in WRITES {
        let body = template.replace("FIELD", "");
        for scope in SCOPES.into_iter().chain(["ns=*"]) {
            let response = send(consul, &with(line, scope), None, &body).await?;
            ensure!(
                is_refusal(&response, scope),
                "{line} with {scope}: {response:?}"
            );
        }
        for header in SCOPE_HEADERS {
            let response = send(consul, line, Some((header, "staging")), &body).await?;
            ensure!(
                is_refusal(&response, header),
                "{line} with {header}: {response:?}"
            );
        }
        for field in ["Namespace", "Partition", "PeerName"]
            .into_iter()
            .filter(|_name| template.contains("FIELD"))
        {
            let body = template.replace("FIELD", &format!("{field:?}: \"staging\","));
            let response = send(consul, line, None, &body).await?;
            ensure!(
                is_refusal(&response, field),
                "{line} with {field}: {response:?}"
            );
        }
    }
    let response = send(consul, "PUT agent/force-leave/n1?wan=1", None, "").await?;
    ensure!(is_refusal(&response, "wan"), "{response:?}");
    ensure!(state().await? == before);
    let default = r#"{"Name": "web", "Namespace": "default", "Partition": ""}"#;
    consul
        .put(&format!("{REGISTER}?ns=default"), default)
        .await
        .map(drop)
}

#[tokio::test]
async fn cached_read_has_its_real_age_and_respects_a_limit() -> Result<()> {
    let regions = TwoRegions::start().await?;
    let consul = regions.us[0].consul;
    let query = r#"{"Name": "web", "Service": {"Service": "web"}}"#;
    ensure!(send(consul, "POST query", None, query).await?.status == 200);
    regions.wan.set(Network::Cut);
    for path in ["health/service/web?cached", "query/web/execute?cached"] {
        eventually(TIMEOUT, "the age grows", || async {
            let response = send(consul, path, None, "").await?;
            ensure!(response.headers["age"].to_str()?.parse::<u64>()? >= 2);
            anyhow::Ok(())
        })
        .await?;
    }
    for (control, is_served) in [
        ("max-age=1, stale-if-error=3600", true),
        ("max-age=3600", true),
        ("max-age=1", false),
    ] {
        let response = send(
            consul,
            "query/web/execute?cached",
            Some(("cache-control", control)),
            "",
        )
        .await?;
        ensure!(
            response.status.is_success() == is_served,
            "{control}: {response:?}"
        );
    }
    Ok(())
}
