//! Each field of a write's body, and each parameter of the ACL routes, is applied, is refused, or cannot affect the result.

use anyhow::{Result, ensure};
use meridian_tests::{
    cluster::Cluster,
    consul::{Consul, ConsulGateway},
    effects::{Effect, Trial},
    gateway::GatewayPlan,
    release::Release,
};
use serde_json::{Map, Value};

use crate::parameters::send;

const ACLS: &str = "tokens = ['management-token']\n[gateway.acl]\ndefault_policy = 'deny'";
const TOKEN: Option<(&str, &str)> = Some(("x-consul-token", "management-token"));

const VARYING: &[&str] = &[
    "CreateIndex",
    "ModifyIndex",
    "CreateTime",
    "Hash",
    "ContentHash",
];

/// A write. `NAME` differs in each trial, and `GIVEN` is a new UUID.
struct Write {
    line: &'static str,
    body: &'static str,
    /// Reads the result, unless the response has it. `ID` is the id in the response.
    read: &'static str,
    /// Each effect has a JSON object, whose fields are tried one by one.
    fields: &'static [(Effect, &'static str)],
}

const IDENTITIES: (Effect, &str) = (
    Effect::Applied,
    r#"{"Description": "x", "Policies": [{"Name": "global-management"}], "ServiceIdentities": [{"ServiceName": "web"}],
        "NodeIdentities": [{"NodeName": "n1", "Datacenter": "dc1"}], "TemplatedPolicies": [{"TemplateName": "builtin/dns"}]}"#,
);
const SCOPES: (Effect, &str) = (Effect::Refused, r#"{"Namespace": "a", "Partition": "a"}"#);
const COMPUTED: (Effect, &str) = (
    Effect::None,
    r#"{"Hash": "AA==", "CreateTime": "2020-01-01T00:00:00Z", "CreateIndex": 7, "ModifyIndex": 7}"#,
);

const WRITES: &[Write] = &[
    Write {
        line: "PUT acl/policy",
        body: r#"{"Name": "NAME"}"#,
        read: "",
        fields: &[
            (
                Effect::Applied,
                r#"{"Name": "NAME-2", "Description": "x", "Rules": "acl = \"read\"", "Datacenters": ["dc1"]}"#,
            ),
            (Effect::Refused, r#"{"ID": "GIVEN"}"#),
            SCOPES,
            COMPUTED,
        ],
    },
    Write {
        line: "PUT acl/role",
        body: r#"{"Name": "NAME"}"#,
        read: "",
        fields: &[
            (Effect::Applied, r#"{"Name": "NAME-2"}"#),
            (Effect::Refused, r#"{"ID": "GIVEN"}"#),
            IDENTITIES,
            SCOPES,
            COMPUTED,
        ],
    },
    Write {
        line: "PUT acl/token",
        body: "{}",
        read: "",
        fields: &[
            (
                Effect::Applied,
                r#"{"AccessorID": "GIVEN", "SecretID": "GIVEN", "Roles": [{"Name": "linked"}], "Local": true,
                    "ExpirationTTL": "1h", "ExpirationTime": "2200-01-01T00:00:00Z"}"#,
            ),
            (
                Effect::Refused,
                r#"{"AuthMethod": "k8s", "Rules": "x", "expiration_ttl": "1h", "Datacenter": "eu"}"#,
            ),
            IDENTITIES,
            SCOPES,
            COMPUTED,
        ],
    },
    Write {
        line: "PUT session/create",
        body: "{}",
        read: "session/info/ID",
        fields: &[
            (
                Effect::Applied,
                r#"{"Name": "x", "Node": "n1", "TTL": "1h", "Behavior": "delete", "LockDelay": "1s", "Checks": [], "NodeChecks": []}"#,
            ),
            SCOPES,
        ],
    },
    Write {
        line: "PUT agent/service/register",
        body: r#"{"ID": "NAME", "Name": "NAME"}"#,
        read: "agent/health/service/id/NAME",
        fields: &[
            (
                Effect::Applied,
                r#"{"ID": "NAME-2", "Name": "NAME-2", "Tags": ["a"], "Address": "127.0.0.2", "Port": 1, "Meta": {"a": "b"},
                    "TaggedAddresses": {"wan": {"Address": "127.0.0.3", "Port": 2}}, "Weights": {"Passing": 5, "Warning": 1},
                    "EnableTagOverride": true, "SocketPath": "/run/a", "Locality": {"Region": "a", "Zone": "b"},
                    "Check": {"TTL": "1h"}, "Checks": [{"TTL": "1h"}]}"#,
            ),
            (
                Effect::Applied,
                r#"{"Kind": "connect-proxy", "Proxy": {"DestinationServiceName": "a"}, "Connect": {"Native": true}}"#,
            ),
            SCOPES,
        ],
    },
    Write {
        line: "PUT catalog/register",
        body: r#"{"Node": "NAME", "Address": "127.0.0.2", "Service": {"Service": "NAME"}}"#,
        read: "health/service/NAME",
        fields: &[
            (
                Effect::Applied,
                r#"{"ID": "GIVEN", "Node": "NAME-2", "Address": "127.0.0.3", "TaggedAddresses": {"wan": "127.0.0.4"}, "NodeMeta": {"a": "b"},
                    "Service": {"Service": "NAME", "Port": 1}, "Check": {"Name": "a"}, "Checks": [{"Name": "a"}]}"#,
            ),
            // Only a node that exists is skipped.
            (
                Effect::None,
                r#"{"Datacenter": "dc1", "SkipNodeUpdate": true}"#,
            ),
            (
                Effect::Refused,
                r#"{"PeerName": "a", "Locality": {"Region": "a"}}"#,
            ),
            SCOPES,
        ],
    },
    Write {
        line: "POST query",
        body: r#"{"Name": "NAME", "Service": {"Service": "web"}}"#,
        read: "query/ID",
        fields: &[(
            Effect::Applied,
            r#"{"Name": "NAME-2", "Token": "x", "DNS": {"TTL": "5s"}, "Template": {"Type": "name_prefix_match"},
                "Service": {"Service": "web", "OnlyPassing": true}}"#,
        )],
    },
];

