//! Configs: concurrent writes, listeners, history, quotas and the import.

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use meridian_tests::{
    cluster::Cluster, expect::same, gateway::run_cli, nacos::named, release::Release, wait::poll,
};
use serde_json::{Value, json};

use crate::fixture::{Single, nacos_only};

#[tokio::test]
async fn concurrent_swaps_at_two_gateways_lose_no_increment() -> Result<()> {
    let single = Single::start("").await?;
    let (_gateway, other) = nacos_only(&single.home.endpoint(0), "").await?;
    let first = single.nacos.connect().await?;
    first.publish("counter", "0").await?;
    let increment = async |n: usize| {
        let client = [single.nacos, other][n % 2].connect().await?;
        let read = async || {
            let config = client.config("counter").await?;
            anyhow::Ok((
                config["content"]
                    .as_str()
                    .unwrap_or_default()
                    .parse::<u32>()?,
                config["md5"].clone(),
            ))
        };
        let mut done = 0;
        while done < 10 {
            let (count, md5) = poll("the counter exists", read).await?;
            let swap = named(
                "counter",
                json!({"content": (count + 1).to_string(), "casMd5": md5}),
            );
            let response = client.attempt("ConfigPublishRequest", &swap).await?;
            if response["success"] == true {
                ensure!(
                    read().await?.0 > count,
                    "the client does not read its own write"
                );
                done += 1;
            } else {
                same("code", &response["errorCode"], &json!(500))?;
            }
        }
        Ok(())
    };
    try_join_all((0..4).map(increment)).await?;
    poll("all increments count", || async {
        same("counter", &first.config("counter").await?["content"], "40")
    })
    .await
}

/// The other members could have stored another value.
#[tokio::test]
async fn write_that_changes_nothing_needs_the_homes_quorum() -> Result<()> {
    let mut home = Cluster::triple(Release::newest()?).await?;
    let (_gateway, nacos) = nacos_only(&home.endpoint(0), "").await?;
    let client = nacos.connect().await?;
    client.publish("app", "one").await?;
    home.kill(1);
    home.kill(2);
    let response = client
        .attempt(
            "ConfigPublishRequest",
            &named("app", json!({"content": "one"})),
        )
        .await?;
    same("code", &response["errorCode"], &json!(500))
}

#[tokio::test]
async fn listener_is_notified_only_of_what_it_would_read() -> Result<()> {
    let single = Single::start("").await?;
    let mut client = single.nacos.connect().await?;
    let beta = async |address: &str| {
        single
            .nacos
            .send(
                "POST v1/cs/configs",
                &format!("dataId=app&group=DEFAULT_GROUP&content=beta&betaIps={address}"),
            )
            .await
    };
    client.publish("app", "one").await?;
    client.listen("app").await?;
    client.listen("mark").await?;
    client.publish("app", "one").await?;
    beta("10.0.0.9").await?;
    client.publish("mark", "x").await?;
    let mut next = async || {
        anyhow::Ok(
            serde_json::from_slice::<Value>(&client.next_push().await?.json)?["dataId"].take(),
        )
    };
    same("first push", next().await?, "mark")?;
    beta("127.0.0.1").await?;
    same("push of the beta", next().await?, "app")?;
    single
        .nacos
        .send(
            "DELETE v1/cs/configs?beta=true&dataId=app&group=DEFAULT_GROUP",
            "",
        )
        .await?;
    same("push of its end", next().await?, "app")
}

