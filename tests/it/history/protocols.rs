//! History, undo, permissions and the audit log on a gateway with all protocols.

use std::{fs, net::SocketAddr};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures_util::future::try_join_all;
use http::Method;
use meridian_gateway_zookeeper::{
    client::Client as ZooKeeper,
    proto::{Acl, ClientRequest, ConnectRequest, Identity, NewNode, Operations, Stat},
};
use meridian_tests::{
    cluster::Cluster,
    consul::{Consul, ConsulGateway},
    expect::same,
    gateway::{Gateway, GatewayPlan},
    plain_http, ports,
    release::Release,
    request::{get, op_put, txn},
    users::{self, PASSWORD},
    wait::{TIMEOUT, eventually},
};
use serde_json::{Value, json};
use tokio::net::TcpStream;

use super::{run, take_back};

const TOKEN: &str = "the-token-of-an-operator";

/// A gateway with all protocols, an operator token and an audit log.
pub(super) struct Everything {
    pub(super) gateway: Gateway,
    consul: Consul,
    zookeeper: SocketAddr,
}

impl Everything {
    pub(super) async fn start(
        home: &Cluster,
        mut plan: GatewayPlan,
        login_lines: &str,
    ) -> Result<Self> {
        let [zookeeper] = ports::free()?;
        let dir = home.dir().display();
        fs::write(home.dir().join("tokens"), TOKEN)?;
        plan.env.push((
            "MERIDIAN__ADMIN__TOKEN_FILE".into(),
            format!("{dir}/tokens"),
        ));
        plan.tables = format!(
            "[audit]\nfile = \"{dir}/audit\"\n[gateway.zookeeper]\nlisten = \"{zookeeper}\"\n{login_lines}"
        );
        let lines = format!("tokens = [\"consul-secret-token\"]\n{login_lines}");
        let started = ConsulGateway::start(&plan, &lines).await?;
        let gateway = started.gateway;
        let consul = started.consul;
        Ok(Self {
            gateway,
            consul,
            zookeeper,
        })
    }

    pub(super) async fn consul(&self, method: Method, path: &str, body: &str) -> Result<Value> {
        let separator = if path.contains('?') { '&' } else { '?' };
        let response = self
            .consul
            .request(
                method,
                &format!("/v1/{path}{separator}token=consul-secret-token"),
                body,
            )
            .await?;
        ensure!(response.status.is_success(), "{path}: {:?}", response.body);
        Ok(response.json().unwrap_or_default())
    }

    /// Makes a request of the status page, and returns its lines.
    async fn keys(&self, names: &str, key: &str, command: Value) -> Result<Vec<Value>> {
        let body = json!({"names": names, "key": key, "prefix": command == "owners", "values": true, "command": command});
        self.request(&body).await
    }

    pub(super) async fn request(&self, body: &Value) -> Result<Vec<Value>> {
        let admin = self.gateway.admin;
        let mut request =
            plain_http::request(admin, Method::POST, "/keys", body.to_string().into())?;
        request
            .headers_mut()
            .insert("authorization", format!("Bearer {TOKEN}").parse()?);
        let body = plain_http::call(admin, request).await?.body;
        let lines = str::from_utf8(&body)?.lines().map(serde_json::from_str);
        Ok(lines.collect::<Result<_, _>>()?)
    }

    /// Writes `text` over `version`, or deletes the key. Returns the last line.
    async fn edit(
        &self,
        names: &str,
        key: &str,
        version: &Value,
        text: Option<&str>,
    ) -> Result<Value> {
        let content = text.map(|text| json!({"text": text, "escaped": false}));
        let command = json!({"write": {"version": version, "content": content}});
        self.keys(names, key, command)
            .await?
            .pop()
            .context("no line")
    }

