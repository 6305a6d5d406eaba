//! A gateway process with the Consul frontend, and a client for its HTTP API.

use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::Method;
use serde_json::Value;

use crate::{
    gateway::{Gateway, GatewayPlan},
    plain_http::{self, HttpResponse},
    ports,
};

#[derive(Debug)]
pub struct ConsulGateway {
    pub gateway: Gateway,
    pub consul: Consul,
    pub dns: SocketAddr,
}

#[derive(Clone, Copy, Debug)]
pub struct Consul {
    pub address: SocketAddr,
}

impl ConsulGateway {
    /// Starts a gateway with these additional lines in `[gateway.consul]`, and waits until it is ready.
    pub async fn start(plan: &GatewayPlan, lines: &str) -> Result<Self> {
        let [http, dns] = ports::free()?;
        let mut plan = plan.clone();
        plan.tables +=
            &format!("\n[gateway.consul]\nhttp = \"{http}\"\ndns = \"{dns}\"\n{lines}\n");
        Ok(Self {
            gateway: Gateway::start(&plan).await?,
            consul: Consul { address: http },
            dns,
        })
    }
}

impl Consul {
    pub async fn request(&self, method: Method, path: &str, body: &str) -> Result<HttpResponse> {
        let body = Bytes::copy_from_slice(body.as_bytes());
        let request = plain_http::request(self.address, method, path, body)?;
        plain_http::call(self.address, request).await
    }

    /// Sends a GET request that must succeed, and returns the body.
    pub async fn get(&self, path: &str) -> Result<Value> {
        let response = self.request(Method::GET, path, "").await?;
        let status = response.status;
        ensure!(status.is_success(), "{path}: {status} {:?}", response.body);
        response.json()
    }

    /// Sends a PUT request that must succeed, and returns the body.
    pub async fn put(&self, path: &str, body: &str) -> Result<String> {
        let response = self.request(Method::PUT, path, body).await?;
        let status = response.status;
        ensure!(status.is_success(), "{path}: {status} {:?}", response.body);
        Ok(String::from_utf8_lossy(&response.body).into_owned())
    }

    /// Returns the `X-Consul-Index` of `path`.
    pub async fn index(&self, path: &str) -> Result<u64> {
        let response = self.request(Method::GET, path, "").await?;
        index(&response)
    }

    /// Returns the id and status of each check of a service, using a stale read.
    pub async fn statuses(&self, service: &str) -> Result<Vec<(String, String)>> {
        let entries = self
            .get(&format!("/v1/health/service/{service}?stale"))
            .await?;
        let checks = entries.as_array().into_iter().flatten();
        let checks = checks.flat_map(|entry| entry["Checks"].as_array().into_iter().flatten());
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        Ok(checks
            .filter(|check| check["ServiceID"] != "")
            .map(|check| (text(&check["CheckID"]), text(&check["Status"])))
            .collect())
    }

    /// Fails unless the service has checks and all of them have `status`.
    pub async fn expect_status(&self, service: &str, status: &str) -> Result<()> {
        let found = self.statuses(service).await?;
        let all = found.iter().all(|(_, actual)| actual == status);
        ensure!(all && !found.is_empty(), "{service}: {found:?}");
        Ok(())
    }
}

/// Returns the `X-Consul-Index` header.
pub fn index(response: &HttpResponse) -> Result<u64> {
    let header = response.headers.get("x-consul-index");
    let header = header.with_context(|| format!("no index in {:?}", response.headers))?;
    Ok(header.to_str()?.parse()?)
}
