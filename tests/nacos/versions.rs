//! The versions of a config outlast etcd's compaction, within their bounds.

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use meridian_tests::{expect::same, gateway::run_cli, request, wait::poll};

use crate::fixture::Single;

/// Compacts etcd, and restarts the gateway so that its replica has no history either.
async fn forget_history(single: &mut Single) -> Result<()> {
    let home = single.home.connect(0)?;
    home.put(request::put("later", "")).await?;
    home.compact_at(home.revision().await?).await?;
    single.gateway.gateway.restart()?;
    single.gateway.gateway.ready().await
}

/// Runs a command about Nacos' configs that must end with `code`, and returns its output.
fn run(single: &Single, command: &str, code: i32) -> Result<String> {
    let command = format!("{command} --nacos --admin {}", single.gateway.gateway.admin);
    let (actual, output) = run_cli(&command.split(' ').collect::<Vec<_>>(), &[])?;
    ensure!(actual == Some(code), "{command}: {output}");
    Ok(output)
}

async fn publish(single: &Single, name: &str, content: &str) -> Result<i64> {
    let form = format!("group=G&dataId={name}&content={content}");
    single.nacos.send("POST v1/cs/configs", &form).await?;
    single.home.revision().await
}

async fn expect_content(single: &Single, name: &str, expected: &str) -> Result<()> {
    poll(name, || async {
        let line = format!("GET v1/cs/configs?group=G&dataId={name}");
        let content = single.nacos.send(&line, "").await?;
        ensure!(content == expected, "{name} has {content:.40}");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn concurrent_publications_are_all_stored() -> Result<()> {
    let single = Single::start("").await?;
    let contents: Vec<_> = (0..40).map(|number| format!("content-{number}")).collect();
    try_join_all(
        contents
            .iter()
            .map(|content| publish(&single, "app", content)),
    )
    .await?;
    let home = single.home.connect(0)?;
    let stored = home
        .range(request::get("meridian/v1/nacos/config/public/G/app"))
        .await?;
    same(
        "the writes",
        stored.kvs.first().map(|config| config.version),
        Some(40),
    )
}

#[tokio::test]
async fn changes_deletions_and_undos_can_be_undone_after_a_compaction() -> Result<()> {
    let mut single = Single::start("").await?;
    publish(&single, "deleted", "gone").await?;
    let first = publish(&single, "app", "one").await?;
    publish(&single, "app", "two").await?;
    publish(&single, "app", "three").await?;
    publish(&single, "new", "stays").await?;
    single
        .nacos
        .send("DELETE v1/cs/configs", "group=G&dataId=deleted")
        .await?;
    forget_history(&mut single).await?;

    let history = run(&single, "history public/G/app", 0)?;
    for line in ["+ one", "- one", "- two", "+ three", "from 127.0.0.1"] {
        ensure!(history.contains(line), "{line}: {history}");
    }
    run(&single, "undo public/G/app --revision last --yes", 0)?;
    expect_content(&single, "app", "two").await?;
    forget_history(&mut single).await?;
    run(&single, "undo public/G/app --revision last --yes", 0)?;
    expect_content(&single, "app", "three").await?;

    // Nothing proves that `new` was absent then, so the undo must leave it.
    let command = format!("undo --prefix public/ --to-revision {first} --yes");
    let output = run(&single, &command, 0)?;
    ensure!(output.contains("no kept version"), "{output}");
    for (name, content) in [("app", "one"), ("deleted", "gone"), ("new", "stays")] {
        expect_content(&single, name, content).await?;
    }
    Ok(())
}

#[tokio::test]
async fn write_succeeds_without_room_for_the_former_version_and_no_undo_deletes_it() -> Result<()> {
    let quota = "[quotas.versions]\nprefix = 'meridian/v1/nacos/version/'\nbytes = 1000";
    let mut single = Single::start(quota).await?;
    // The first pair exceeds the quota, and the second a request.
    for (name, bytes) in [("medium", 2000), ("large", 1 << 20)] {
        publish(&single, name, &"a".repeat(bytes)).await?;
        publish(&single, name, &"b".repeat(bytes)).await?;
        forget_history(&mut single).await?;
        for point in ["--revision last", "--to-revision 2"] {
            let output = run(&single, &format!("undo public/G/{name} {point} --yes"), 1)?;
            ensure!(output.contains("no longer available"), "{output}");
        }
        expect_content(&single, name, &"b".repeat(bytes)).await?;
    }
    Ok(())
}

#[tokio::test]
async fn config_keeps_only_its_newest_versions() -> Result<()> {
    let single = Single::start("").await?;
    for number in 0..=110 {
        publish(&single, "busy", &number.to_string()).await?;
    }
    let home = single.home.connect(0)?;
    poll("the oldest versions are deleted", || async {
        let prefix = "meridian/v1/nacos/version/".into();
        let kept = home.range(request::list(&prefix)).await?.kvs;
        same("versions", kept.len(), 100)?;
        ensure!(kept[0].value.ends_with(b"\n10"), "{:?}", kept[0]);
        Ok(())
    })
    .await
}