    pub(super) async fn zookeeper(&self, login: &'static str) -> Result<ZooKeeper> {
        let request = ConnectRequest {
            timeout_ms: 30_000,
            ..ConnectRequest::default()
        };
        // Like any client, it tries again if a new gateway closes the connection.
        let mut client = eventually(TIMEOUT, "a session opens", || async {
            let stream = TcpStream::connect(self.zookeeper).await?;
            anyhow::Ok(ZooKeeper::connect(stream, request.clone(), false).await?)
        })
        .await?;
        client
            .call(ClientRequest::Auth {
                kind: 0,
                scheme: "digest".into(),
                credentials: login.into(),
            })
            .await?;
        Ok(client)
    }
}

/// Creates a node that only its creator may use.
pub(super) async fn create(client: &mut ZooKeeper, path: &str, flags: i32) -> Result<String> {
    let acl = vec![Acl {
        permissions: Acl::ALL,
        identity: Identity::new("auth", ""),
    }];
    let node = NewNode {
        path: path.into(),
        data: Some("secret data".into()),
        acl,
        flags,
    };
    Ok(client.call(ClientRequest::Create { node }).await?.parse()?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consul_keys_and_zookeeper_nodes_return_under_their_own_names() -> Result<()> {
    let home = Cluster::single(Release::newest()?).await?;
    let all = Everything::start(&home, GatewayPlan::new(home.endpoints()), "").await?;
    let admin = all.gateway.admin;
    let mut zookeeper = all.zookeeper("ann:secret").await?;
    all.consul(Method::PUT, "kv/web/port?flags=7", "80").await?;
    let session = all.consul(Method::PUT, "session/create", "").await?;
    all.consul(
        Method::PUT,
        &format!(
            "kv/web/lock?acquire={}",
            session["ID"].as_str().context("no id")?
        ),
        "",
    )
    .await?;
    let mut paths = Vec::new();
    for (path, flags) in [
        ("/queue", 0),
        ("/queue/item-", 2),
        ("/queue/item-", 2),
        ("/queue/worker", 1),
        ("/queue2", 0),
    ] {
        paths.push(create(&mut zookeeper, path, flags).await?);
    }
    paths.remove(1);
    same(
        "the error",
        zookeeper
            .call(ClientRequest::Delete {
                path: "/queue/item-0000000000".into(),
                version: -1,
            })
            .await?
            .header
            .error,
        0,
    )?;
    let good = home.connect(0)?.revision().await?;
    all.consul(Method::DELETE, "kv/web/?recurse", "").await?;
    for path in paths.into_iter().rev() {
        same(
            "the error",
            zookeeper
                .call(ClientRequest::Delete { path, version: -1 })
                .await?
                .header
                .error,
            0,
        )?;
    }

    run(
        admin,
        "history --consul web/port",
        0,
        "delete  web/port\n  from 127.0.0.1 in eu through consul\n  - (flags 7)\n  - 80",
    )?;
    run(
        admin,
        &format!("undo --consul --prefix web/ --to-revision {good} --yes"),
        0,
        "skip    web/lock",
    )?;
    let entries = all.consul(Method::GET, "kv/web/?recurse", "").await?;
    same(
        "the entry",
        [&entries[0]["Flags"], &entries[0]["Value"], &entries[1]],
        [&json!(7), &json!("ODA="), &Value::Null],
    )?;
    run(
        admin,
        &format!("undo --consul web/lock --to-revision {good} --include-leased --yes"),
        0,
        "Changed 1",
    )?;
    same(
        "the lock",
        all.consul(Method::GET, "kv/web/lock", "").await?[0].get("Session"),
        None,
    )?;

    let expected = "delete  /queue\n  by digest:ann from 127.0.0.1 in eu through zookeeper\n  - (ACL digest:ann:rwcda)\n  - secret data";
    run(admin, "history --zookeeper /queue", 0, expected)?;
    zookeeper
        .call(ClientRequest::Exists {
            path: "/queue".into(),
            watch: true,
        })
        .await?;
    let output = run(
        admin,
        &format!("undo --zookeeper --prefix /queue --to-revision {good} --yes"),
        0,
        "Changed 2 keys",
    )?;
    let read = || ClientRequest::GetData {
        path: "/queue/item-0000000001".into(),
        watch: false,
    };
    same(
        "the data",
        zookeeper
            .call(read())
            .await?
            .parse::<(Option<Bytes>, Stat)>()?
            .0,
        Some("secret data".into()),
    )?;
    same(
        "the watch",
        zookeeper.events.clone(),
        vec![(1, "/queue".to_owned())],
    )?;
    same(
        "another user's read",
        all.zookeeper("bob:secret")
            .await?
            .call(read())
            .await?
            .header
            .error,
        -102,
    )?;
    let later = create(&mut zookeeper, "/queue/item-", 2).await?;
    ensure!(*later > *"/queue/item-0000000002", "{later} is used again");
    let delete = |path| ClientRequest::Delete { path, version: -1 };
    zookeeper.call(delete(later)).await?;
    take_back(&output)?;

    // A client has created the parent again, so only its child returns.
    create(&mut zookeeper, "/queue", 0).await?;
    let line = format!("undo --zookeeper --prefix /queue --to-revision {good} --yes");
    let output = run(admin, &line, 0, "Changed 1 keys")?;
    let later = create(&mut zookeeper, "/queue/item-", 2).await?;
    ensure!(*later > *"/queue/item-0000000001", "{later} is used again");
    take_back(&output)?;
    // This has left the client's nodes alone.
    for path in [later, "/queue".to_owned()] {
        same(
            "the error",
            zookeeper.call(delete(path)).await?.header.error,
            0,
        )?;
    }
    let children = zookeeper
        .call(ClientRequest::GetChildren {
            path: "/".into(),
            watch: false,
        })
        .await?;
    same(
        "the tree",
        children.parse::<Vec<String>>()?,
        vec!["zookeeper".to_owned()],
    )?;

    // As etcd keys, neither is visible or changed.
    let everything = run(admin, "history --prefix=", 0, "No changes found")?;
    ensure!(!everything.contains("secret"), "{everything}");
    run(
        admin,
        "undo --prefix= --to-revision 1 --yes",
        0,
        "0 to put, 0 to delete",
    )?;
    run(
        admin,
        "undo --prefix meridian/v1/zookeeper/ --include-reserved --to-revision 1 --yes",
        0,
        "0 to put, 0 to delete",
    )
    .map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn operators_get_only_what_etcd_grants_and_the_audit_log_has_no_secrets() -> Result<()> {
    let home = Cluster::single(Release::newest()?).await?;
    users::add_reader(&home.connect(0)?, "ann", &["a"]).await?;
    users::add(&home.connect(0)?, "zk", "root").await?;
    users::enable(&home).await?;
    let home_lines = users::login_config(home.dir(), "password", PASSWORD)?;
    let login_lines = home_lines.replace("\"root\"", "\"zk\"");
    let all = Everything::start(
        &home,
        GatewayPlan {
            home_lines,
            ..GatewayPlan::new(home.endpoints())
        },
        &login_lines,
    )
    .await?;
    let admin = all.gateway.admin;
    let anonymous = all.gateway.connect()?;
    let root = users::login(&anonymous, "root").await?;
    let ann = users::login(&anonymous, "ann").await?;
    root.write("b", "secret of b").await?;
    let written = root.write("a", "secret of a").await?;
    users::set_password(&root, "zk", PASSWORD).await?;
    users::add_reader(&root, "bob", &["c"]).await?;
    ensure!(ann.range(get("b")).await.is_err() && ann.write("a", "secret").await.is_err());
    ensure!(!users::accepts(&anonymous, "ann", "wrong secret").await?);
    all.consul(Method::PUT, "kv/c", "secret").await?;
    all.consul(
        Method::PUT,
        "txn",
        r#"[{"kV": {"Verb": "set", "kEy": "d", "Value": "c2VjcmV0"}}]"#,
    )
    .await?;
    all.consul
        .request(Method::GET, "/v1/kv/c?token=wrong-secret", "")
        .await?;
    all.consul
        .request(Method::GET, "/v1/acl/token/consul-secret-token", "")
        .await?;
    create(&mut all.zookeeper("only-a-secret").await?, "/bare", 0).await?;
    create(&mut all.zookeeper("ann:secret").await?, "/z", 0).await?;
    all.zookeeper("bob:secret")
        .await?
        .call(ClientRequest::GetData {
            path: "/z".into(),
            watch: false,
        })
        .await?;

    // Neither loopback nor a web page is enough.
    let body = json!({"command": {"history": {}}, "key": "a", "values": true}).to_string();
    let bearer = format!("Bearer {TOKEN}");
    for (method, headers, status) in [
        (Method::POST, vec![], 401),
        (Method::GET, vec![], 405),
        (
            Method::POST,
            vec![
                ("authorization", &*bearer),
                ("origin", "http://evil.example"),
            ],
            403,
        ),
        (
            Method::POST,
            vec![
                ("authorization", &*bearer),
                ("host", "evil.example"),
                ("sec-fetch-site", "same-origin"),
            ],
            421,
        ),
    ] {
        let mut request = plain_http::request(admin, method, "/keys", body.clone().into())?;
        for (name, value) in headers {
            request.headers_mut().insert(name, value.parse()?);
        }
        same(
            "the status",
            plain_http::call(admin, request).await?.status.as_u16(),
            status,
        )?;
    }
    let remote = format!("--admin-token-file {}/tokens", home.dir().display());
    let [as_ann, as_root] = ["ann", "root"].map(|user| format!("{remote} --user {user}:PASSWORD"));
    for (line, refusal) in [
        (format!("history a {remote}"), "needs an etcd user"),
        (
            format!("history a {remote} --user ann:wrong-secret"),
            "authentication failed",
        ),
        (format!("history b {as_ann}"), "permission denied"),
        (
            "history b --user ann:PASSWORD".to_owned(),
            "permission denied",
        ),
        (format!("history --prefix a {as_ann}"), "permission denied"),
        (format!("history --consul c {as_ann}"), "permission denied"),
        (
            format!("history --zookeeper /z {as_ann}"),
            "permission denied",
        ),
        (
            format!("undo --revision {} --dry-run {as_ann}", written - 1),
            "permission denied",
        ),
        (
            format!("undo a --to-revision 1 --no-values --yes {as_ann}"),
            "permission denied",
        ),
        (format!("history --prefix meridian/ {as_root}"), "reserved"),
        (
            format!("history --prefix meridian/ --include-reserved {as_root}"),
            "node's own user",
        ),
    ] {
        let output = run(admin, &line, 1, refusal)?;
        ensure!(!output.contains("secret"), "{line}: {output}");
    }
    // Reading the tree's keys does not permit to change it.
    let grant = "role grant-permission ann read meridian/v1/zookeeper/ --prefix --user".split(' ');
    home.etcdctl(
        &grant
            .chain([&*format!("root:{PASSWORD}")])
            .collect::<Vec<_>>(),
    )?;
    run(
        admin,
        &format!("undo --zookeeper /z --to-revision 1 --yes {as_ann}"),
        1,
        "may have changed",
    )?;
    run(
        admin,
        &format!("undo --zookeeper /z --to-revision 1 --yes {as_root}"),
        0,
        "Changed 1 keys",
    )?;
    run(
        admin,
        &format!("history a {as_ann}"),
        0,
        "by root from 127.0.0.1 in eu through etcd\n  + secret of a",
    )?;
    run(admin, "undo b --to-revision 1 --yes", 0, "Changed 1 keys")?;
    same(
        "the keys",
        [
            root.range(get("a")).await?.count,
            root.range(get("b")).await?.count,
        ],
        [1, 0],
    )?;

    let failing =
        json!(["x", "y"].map(|key| json!({"KV": {"Verb": "cas", "Key": key, "Index": 1}})));
    ensure!(
        all.consul(Method::PUT, "txn", &failing.to_string())
            .await
            .is_err()
    );

    let expected = [
        json!({"protocol": "consul", "keys": ["x"], "more_keys": 1, "outcome": "409"}),
        json!({"event": "write", "protocol": "etcd", "action": "etcdserverpb.KV/Put", "user": "root", "address": "127.0.0.1", "keys": ["a"], "revision": written}),
        json!({"event": "users", "action": "etcdserverpb.Auth/UserChangePassword", "user": "root", "keys": ["zk"], "outcome": "Ok"}),
        json!({"event": "users", "action": "etcdserverpb.Auth/RoleGrantPermission", "keys": ["bob", "c"]}),
        json!({"event": "denied", "action": "etcdserverpb.KV/Range", "user": "ann", "keys": ["b"]}),
        json!({"event": "denied", "action": "etcdserverpb.KV/Put", "user": "ann", "keys": ["a"]}),
        json!({"event": "denied", "action": "etcdserverpb.Auth/Authenticate", "keys": ["ann"]}),
        json!({"event": "write", "protocol": "consul", "keys": ["c"], "outcome": "200"}),
        json!({"event": "write", "protocol": "consul", "keys": ["d"]}),
        json!({"event": "denied", "protocol": "consul", "keys": ["c"], "outcome": "403"}),
        json!({"event": "denied", "protocol": "consul", "action": "GET acl/token/*"}),
        json!({"event": "write", "protocol": "zookeeper", "keys": ["/bare"]}),
        json!({"event": "write", "protocol": "zookeeper", "user": "digest:ann", "keys": ["/z"]}),
        json!({"event": "denied", "protocol": "zookeeper", "user": "digest:bob", "keys": ["/z"]}),
        json!({"event": "denied", "protocol": "admin", "action": "POST /keys"}),
        json!({"event": "denied", "protocol": "admin", "user": "operator token 1 as ann", "keys": ["b"]}),
        json!({"event": "operator", "user": "local operator", "action": "undo etcd with values", "keys": ["b"], "outcome": "Started"}),
    ];
    let log = eventually(TIMEOUT, "the records are written", || async {
        let log = fs::read_to_string(home.dir().join("audit"))?;
        let records: Vec<Value> = log
            .lines()
            .map(serde_json::from_str)
            .collect::<Result<_, _>>()?;
        for fields in expected.iter().filter_map(Value::as_object) {
            let matches =
                |record: &Value| fields.iter().all(|(name, value)| record[name] == *value);
            ensure!(records.iter().any(matches), "{fields:?} is not in\n{log}");
        }
        Ok(log)
    });
    let log = log.await?;
    for secret in ["secret", "c2VjcmV0", PASSWORD, TOKEN] {
        ensure!(!log.contains(secret), "{secret} is in\n{log}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn audit_log_reports_what_it_could_not_write_and_rotates() -> Result<()> {
    let home = Cluster::single(Release::newest()?).await?;
    let dir = home.dir().join("logs");
    fs::create_dir(&dir)?;
    let tables = format!(
        "[audit]\nfile = \"{}/audit\"\nfile_bytes = 65536",
        dir.display()
    );
    let gateway = Gateway::start(&GatewayPlan {
        tables,
        ..GatewayPlan::new(home.endpoints())
    })
    .await?;
    let client = gateway.connect()?;
    fs::remove_dir_all(&dir)?;
    client.write("lost", "").await?;
    eventually(TIMEOUT, "the loss is counted", || async {
        same(
            "dropped",
            plain_http::metric(gateway.admin, "meridian_audit_dropped_total").await?,
            1.0,
        )
    })
    .await?;
    fs::create_dir(&dir)?;
    eventually(
        TIMEOUT,
        "the loss is reported in the rotated files",
        || async {
            client
                .txn(txn((0..128)
                    .map(|n| op_put(format!("{n:0>500}"), ""))
                    .collect()))
                .await?;
            let files: Vec<_> = fs::read_dir(&dir)?
                .flatten()
                .map(|file| fs::read_to_string(file.path()).unwrap_or_default())
                .collect();
            ensure!(
                files.len() > 1 && files.concat().contains(r#""event":"dropped""#),
                "{} files",
                files.len()
            );
            Ok(())
        },
    )
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_that_need_no_permission_cannot_fill_the_audit_log() -> Result<()> {
    let home = Cluster::single(Release::newest()?).await?;
    let mut plan = GatewayPlan::new(home.endpoints());
    plan.env.push((
        "MERIDIAN__GATEWAY__ACL__DEFAULT_POLICY".into(),
        "deny".into(),
    ));
    let all = Everything::start(&home, plan, "").await?;
    let operations = Operations(Vec::new());
    all.zookeeper("user:password")
        .await?
        .call(ClientRequest::Multi { operations })
        .await?;
    let read = json!([{"KV": {"Verb": "get-tree", "Key": "a"}}]);
    all.consul.put("/v1/txn", &read.to_string()).await?;
    let destroy = "/v1/session/destroy/00000000-0000-0000-0000-000000000001";
    eventually(4 * TIMEOUT, "the allowance is used up", || async {
        try_join_all((0..200).map(|_| all.consul.put(destroy, ""))).await?;
        ensure!(plain_http::metric(all.gateway.admin, "meridian_audit_dropped_total").await? > 0.0);
        Ok(())
    })
    .await?;
    let write = json!([{"KV": {"Verb": "set", "Key": "payroll"}}]);
    for _ in 0..20 {
        all.consul(Method::PUT, "txn", &write.to_string()).await?;
    }
    eventually(TIMEOUT, "exactly the writes are recorded", || async {
        let log = fs::read_to_string(home.dir().join("audit"))?;
        let counts = ["payroll", "PUT txn", "zookeeper"].map(|word| log.matches(word).count());
        same("records", counts, [20, 20, 0])
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn edit_keeps_the_owner_of_a_key_and_overwrites_nothing_unseen() -> Result<()> {
    let home = Cluster::single(Release::newest()?).await?;
    let all = Everything::start(&home, GatewayPlan::new(home.endpoints()), "").await?;
    let etcd = all.gateway.connect()?;
    let mut leased = meridian_tests::request::put("owned", "old");
    leased.lease = etcd.grant(600).await?;
    etcd.put(leased).await?;
    let session = all
        .consul(Method::PUT, "session/create", r#"{"Name": "deploy"}"#)
        .await?;
    let session = session["ID"].as_str().context("no id")?;
    all.consul(
        Method::PUT,
        &format!("kv/owned?flags=7&acquire={session}"),
        "old",
    )
    .await?;
    let mut zookeeper = all.zookeeper("ann:secret").await?;
    create(&mut zookeeper, "/owned", 0).await?;
    let holder = create(&mut zookeeper, "/owned/z-lock-", 3).await?;
    create(&mut zookeeper, "/owned/a-lock-", 3).await?;

    for (names, owned, new) in [
        ("etcd", "owned", "new"),
        ("consul", "owned", "new"),
        ("zookeeper", "/owned", "/new"),
    ] {
        let read = async |key| anyhow::Ok(all.keys(names, key, json!("get")).await?.remove(0));
        let before = read(owned).await?;
        let writes =
            ["a", "b", "c"].map(|text| all.edit(names, owned, &before["version"], Some(text)));
        let results = try_join_all(writes).await?;
        let winners = results
            .iter()
            .zip(["a", "b", "c"])
            .filter(|(line, _)| line["changed"] == 1);
        let after = read(owned).await?;
        same(
            names,
            winners.map(|(_, text)| json!(text)).collect::<Vec<_>>(),
            vec![after["content"]["text"].clone()],
        )?;
        ensure!(
            after["value"]["label"] == before["value"]["label"] && after["value"]["label"] != "",
            "{after}"
        );

        for expected in [1, 0] {
            let line = all.edit(names, new, &Value::Null, Some("first")).await?;
            ensure!(line["changed"] == expected, "{names}: {line}");
        }
        for (version, expected) in [(&before["version"], 0), (&read(new).await?["version"], 1)] {
            let line = all.edit(names, new, version, None).await?;
            ensure!(line["changed"] == expected, "{names}: {line}");
        }
        same(names, &read(new).await?["line"], &json!("end"))?;
    }
    for (names, key) in [
        ("etcd", "meridian/v1/consul/kv/x"),
        ("consul", "/x"),
        ("consul", "\\xff"),
        ("zookeeper", "/a/../b"),
        ("zookeeper", "/no/parent"),
        ("services", "eu/n/x"),
    ] {
        let line = all.edit(names, key, &Value::Null, Some("x")).await?;
        ensure!(
            line["line"] == "failed" || line["skipped"] == 1,
            "{key}: {line}"
        );
    }

    let lock = all.keys("consul", "", json!("owners")).await?.remove(0);
    ensure!(
        lock["name"] == "owned"
            && lock["holders"][0]["owner"].to_string().contains(session)
            && lock["waiting"].is_null(),
        "{lock}"
    );
    let lock = all.keys("zookeeper", "/", json!("owners")).await?.remove(0);
    ensure!(
        lock["holders"][0]["key"] == holder && lock["waiting"] == 1,
        "{lock}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiters_of_a_zookeeper_semaphore_are_not_its_holders() -> Result<()> {
    const EPHEMERAL: i32 = 1;
    const NUMBERED: i32 = 3;
    let home = Cluster::single(Release::newest()?).await?;
    let all = Everything::start(&home, GatewayPlan::new(home.endpoints()), "").await?;
    let mut holder = all.zookeeper("ann:secret").await?;
    let mut waiter = all.zookeeper("ann:secret").await?;
    let before = all.gateway.connect()?.revision().await?;
    for path in [
        "/curator",
        "/curator/locks",
        "/curator/leases",
        "/kazoo",
        "/kazoo-__lock__",
    ] {
        create(&mut holder, path, 0).await?;
    }
    let mut held = Vec::new();
    for (path, flags) in [
        ("/curator/leases/_c_b-lease-", NUMBERED),
        ("/curator/leases/_c_c-lease-", NUMBERED),
        ("/kazoo/0a", EPHEMERAL),
        ("/kazoo/0b", EPHEMERAL),
    ] {
        held.push(create(&mut holder, path, flags).await?);
    }
    for path in [
        "/curator/locks/_c_z-lock-",
        "/curator/leases/_c_a-lease-",
        "/curator/locks/_c_y-lock-",
        "/kazoo-__lock__/0c__lock__",
    ] {
        create(&mut waiter, path, NUMBERED).await?;
    }
    let undo = format!("undo --zookeeper --prefix /curator --to-revision {before} --yes");
    run(
        all.gateway.admin,
        &undo,
        0,
        "0 to put, 0 to delete, 8 skipped",
    )?;
    let mut locks = all.keys("zookeeper", "/", json!("owners")).await?;
    locks.retain(|line| line["line"] == "lock");
    let describe = |lock: &Value| {
        let holders = lock["holders"].as_array().into_iter().flatten();
        json!([
            lock["name"],
            Vec::from_iter(holders.map(|holder| &holder["key"])),
            lock["waiting"]
        ])
    };
    same(
        "the semaphores",
        Vec::from_iter(locks.iter().map(describe)),
        vec![
            json!(["/curator/", held[..2], 2]),
            json!(["/kazoo/", held[2..], 1]),
        ],
    )
}
