//! Who may do what.

use anyhow::{Result, ensure};
use http::Method;
use meridian_tests::{
    cluster::Cluster,
    expect::same,
    gateway::{Gateway, GatewayPlan},
    nacos::{Nacos, healthy_ports, named},
    release::Release,
    users,
    wait::poll,
};
use serde_json::{Value, json};

use crate::fixture::{ACLS, MANAGEMENT, Single, add_login, add_token, nacos_only};

/// Each request about one name, and whether it writes. Those with a blank are HTTP.
const REQUESTS: [(&str, bool); 31] = [
    ("ConfigQueryRequest", false),
    ("ConfigBatchListenRequest", false),
    ("ServiceQueryRequest", false),
    ("SubscribeServiceRequest", false),
    ("ConfigPublishRequest", true),
    ("ConfigRemoveRequest", true),
    ("InstanceRequest", true),
    ("BatchInstanceRequest", true),
    ("PersistentInstanceRequest", true),
    ("GET v1/cs/configs", false),
    ("GET v1/cs/configs?show=all", false),
    ("GET v1/cs/configs?beta=true", false),
    ("GET v3/client/cs/config", false),
    ("POST v1/cs/configs/listener", false),
    ("GET v1/ns/instance", false),
    ("GET v1/ns/instance/list", false),
    ("GET v1/ns/service", false),
    ("GET v1/ns/catalog/instances", false),
    ("POST v1/cs/configs", true),
    ("DELETE v1/cs/configs", true),
    ("DELETE v1/cs/configs?beta=true", true),
    ("POST v1/ns/instance", true),
    ("PUT v1/ns/instance", true),
    ("PUT v1/ns/instance/beat", true),
    ("DELETE v1/ns/instance", true),
    ("POST v1/ns/service", true),
    ("PUT v1/ns/service", true),
    ("DELETE v1/ns/service", true),
    ("POST v1/console/namespaces", true),
    ("PUT v1/console/namespaces", true),
    ("DELETE v1/console/namespaces", true),
];

#[tokio::test]
async fn every_request_needs_a_right_to_its_namespace_also_at_an_open_gateway_without_consul()
-> Result<()> {
    let single = Single::start(ACLS).await?;
    let reader = add_login(single.consul, "read").await?;
    let writer = add_login(single.consul, "write").await?;
    let (_gateway, nacos) = nacos_only(&single.home.endpoint(0), "allow_open = true").await?;
    for password in ["wrong", "anonymous", "", &writer.accessor] {
        let response = nacos
            .request(
                "POST v3/auth/user/login",
                &format!("username=nacos&password={password}"),
            )
            .await?;
        same(password, response.status, 403)?;
    }
    let mut forged = nacos.connect().await?;
    forged.token = "not base64!".to_owned();
    let clients = [
        (nacos.connect().await?, &[][..]),
        (forged, &[]),
        (nacos.log_in(&reader.password).await?, &[false]),
        (nacos.log_in(&writer.password).await?, &[false, true]),
    ];
    for (client, allowed) in &clients {
        for namespace in ["dev", "Dev", "dev--x", "dev-", "public"] {
            let name = format!("{namespace}/a");
            let fields = json!({"content": "x", "type": "registerInstance", "instance": {"ip": "127.0.0.1", "port": 1}, "configListenContexts": [named(&name, json!({}))]});
            let fields = named(&name, fields);
            let form = format!(
                "accessToken={}&namespaceId={namespace}&customNamespaceId={namespace}&namespace={namespace}&group=G&dataId=a&content=x\
                 &serviceName=a&ip=127.0.0.1&port=1&Listening-Configs=a%02G%02%02{namespace}%01",
                client.token
            );
            for (request, writes) in REQUESTS {
                let is_denied = if request.contains(' ') {
                    nacos.request(request, &form).await?.status == 403
                } else {
                    client.attempt(request, &fields).await?["errorCode"] == 403
                };
                let is_allowed = namespace == "dev" && allowed.contains(&writes);
                ensure!(
                    is_denied != is_allowed,
                    "{request} in {namespace}, with {allowed:?}"
                );
            }
        }
    }

    let operator = single.nacos.log_in(MANAGEMENT).await?;
    operator.publish("secret/secret", "x").await?;
    operator.register("secret/secret", 1).await?;
    for path in [
        "cs/configs?search=blur",
        "ns/service/list",
        "ns/catalog/services",
        "console/namespaces",
    ] {
        for (client, is_shown) in [(&operator, true), (&clients[3].0, false)] {
            let form = format!(
                "tenant=secret&namespaceId=secret&accessToken={}",
                client.token
            );
            let list = single.nacos.send(&format!("GET v1/{path}"), &form).await?;
            same(path, list.contains("secret"), is_shown)?;
        }
    }
    Ok(())
}

