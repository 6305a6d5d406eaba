//! Compares the verdict that a region's gateway shows with what then happens.

use std::{convert::Infallible, time::Duration};

use anyhow::{Result, ensure};
use meridian_tests::{
    deployment::{Component, Deployment, poll},
    plain_http::admin_json,
};
use serde_json::Value;

/// A node answers from its cache for this long.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

async fn overview(sites: &Deployment, region: usize) -> Result<Value> {
    admin_json(sites.admin(region, Component::Gateway), "/overview.json").await
}

/// Waits until `region` promises an automatic failover. Returns whether it also promises to lose no write.
pub(super) async fn wait_for_promise(sites: &Deployment, region: usize) -> Result<bool> {
    poll("the verdict promises an automatic failover", || async {
        let verdict = &overview(sites, region).await?["verdict"];
        ensure!(verdict["answer"] == "automatic", "{verdict}");
        Ok(verdict["lossless"] == true)
    })
    .await
}

/// Waits until `region` no longer shows a verdict that asks the reader to wait.
pub(super) async fn wait_until_lasting(sites: &Deployment, region: usize) -> Result<()> {
    poll("a transient verdict ends", || async {
        let verdict = &overview(sites, region).await?["verdict"];
        ensure!(verdict["transient"] == false, "{verdict}");
        Ok(())
    })
    .await
}

/// Stores in `advice` any verdict of `regions` that comes with the advice to fail over.
pub(super) async fn watch_advice(
    sites: &Deployment,
    regions: [usize; 2],
    advice: &mut Option<String>,
) -> Infallible {
    loop {
        for region in regions {
            let overview = overview(sites, region).await.unwrap_or_default();
            let mut findings = overview["attention"].as_array().into_iter().flatten();
            if findings.any(|found| found["command"].to_string().contains("move failover")) {
                *advice = Some(overview["verdict"].to_string());
            }
        }
        tokio::time::sleep(SAMPLE_INTERVAL).await;
    }
}
