//! Data of every kind in every protocol, and the reads that show it.
//!
//! A sample stores the answers of the release that wrote it, so add a read or a write but never change one.

use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};
use base64::{Engine, prelude::BASE64_STANDARD};
use meridian_etcd_api::etcdserverpb::PutRequest;
use meridian_gateway_zookeeper::{
    client::Client as ZooKeeper,
    digest_identity,
    proto::{Acl, ClientRequest, ConnectRequest, NewNode},
};
use meridian_tests::{
    client::Client,
    expect::same,
    nacos::Nacos,
    plain_http::{self, HttpResponse},
    request, users,
    wait::poll,
};
use serde_json::{Map, Value, json};
use tokio::net::TcpStream;

use crate::dump::Dump;

/// The secrets of the management token, of a token with a role, and of a deleted token.
pub(crate) const ADMIN: &str = "11111111-1111-4111-8111-111111111111";
pub(crate) const DEVELOPER: &str = "22222222-2222-4222-8222-222222222222";
const DELETED: &str = "33333333-3333-4333-8333-333333333333";

/// The number of prepared queries.
pub(crate) const QUERIES: usize = 2;

const CONSUL_READS: &[&str] = &[
    "acl/policy/name/dev",
    "acl/role/name/developers",
    "acl/tokens",
    "catalog/node/db-1",
    "catalog/service/api",
    "coordinate/node/db-1",
    "health/service/web",
    "kv/app/?recurse",
    "query",
    "query/nearest-web/execute",
    "session/node/db-1",
];

const NACOS_READS: &[&str] = &[
    "cs/configs?tenant=dev&group=G&dataId=app.yaml",
    "cs/configs?tenant=dev&group=G&dataId=app.yaml&tag=blue",
    "cs/configs?tenant=dev&group=G&dataId=app.yaml&beta=true",
    "console/namespaces?",
    "ns/service?namespaceId=dev&serviceName=orders",
    "ns/catalog/instances?namespaceId=dev&serviceName=orders",
];

const ZNODES: &[&str] = &[
    "/app",
    "/app/large",
    "/app/item-0000000001",
    "/app/private",
    "/app/expiring",
];

/// What may differ between two correct answers: a migration gives records new revisions, which their hashes include,
/// and the instance is probed. Earlier releases have shown the internal stamp of a coordinate.
const VOLATILE_FIELDS: &[&str] = &[
    "CreateIndex",
    "ModifyIndex",
    "Hash",
    "LastContact",
    "Stamp",
    "healthy",
];

/// By request.
pub(crate) type Answers = Map<String, Value>;

/// The client ports of a gateway in the region `sa`.
pub(crate) struct Ports {
    pub(crate) etcd: String,
    pub(crate) consul: SocketAddr,
    pub(crate) nacos: SocketAddr,
    pub(crate) zookeeper: SocketAddr,
}

impl Ports {
    /// Sends `METHOD PATH`, where the path is under `/v1/`.
    pub(crate) async fn consul(&self, line: &str, token: &str, body: &str) -> Result<HttpResponse> {
        let (method, path) = line.split_once(' ').context("no method")?;
        let body = body.to_owned().into();
        let mut request =
            plain_http::request(self.consul, method.parse()?, &format!("/v1/{path}"), body)?;
        request
            .headers_mut()
            .insert("x-consul-token", token.parse()?);
        plain_http::call(self.consul, request).await
    }

    async fn as_admin(&self, line: &str, body: Value) -> Result<Value> {
        let response = self.consul(line, ADMIN, &body.to_string()).await?;
        ensure!(response.status.is_success(), "{line}: {response:?}");
        Ok(json_or_text(&response.body))
    }

    /// Logs in, and sends `METHOD PATH?QUERY`, where the path is under `/nacos/v1/`.
    pub(crate) async fn nacos(&self, line: &str, password: &str) -> Result<Value> {
        let nacos = Nacos::at(self.nacos);
        let login = nacos
            .send(
                "POST v1/auth/login",
                &format!("username=u&password={password}"),
            )
            .await?;
        let login: Value = serde_json::from_str(&login)?;
        let token = login["accessToken"].as_str().context("no accessToken")?;
        let line = format!("{}&accessToken={token}", line.replacen(' ', " v1/", 1));
        Ok(json_or_text(nacos.send(&line, "").await?.as_bytes()))
    }

