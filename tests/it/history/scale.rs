//! History, undo and listings on a node that is small, busy or full of keys.

use std::{collections::BTreeMap, fs};

use anyhow::{Context, Result, ensure};
use futures_util::{StreamExt, TryStreamExt, stream};
use meridian_gateway_zookeeper::proto::ClientRequest;
use meridian_tests::{
    cluster::Cluster,
    expect::same,
    gateway::{Gateway, GatewayPlan},
    release::Release,
};
use serde_json::{Value, json};

use super::{
    changes,
    protocols::{Everything, create},
    run,
};

fn plan_with(home: &Cluster, setting: &str, value: usize) -> GatewayPlan {
    let mut plan = GatewayPlan::new(home.endpoints());
    plan.env
        .push((format!("MERIDIAN__{setting}"), value.to_string()));
    plan
}

fn revisions(changes: &[Value]) -> Vec<i64> {
    changes
        .iter()
        .filter_map(|change| change["revision"].as_i64())
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_of_large_values_stays_within_the_nodes_memory() -> Result<()> {
    const MEMORY_MIB: usize = 256;
    let home = Cluster::single(Release::newest()?).await?;
    let etcd = home.connect(0)?;
    for number in 0..250 {
        etcd.write("large", vec![number as u8; 500_000]).await?;
    }
    let mut gateway =
        Gateway::start(&plan_with(&home, "NODE__MEMORY_BYTES", MEMORY_MIB << 20)).await?;
    let shown = revisions(&changes(gateway.admin, "large --no-values")?);
    ensure!(shown.len() > 1);
    same(
        "the newest revisions",
        &shown,
        &Vec::from_iter(252 - shown.len() as i64..252),
    )?;
    run(
        gateway.admin,
        "undo large --revision 3-251 --yes --no-values",
        0,
        "Changed 1 keys",
    )?;
    let status = fs::read_to_string(format!("/proc/{}/status", gateway.process().id()))?;
    let peak = status
        .split_whitespace()
        .skip_while(|word| *word != "VmHWM:")
        .nth(1);
    let peak_mib = peak.context("no peak")?.parse::<usize>()? >> 10;
    ensure!(peak_mib < MEMORY_MIB, "the node has used {peak_mib} MiB");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn newest_changes_are_found_behind_busy_and_quiet_periods() -> Result<()> {
    let home = Cluster::single(Release::newest()?).await?;
    let etcd = home.connect(0)?;
    for (key, count) in [("quiet", 2), ("hot", 5000), ("other", 1500)] {
        let writes = stream::iter(0..count).map(|number: u32| etcd.write(key, number.to_string()));
        writes.buffer_unordered(64).try_collect::<Vec<_>>().await?;
    }
    // The replica keeps dropping the revisions with which a request has counted.
    let gateway = Gateway::start(&plan_with(
        &home,
        "GATEWAY__REPLICA__HISTORY_REVISIONS",
        1000,
    ))
    .await?;
    let mut writer = tokio::task::JoinSet::new();
    writer.spawn(async move {
        let writes = stream::repeat(()).map(|()| etcd.write("busy", ""));
        writes
            .buffer_unordered(4)
            .try_for_each(async |_| Ok(()))
            .await
    });
    meridian_tests::wait::poll("the replica's history is full", || async {
        ensure!(changes(gateway.admin, "busy --limit 1100")?.len() == 1100);
        Ok(())
    })
    .await?;
    for (arguments, expected) in [
        ("hot --limit 10", 4994..5004),
        ("hot --limit 3000", 2004..5004),
        ("hot --limit 10 --until 1000", 991..1001),
        ("quiet", 2..4),
    ] {
        same(
            arguments,
            revisions(&changes(gateway.admin, arguments)?),
            Vec::from_iter(expected),
        )?;
    }
    Ok(())
}

/// Returns the entries directly in `folder`, with the number of names in each.
fn entries_of(names: &[String], folder: &str) -> Vec<(String, u64)> {
    let mut entries = BTreeMap::<String, u64>::new();
    for rest in names.iter().filter_map(|name| name.strip_prefix(folder)) {
        let end = rest.find('/').map_or(rest.len(), |slash| slash + 1);
        *entries
            .entry(format!("{folder}{}", &rest[..end]))
            .or_default() += 1;
    }
    entries.into_iter().collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_of_folders_and_searches_have_every_name_once_and_in_order() -> Result<()> {
    let home = Cluster::single(Release::newest()?).await?;
    let all = Everything::start(&home, GatewayPlan::new(home.endpoints()), "").await?;
    let mut names = vec!["/top".to_owned()];
    // These sort around a folder's slash.
    for name in [
        "a", "a/x", "a/x/deep", "a-b", "a-b/x", "a-b.c", "a0", "gone", "wide", "z",
    ] {
        names.push(format!("/top/{name}"));
    }
    names.extend((0..70).map(|number| format!("/top/wide/{number}")));
    let (etcd, mut zookeeper) = (all.gateway.connect()?, all.zookeeper("app:secret").await?);
    for name in &names {
        etcd.write(name.clone(), "").await?;
        all.consul(http::Method::PUT, &format!("kv{name}"), "")
            .await?;
        create(&mut zookeeper, name, 0).await?;
    }
    // No checkpoint has stored this yet.
    let path = "/top/gone".to_owned();
    zookeeper
        .call(ClientRequest::Delete { path, version: -1 })
        .await?;
    names.sort();

    for space in ["etcd", "consul", "zookeeper"] {
        let start = usize::from(space == "consul");
        let names = names
            .iter()
            .filter(|name| space != "zookeeper" || *name != "/top/gone");
        let names: Vec<_> = names.map(|name| name[start..].to_owned()).collect();
        let request = async |key: &str, command: Value, limit: usize| {
            let body = json!({"names": space, "key": key, "prefix": true, "limit": limit, "command": command});
            let mut lines = all.request(&body).await?;
            let more = lines.pop().context("no line")?["more"] == true;
            let entry =
                |line: &Value| Some((line["key"].as_str()?.to_owned(), line["count"].as_u64()?));
            anyhow::Ok((lines.iter().filter_map(entry).collect::<Vec<_>>(), more))
        };
        for (folder, limit) in [
            ("/top/", 1),
            ("/top/", 3),
            ("/top/", 100),
            ("/top/wide/", 33),
        ] {
            let folder = &folder[start..];
            let mut listed = Vec::<(String, u64)>::new();
            let mut more = true;
            while more {
                let after = listed.last().map_or("", |(name, _)| name);
                let page = request(folder, json!({"list": {"after": after}}), limit).await?;
                listed.extend(page.0);
                more = page.1;
            }
            same(
                &format!("{space} {folder} {limit}"),
                listed,
                entries_of(&names, folder),
            )?;
        }
        for limit in [1, 12] {
            let mut found = Vec::<String>::new();
            let mut more = true;
            while more {
                let search = json!({"search": {"text": "TOP/", "after": found.last().map_or("", String::as_str)}});
                let page = request(&"/top"[start..], search, limit).await?;
                ensure!(page.0.len() == limit || !page.1, "{page:?}");
                found.extend(page.0.into_iter().map(|(name, _)| name));
                more = page.1;
            }
            same(space, &found[..], &names[1..])?;
        }
    }
    let top = all.request(&json!({"prefix": true})).await?;
    same(
        "the top, without Meridian's keys",
        json!([top[0]["key"], top[0]["count"], top.len()]),
        json!(["/", names.len(), 2]),
    )
}
