//! What a developer gets on the admin port with a Nacos password, a Consul token or an etcd user.

use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};
use http::Method;
use meridian_etcd_api::{
    authpb::{Permission, permission::Type},
    etcdserverpb::AuthRoleGrantPermissionRequest,
};
use meridian_tests::{
    cluster::Cluster,
    consul::ConsulGateway,
    expect::same,
    gateway::{Gateway, GatewayPlan},
    nacos::Nacos,
    plain_http,
    release::Release,
    users::{self, PASSWORD},
};
use serde_json::{Value, json};

use crate::fixture::{ACLS, MANAGEMENT, add_token};

const PATH: &str = "/developer/keys";

/// Sends requests with one credential, for one kind of names.
struct Developer {
    admin: SocketAddr,
    fields: Value,
}

impl Developer {
    fn with_token(admin: SocketAddr, names: &str, token: &str) -> Self {
        let fields = json!({"names": names, "token": token});
        Self { admin, fields }
    }

    fn with_user(admin: SocketAddr, names: &str, user: &str, password: &str) -> Self {
        let fields = json!({"names": names, "login": [user, password]});
        Self { admin, fields }
    }

    /// Returns the lines of the response. None of them may contain a foreign name or value.
    async fn send(&self, request: Value) -> Result<Vec<Value>> {
        let lines = self.send_naming_foreign_keys(request.clone()).await?;
        ensure!(
            !json!(lines).to_string().contains("foreign"),
            "{request}: {lines:?}"
        );
        Ok(lines)
    }

    /// A refusal of one of several keys repeats the name that the request has given.
    async fn send_naming_foreign_keys(&self, mut request: Value) -> Result<Vec<Value>> {
        request["values"] = true.into();
        for (name, value) in self.fields.as_object().context("no fields")? {
            request[name] = value.clone();
        }
        let response = plain_http::post(self.admin, PATH, request.to_string()).await?;
        let body = str::from_utf8(&response.body)?;
        ensure!(response.status.is_success(), "{request}: {body}");
        let lines = body.lines().map(serde_json::from_str::<Value>);
        Ok(lines.collect::<Result<_, _>>()?)
    }

    async fn last_line(&self, request: Value) -> Result<Value> {
        self.send(request).await?.pop().context("no line")
    }

    /// Returns the names in the response to a command for all keys.
    async fn names(&self, command: Value) -> Result<Vec<String>> {
        let lines = self
            .send(json!({"command": command, "prefix": true}))
            .await?;
        ensure!(
            lines
                .iter()
                .all(|line| line["author"].is_null() && line["line"] != "failed"),
            "{lines:?}"
        );
        let names = lines.iter().filter_map(|line| line["key"].as_str());
        Ok(names.map(str::to_owned).collect())
    }

    /// Fails unless the only response is a failure with this reason.
    async fn expect_refusal(&self, request: Value, reason: &str) -> Result<()> {
        let lines = self.send(request.clone()).await?;
        let is_refused = match &lines[..] {
            [only] => only["why"].as_str().is_some_and(|why| why.contains(reason)),
            _ => false,
        };
        ensure!(is_refused, "{request}: {lines:?}");
        Ok(())
    }

