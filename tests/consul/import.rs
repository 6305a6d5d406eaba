//! The move from a real Consul: its data, and an agent's files.

use std::fs;

use anyhow::{Result, ensure};
use http::Method;
use meridian_tests::{
    cluster::Cluster,
    consul::{Consul, ConsulGateway},
    expect,
    gateway::run_cli,
    ports,
    prerequisite::require,
    process::Process,
    release::{self, Release},
    wait::{TIMEOUT, eventually},
};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::fixture::{plan, wait_for_regions};

const ROOT: &str = "root-secret";
const SECRET: &str = "5ec4e700-0000-4000-8000-000000000001";

async fn send(consul: Consul, method: Method, path: &str, body: impl ToString) -> Result<Value> {
    let separator = if path.contains('?') { '&' } else { '?' };
    let response = consul
        .request(
            method,
            &format!("/v1/{path}{separator}token={ROOT}"),
            &body.to_string(),
        )
        .await?;
    ensure!(
        response.status.is_success(),
        "{path}: {} {:?}",
        response.status,
        response.body
    );
    Ok(response.json().unwrap_or_default())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn import_copies_a_real_consul_and_can_be_repeated() -> Result<()> {
    let Some(program) = require("Consul", release::consul())? else {
        return Ok(());
    };
    let dir = tempfile::tempdir()?;
    let [http, server, lan] = ports::free()?;
    let config = format!(
        "ports {{ http={} server={} serf_lan={} serf_wan=-1 dns=-1 grpc=-1 }} primary_datacenter=\"dc1\" \
         acl {{ enabled=true default_policy=\"deny\" tokens {{ master=\"{ROOT}\" }} }}",
        http.port(),
        server.port(),
        lan.port()
    );
    let args = ["agent", "-dev", "-bind=127.0.0.1", "-hcl", &config].map(str::to_owned);
    let _process = Process::start(
        "consul",
        &program,
        &args,
        &[],
        &dir.path().join("consul.log"),
    )?;
    let cluster = Cluster::single(Release::newest()?).await?;
    let lines = format!("tokens = [{ROOT:?}]\n[gateway.acl]");
    let gateway = ConsulGateway::start(&plan(&cluster.endpoint(0), "us", 1), &lines).await?;
    let source = Consul { address: http };
    let target = gateway.consul;
    let put = async |path: &str, body: Value| send(source, Method::PUT, path, body).await;

    let rules = "key_prefix \"app/\" { policy = \"write\" }";
    let policy = || {
        put(
            "acl/policy",
            json!({"Name": "app", "Rules": rules, "Datacenters": ["dc1"]}),
        )
    };
    eventually(TIMEOUT, "Consul has ACLs", policy).await?;
    put("acl/role", json!({"Name": "apps", "Policies": [{"Name": "app"}], "ServiceIdentities": [{"ServiceName": "web"}]})).await?;
    put(
        "acl/token",
        json!({"SecretID": SECRET, "Roles": [{"Name": "apps"}], "ExpirationTTL": "1h"}),
    )
    .await?;
    put(
        "acl/token",
        json!({"Local": true, "Policies": [{"Name": "global-management"}]}),
    )
    .await?;
    put(
        "acl/policy",
        json!({"Name": "dns", "Rules": "node_prefix \"\" { policy = \"read\" }"}),
    )
    .await?;
    put(
        "acl/token/00000000-0000-0000-0000-000000000002",
        json!({"Policies": [{"Name": "dns"}]}),
    )
    .await?;
    for n in 0..70 {
        put(&format!("kv/app/{n}?flags={}", u64::MAX - n), json!(n)).await?;
    }
    put("kv/app/large%20%3F%25", json!("x".repeat(500_000))).await?;
    send(source, Method::PUT, "kv/folder/", "").await?;
    for behavior in ["release", "delete"] {
        let session = put(
            "session/create",
            json!({"Behavior": behavior, "Checks": []}),
        )
        .await?;
        put(
            &format!(
                "kv/{behavior}?acquire={}",
                session["ID"].as_str().unwrap_or_default()
            ),
            json!(1),
        )
        .await?;
    }
    let check = json!({"CheckID": "up", "Name": "up", "Status": "passing", "ServiceID": "db-1",
        "Definition": {"TCP": "db:5432", "Interval": "90s"}});
    let service = json!({"ID": "db-1", "Service": "db", "Port": 5432, "Tags": ["b", "a"], "Meta": {"empty": ""},
        "Weights": {"Passing": 10, "Warning": 0}});
    put("catalog/register", json!({"Node": "RDS", "Address": "db.example.org", "NodeMeta": {"a": "b"}, "Service": service, "Check": check})).await?;
    put(
        "config",
        json!({"Kind": "service-defaults", "Name": "db", "Protocol": "tcp"}),
    )
    .await?;
    let query = json!({"Name": "db-query", "Service": {"Service": "db", "Failover": {"Datacenters": ["dc1"]}}, "Token": ROOT,
        "DNS": {"TTL": "0s"}});
    let query = send(source, Method::POST, "query", query).await?;

    let token = dir.path().join("token");
    fs::write(&token, ROOT)?;
    let import = |options: &str, code: i32, expected: &str| {
        let token = token.display();
        let to = target.address;
        let line = format!(
            "import consul --from {http} --to {to} --datacenter dc1=us --from-token-file {token} --to-token-file {token} {options}"
        );
        let (exit, output) = run_cli(&line.split_whitespace().collect::<Vec<_>>(), &[])?;
        ensure!(
            exit == Some(code) && output.contains(expected) && !output.contains(SECRET),
            "{options}: {exit:?} {output}"
        );
        Ok(())
    };
    import("--dry-run", 0, "1 service-defaults entries")?;
    import("--check", 1, "does not have it")?;
    import("", 0, "73 new")?;
    import("", 0, "0 new, 0 different, 73 equal")?;
    put("kv/app/1", json!("changed")).await?;
    put("kv/app/later", json!(1)).await?;
    import("", 1, "--overwrite")?;
    import("--overwrite", 0, "1 new, 1 different")?;

    let path = format!("query/{}/execute", query["ID"].as_str().unwrap_or_default());
    let found = send(target, Method::GET, &path, "").await?;
    expect::same(
        "tags",
        &found["Nodes"][0]["Service"]["Tags"],
        &json!(["b", "a"]),
    )?;
    let weights = &found["Nodes"][0]["Service"]["Weights"];
    expect::same("weights", weights, &json!({"Passing": 10, "Warning": 0}))?;
    expect::same("TTL", &found["DNS"]["TTL"], &json!("0s"))?;
    expect::same(
        "flags",
        &target.get(&format!("/v1/kv/app/0?token={SECRET}")).await?[0]["Flags"],
        &json!(u64::MAX),
    )?;
    for (path, status) in [
        (format!("kv/release?token={SECRET}"), 403),
        (format!("kv/delete?token={ROOT}"), 404),
    ] {
        expect::same(
            &path,
            target
                .request(Method::GET, &format!("/v1/{path}"), "")
                .await?
                .status
                .as_u16(),
            status,
        )?;
    }
    let takeover = json!({"ID": query["ID"], "Service": {"Service": "other"}});
    ensure!(
        send(target, Method::POST, "query?keep-id", takeover)
            .await
            .is_err(),
        "a query was replaced"
    );
    let missing = target
        .request(Method::GET, "/v1/connect/intentions", "")
        .await?;
    ensure!(
        missing.status == 404 && missing.body.starts_with(b"meridian: "),
        "{:?}",
        missing.body
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dry_run_applies_the_size_limit_and_the_global_prefixes_of_the_gateway() -> Result<()> {
    let start = async |lines: &str| {
        let cluster = Cluster::single(Release::newest()?).await?;
        let [us, eu] = ["us", "eu"].map(|region| plan(&cluster.endpoint(0), region, 1));
        let (us, eu) = tokio::try_join!(
            ConsulGateway::start(&us, lines),
            ConsulGateway::start(&eu, lines)
        )?;
        for gateway in [&eu, &us] {
            wait_for_regions(gateway.consul, &["us", "eu"]).await?;
        }
        anyhow::Ok((us.consul, (us, eu, cluster)))
    };
    let ((source, _source), (target, _target)) = tokio::try_join!(
        start("kv_max_value_size = 800000"),
        start("kv_max_value_size = 700000\nglobal_prefixes = ['all/']")
    )?;
    let import = |options: &str, code: i32, expected: &str| {
        let line = format!(
            "import consul --from {} --to {} {options}",
            source.address, target.address
        );
        let (exit, output) = run_cli(&line.split_whitespace().collect::<Vec<_>>(), &[])?;
        ensure!(
            exit == Some(code) && output.contains(expected),
            "{options}: {exit:?} {output}"
        );
        Ok(())
    };
    for (key, value) in [
        ("own?dc=us", "1"),
        ("own?dc=eu", "2"),
        ("all/a?dc=us", "1"),
        ("all/a?dc=eu", "2"),
    ] {
        source.put(&format!("/v1/kv/{key}"), value).await?;
    }
    import(
        "--dry-run --overwrite",
        1,
        "global_prefixes makes them one entry",
    )?;
    source.put("/v1/kv/all/a?dc=eu", "1").await?;
    source.put("/v1/kv/large", &"x".repeat(700_001)).await?;
    import("--dry-run", 1, "kv_max_value_size")?;
    source.put("/v1/kv/large", &"x".repeat(700_000)).await?;
    import("", 0, "has all records")
}

#[tokio::test]
async fn only_local_files_run_scripts() -> Result<()> {
    let cluster = Cluster::single(Release::newest()?).await?;
    let file = tempfile::NamedTempFile::new()?;
    let definitions = r#"
        check { name = "slow" status = "passing" args = ["sleep", "600"] interval = "1s" timeout = "100ms" }
        service {
          name = "web"
          check { name = "ok", args = ["echo", "${fine}"], interval = "1s" }
          checks = [{ id = "Own", interval = "1s", args = ["sh", "-c", <<-END
            yes | head -c 1000000; exit 1
            END
          ] }]
        }"#;
    fs::write(&file, definitions)?;
    let lines = format!(
        "service_files = [{:?}]\nenable_local_script_checks = true",
        file.path()
    );
    let gateway = ConsulGateway::start(&plan(&cluster.endpoint(0), "dc1", 2), &lines).await?;
    eventually(TIMEOUT, "the scripts have run", || async {
        let checks = gateway.consul.get("/v1/agent/checks").await?;
        let found = ["service:web:2", "Own", "slow"].map(|id| &checks[id]["Status"]);
        ensure!(found == ["passing", "warning", "critical"], "{checks}");
        expect::same(
            "output",
            &checks["service:web:2"]["Output"],
            &json!("${fine}\n"),
        )
    })
    .await?;
    let remote = r#"{"Name": "remote", "Args": ["true"], "Interval": "1s"}"#;
    let refused = gateway.consul.put("/v1/agent/check/register", remote).await;
    ensure!(refused.is_err_and(|error| error.to_string().contains("Scripts are disabled")));
    Ok(())
}

#[tokio::test]
async fn service_files_are_loaded_at_the_start_and_on_reload() -> Result<()> {
    let cluster = Cluster::single(Release::newest()?).await?;
    let dir = tempfile::tempdir()?;
    let write = |name: &str, text: &str| fs::write(dir.path().join(name), text);
    write(
        "a.json",
        r#"{"datacenter": "dc1", "checks": [{"id": "disk", "name": "disk", "service_id": "web", "ttl": "1h"}],
        "services": [{"name": "db", "port": 5432, "enable_tag_override": true}]}"#,
    )?;
    write(
        "b.hcl",
        r#"
        service {
          name = "web"
          meta { version = 2 }
          tagged_addresses { wan { address = "203.0.113.1", port = 80 } }
          check { ttl = "1h" }
          check {
            ttl    = "1h"
            status = "passing",
          }
        }
        service { name = "cache" "tags" = ["a"] }"#,
    )?;
    write("notes.txt", "not a definition")?;
    let lines = format!(
        "service_files = [{:?}]\ntokens = [{ROOT:?}]\n[gateway.acl]",
        dir.path()
    );
    let mut gateway = ConsulGateway::start(&plan(&cluster.endpoint(0), "us", 1), &lines).await?;
    let consul = gateway.consul;
    let wait_for = async |expected: &str| {
        eventually(TIMEOUT, expected, || async {
            let mut ids = Vec::new();
            for list in ["agent/services", "agent/checks"] {
                let found = send(consul, Method::GET, list, "").await?;
                ids.extend(
                    found
                        .as_object()
                        .into_iter()
                        .flatten()
                        .map(|(id, _)| id.clone()),
                );
            }
            ids.sort();
            expect::same("ids", &*ids.join(" "), expected)
        })
        .await
    };
    wait_for("cache db disk service:web:1 service:web:2 web").await?;
    send(
        consul,
        Method::PUT,
        "agent/service/register",
        json!({"Name": "api"}),
    )
    .await?;

    write(
        "b.hcl",
        r#"service { name = "web" check { args = ["/bin/true"] interval = "1s" } }"#,
    )?;
    let error = send(consul, Method::PUT, "agent/reload", "").await.err();
    ensure!(
        error
            .as_ref()
            .is_some_and(|error| error.to_string().contains("b.hcl")),
        "{error:?}"
    );
    write("b.hcl", r#"service { name = "web" }"#)?;
    send(consul, Method::PUT, "agent/reload", "").await?;
    wait_for("api db disk web").await?;

    let node = gateway.gateway.process();
    write("broken.json", "{")?;
    node.signal(Signal::HUP)?;
    eventually(TIMEOUT, "the log names the invalid file", || async {
        ensure!(node.log().contains("broken.json"));
        Ok(())
    })
    .await?;
    wait_for("api db disk web").await?;
    write("broken.json", r#"{"service": {"name": "new"}}"#)?;
    node.signal(Signal::HUP)?;
    wait_for("api db disk new web").await?;
    fs::remove_file(dir.path().join("broken.json"))?;

    fs::remove_file(dir.path().join("a.json"))?;
    gateway.gateway.restart()?;
    wait_for("api web").await
}
