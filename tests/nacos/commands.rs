//! `meridian logins`, on gateways that have no Consul port.

use std::{fs, net::SocketAddr};

use anyhow::{Context, Result, ensure};
use http::Method;
use meridian_tests::{
    cluster::Cluster,
    expect::same,
    gateway::{Gateway, GatewayPlan, run_cli},
    installation::{Group, Installation, Plan},
    nacos::{Nacos, named},
    plain_http,
    release::Release,
    users,
    wait::poll,
};
use serde_json::json;

use crate::fixture::{ACLS, MANAGEMENT, Single, nacos_only};

const LOGINS_ON: &str = "[gateway.acl]\ndefault_policy = 'deny'";

/// Returns whether `meridian logins` has succeeded, and its output.
fn attempt(admin: SocketAddr, arguments: &str) -> Result<(bool, String)> {
    let line = format!("logins {arguments} --admin {admin}");
    let (code, output) = run_cli(&line.split(' ').collect::<Vec<_>>(), &[])?;
    Ok((code == Some(0), output.trim().to_owned()))
}

pub(crate) fn run(admin: SocketAddr, arguments: &str) -> Result<String> {
    let (has_succeeded, output) = attempt(admin, arguments)?;
    ensure!(has_succeeded, "{arguments}: {output}");
    Ok(output)
}

fn expect_refusal(admin: SocketAddr, arguments: &str, reason: &str) -> Result<()> {
    let (has_succeeded, output) = attempt(admin, arguments)?;
    ensure!(
        !has_succeeded && output.contains(reason),
        "{arguments}: {output}"
    );
    Ok(())
}

/// Reads a config of `dev` that does not exist. So the status is 404 with the right, and 403 without it.
async fn expect_status(nacos: Nacos, password: &str, status: u16) -> Result<()> {
    let mut form = "tenant=dev&group=G&dataId=absent".to_owned();
    if !password.is_empty() {
        form += &format!("&password={password}");
    }
    let response = nacos.request("GET v1/cs/configs", &form).await?;
    same(&form, response.status.as_u16(), status)
}

#[tokio::test]
async fn login_reaches_only_its_namespaces_under_either_default_policy() -> Result<()> {
    for policy in ["deny", "allow"] {
        let home = Cluster::single(Release::newest()?).await?;
        let lines = format!("[gateway.acl]\ndefault_policy = '{policy}'");
        let (gateway, nacos) = nacos_only(&home.endpoint(0), &lines).await?;
        let logins: [(&str, &[&str], &[&str]); 4] = [
            ("reader --read dev", &["dev"], &[]),
            ("dashes --write dev-,dev--x", &[], &["dev-", "dev--x"]),
            ("public --write public", &[], &["public"]),
            ("both --read public --write dev", &["public"], &["dev"]),
        ];
        for (arguments, read, write) in logins {
            let password = run(gateway.admin, &format!("create {arguments}"))?;
            let client = nacos.log_in(&password).await?;
            for namespace in ["dev", "Dev", "dev2", "dev-", "dev--x", "public", "public2"] {
                // In `public`, the second name looks like that of a service in `dev`.
                for name in ["a", "ns--dev--a"] {
                    let fields = json!({"content": "x", "type": "registerInstance", "instance": {"ip": "127.0.0.1", "port": 1}});
                    let fields = named(&format!("{namespace}/{name}"), fields);
                    for (request, writes) in [
                        ("ConfigQueryRequest", false),
                        ("ServiceQueryRequest", false),
                        ("ConfigPublishRequest", true),
                        ("InstanceRequest", true),
                    ] {
                        let response = client.attempt(request, &fields).await?;
                        let is_denied = response["errorCode"] == 403;
                        let is_allowed =
                            write.contains(&namespace) || (!writes && read.contains(&namespace));
                        ensure!(
                            is_denied != is_allowed,
                            "{policy}, {arguments}: {request} for {namespace}/{name}: {response}"
                        );
                    }
                }
            }
        }
    }
    Ok(())
}