async fn start() -> Result<(Cluster, ConsulGateway)> {
    let home = Cluster::single(Release::newest()?).await?;
    let mut plan = GatewayPlan::new(home.endpoints());
    plan.region = "dc1".to_owned();
    let gateway = ConsulGateway::start(&plan, ACLS).await?;
    Ok((home, gateway))
}

async fn put(consul: Consul, path: &str, body: &str) -> Result<Value> {
    let response = send(consul, &format!("PUT {path}"), TOKEN, body).await?;
    ensure!(response.status == 200, "{path}: {response:?}");
    response.json()
}

async fn try_write(
    consul: Consul,
    write: &Write,
    number: usize,
    field: Option<(String, Value)>,
) -> Result<Trial> {
    let name = format!("trial{number:04}");
    let mut body: Map<String, Value> = serde_json::from_str(write.body)?;
    body.extend(field);
    let body = Value::from(body).to_string().replace("NAME", &name);
    let body = body.replace("GIVEN", &format!("11111111-0000-4000-8000-{number:012}"));
    let mut response = send(consul, write.line, TOKEN, &body).await?;
    let refusal = (response.status != 200).then(|| String::from_utf8_lossy(&response.body).into());
    let created = response.json().unwrap_or_default();
    if !write.read.is_empty() {
        let path = write.read.replace("NAME", &name);
        let path = path.replace("ID", created["ID"].as_str().unwrap_or_default());
        response = send(consul, &path, TOKEN, "").await?;
    }
    let mut text = String::from_utf8(response.body.to_vec())?;
    for field in ["ID", "AccessorID", "SecretID"] {
        if let Some(random) = created[field].as_str().filter(|id| !body.contains(id)) {
            text = text.replace(random, "RANDOM");
        }
    }
    let results = vec![Trial::normalize(text.as_bytes(), &name, VARYING)];
    Ok(Trial { refusal, results })
}

