//! Lets an installation with marked data refuse requests, move, lose writes and diverge.

use std::fs;

use anyhow::{Context, Result, ensure};
use http::Method;
use meridian_tests::{
    client::PASSWORD,
    installation::{Installation, Machine, Plan, has_diverged},
    nacos::Nacos,
    plain_http, request, users,
    wait::poll,
};
use serde_json::Value;

use super::Search;
use crate::permit;

/// What any user of a machine can fetch.
const DOCUMENTS: [&str; 8] = [
    "/metrics",
    "/mirror.json",
    "/move.json",
    "/overview.json",
    "/readyz",
    "/serving",
    "/status-all.json",
    "/status.json",
];

const CONSUL_PORT: u16 = 8500;
const NACOS_PORT: u16 = 8848;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_log_status_or_metric_shows_a_key_a_value_or_a_secret() -> Result<()> {
    let _permit = permit().await;
    let plan = Plan::two_sites()?.without_gateways().with_users();
    let mut sites = Installation::start(&plan.set("log.level = 'debug'")).await?;
    let mut search = Search::default();
    let result = run_faults(&mut sites, &mut search).await;
    sites.explain(result)?;
    for machine in sites.machines() {
        search.scan(&format!("the log of {}", machine.id), &machine.log());
    }
    search.finish()
}

async fn run_faults(sites: &mut Installation, search: &mut Search) -> Result<()> {
    let key = search.mark("the key");
    let value = search.mark("the value");
    let token = configure(sites, search).await?;
    add_own_secrets(sites, search).await?;
    use_protocols(sites.site("us"), search, [&key, &value, &token]).await?;
    let revision = sites.site("us").write(&key, &value).await?.to_string();
    let undo = ["undo", &key, "--revision", &revision, "--yes"];
    sites.site("us").run(&undo).await?;
    scan_documents(sites, search).await?;

    // Only the operator who asks for a switchover sees the keys of direct clients.
    let direct = sites.site("us").site_etcd()?;
    direct.write(format!("{key}/direct"), value.clone()).await?;
    poll("the direct write blocks a switchover", || async {
        let refused = sites.site("us");
        let refused = refused.run_move(&["switchover", "--to", "eu", "--dry-run"]);
        let refused = refused.await?;
        ensure!(
            !refused.success && refused.output.contains(&key),
            "{refused:?}"
        );
        Ok(())
    })
    .await?;
    sites
        .switch_over("us", "eu", &["--allow-direct-writes"])
        .await?;
    sites.wait_settled("eu").await?;
    scan_documents(sites, search).await?;

    let standby = sites.site("us").site_etcd()?;
    standby
        .write(format!("{key}/foreign"), value.clone())
        .await?;
    let has_stopped = |status: &Value| status["mirror"]["state"] == "diverged";
    let us = sites.site("us");
    us.wait_until("the mirror stops", has_stopped).await?;
    scan_documents(sites, search).await?;
    sites.rebuild("us").await?;
    sites.wait_settled("eu").await?;

    sites.site_mut("eu").kill().await?;
    let former = sites.site("eu").site_etcd()?;
    former.write(format!("{key}/lost"), value.clone()).await?;
    poll("the failover succeeds", || async {
        let failover = ["move", "failover", "--to", "us", "--accept-loss", "any"];
        sites.site("us").run(&failover).await
    })
    .await?;
    sites.repair()?;
    let eu = sites.site("eu");
    eu.wait_until("eu has diverged", has_diverged).await?;
    scan_documents(sites, search).await
}

