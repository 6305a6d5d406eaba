//! Starts Consul, and calls its HTTP API or a gateway's.

use std::{net::SocketAddr, path::Path, process::Command};

use anyhow::{Result, ensure};
use bytes::Bytes;
use http::{Request, Response};
use meridian_runtime::http_client;
use meridian_testkit::{ports, process::Process};

use crate::servers::Launcher;

/// Starts an agent with these space-separated `flags`. Returns its HTTP and DNS addresses too.
pub(crate) async fn start(
    launcher: &Launcher,
    program: &Path,
    flags: &str,
) -> Result<(Process, [SocketAddr; 2])> {
    let addresses @ [http, dns, ..] = ports::free::<5>()?;
    let mut command = Command::new(program);
    command
        .args("agent -bind 127.0.0.1 -datacenter us -grpc-port -1 -log-level warn".split(' '))
        .args(flags.split(' '))
        .arg("-data-dir")
        .arg(launcher.new_dir("consul-data")?);
    for (name, address) in ["http", "dns", "server", "serf-lan", "serf-wan"]
        .iter()
        .zip(addresses)
    {
        command.arg(format!("-{name}-port={}", address.port()));
    }
    let mut process = launcher.spawn("consul", &mut command)?;
    process
        .wait_ready(|| async {
            HttpClient::connect(http)
                .await?
                .send("PUT", "/v1/kv/ready", "")
                .await
                .map(drop)
        })
        .await?;
    Ok((process, [http, dns]))
}

/// A persistent HTTP/1.1 connection.
pub(crate) struct HttpClient(http_client::HttpClient);

impl HttpClient {
    pub(crate) async fn connect(address: SocketAddr) -> Result<Self> {
        Ok(Self(meridian_tests::plain_http::connect(address).await?))
    }

    /// Sends a request. Any status other than 200 is an error.
    pub(crate) async fn send(
        &mut self,
        method: &str,
        path: &str,
        body: impl ToString,
    ) -> Result<Response<Bytes>> {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("host", "localhost");
        let response = self.0.send(request.body(body.to_string().into())?).await?;
        let (head, body) = response.into_parts();
        let body = http_client::read_body(body, usize::MAX).await?;
        ensure!(
            head.status == 200,
            "{method} {path} returned {}: {body:?}",
            head.status
        );
        Ok(Response::from_parts(head, body))
    }
}