    /// Checks a login that may write `own`, may read `shared`, and has no right to `foreign`. The keys were created
    /// in this order, after the revision `empty`.
    async fn check_rights(&self, empty: i64, [own, shared, foreign]: [&str; 3]) -> Result<()> {
        let empty = empty.to_string();
        let folders = [own, shared].map(|key| key.split_inclusive('/').next().unwrap_or(key));
        same(
            "the list",
            self.names(json!({"list": {"after": ""}})).await?,
            folders,
        )?;
        same(
            "the history",
            self.names(json!({"history": {}})).await?,
            [own, shared],
        )?;
        same(
            "a search",
            self.names(json!({"search": {"text": "value"}})).await?,
            [own, shared],
        )?;
        ensure!(
            self.names(json!({"search": {"text": "foreign"}}))
                .await?
                .is_empty()
        );

        same(
            "an export",
            self.names(json!({"export": {}})).await?,
            [own, shared],
        )?;

        let write = |version: &Value| json!({"write": {"version": version, "content": {"text": "new", "escaped": false}}});
        for command in [
            json!("get"),
            json!({"history": {}}),
            json!({"undo": {"to": empty}}),
            write(&Value::Null),
        ] {
            self.expect_refusal(
                json!({"key": foreign, "command": command}),
                "permission denied",
            )
            .await?;
        }
        for request in [
            json!({"prefix": true, "command": "owners"}),
            json!({"key": own, "command": "listeners"}),
            json!({"prefix": true, "reserved": true}),
            json!({"prefix": true, "datacenter": "eu/foreign"}),
        ] {
            self.expect_refusal(request, "only operators").await?;
        }

        let missing = format!("{foreign}-missing");
        let read = json!({"read": [own, shared, foreign]});
        let lines = self
            .send_naming_foreign_keys(json!({"prefix": true, "command": read}))
            .await?;
        same(
            "a comparison",
            Vec::from_iter(lines.iter().map(|line| json!([line["line"], line["key"]]))),
            vec![
                json!(["entry", own]),
                json!(["entry", shared]),
                json!(["skipped", shared]),
                json!(["skipped", foreign]),
                json!(["end", null]),
            ],
        )?;
        let current = self.send(json!({"key": shared, "command": "get"})).await?;
        ensure!(current[0]["is_deletable"] == false, "{current:?}");
        let writes = [
            (shared, &current[0]["version"]),
            (foreign, &Value::Null),
            (&missing, &Value::Null),
        ];
        let import =
            json!({"import": writes.map(|(key, version)| (key, write(version)["write"].take()))});
        let lines = self
            .send_naming_foreign_keys(json!({"prefix": true, "command": import}))
            .await?;
        let reasons = lines.iter().filter_map(|line| {
            line["reason"]
                .as_str()?
                .strip_prefix("this login has no permission to ")
        });
        same(
            "an import",
            Vec::from_iter(reasons),
            vec!["write it", "read it", "read it"],
        )?;
        let request = json!({"key": shared, "command": write(&current[0]["version"])});
        self.expect_refusal(request, "may not write").await?;
        let current = self.send(json!({"key": own, "command": "get"})).await?;
        let request = json!({"key": own, "command": write(&current[0]["version"])});
        same(
            "the writes",
            self.last_line(request).await?["changed"].as_u64(),
            Some(1),
        )?;

        // An operator's undo would delete all three keys.
        let planned = self
            .last_line(json!({"prefix": true, "command": {"undo": {"to": empty}}}))
            .await?;
        same("the skipped keys", planned["skipped"].as_u64(), Some(1))?;
        let command = json!({"undo": {"to": empty, "confirm": planned["plan"]}});
        let done = self
            .last_line(json!({"prefix": true, "command": command}))
            .await?;
        same("the deleted keys", done["changed"].as_u64(), Some(1))?;
        same(
            "the rest",
            self.names(json!({"search": {"text": ""}})).await?,
            [shared],
        )
    }
}

fn plan_for_developers(home: &Cluster) -> GatewayPlan {
    let mut plan = GatewayPlan::new(home.endpoints());
    plan.env.push((
        "MERIDIAN__ADMIN__ALLOW_DEVELOPERS".to_owned(),
        "true".to_owned(),
    ));
    plan
}

/// Starts a gateway with Consul and Nacos. `lines` follow `[gateway.consul]`.
async fn start(home: &Cluster, lines: &str) -> Result<(ConsulGateway, Nacos)> {
    let nacos = Nacos::free()?;
    let mut plan = plan_for_developers(home);
    plan.tables = nacos.settings();
    Ok((ConsulGateway::start(&plan, lines).await?, nacos))
}

