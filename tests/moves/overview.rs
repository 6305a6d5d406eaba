//! The overview behind the status page and `meridian top`.

use anyhow::{Result, ensure};
use meridian_tests::{
    installation::{Installation, Plan},
    node::NodeProcess,
    plain_http::{admin_json, get, post},
    wait::{TIMEOUT, eventually},
};
use serde_json::{Value, json};

use crate::permit;

/// Waits until the overview of `node` has the expected value at each JSON pointer.
async fn expect(node: &NodeProcess, expected: Value) -> Result<()> {
    eventually(TIMEOUT, "the overview changes", || async {
        let overview = admin_json(node.admin, "/overview.json").await?;
        for (pointer, value) in expected.as_object().into_iter().flatten() {
            ensure!(
                overview.pointer(pointer) == Some(value),
                "{pointer} is not {value}: {overview}"
            );
        }
        anyhow::Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_reports_who_can_take_over_even_while_the_home_is_down() -> Result<()> {
    let _permit = permit().await;
    let mut sites = Installation::start(&Plan::two_sites()?).await?;
    let gateway = sites.gateways.remove(1);
    let gateway = &gateway.process;
    let html = String::from_utf8(get(gateway.admin, "/").await?.body.into())?;
    let files: Vec<_> = html
        .split('"')
        .filter(|part| part.starts_with("page/") || part.starts_with("docs/"))
        .collect();
    ensure!(files.contains(&"page/page.js"), "{html}");
    for file in files {
        ensure!(
            get(gateway.admin, &format!("/{file}")).await?.status == 200,
            "{file}"
        );
    }
    ensure!(
        post(sites.site("eu").process.admin, "/move?switchover&to=eu", "")
            .await?
            .status
            == 401
    );
    let healthy = json!({"/home": "us", "/verdict/answer": "manual", "/verdict/level": "ok", "/history/charts/0/series/0/region": "eu"});
    expect(gateway, healthy).await?;

    sites.site("us").site_etcd()?.write("direct", "x").await?;
    expect(
        gateway,
        json!({"/verdict/level": "warning", "/key_figures/2/value": "Direct writes"}),
    )
    .await?;

    // The hub of eu still responds, but has nowhere to store writes.
    sites.cluster_mut("eu").kill(0);
    expect(
        gateway,
        json!({"/verdict/answer": "no", "/regions/1/name": "eu", "/regions/1/level": "critical"}),
    )
    .await?;

    sites.repair()?;
    sites.settle().await?;
    expect(gateway, json!({"/verdict/successor": "eu"})).await?;
    sites.site_mut("us").process.kill();
    let command = format!(
        "meridian move failover --to eu --accept-loss any --dry-run --dir {}",
        sites.site("eu").dir.display()
    );
    expect(
        gateway,
        json!({"/verdict/answer": "home-down", "/attention/0/command": command}),
    )
    .await?;

    sites
        .site("eu")
        .run_move(&["failover", "--to", "eu", "--accept-loss", "any"])
        .await?
        .expect_success()?;
    expect(gateway, json!({"/home": "eu", "/verdict/answer": "no", "/moves/0/kind": "failover", "/moves/0/from": "us"})).await
}