#[tokio::test]
async fn logins_can_be_listed_deleted_and_turned_off() -> Result<()> {
    let home = Cluster::single(Release::newest()?).await?;
    let (gateway, nacos) = nacos_only(&home.endpoint(0), LOGINS_ON).await?;
    let admin = gateway.admin;
    let password = run(admin, "create shop --write dev --read public")?;
    run(admin, "create audit --read dev,prod")?;
    for (arguments, reason) in [
        ("create shop --write prod", "exists already"),
        ("create other", "--read"),
        ("create other --write=", "is invalid"),
        ("create other --read dev&write=prod", "is invalid"),
        ("create a/b --read dev", "is invalid"),
        ("delete other", "there is no login"),
        ("disable", "gateway.acl is set"),
    ] {
        expect_refusal(admin, arguments, reason)?;
    }
    same(
        "the list",
        run(admin, "list")?,
        "audit  read: dev,prod\nshop   write: dev  read: public",
    )?;
    expect_status(nacos, &password, 404).await?;
    expect_status(nacos, "", 403).await?;

    run(admin, "delete shop")?;
    poll("the password has ended", || {
        expect_status(nacos, &password, 403)
    })
    .await?;
    let renewed = run(admin, "create shop --read dev")?;
    expect_status(nacos, &renewed, 404).await?;
    expect_status(nacos, &password, 403).await?;

    // A configuration that has lost the setting opens nothing by itself.
    drop(gateway);
    let (gateway, nacos) = nacos_only(&home.endpoint(0), "").await?;
    expect_status(nacos, "", 403).await?;
    run(gateway.admin, "disable")?;
    poll("logins are off", || expect_status(nacos, "", 404)).await?;
    let output = run(gateway.admin, "create early --read dev")?;
    ensure!(output.contains("logins are off"), "{output}");
    Ok(())
}

#[tokio::test]
async fn logins_of_a_nacos_gateway_close_the_consul_port_of_another() -> Result<()> {
    let single = Single::start("").await?;
    let (gateway, _) = nacos_only(&single.home.endpoint(0), LOGINS_ON).await?;
    let password = run(gateway.admin, "create shop --write dev")?;
    let consul = single.consul;
    poll("the other gateway enforces the ACLs", || async {
        let response = consul.request(Method::PUT, "/v1/kv/a", "x").await?;
        same("status", response.status.as_u16(), 403)
    })
    .await?;
    expect_status(single.nacos, &password, 404).await?;
    for (method, path) in [
        (Method::PUT, "/v1/acl/bootstrap".to_owned()),
        (Method::GET, format!("/v1/acl/tokens?token={password}")),
        (Method::PUT, format!("/v1/kv/a?token={password}")),
    ] {
        let response = consul.request(method, &path, "").await?;
        same(&path, response.status.as_u16(), 403)?;
    }
    let status = plain_http::admin_json(gateway.admin, "/status.json").await?;
    ensure!(status["frontends"]["consul"].is_null(), "{status}");
    let problems = status["problems"].to_string();
    ensure!(problems.contains("Enable etcd authentication"), "{status}");
    Ok(())
}

#[tokio::test]
async fn consuls_api_cannot_make_the_list_of_logins_wrong() -> Result<()> {
    let single = Single::start(ACLS).await?;
    let admin = single.gateway.gateway.admin;
    let password = run(admin, "create shop --read dev")?;
    let consul = single.consul;
    let tokens = consul
        .get(&format!("/v1/acl/tokens?token={MANAGEMENT}"))
        .await?;
    let mut tokens = tokens.as_array().context("no list")?.iter();
    let token = tokens
        .find(|token| token["SecretID"] == password)
        .context("the login is not listed")?;
    let id = token["AccessorID"].as_str().context("no accessor")?;
    let policies = json!({"Policies": [{"Name": "global-management"}]}).to_string();
    let changed = consul
        .put(&format!("/v1/acl/token/{id}?token={MANAGEMENT}"), &policies)
        .await;
    ensure!(format!("{changed:?}").contains("is a login"), "{changed:?}");
    consul
        .put(&format!("/v1/acl/token/{id}/clone?token={MANAGEMENT}"), "")
        .await?;
    same("the list", run(admin, "list")?, "shop  read: dev")
}