#[tokio::test]
async fn denied_or_invalid_listener_reveals_nothing_and_silences_no_other() -> Result<()> {
    let single = Single::start(ACLS).await?;
    let login = add_login(single.consul, "read").await?;
    let operator = single.nacos.log_in(MANAGEMENT).await?;
    let mut client = single.nacos.log_in(&login.password).await?;
    for name in ["prod/secret", "dev/app"] {
        operator.publish(name, "one").await?;
    }
    let names = ["prod/secret", "prod/absent", "dev/in valid", "dev/app"];
    let listeners = names.map(|name| named(name, json!({"md5": "old"})));
    let fields = json!({"listen": true, "configListenContexts": listeners});
    let response = client.attempt("ConfigBatchListenRequest", &fields).await?;
    let changed = json!([{"tenant": "dev", "group": "DEFAULT_GROUP", "dataId": "app"}]);
    same("changed configs", &response["changedConfigs"], &changed)?;
    for name in ["prod/secret", "dev/app"] {
        operator.publish(name, "two").await?;
    }
    let push: Value = serde_json::from_slice(&client.next_push().await?.json)?;
    same("first push", &push["dataId"], "app")?;

    let entry = |name: &str| {
        let (tenant, data_id) = name.split_once('/').unwrap_or_default();
        format!("{data_id}%02DEFAULT_GROUP%02old%02{tenant}%01")
    };
    let entries = names.map(entry).concat();
    let form = format!("accessToken={}&Listening-Configs={entries}", client.token);
    let response = single
        .nacos
        .send("POST v1/cs/configs/listener", &form)
        .await?;
    same("long poll", response.trim(), "app%02DEFAULT_GROUP%02dev%01")?;
    poll("the audit log has the denial", || async {
        let log = std::fs::read_to_string(single.home.dir().join("audit"))?;
        let is_denial = |line: &str| {
            line.contains(r#""event":"denied""#) && line.contains("prod/DEFAULT_GROUP/secret")
        };
        ensure!(log.lines().any(is_denial), "{log}");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn deleted_token_gets_no_further_push() -> Result<()> {
    let single = Single::start(ACLS).await?;
    let login = add_login(single.consul, "read").await?;
    let operator = single.nacos.log_in(MANAGEMENT).await?;
    let mut client = single.nacos.log_in(&login.password).await?;
    client.subscribe("dev/web").await?;
    client.listen("dev/app").await?;
    client.pushes_until(&[]).await?;
    single
        .consul
        .request(
            Method::DELETE,
            &format!("/v1/acl/token/{}?token={MANAGEMENT}", login.accessor),
            "",
        )
        .await?;
    operator.register("dev/web", 1).await?;
    operator.publish("dev/app", "x").await?;
    // This push comes after those that must not be sent.
    operator.register("mark", 2).await?;
    client.token = operator.token.clone();
    client.subscribe("mark").await?;
    let pushes = client.pushes_until(&[2]).await?;
    same(
        "pushes",
        pushes.iter().map(healthy_ports).collect::<Vec<_>>(),
        [[2]],
    )
}

#[tokio::test]
async fn etcds_authentication_closes_a_port_without_logins() -> Result<()> {
    let home = Cluster::single(Release::newest()?).await?;
    users::enable(&home).await?;
    let login = users::login_config(home.dir(), "root", users::PASSWORD)?;
    for (lines, status) in [("", 403), ("allow_open = true", 404)] {
        let nacos = Nacos::free()?;
        let mut plan = GatewayPlan::new(home.endpoints());
        plan.home_lines = login.clone();
        plan.tables = format!("{}{login}\n{lines}", nacos.settings());
        let _gateway = Gateway::start(&plan).await?;
        poll("the gateway has decided", || async {
            let response = nacos
                .request("GET v1/cs/configs?group=G&dataId=a", "")
                .await?;
            ensure!(response.status == status, "{response:?}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

#[tokio::test]
async fn right_to_write_nodes_reaches_no_instance() -> Result<()> {
    let single = Single::start(ACLS).await?;
    let client = single.nacos.log_in(MANAGEMENT).await?;
    client.register("dev/web", 1).await?;
    let entries = single
        .consul
        .get(&format!(
            "/v1/catalog/service/ns--dev--web?token={MANAGEMENT}"
        ))
        .await?;
    let node = entries[0]["Node"]
        .as_str()
        .unwrap_or_default()
        .to_uppercase();
    let token = add_token(
        single.consul,
        "nodes",
        r#"node_prefix "" { policy = "write" } service "mine" { policy = "write" }"#,
    )
    .await?
    .password;
    let check = json!({"Node": node, "CheckID": "down", "Name": "down", "Status": "critical"});
    for (path, body) in [
        ("catalog/deregister", json!({"Node": node})),
        (
            "catalog/register",
            json!({"Node": node, "SkipNodeUpdate": true, "Service": {"Service": "mine"}}),
        ),
        (
            "txn",
            json!([{"Service": {"Verb": "set", "Node": node, "Service": {"Service": "mine"}}}]),
        ),
        (
            "catalog/deregister",
            json!({"Node": node, "ServiceID": entries[0]["ServiceID"]}),
        ),
        (
            "catalog/register",
            json!({"Node": node, "SkipNodeUpdate": true, "Check": check}),
        ),
        (
            "txn",
            json!([{"Node": {"Verb": "delete", "Node": {"Node": node}}}]),
        ),
        ("txn", json!([{"Check": {"Verb": "set", "Check": check}}])),
    ] {
        let result = single
            .consul
            .put(&format!("/v1/{path}?token={token}"), &body.to_string())
            .await;
        ensure!(
            format!("{result:?}").contains("Permission denied"),
            "{body}: {result:?}"
        );
    }
    same("instances", client.ports("dev/web").await?, [1])
}

#[tokio::test]
async fn right_to_write_queries_changes_no_service() -> Result<()> {
    let single = Single::start(ACLS).await?;
    let client = single.nacos.log_in(MANAGEMENT).await?;
    for (service, port) in [("prod/pay", 1), ("prod/spare", 2), ("dev/trap", 3)] {
        client.register(service, port).await?;
    }
    // These are the rules of a login for the namespace `public`, with rights to `dev` and to all queries.
    let rules = r#"query_prefix "" { policy = "write" } service_prefix "" { policy = "write" }
        service_prefix "ns--" { policy = "deny" } service_prefix "ns--dev--" { policy = "write" }"#;
    let dev = add_token(single.consul, "dev", rules).await?.password;
    let send = async |token: &str, method, id: &str, query: &Value| {
        let path = format!("/v1/query{id}?token={token}");
        let response = single
            .consul
            .request(method, &path, &query.to_string())
            .await?;
        anyhow::Ok((response.status.as_u16(), response.body))
    };
    let create = async |token: &str, query: &Value| {
        let (status, body) = send(token, Method::POST, "", query).await?;
        same("status", status, 200)?;
        let created: Value = serde_json::from_slice(body.as_ref())?;
        anyhow::Ok(format!("/{}", created["ID"].as_str().unwrap_or_default()))
    };
    let query = |name: &str, kind: &str, service: &str| json!({"Name": name, "Template": {"Type": kind}, "Service": {"Service": service}});

    let spare = query("ns--prod-", "name_prefix_match", "ns--prod--spare");
    let operators = create(MANAGEMENT, &spare).await?;
    same("the operator's query", client.ports("prod/pay").await?, [2])?;
    for (name, kind) in [
        ("ns--prod--pay", ""),
        ("NS--PROD--PAY", ""),
        ("ns--prod--", "name_prefix_match"),
        ("NS--prod--p", "name_prefix_match"),
    ] {
        let id = create(&dev, &query(name, kind, "ns--dev--trap")).await?;
        same(name, client.ports("prod/pay").await?, [2])?;
        same(
            "status",
            send(&dev, Method::DELETE, &id, &spare).await?.0,
            200,
        )?;
    }
    for method in [Method::PUT, Method::DELETE] {
        same(
            "status",
            send(&dev, method, &operators, &spare).await?.0,
            403,
        )?;
    }
    send(MANAGEMENT, Method::DELETE, &operators, &spare).await?;
    create(&dev, &query("", "name_prefix_match", "ns--dev--trap")).await?;
    same(
        "a query for all names",
        client.ports("prod/pay").await?,
        [1],
    )?;

    create(&dev, &query("ns--dev--web", "", "ns--dev--trap")).await?;
    same("its own namespace", client.ports("dev/web").await?, [3])
}