    pub(crate) async fn zookeeper(&self) -> Result<ZooKeeper> {
        let session = ConnectRequest {
            timeout_ms: 40_000,
            password: vec![0; 16].into(),
            ..ConnectRequest::default()
        };
        Ok(ZooKeeper::connect(TcpStream::connect(self.zookeeper).await?, session, false).await?)
    }
}

fn json_or_text(body: &[u8]) -> Value {
    serde_json::from_slice(body).unwrap_or_else(|_| String::from_utf8_lossy(body).into())
}

pub(crate) async fn write(ports: &Ports) -> Result<()> {
    let etcd = Client::connect(&ports.etcd)?;
    etcd.write("sample/plain", "first").await?;
    etcd.write("sample/plain", "second").await?;
    let lease = etcd.grant(86_400).await?;
    etcd.put(PutRequest {
        lease,
        ..request::put("sample/leased", "1")
    })
    .await?;
    write_consul(ports).await?;
    write_nacos(ports).await?;
    write_zookeeper(ports).await
}

async fn write_consul(ports: &Ports) -> Result<()> {
    let secret = json!({ "BootstrapSecret": ADMIN }).to_string();
    let bootstrap = ports.consul("PUT acl/bootstrap", "", &secret).await?;
    ensure!(bootstrap.status.is_success(), "{bootstrap:?}");
    let rules = r#"key_prefix "app/" { policy = "read" } key_prefix "nacos/dev/" { policy = "write" }
        service "Web" { policy = "read" }"#;
    let web = json!({"ID": "web-1", "Service": "web", "Tags": ["v1"], "Port": 80, "Meta": {"team": "a"},
        "Weights": {"Passing": 3, "Warning": 1}, "EnableTagOverride": true,
        "TaggedAddresses": {"wan": {"Address": "192.0.2.9", "Port": 8080}}});
    let writes = [
        (
            "PUT acl/policy",
            json!({"Name": "dev", "Rules": rules, "Datacenters": ["sa"]}),
        ),
        (
            "PUT acl/role",
            json!({"Name": "developers", "Policies": [{"Name": "dev"}],
            "ServiceIdentities": [{"ServiceName": "api"}]}),
        ),
        (
            "PUT acl/token",
            json!({"SecretID": DEVELOPER, "Description": "developer", "Roles": [{"Name": "developers"}]}),
        ),
        (
            "PUT acl/token",
            json!({"SecretID": DELETED, "AccessorID": DELETED.replace('3', "4"), "Policies": [{"Name": "dev"}]}),
        ),
        (
            "DELETE acl/token/44444444-4444-4444-8444-444444444444",
            Value::Null,
        ),
        (
            "PUT catalog/register",
            json!({"Node": "db-1", "Address": "192.0.2.1", "NodeMeta": {"rack": "7"},
            "TaggedAddresses": {"wan": "192.0.2.2"}, "Service": web,
            "Check": {"CheckID": "web-up", "Name": "up", "ServiceID": "web-1", "Status": "passing", "Notes": "n", "Output": "ok"}}),
        ),
        (
            "PUT coordinate/update",
            json!({"Node": "db-1", "Coord": {"Vec": [0.5, 0, 0, 0, 0, 0, 0, 0], "Error": 1.5, "Height": 0.25}}),
        ),
        (
            "PUT catalog/register",
            json!({"Node": "db-2", "Address": "192.0.2.3", "Service": {"Service": "api", "Port": 81}}),
        ),
        (
            "PUT agent/service/register",
            json!({"Name": "local", "Port": 82, "Check": {"TTL": "87600h", "Status": "passing"}}),
        ),
        (
            "PUT agent/service/register",
            json!({"Name": "gone", "Port": 83}),
        ),
        ("PUT agent/service/deregister/gone", Value::Null),
        (
            "POST query",
            json!({"Name": "nearest-web", "DNS": {"TTL": "7s"},
            "Service": {"Service": "web", "Tags": ["v1"], "OnlyPassing": true, "Failover": {"NearestN": 2}}}),
        ),
        (
            "POST query",
            json!({"Name": "geo-", "Template": {"Type": "name_prefix_match"},
            "Service": {"Service": "${name.suffix}"}, "Meridian": {"Global": true}}),
        ),
        ("PUT kv/app/plain", json!("value")),
        ("PUT kv/app/flagged?flags=7", json!("value")),
        ("PUT event/fire/deploy", json!("payload")),
    ];
    for (line, body) in writes {
        ports.as_admin(line, body).await?;
    }
    let session = json!({"Name": "leader", "Node": "db-1", "NodeChecks": [], "ServiceChecks": [{"ID": "web-up"}], "TTL": "24h"});
    let session = ports.as_admin("PUT session/create", session).await?;
    let acquire = format!(
        "PUT kv/app/lock?acquire={}",
        session["ID"].as_str().context("no session")?
    );
    same(
        "the lock",
        ports.as_admin(&acquire, json!("holder")).await?,
        true,
    )
}

