//! A credential of Nacos, Consul or etcd yields nothing in the other protocols.

use anyhow::{Result, ensure};
use http::Method;
use meridian_tests::{
    expect::same,
    gateway::{Gateway, GatewayPlan},
    nacos::named,
    plain_http,
    process::clean_command,
    release::Release,
    users,
    wait::poll,
};
use serde_json::json;

use crate::{
    commands::run,
    fixture::{ACLS, MANAGEMENT, Single, add_token},
};

#[tokio::test]
async fn login_finds_consuls_services_and_cannot_change_them() -> Result<()> {
    let Single {
        nacos,
        consul,
        gateway,
        home: _home,
    } = Single::start(ACLS).await?;
    let password = run(gateway.gateway.admin, "create shop --write public")?;
    let rules =
        r#"service "cache" { policy = "write" } service_prefix "pay-" { policy = "write" }"#;
    let owner = add_token(consul, "owner", rules).await?;
    let register = format!("/v1/agent/service/register?token={MANAGEMENT}");
    let db = r#"{"Name": "db", "Address": "127.0.0.1", "Port": 5432}"#;
    consul.put(&register, db).await?;

    for (method, path, body) in [
        (Method::PUT, "agent/service/register", r#"{"Name": "shop"}"#),
        (Method::PUT, "agent/service/deregister/db", ""),
        (Method::PUT, "kv/nacos/public/a", "x"),
        (Method::GET, "health/service/db", ""),
    ] {
        let path = format!("/v1/{path}?token={password}");
        let response = consul.request(method, &path, body).await?;
        same(&path, response.status.as_u16(), 403)?;
    }

    let client = nacos.log_in(&password).await?;
    poll("the login finds Consul's instance", || async {
        same("the ports", client.ports("public/db").await?, vec![5432])
    })
    .await?;
    let instance = json!({"type": "registerInstance", "instance": {"ip": "127.0.0.1", "port": 1}});
    for (name, is_denied) in [
        ("db", true),
        ("DB", true),
        ("cache", true),
        ("pay-out", true),
        ("shop", false),
        ("cache2", false),
    ] {
        let fields = named(&format!("public/{name}"), instance.clone());
        let response = client.attempt("InstanceRequest", &fields).await?;
        same(
            &response.to_string(),
            response["errorCode"] == 403,
            is_denied,
        )?;
    }
    poll("Consul's clients find the login's instance", || async {
        let path = format!("/v1/health/service/shop?token={MANAGEMENT}");
        let port = consul.get(&path).await?[0]["Service"]["Port"].clone();
        same("the port", port, json!(1))
    })
    .await?;
    let of_owner = nacos.log_in(&owner.password).await?;
    of_owner.register("public/cache", 2).await
}

#[tokio::test]
async fn consul_token_needs_a_rule_for_nacos_to_reach_a_config() -> Result<()> {
    for policy in ["deny", "allow"] {
        let lines = format!("allow_open = true\n{}", ACLS.replace("deny", policy));
        let single = Single::start(&lines).await?;
        for (name, rules, status) in [
            ("all-keys", r#"key_prefix "" { policy = "write" }"#, 403),
            ("own-keys", r#"key_prefix "app/" { policy = "write" }"#, 403),
            ("configs", r#"key_prefix "nacos/" { policy = "read" }"#, 404),
        ] {
            let password = add_token(single.consul, name, rules).await?.password;
            let form = format!("tenant=dev&group=G&dataId=absent&password={password}");
            let response = single.nacos.request("GET v1/cs/configs", &form).await?;
            same(
                &format!("{name} under {policy}"),
                response.status.as_u16(),
                status,
            )?;
        }
    }
    Ok(())
}

/// Returns the error of `etcdctl`, or `None` if it has succeeded.
fn refusal(gateway: &Gateway, arguments: &[&str]) -> Result<Option<String>> {
    let etcdctl = Release::newest()?.etcd.with_file_name("etcdctl");
    let mut command = clean_command(&etcdctl);
    command.arg(format!("--endpoints={}", gateway.client));
    let output = command.args(arguments).output()?;
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    Ok((!output.status.success()).then_some(error))
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_operator_gets_a_snapshot_or_becomes_root_while_a_login_exists() -> Result<()> {
    let single = Single::start(ACLS).await?;
    let start = async |node: &str, lines: &str| {
        let mut plan = GatewayPlan::new(single.home.endpoints());
        (plan.node, plan.etcd) = (node.to_owned(), lines.to_owned());
        Gateway::start(&plan).await
    };
    // These gateways serve neither Nacos nor Consul.
    let stranger = start("stranger", "operators = ['alice', '10.0.0.1']").await?;
    let operator = start("operator", "operators = ['127.0.0.1']").await?;
    let file = single.home.dir().join("snapshot.db").display().to_string();
    let snapshot = ["snapshot", "save", &file];
    same("without a login", refusal(&stranger, &snapshot)?, None)?;

    run(single.gateway.gateway.admin, "create shop --write dev")?;
    for arguments in [
        &snapshot[..],
        &["user", "add", "root:mine"],
        &["role", "add", "root"],
        &["auth", "enable"],
    ] {
        let error = refusal(&stranger, arguments)?.unwrap_or_default();
        ensure!(
            error.contains("gateway.etcd.operators"),
            "{arguments:?}: {error}"
        );
    }
    same(
        "the operator's snapshot",
        refusal(&operator, &snapshot)?,
        None,
    )?;
    users::enable_through(&operator.connect()?).await?;

    // From here on etcd decides, and the list grants nothing.
    let error = refusal(&operator, &snapshot)?.unwrap_or_default();
    ensure!(error.contains("user name is empty"), "{error}");
    let root = format!("--user=root:{}", users::PASSWORD);
    let as_root = [&snapshot[..], &[&root]].concat();
    same("root's snapshot", refusal(&stranger, &as_root)?, None)
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_is_closed_for_deleted_entries_queries_and_services() -> Result<()> {
    let query =
        format!(r#"{{"Name": "q", "Token": "{MANAGEMENT}", "Service": {{"Service": "web"}}}}"#);
    let deletion = [
        (Method::PUT, "kv/a", "secret"),
        (Method::DELETE, "kv/a", ""),
    ];
    for (settings, requests) in [
        (ACLS, &deletion[..]),
        // Only this gateway knows that a token is needed.
        (&format!("tokens = ['{MANAGEMENT}']"), &deletion),
        (ACLS, &[(Method::POST, "query", &query)]),
        (
            ACLS,
            &[(Method::PUT, "agent/service/register", r#"{"Name": "db"}"#)],
        ),
    ] {
        let single = Single::start(settings).await?;
        let address = single.consul.address;
        for (method, path, body) in requests {
            let path = format!("/v1/{path}?token={MANAGEMENT}");
            let request =
                plain_http::request(address, method.clone(), &path, (*body).to_owned().into())?;
            same(&path, plain_http::call(address, request).await?.status, 200)?;
        }
        check_snapshot_is_closed(&single).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_stays_closed_after_the_last_config_is_deleted() -> Result<()> {
    let single = Single::start(ACLS).await?;
    let form = format!("tenant=dev&group=G&dataId=a&content=secret&password={MANAGEMENT}");
    for method in ["POST", "DELETE"] {
        let line = format!("{method} v1/cs/configs");
        same(&line, single.nacos.request(&line, &form).await?.status, 200)?;
    }
    check_snapshot_is_closed(&single).await
}

/// Also asks a new gateway, which has neither the history nor the settings of the first.
async fn check_snapshot_is_closed(single: &Single) -> Result<()> {
    let mut plan = GatewayPlan::new(single.home.endpoints());
    plan.node = "later".to_owned();
    let file = single.home.dir().join("snapshot.db").display().to_string();
    for gateway in [&single.gateway.gateway, &Gateway::start(&plan).await?] {
        let error = refusal(gateway, &["snapshot", "save", &file])?;
        ensure!(error.is_some_and(|error| error.contains("gateway.etcd.operators")));
    }
    Ok(())
}