/// Turns on an archive, the audit log, Consul and Nacos. Returns Consul's management token.
async fn configure(sites: &Installation, search: &mut Search) -> Result<String> {
    let token = search.mark("Consul's token");
    let archive_key = search.mark("the archive's key").repeat(2);
    let dir = sites.dir();
    fs::write(dir.join("tokens"), &token)?;
    fs::write(dir.join("archive.key"), archive_key)?;
    fs::create_dir(dir.join("archive"))?;
    let settings = format!(
        "audit.file = 'audit.log'
         archive = {{ url = 'file://{}/archive', key_file = 'archive.key' }}
         [gateway]
         acl.default_policy = 'deny'
         consul = {{ http = ':{CONSUL_PORT}', allow_plaintext = true, tokens.file = 'tokens' }}
         nacos = {{ listen = ':{NACOS_PORT}', allow_plaintext = true }}",
        dir.display()
    );
    let file = dir.join("settings.toml");
    fs::write(&file, settings)?;
    let apply = ["config", "apply", &file.display().to_string()];
    let output = sites.site("us").attempt(&apply).await?.expect_success()?;
    search.scan("`config apply`", &output);
    sites.wait_settled("us").await?;
    Ok(token)
}

/// Adds the secrets that the installation has created.
async fn add_own_secrets(sites: &Installation, search: &mut Search) -> Result<()> {
    search.add("the password of etcd's users", PASSWORD);
    for machine in sites.machines() {
        search.add_private_key(&machine.dir.join("node.key"))?;
        search.add_private_key(&machine.dir.join("ca.key"))?;
    }
    let hub = sites.site("us");
    let settings: Value = serde_json::from_slice(&fs::read(hub.dir.join("settings.json"))?)?;
    for name in ["secret.hub", "secret.frontend", "secret.archive"] {
        search.add(name, settings[name]["value"].as_str().context(name)?);
    }
    let printed = hub.run_json(&["token", "--gateway", "ap"]).await?;
    search.add_token(printed["tokens"][0]["token"].as_str().context("no token")?)
}

/// Sends requests that succeed, and requests that fail for their credentials or their form.
async fn use_protocols(
    machine: &Machine,
    search: &mut Search,
    [key, value, token]: [&String; 3],
) -> Result<()> {
    let wrong = search.mark("a mistyped password");
    let anonymous = machine.connect_anonymously()?;
    ensure!(!users::accepts(&anonymous, "root", &wrong).await?);
    let forged = anonymous.with("token", &wrong)?;
    ensure!(forged.write(key.clone(), value.clone()).await.is_err());
    let mut leased = request::put(key.clone(), value.clone());
    leased.lease = 1;
    ensure!(machine.connect()?.put(leased).await.is_err());

    let consul = (machine.address, CONSUL_PORT).into();
    for (path, status) in [
        (format!("kv/{key}?token={token}"), 200),
        (format!("kv/{key}?token={wrong}"), 403),
        (format!("txn?token={token}"), 400),
    ] {
        poll("Consul responds", || async {
            let path = format!("/v1/{path}");
            let put = plain_http::request(consul, Method::PUT, &path, value.clone().into())?;
            let response = plain_http::call(consul, put).await?;
            ensure!(response.status == status, "{response:?}");
            Ok(())
        })
        .await?;
    }

    let create = ["logins", "create", "shop", "--write", "public"];
    let login = machine.run_json(&create).await?;
    let password = login["password"].as_str().context("no password")?;
    search.add("the password of a login", password);
    let nacos = Nacos::at((machine.address, NACOS_PORT).into());
    let form = format!("username=shop&password={wrong}");
    let refused = nacos.request("POST v1/auth/login", &form).await?;
    ensure!(!refused.status.is_success(), "{refused:?}");
    poll("the login publishes a config", || async {
        nacos.log_in(password).await?.publish(key, value).await
    })
    .await
}

async fn scan_documents(sites: &Installation, search: &mut Search) -> Result<()> {
    for machine in sites.machines() {
        for path in DOCUMENTS {
            let body = plain_http::get(machine.admin(), path).await?.body;
            let place = format!("{path} of {}", machine.id);
            search.scan(&place, &String::from_utf8_lossy(&body));
        }
        for command in ["status --details", "doctor", "config show"] {
            let words: Vec<_> = command.split(' ').collect();
            let output = machine.attempt(&words).await?.output;
            search.scan(&format!("`{command}` on {}", machine.id), &output);
        }
    }
    Ok(())
}