async fn write_nacos(ports: &Ports) -> Result<()> {
    let config = "POST cs/configs?tenant=dev&group=G&dataId=app.yaml&type=yaml";
    let instance =
        "ns/instance?namespaceId=dev&serviceName=orders&ip=127.240.0.1&port=9&ephemeral=false";
    for line in [
        "POST console/namespaces?customNamespaceId=dev&namespaceName=Development&namespaceDesc=d",
        &format!("{config}&content=first"),
        &format!("{config}&content=second"),
        &format!("{config}&content=tagged&tag=blue"),
        &format!("{config}&content=beta&betaIps=192.0.2.7"),
        "POST ns/service?namespaceId=dev&serviceName=orders&protectThreshold=0.5&metadata=team%3Da",
        &format!("POST {instance}&weight=2&metadata=zone%3Db"),
        &format!("PUT {instance}&weight=5"),
    ] {
        ports.nacos(line, ADMIN).await?;
    }
    Ok(())
}

async fn write_zookeeper(ports: &Ports) -> Result<()> {
    let node = |path: &str, bytes, flags| NewNode {
        path: path.to_owned(),
        data: Some(vec![b'x'; bytes].into()),
        acl: Acl::world(Acl::ALL),
        flags,
    };
    let private = NewNode {
        acl: vec![Acl {
            permissions: Acl::ALL,
            identity: digest_identity(b"owner:secret"),
        }],
        ..node("/app/private", 3, 0)
    };
    let nodes = [
        node("/app", 1, 0),
        node("/app/large", 2000, 0),
        node("/app/item-", 2, 2),
        private,
    ];
    let decades_ms = 30 * 365 * 86_400_000;
    let requests = nodes
        .map(|node| ClientRequest::Create { node })
        .into_iter()
        .chain([
            ClientRequest::CreateTtl {
                node: node("/app/expiring", 4, 5),
                ttl_ms: decades_ms,
            },
            ClientRequest::SetData {
                path: "/app".into(),
                data: Some("changed".into()),
                version: 0,
            },
        ]);
    let mut client = ports.zookeeper().await?;
    for request in requests {
        let what = format!("{request:?}");
        same(&what, client.call(request).await?.header.error, 0)?;
    }
    Ok(())
}

/// Leaves a session with an ephemeral node. No read covers it, because the session expires.
pub(crate) async fn write_ephemeral(ports: &Ports) -> Result<()> {
    let node = NewNode {
        path: "/ephemeral".to_owned(),
        data: None,
        acl: Acl::world(Acl::ALL),
        flags: 1,
    };
    let response = ports
        .zookeeper()
        .await?
        .call(ClientRequest::Create { node })
        .await?;
    same("the error", response.header.error, 0)
}

/// Fails until the background tasks have stored their part.
pub(crate) fn check_stored(keys: &Dump) -> Result<()> {
    let has = |part: &str| keys.keys().any(|key| key.contains(part));
    ensure!(
        !has("zookeeper/log/"),
        "ZooKeeper's journal has no checkpoint"
    );
    let mut probed = keys.iter().filter(|(key, _)| key.contains("/tcp:"));
    ensure!(
        probed.any(|(_, check)| check.to_string().contains("critical")),
        "the persistent instance has not been probed"
    );
    let regional = ["gateway", "heard", "members", "region"]
        .into_iter()
        .flat_map(|kind| ["us", "eu", "sa"].map(|region| format!("/{kind}/{region}")));
    let others = ["/global-prefixes", "/local-reads", "zookeeper/sessions/"].map(str::to_owned);
    for part in regional.chain(others) {
        ensure!(has(&part), "no key has {part}");
    }
    Ok(())
}

/// Reads everything. `password` is that of a Nacos login with access to the namespace `dev`.
pub(crate) async fn answers(ports: &Ports, password: &str) -> Result<Answers> {
    let mut answers = frontend_answers(ports, password).await?;
    answers.extend(etcd_answers(ports).await?);
    Ok(answers)
}