#[tokio::test]
async fn logins_need_an_operator_and_with_etcds_authentication_the_nodes_own_user() -> Result<()> {
    for has_authentication in [false, true] {
        let home = Cluster::single(Release::newest()?).await?;
        let token_file = home.dir().join("operators");
        fs::write(&token_file, "the-token-of-an-operator\n")?;
        let token_file = token_file.display().to_string();
        let nacos = Nacos::free()?;
        let mut plan = GatewayPlan::new(home.endpoints());
        if has_authentication {
            users::enable(&home).await?;
            plan.home_lines = users::login_config(home.dir(), "root", users::PASSWORD)?;
        }
        plan.tables = format!("{}{}\n{LOGINS_ON}", nacos.settings(), plan.home_lines);
        plan.env
            .push(("MERIDIAN__ADMIN__TOKEN_FILE".to_owned(), token_file.clone()));
        let gateway = Gateway::start(&plan).await?;
        let admin = gateway.admin;
        poll("the node serves", || async { run(admin, "list") }).await?;
        let password = run(admin, "create shop --read dev")?;
        for query in [
            "list",
            "create&name=thief&write=dev",
            "delete&name=shop",
            "disable",
        ] {
            let response = plain_http::post(admin, &format!("/logins?{query}"), "").await?;
            same(query, response.status.as_u16(), 401)?;
        }
        let remote = format!("create remote --read dev --admin-token-file {token_file}");
        if has_authentication {
            expect_refusal(admin, &remote, "only the node's own user")?;
        } else {
            run(admin, &remote)?;
        }
        expect_status(nacos, &password, 404).await?;
    }
    Ok(())
}

#[tokio::test]
async fn status_says_that_the_etcd_user_of_an_open_port_needs_the_role_root() -> Result<()> {
    let home = Cluster::single(Release::newest()?).await?;
    let root = users::enable(&home).await?;
    users::add_reader(&root, "nacos", &["meridian/v1/nacos/"]).await?;
    let nacos = Nacos::free()?;
    let mut plan = GatewayPlan::new(home.endpoints());
    plan.home_lines = users::login_config(home.dir(), "root", users::PASSWORD)?;
    let login = plan.home_lines.replace("user = \"root\"", "user = 'nacos'");
    plan.tables = format!("{}allow_open = true\n{login}", nacos.settings());
    let gateway = Gateway::start(&plan).await?;
    let expect_advice = async |is_expected| {
        let status = plain_http::admin_json(gateway.admin, "/status.json").await?;
        let has_advice = status["problems"].to_string().contains("the role root");
        same(&status["problems"].to_string(), has_advice, is_expected)
    };
    poll("the status has the advice", || expect_advice(true)).await?;
    users::grant_role(&root, "nacos", "root").await?;
    poll("the port serves", || expect_status(nacos, "", 404)).await?;
    expect_advice(false).await
}

#[tokio::test(flavor = "multi_thread")]
async fn installation_gets_logins_with_one_setting_and_one_command() -> Result<()> {
    let installation = Installation::start(&Plan::new(&[Group::site("us", 1)])).await?;
    let hub = &installation.hubs[0];
    let nacos = Nacos::free()?;
    let listen = format!("gateway.nacos.listen={}", nacos.http);
    hub.run(&["config", "set", &listen, "gateway.acl.default_policy=deny"])
        .await?;
    poll("the node serves Nacos", || hub.run(&["logins", "list"])).await?;
    let created = hub
        .run_json(&["logins", "create", "shop", "--write", "dev"])
        .await?;
    let password = created["password"].as_str().context("no password")?;
    let client = nacos.log_in(password).await?;
    client.publish("dev/app", "x").await?;
    client.register("dev/web", 1).await?;
    expect_status(nacos, "", 403).await?;
    let status = hub.status().await?;
    ensure!(status["frontends"]["consul"].is_null(), "{status}");
    same(
        "the list",
        hub.run_json(&["logins", "list"]).await?,
        json!([{"name": "shop", "read": [], "write": ["dev"]}]),
    )
}

#[test]
fn installation_accepts_two_frontends_only_with_the_same_etcd_login() -> Result<()> {
    let temporary = tempfile::tempdir()?;
    let root = temporary.path().display();
    let etcd_dir = Release::newest()?.etcd.parent().context("no directory")?;
    let path = etcd_dir.display().to_string();
    let run = |command: String| {
        let command = format!("{command} --dir {root}/us");
        run_cli(
            &command.split_whitespace().collect::<Vec<_>>(),
            &[("PATH", &path)],
        )
    };
    let (code, output) = run("init --region us --name us --address 127.0.0.1".to_owned())?;
    ensure!(code == Some(0), "{output}");
    for (password, is_accepted) in [("other", false), ("same", true)] {
        fs::write(format!("{root}/consul"), "same")?;
        fs::write(format!("{root}/nacos"), password)?;
        let (code, output) = run(format!(
            "config set gateway.acl.default_policy=deny \
             gateway.consul.user=app gateway.consul.password_file={root}/consul \
             gateway.nacos.user=app gateway.nacos.password_file={root}/nacos"
        ))?;
        ensure!((code == Some(0)) == is_accepted, "{password}: {output}");
        ensure!(is_accepted || output.contains("differs"), "{output}");
    }
    Ok(())
}
