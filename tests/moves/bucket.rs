//! A real S3 server as the arbiter (decision 0055).

use std::net::Ipv4Addr;

use anyhow::{Result, ensure};
use meridian_tests::{
    installation::{Group, Installation, Plan, Role, SITES, TOLERANT},
    prerequisite::require,
    release, request, s3,
    wait::poll,
};
use serde_json::Value;

use crate::{all_permits, load::Writer};

/// Waits until both sites use the bucket at `url`, or else the witness, and `standby` may take over.
async fn wait_for_arbiter(sites: &Installation, url: Option<&str>, standby: &str) -> Result<()> {
    let is_protected = |status: &Value| {
        let failover = &status["failover"];
        failover["arbiter_bucket"].as_str() == url
            && failover["arbiter_reachable"] == true
            && failover["in_sync"] == standby
    };
    for region in SITES {
        let hub = sites.site(region);
        hub.wait_until("the arbiter protects the home", is_protected)
            .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_sites_change_their_arbiter_under_load_and_fail_over_with_a_bucket() -> Result<()> {
    let Some(program) = require("SeaweedFS", release::seaweedfs())? else {
        return Ok(());
    };
    let _permits = all_permits().await;
    let dir = tempfile::tempdir()?;
    let server = s3::Server::start(&program, Ipv4Addr::LOCALHOST, dir.path()).await?;
    let url = server.url("arbiter");
    let plan = Plan::new(&[Group::site("us", 1)]).set(TOLERANT);
    let mut sites = Installation::init(&plan, Vec::new(), &["--arbiter", &url]).await?;
    let result = change_and_fail_over(&mut sites, &url).await;
    sites.explain(result)
}

async fn change_and_fail_over(sites: &mut Installation, url: &str) -> Result<()> {
    sites.join("us/us-1", Role::Site, "eu").await?;
    wait_for_arbiter(sites, Some(url), "eu").await?;
    sites.join("us/us-1", Role::Witness, "ap").await?;

    let home = sites.site("us");
    let wrong = format!(
        "arbiter.url={}",
        url.replace("s3://archive/", "s3://archive_/")
    );
    let refusal = home.run(&["config", "set", &wrong]).await;
    ensure!(
        refusal
            .as_ref()
            .is_err_and(|error| format!("{error:#}").contains("arbiter.url: cannot use")),
        "{refusal:?}"
    );

    let writers = SITES.map(|region| Writer::start(region, &sites.site(region).endpoint()));
    home.run(&["config", "unset", "arbiter.url"]).await?;
    wait_for_arbiter(sites, None, "eu").await?;
    home.run(&["config", "set", &format!("arbiter.url={url}")])
        .await?;
    wait_for_arbiter(sites, Some(url), "eu").await?;
    for writer in writers {
        writer.end().await?.assert_all_acknowledged()?;
    }

    sites.site("us").write("last", "acknowledged").await?;
    sites.kill(&["us/us-1", "ap/ap-1"]).await?;
    sites.site("eu").write("after", "the failover").await?;
    let client = sites.site("eu").connect()?;
    let found = poll("a read", || async {
        Ok(client.range(request::get("last")).await?)
    })
    .await?;
    ensure!(found.kvs.len() == 1, "the last write is lost");
    sites.machine_mut("us/us-1").start()?;
    wait_for_arbiter(sites, Some(url), "us").await
}