async fn etcd_answers(ports: &Ports) -> Result<Answers> {
    let etcd = Client::connect(&ports.etcd)?;
    let mut answers = Answers::new();
    for key in ["sample/plain", "sample/leased"] {
        let found = etcd.range(request::get(key)).await?;
        let kv = found.kvs.first().context(key)?;
        let fields = json!([
            json_or_text(&kv.value),
            kv.create_revision,
            kv.mod_revision,
            kv.version,
            kv.lease
        ]);
        answers.insert(format!("etcd {key}"), fields);
    }
    let reader = users::login(&etcd, "reader").await?;
    for key in ["sample/plain", "sample/leased"] {
        let code = reader
            .range(request::get(key))
            .await
            .err()
            .map(|status| status.code() as i32);
        answers.insert(format!("etcd reader {key}"), json!(code));
    }
    Ok(answers)
}

async fn frontend_answers(ports: &Ports, password: &str) -> Result<Answers> {
    let mut answers = Answers::from_iter([("password".to_owned(), password.into())]);
    for path in CONSUL_READS {
        let answer = ports.as_admin(&format!("GET {path}"), Value::Null).await?;
        answers.insert(format!("consul {path}"), answer);
    }
    for (token, line) in [
        ("", "PUT acl/bootstrap"),
        ("", "GET kv/app/plain"),
        (DELETED, "GET kv/app/plain"),
        (DEVELOPER, "GET kv/app/plain"),
        (DEVELOPER, "DELETE kv/app/plain"),
    ] {
        let status = ports.consul(line, token, "").await?.status.as_u16();
        answers.insert(format!("consul {line} as {token:?}"), status.into());
    }
    for path in NACOS_READS {
        let answer = ports.nacos(&format!("GET {path}"), ADMIN).await?;
        answers.insert(format!("nacos {path}"), answer);
    }
    let config = ports
        .nacos(&format!("GET {}", NACOS_READS[0]), password)
        .await?;
    answers.insert("nacos with the password".to_owned(), config);
    let mut client = ports.zookeeper().await?;
    for path in ZNODES {
        let path = (*path).to_owned();
        let name = format!("zookeeper {path}");
        let reads = [
            ClientRequest::GetData {
                path: path.clone(),
                watch: false,
            },
            ClientRequest::GetChildren2 {
                path: path.clone(),
                watch: false,
            },
            ClientRequest::GetAcl { path },
        ];
        let replies = client.pipeline(&reads).await?;
        let replies = replies
            .iter()
            .map(|reply| json!([reply.header.error, BASE64_STANDARD.encode(&reply.body)]));
        answers.insert(name, replies.collect());
    }
    Ok(answers)
}

/// Waits until a gateway serves, and fails unless it gives the `recorded` answers.
pub(crate) async fn check(ports: &Ports, recorded: &Answers) -> Result<()> {
    check_frontends(ports, recorded).await?;
    compare(
        &poll("etcd clients are served", || etcd_answers(ports)).await?,
        recorded,
    )
}

/// Like [`check`], without etcd's own data. It repeats only failed requests, so a wrong answer at any time is a fault.
pub(crate) async fn check_frontends(ports: &Ports, recorded: &Answers) -> Result<()> {
    let password = recorded["password"].as_str().context("no password")?;
    let is_up = async || {
        let response = ports.consul("GET kv/app/plain?consistent", "", "").await?;
        ensure!(!response.status.is_server_error(), "{response:?}");
        Ok(response.status)
    };
    same(
        "a stranger's read",
        poll("Consul clients are served", is_up).await?,
        403,
    )?;
    compare(
        &poll("all clients are served", || {
            frontend_answers(ports, password)
        })
        .await?,
        recorded,
    )
}

fn compare(answers: &Answers, recorded: &Answers) -> Result<()> {
    for (request, answer) in answers {
        // An older sample lacks the reads that were added since.
        if let Some(recorded) = recorded.get(request) {
            ensure!(
                includes(answer, recorded),
                "{request} gives {answer}, and gave {recorded}"
            );
        }
    }
    Ok(())
}

/// A later release may add fields to an answer.
fn includes(answer: &Value, recorded: &Value) -> bool {
    match (answer, recorded) {
        (Value::Object(answer), Value::Object(recorded)) => {
            recorded.iter().all(|(name, recorded)| {
                VOLATILE_FIELDS.contains(&name.as_str())
                    || answer
                        .get(name)
                        .is_some_and(|answer| includes(answer, recorded))
            })
        }
        (Value::Array(answer), Value::Array(recorded)) => {
            answer.len() == recorded.len()
                && answer
                    .iter()
                    .zip(recorded)
                    .all(|(answer, recorded)| includes(answer, recorded))
        }
        _ => answer == recorded,
    }
}