#[tokio::test]
async fn history_undo_quotas_and_the_audit_log_know_nacos_names() -> Result<()> {
    let single = Single::start("[quotas.dev]\nprefix = 'dev/'\nkeys = 1").await?;
    let client = single.nacos.connect().await?;
    client
        .call(
            "ConfigPublishRequest",
            "dev/app",
            json!({"content": "a: 1", "additionMap": {"type": "yaml"}}),
        )
        .await?;
    let good = client.config("dev/app").await?;
    let revision = single.home.connect(0)?.revision().await?;
    client.publish("dev/app", "broken").await?;
    let admin = single.gateway.gateway.admin;
    let run = |command: &str| {
        let command = format!("{command} --nacos --admin {admin}");
        let (code, output) = run_cli(&command.split(' ').collect::<Vec<_>>(), &[])?;
        ensure!(code == Some(0), "{command}: {output}");
        Ok(output)
    };
    let history = run("history dev/DEFAULT_GROUP/app")?;
    ensure!(
        history.contains("broken") && !history.contains("md5"),
        "{history}"
    );
    run(&format!("undo --prefix dev/ --to {revision} --yes"))?;
    poll("the undo applies", || async {
        let restored = client.config("dev/app").await?;
        ["content", "md5", "contentType"]
            .into_iter()
            .try_for_each(|field| same(field, &restored[field], &good[field]))
    })
    .await?;

    for (name, content, advice) in [
        ("dev/second", "x".to_owned(), "quotas.dev.keys"),
        ("large", "x".repeat(3 << 20), "too large"),
    ] {
        let refusal = client
            .attempt(
                "ConfigPublishRequest",
                &named(name, json!({"content": content})),
            )
            .await?;
        ensure!(refusal.to_string().contains(advice), "{refusal}");
    }
    poll("the audit log has the write", || async {
        let log = std::fs::read_to_string(single.home.dir().join("audit"))?;
        let is_write = |line: &str| {
            line.contains("ConfigPublishRequest") && line.contains("dev/DEFAULT_GROUP/app")
        };
        ensure!(
            log.lines().any(is_write) && !log.contains("broken"),
            "{log}"
        );
        Ok(())
    })
    .await
}

#[tokio::test]
async fn import_checks_copies_and_compares() -> Result<()> {
    let source = Single::start("").await?;
    let target = Single::start("").await?;
    let client = source.nacos.connect().await?;
    for n in 0..120 {
        client
            .publish(&format!("dev/{n}"), "a=\u{4e2d} & +")
            .await?;
    }
    client.register("ephemeral", 1).await?;
    for (line, form) in [
        (
            "POST v1/console/namespaces",
            "customNamespaceId=empty&namespaceName=Empty",
        ),
        (
            "POST v1/cs/configs",
            "tenant=dev&group=DEFAULT_GROUP&dataId=1&content=beta&betaIps=10.0.0.9",
        ),
        (
            "POST v1/ns/instance",
            "serviceName=G@@db&ip=127.0.0.1&port=1&ephemeral=false&enabled=false&weight=2.5&metadata=a=b",
        ),
        (
            "PUT v1/ns/service",
            "serviceName=G@@db&protectThreshold=0.5",
        ),
    ] {
        source.nacos.send(line, form).await?;
    }
    let import = |flags: &str, code, text: &str| {
        let command = format!(
            "import nacos --from {} --to {} {flags}",
            source.nacos.http, target.nacos.http
        );
        let (actual, output) = run_cli(&command.split_whitespace().collect::<Vec<_>>(), &[])?;
        ensure!(
            actual == Some(code) && output.contains(text),
            "{flags}: {output}"
        );
        Ok(())
    };
    let copy = target.nacos.connect().await?;
    copy.publish("dev/7", "other").await?;
    import(
        "",
        1,
        "dev/DEFAULT_GROUP/7: its content differs. Pass --overwrite",
    )?;
    import("--overwrite --dry-run", 0, "119 new, 1 different")?;
    import("--namespace typo", 1, "nothing to copy")?;
    import(
        "--namespace empty --namespace typo --dry-run",
        0,
        "typo has nothing to copy",
    )?;
    import("--check", 1, "119 new, 1 different")?;
    import("--overwrite", 0, "120 equal")?;
    same(
        "content",
        &copy.config("dev/119").await?["content"],
        "a=\u{4e2d} & +",
    )?;
    same(
        "ephemeral instances",
        copy.ports("ephemeral").await?.len(),
        0,
    )?;
    for (path, text) in [
        ("console/namespaces", "Empty"),
        (
            "cs/configs?beta=true&tenant=dev&group=DEFAULT_GROUP&dataId=1",
            "10.0.0.9",
        ),
        (
            "ns/instance?serviceName=G@@db&ip=127.0.0.1&port=1",
            r#""enabled":false"#,
        ),
        ("ns/service?serviceName=G@@db", "0.5"),
    ] {
        let body = target.nacos.send(&format!("GET v1/{path}"), "").await?;
        ensure!(body.contains(text), "{path}: {body}");
    }
    Ok(())
}