#[tokio::test]
async fn each_field_of_a_write_has_its_effect() -> Result<()> {
    let (_home, gateway) = start().await?;
    let consul = gateway.consul;
    put(consul, "acl/role", r#"{"Name": "linked"}"#).await?;
    let node = r#"{"Node": "n1", "Address": "127.0.0.2", "Check": {"Name": "serfHealth", "Status": "passing"}}"#;
    put(consul, "catalog/register", node).await?;
    let mut wrong = Vec::new();
    let mut number = 0;
    for write in WRITES {
        let without = try_write(consul, write, number, None).await?;
        let again = try_write(consul, write, number + 1, None).await?;
        ensure!(
            without.refusal.is_none() && without == again,
            "{without:?} is not {again:?}"
        );
        number += 2;
        for (expected, fields) in write.fields {
            for (name, value) in serde_json::from_str::<Map<String, Value>>(fields)? {
                let with = try_write(consul, write, number, Some((name.clone(), value))).await?;
                number += 1;
                if with.effect_of(&name, &without) != Some(*expected) {
                    wrong.push(format!(
                        "{} with {name} is not {expected:?}: {with:?}",
                        write.line
                    ));
                }
            }
        }
    }
    ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
    Ok(())
}

#[tokio::test]
async fn identity_with_a_mistyped_limit_is_refused() -> Result<()> {
    let (_home, gateway) = start().await?;
    let body = r#"{"ServiceIdentities": [{"ServiceName": "a", "Datacenter": "eu"}]}"#;
    let response = send(gateway.consul, "PUT acl/token", TOKEN, body).await?;
    let text = String::from_utf8_lossy(&response.body);
    ensure!(
        response.status != 200 && text.contains("Datacenters"),
        "{text}"
    );
    Ok(())
}

#[tokio::test]
async fn each_parameter_of_an_acl_read_has_its_effect() -> Result<()> {
    const MANAGEMENT: &str = "policy=00000000-0000-0000-0000-000000000001";
    let (_home, gateway) = start().await?;
    let consul = gateway.consul;
    let role = put(consul, "acl/role", r#"{"Name": "linked"}"#).await?;
    let by_role = format!("role={}", role["ID"].as_str().unwrap_or_default());
    let token = put(consul, "acl/token", "{}").await?;
    let token = format!(
        "acl/token/{}",
        token["AccessorID"].as_str().unwrap_or_default()
    );
    let filters = [MANAGEMENT, &by_role, "servicename=web", "authmethod=k8s"];
    for (path, applied) in [
        ("acl/tokens", &filters[..]),
        ("acl/roles", &[MANAGEMENT]),
        (&token, &["expanded=true"]),
        ("acl/token/self", &[]),
        ("acl/role/name/linked", &[]),
        ("acl/policy/name/global-management", &[]),
        ("acl/policies", &[]),
        ("acl/templated-policies", &[]),
    ] {
        let read = async |parameter: &str| {
            let response = send(consul, &format!("{path}?{parameter}"), TOKEN, "").await?;
            let text = String::from_utf8(response.body.to_vec())?;
            anyhow::Ok(Trial {
                refusal: (response.status != 200).then(|| text.clone()),
                results: vec![text.into()],
            })
        };
        let without = read("").await?;
        for (expected, parameters) in [
            (Effect::Applied, applied),
            (Effect::Refused, &["ns=a", "partition=a", "authmethod-ns=a"]),
            (
                Effect::None,
                &["dc=dc1", "stale", "consistent", "index=1&wait=1s"],
            ),
        ] {
            for parameter in parameters {
                let with = read(parameter).await?;
                let name = parameter.split('=').next().unwrap_or_default();
                ensure!(
                    with.effect_of(name, &without) == Some(expected),
                    "{path} with {parameter} is not {expected:?}: {with:?}"
                );
            }
        }
    }
    Ok(())
}
