//! One home, and gateways with Consul doors before it, each region's on a way of its own.

use anyhow::{Result, ensure};
use meridian_tests::{
    cluster::Cluster,
    consul::{Consul, ConsulGateway},
    gateway::GatewayPlan,
    release::Release,
    wait::{TIMEOUT, eventually},
    wan::Wan,
};

/// Both gateways of `us` run on one machine, which is also that of the test's client.
const SAME_MACHINE: &str = "agent = \"machine-us\"\ntrusted_proxies = [\"127.0.0.1\"]";

/// A home and two regions: `us` with two gateways, `eu` with one.
pub(crate) struct TwoRegions {
    pub(crate) us: Vec<ConsulGateway>,
    pub(crate) eu: ConsulGateway,
    /// The way of us.
    pub(crate) wan: Wan,
    /// The home.
    pub(crate) cluster: Cluster,
}

impl TwoRegions {
    pub(crate) async fn start() -> Result<Self> {
        let cluster = Cluster::single(Release::newest()?).await?;
        let wan = Wan::start(cluster.address(0)).await?;
        let mut us = Vec::new();
        for n in 1..=2 {
            us.push(ConsulGateway::start(&plan(&wan.endpoint(), "us", n), SAME_MACHINE).await?);
        }
        let eu = ConsulGateway::start(&plan(&cluster.endpoint(0), "eu", 1), "").await?;
        for gateway in us.iter().chain([&eu]) {
            wait_for_regions(gateway.consul, &["us", "eu"]).await?;
        }
        Ok(Self {
            us,
            eu,
            wan,
            cluster,
        })
    }
}

/// Waits until a gateway has heard of these regions.
pub(crate) async fn wait_for_regions(consul: Consul, regions: &[&str]) -> Result<()> {
    eventually(TIMEOUT, "it has heard of all regions", || async {
        let known = consul.get("/v1/catalog/datacenters").await?;
        let known: Vec<_> = known.as_array().into_iter().flatten().collect();
        let all = regions
            .iter()
            .all(|region| known.iter().any(|known| *known == region));
        ensure!(all, "{known:?}");
        anyhow::Ok(())
    })
    .await
}

/// Gateway `n` of `region`.
pub(crate) fn plan(home: &str, region: &str, n: usize) -> GatewayPlan {
    GatewayPlan {
        node: format!("gw-{n}"),
        region: region.to_owned(),
        ..GatewayPlan::new(vec![home.to_owned()])
    }
}

/// One gateway straight before a home.
pub(crate) async fn single() -> Result<(Cluster, ConsulGateway)> {
    let cluster = Cluster::single(Release::newest()?).await?;
    let gateway = ConsulGateway::start(&plan(&cluster.endpoint(0), "dc1", 1), "").await?;
    Ok((cluster, gateway))
}