#[tokio::test]
async fn token_reaches_only_its_own_keys_and_no_action_of_an_operator() -> Result<()> {
    let home = Cluster::single(Release::newest()?).await?;
    let (all, nacos) = start(&home, ACLS).await?;
    let admin = all.gateway.admin;
    let empty = home.connect(0)?.write("foreign", "").await?;
    let manager = nacos.log_in(MANAGEMENT).await?;
    for folder in ["own", "shared", "foreign"] {
        let value = format!("{folder} value");
        manager.publish(&format!("{folder}/a"), &value).await?;
        all.consul
            .put(&format!("/v1/kv/{folder}/a?token={MANAGEMENT}"), &value)
            .await?;
    }
    let rules = r#"key_prefix "own/" { policy = "write" }
        key_prefix "shared/" { policy = "read" }
        key_prefix "nacos/own/" { policy = "write" }
        key_prefix "nacos/shared/" { policy = "read" }"#;
    let login = add_token(all.consul, "developer", rules).await?;

    let of_consul = Developer::with_token(admin, "consul", &login.password);
    of_consul
        .check_rights(empty, ["own/a", "shared/a", "foreign/a"])
        .await?;
    let of_nacos = Developer::with_token(admin, "nacos", &login.password);
    of_nacos
        .check_rights(
            empty,
            [
                "own/DEFAULT_GROUP/a",
                "shared/DEFAULT_GROUP/a",
                "foreign/DEFAULT_GROUP/a",
            ],
        )
        .await?;
    for namespace in ["own", "foreign"] {
        let form = format!("password={MANAGEMENT}&customNamespaceId={namespace}&namespaceName=T");
        nacos.send("POST v1/console/namespaces", &form).await?;
    }
    same(
        "the titles",
        of_nacos.names(json!("titles")).await?,
        ["own/"],
    )?;
    manager.config("foreign/a").await?;
    all.consul
        .get(&format!("/v1/kv/foreign/a?token={MANAGEMENT}"))
        .await?;

    let everything = json!({"prefix": true});
    for (names, token, reason) in [
        ("etcd", MANAGEMENT, "permission denied"),
        ("zookeeper", MANAGEMENT, "authentication failed"),
        ("consul", "", "permission denied"),
        ("consul", "anonymous", "authentication failed"),
        ("nacos", "anonymous", "authentication failed"),
        ("nacos", login.accessor.as_str(), "authentication failed"),
    ] {
        let stranger = Developer::with_token(admin, names, token);
        stranger.expect_refusal(everything.clone(), reason).await?;
    }
    for path in ["/keys", "/move?to=ap", "/developer/keys/../../keys"] {
        let body = of_consul.fields.to_string();
        let mut request = plain_http::request(admin, Method::POST, path, body.into())?;
        let bearer = format!("Bearer {}", login.password);
        request
            .headers_mut()
            .insert("authorization", bearer.parse()?);
        same(path, plain_http::call(admin, request).await?.status, 401)?;
    }

    let path = format!("/v1/acl/token/{}?token={MANAGEMENT}", login.accessor);
    all.consul.request(Method::DELETE, &path, "").await?;
    for deleted in [of_consul, of_nacos] {
        deleted
            .expect_refusal(everything.clone(), "authentication failed")
            .await?;
    }
    Ok(())
}

#[tokio::test]
async fn nobody_logs_in_to_a_protocol_that_has_no_logins() -> Result<()> {
    let home = Cluster::single(Release::newest()?).await?;
    let (all, _) = start(&home, "").await?;
    let admin = all.gateway.admin;
    for stranger in [
        Developer::with_token(admin, "consul", "anything"),
        Developer::with_token(admin, "nacos", "anything"),
        Developer::with_user(admin, "etcd", "root", "anything"),
    ] {
        stranger
            .expect_refusal(json!({"prefix": true}), "authentication failed")
            .await?;
    }
    Ok(())
}

