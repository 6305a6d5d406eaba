//! Clusters, check targets and requests that several tests share.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU16, AtomicU64, Ordering},
    },
};

use anyhow::{Context, Result, ensure};
use http::Method;
use meridian_tests::{
    cluster::Cluster,
    consul::{Consul, ConsulGateway},
    gateway::GatewayPlan,
    plain_http,
    release::Release,
    wait::{TIMEOUT, eventually},
    wan::TcpWan,
};
use serde_json::Value;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
};

pub(crate) const REGISTER: &str = "/v1/agent/service/register";

/// Both gateways of `us` run on one machine, which is also that of the test's client.
const SAME_MACHINE: &str = "agent = \"machine-us\"\ntrusted_proxies = [\"127.0.0.1\"]";

/// A home and two regions: `us` with two gateways, `eu` with one.
pub(crate) struct TwoRegions {
    pub(crate) us: Vec<ConsulGateway>,
    pub(crate) eu: ConsulGateway,
    /// The network between `us` and the home.
    pub(crate) wan: TcpWan,
    /// The home.
    pub(crate) cluster: Cluster,
}

impl TwoRegions {
    pub(crate) async fn start() -> Result<Self> {
        let cluster = Cluster::single(Release::newest()?).await?;
        let wan = TcpWan::start(cluster.address(0)).await?;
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

pub(crate) async fn wait_for_regions(consul: Consul, regions: &[&str]) -> Result<()> {
    eventually(TIMEOUT, "all regions are listed", || async {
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

/// Starts one gateway that connects directly to its home.
pub(crate) async fn single() -> Result<(Cluster, ConsulGateway)> {
    let cluster = Cluster::single(Release::newest()?).await?;
    let gateway = ConsulGateway::start(&plan(&cluster.endpoint(0), "dc1", 1), "").await?;
    Ok((cluster, gateway))
}

pub(crate) async fn create_session(consul: Consul, body: &Value) -> Result<String> {
    let created: Value =
        serde_json::from_str(&consul.put("/v1/session/create", &body.to_string()).await?)?;
    Ok(created["ID"].as_str().context("an id")?.to_owned())
}

/// Sends a request for a machine, as a load balancer does.
pub(crate) async fn send(
    consul: Consul,
    machine: &str,
    method: Method,
    path: &str,
    body: &Value,
) -> Result<Value> {
    let mut request = plain_http::request(consul.address, method, path, body.to_string().into())?;
    let hops = format!("127.0.0.66, {machine}");
    request
        .headers_mut()
        .insert("x-forwarded-for", hops.parse()?);
    let response = plain_http::call(consul.address, request).await?;
    ensure!(response.status.is_success(), "{path}: {:?}", response.body);
    Ok(response.json().unwrap_or_default())
}

/// An HTTP server to run health checks against. It stops with the test's runtime.
pub(crate) struct Target {
    pub(crate) address: SocketAddr,
    status: Arc<AtomicU16>,
    requests: Arc<AtomicU64>,
}

impl Target {
    pub(crate) async fn start() -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let status = Arc::new(AtomicU16::new(200));
        let requests = Arc::new(AtomicU64::new(0));
        let current_status = Arc::clone(&status);
        let counted = Arc::clone(&requests);
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                counted.fetch_add(1, Ordering::SeqCst);
                let status = current_status.load(Ordering::SeqCst);
                tokio::spawn(async move {
                    let _ = stream.read(&mut [0; 2048]).await;
                    let response = format!("HTTP/1.1 {status} X\r\nContent-Length: 0\r\n\r\n");
                    let _ = stream.write_all(response.as_bytes()).await;
                });
            }
        });
        Ok(Self {
            address,
            status,
            requests,
        })
    }

    pub(crate) fn set_status(&self, status: u16) {
        self.status.store(status, Ordering::SeqCst);
    }

    pub(crate) fn requests(&self) -> u64 {
        self.requests.load(Ordering::SeqCst)
    }
}
