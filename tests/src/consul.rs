//! Consul's side of gateways: processes with a Consul door, and a client that tells what it was told.
//!
//! Owns addresses and the form of requests; what answers should say is the tests' part.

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

/// Starts given up after this many port clashes in a row.
const START_TRIES: usize = 5;

/// A gateway with a Consul door.
#[derive(Debug)]
pub struct ConsulGateway {
    /// The process.
    pub gateway: Gateway,
    /// Its Consul door.
    pub consul: Consul,
    /// Where its DNS is.
    pub dns: SocketAddr,
}

/// A Consul client of one address.
#[derive(Clone, Copy, Debug)]
pub struct Consul {
    /// Where it asks.
    pub address: SocketAddr,
}

impl ConsulGateway {
    /// Starts `plan` with a Consul door that has these further lines, and waits until it is ready.
    ///
    /// # Errors
    /// When it does not come up.
    pub async fn start(plan: &GatewayPlan, lines: &str) -> Result<Self> {
        let mut last = None;
        for _ in 0..START_TRIES {
            let [http, dns] = ports::free::<2>()?;
            let table = format!("[gateway.consul]\nhttp = \"{http}\"\ndns = \"{dns}\"\n{lines}\n");
            let plan = GatewayPlan {
                tables: format!("{}\n{table}", plan.tables),
                ..plan.clone()
            };
            match Gateway::start(&plan).await {
                Ok(gateway) => {
                    let consul = Consul { address: http };
                    return Ok(Self {
                        gateway,
                        consul,
                        dns,
                    });
                }
                Err(error) => last = Some(error),
            }
        }
        Err(last.context("no try was made")?)
    }
}

impl Consul {
    /// One request.
    ///
    /// # Errors
    /// When no answer comes.
    pub async fn request(&self, method: Method, path: &str, body: &str) -> Result<HttpResponse> {
        let body = Bytes::copy_from_slice(body.as_bytes());
        let request = plain_http::request(self.address, method, path, body)?;
        plain_http::call(self.address, request).await
    }

    /// What `GET path` answers, which must be 200.
    ///
    /// # Errors
    /// When it is not, or no JSON.
    pub async fn get(&self, path: &str) -> Result<Value> {
        let answer = self.request(Method::GET, path, "").await?;
        let status = answer.status;
        ensure!(status.is_success(), "{path}: {status} {:?}", answer.body);
        answer.json()
    }

    /// What `PUT path` answers, which must be 200.
    ///
    /// # Errors
    /// When it is not.
    pub async fn put(&self, path: &str, body: &str) -> Result<String> {
        let answer = self.request(Method::PUT, path, body).await?;
        let status = answer.status;
        ensure!(status.is_success(), "{path}: {status} {:?}", answer.body);
        Ok(String::from_utf8_lossy(&answer.body).into_owned())
    }

    /// The index that `GET path` tells.
    ///
    /// # Errors
    /// When it tells none.
    pub async fn index(&self, path: &str) -> Result<u64> {
        let answer = self.request(Method::GET, path, "").await?;
        index(&answer)
    }

    /// The status of each check of a service, by id, as this gateway has it now.
    ///
    /// # Errors
    /// When it cannot be read.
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

    /// Whether all checks of a service have this status here, and there is one.
    ///
    /// # Errors
    /// When not.
    pub async fn expect_status(&self, service: &str, status: &str) -> Result<()> {
        let found = self.statuses(service).await?;
        let all = found.iter().all(|(_, actual)| actual == status);
        ensure!(all && !found.is_empty(), "{service}: {found:?}");
        Ok(())
    }
}

/// The index that an answer tells.
///
/// # Errors
/// When it tells none.
pub fn index(answer: &HttpResponse) -> Result<u64> {
    let header = answer.headers.get("x-consul-index");
    let header = header.with_context(|| format!("no index in {:?}", answer.headers))?;
    Ok(header.to_str()?.parse()?)
}