#[tokio::test]
async fn etcd_user_reaches_only_its_own_keys() -> Result<()> {
    let home = Cluster::single(Release::newest()?).await?;
    let direct = home.connect(0)?;
    users::add_reader(&direct, "ann", &["shared/a"]).await?;
    let perm = Some(Permission {
        perm_type: Type::Readwrite.into(),
        key: "meridian/".into(),
        range_end: "own0".into(),
    });
    let name = "ann".to_owned();
    direct
        .role_grant_permission(AuthRoleGrantPermissionRequest { name, perm })
        .await?;
    let root = users::enable(&home).await?;
    let mut plan = plan_for_developers(&home);
    plan.home_lines = users::login_config(home.dir(), "password", PASSWORD)?;
    let gateway = Gateway::start(&plan).await?;
    let admin = gateway.admin;

    let empty = root.write("foreign", "").await?;
    for key in ["own/a", "shared/a", "foreign/a", "meridian/foreign"] {
        root.write(key, "value").await?;
    }

    let ann = Developer::with_user(admin, "etcd", "ann", PASSWORD);
    ann.expect_refusal(
        json!({"key": "meridian/foreign", "command": "get"}),
        "reserved",
    )
    .await?;
    for (names, user, password, reason) in [
        ("etcd", "ann", "wrong", "authentication failed"),
        ("consul", "root", PASSWORD, "permission denied"),
        ("services", "root", PASSWORD, "permission denied"),
    ] {
        let stranger = Developer::with_user(admin, names, user, password);
        stranger
            .expect_refusal(json!({"prefix": true}), reason)
            .await?;
    }
    ann.check_rights(empty, ["own/a", "shared/a", "foreign/a"])
        .await
}

#[tokio::test]
async fn quota_applies_to_a_developer() -> Result<()> {
    let home = Cluster::single(Release::newest()?).await?;
    let lines = format!("{ACLS}\n[quotas.small]\nprefix = 'small/'\nkeys = 1");
    let (all, _) = start(&home, &lines).await?;
    let developer = Developer::with_token(all.gateway.admin, "nacos", MANAGEMENT);
    let create = |key: &str| {
        let content = json!({"text": "value", "escaped": false});
        json!({"key": key, "command": {"write": {"content": content}}})
    };
    let first = developer.last_line(create("small/G/a")).await?;
    same("the writes", first["changed"].as_u64(), Some(1))?;
    developer.expect_refusal(create("small/G/b"), "quota").await
}

#[tokio::test]
async fn token_sees_and_changes_only_its_own_instances() -> Result<()> {
    let home = Cluster::single(Release::newest()?).await?;
    let (all, nacos) = start(&home, ACLS).await?;
    let admin = all.gateway.admin;
    let manager = nacos.log_in(MANAGEMENT).await?;
    let rules = r#"service_prefix "ns--own--" { policy = "write" }
        service_prefix "ns--shared--" { policy = "read" }"#;
    let login = add_token(all.consul, "developer", rules).await?;
    let developer = Developer::with_token(admin, "services", &login.password);
    let unrestricted = Developer::with_token(admin, "services", MANAGEMENT);
    for (namespace, refusal) in [
        ("own", None),
        ("shared", Some("may not write")),
        ("hidden", Some("no such instance")),
    ] {
        let name = format!("{namespace}/a");
        manager.register(&name, 1).await?;
        let key = format!("ns--{namespace}--a");
        let list = json!({"key": key, "command": {"catalog": "service"}});
        let lines = unrestricted.send(list.clone()).await?;
        let is_visible = developer.send(list).await?.len() == lines.len();
        same(namespace, is_visible, namespace != "hidden")?;
        let command = json!({"instance": {"id": lines[0]["id"], "offline": true}});
        let request = json!({"key": key, "command": command});
        match refusal {
            Some(reason) => developer.expect_refusal(request, reason).await?,
            None => same(
                "the changes",
                developer.last_line(request).await?["changed"].as_u64(),
                Some(1),
            )?,
        }
        same(
            namespace,
            manager.ports(&name).await?.is_empty(),
            refusal.is_none(),
        )?;
    }
    let summary = developer
        .send(json!({"prefix": true, "command": {"catalog": "summary"}}))
        .await?;
    let names: Vec<_> = summary
        .iter()
        .filter_map(|line| line["name"].as_str())
        .collect();
    same("the services", names, ["ns--own--a", "ns--shared--a"])?;
    ensure!(developer.names(json!({"history": {}})).await?.is_empty());
    let query = json!({"prefix": true, "command": {"catalog": "query"}});
    developer.expect_refusal(query, "only operators").await
}
