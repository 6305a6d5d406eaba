//! gRPC, H2PING and TLS checks against real servers.

use std::{fs, net::SocketAddr, sync::Arc};

use anyhow::{Context, Result, ensure};
use http::{Request, Response, StatusCode};
use http_body_util::Empty;
use hyper::{body::Incoming, service::service_fn};
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    service::TowerToHyperService,
};
use meridian_tests::{
    consul::Consul,
    pki::Authority,
    wait::{TIMEOUT, eventually},
};
use rustls::{ServerConfig, crypto::aws_lc_rs};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpStream},
    task::JoinHandle,
};
use tokio_rustls::TlsAcceptor;
use tonic_health::server::HealthReporter;

use crate::fixture::single;

/// The name of a service of the health server.
const SERVICE: &str = "shop.v1.Cart";

/// Three servers. Those with TLS have an untrusted certificate.
struct Servers {
    grpc: SocketAddr,
    secure_grpc: SocketAddr,
    https: SocketAddr,
    reporter: HealthReporter,
    tasks: Vec<JoinHandle<()>>,
}

impl Servers {
    async fn start() -> Result<Self> {
        let directory = tempfile::tempdir().context("create a directory")?;
        let (reporter, health) = tonic_health::server::health_reporter();
        reporter
            .set_service_status(SERVICE, tonic_health::ServingStatus::Serving)
            .await;
        let mut tasks = Vec::new();
        let mut open = async |tls: Option<&'static [u8]>| {
            let listener = TcpListener::bind("127.0.0.1:0").await?;
            let address = listener.local_addr()?;
            let tls = tls
                .map(|alpn| acceptor(directory.path(), alpn))
                .transpose()?;
            let health = health.clone();
            tasks.push(tokio::spawn(async move {
                while let Ok((stream, _)) = listener.accept().await {
                    let tls = tls.clone();
                    let health = health.clone();
                    tokio::spawn(async move {
                        let Some((stream, h2)) = secured(stream, tls).await else {
                            return;
                        };
                        let io = TokioIo::new(stream);
                        if h2 {
                            let service = TowerToHyperService::new(health);
                            let http =
                                hyper::server::conn::http2::Builder::new(TokioExecutor::new());
                            drop(http.serve_connection(io, service).await);
                        } else {
                            let http = hyper::server::conn::http1::Builder::new();
                            drop(http.serve_connection(io, service_fn(hello)).await);
                        }
                    });
                }
            }));
            anyhow::Ok(address)
        };
        Ok(Self {
            grpc: open(None).await?,
            secure_grpc: open(Some(b"h2")).await?,
            https: open(Some(b"http/1.1")).await?,
            reporter,
            tasks,
        })
    }

    fn stop(&self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

trait Io: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Io for T {}

/// Completes the TLS handshake, if any. Also returns whether to use HTTP/2.
async fn secured(stream: TcpStream, tls: Option<TlsAcceptor>) -> Option<(Box<dyn Io>, bool)> {
    let Some(tls) = tls else {
        return Some((Box::new(stream), true));
    };
    let stream = tls.accept(stream).await.ok()?;
    let h2 = stream.get_ref().1.alpn_protocol() == Some(b"h2");
    Some((Box::new(stream), h2))
}

fn acceptor(directory: &std::path::Path, alpn: &[u8]) -> Result<TlsAcceptor> {
    let identity = Authority::new(directory, "unknown")?.issue("server")?;
    let chain = CertificateDer::pem_slice_iter(&fs::read(&identity.cert)?)
        .collect::<Result<Vec<_>, _>>()
        .context("read a certificate")?;
    let key = PrivateKeyDer::from_pem_slice(&fs::read(&identity.key)?).context("read a key")?;
    let mut config = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(chain, key)?;
    config.alpn_protocols = vec![alpn.to_vec()];
    Ok(TlsAcceptor::from(Arc::new(config)))
}

async fn hello(
    _: Request<Incoming>,
) -> Result<Response<Empty<bytes::Bytes>>, std::convert::Infallible> {
    let mut response = Response::new(Empty::new());
    *response.status_mut() = StatusCode::NO_CONTENT;
    Ok(response)
}

/// Waits until each check, by id, has this status and its output has this text in it.
async fn wait_for_checks(consul: Consul, expected: &[(&str, &str, &str)]) -> Result<()> {
    eventually(TIMEOUT, "the checks have the expected results", || async {
        let all = consul.get("/v1/agent/checks").await?;
        for (id, status, output) in expected {
            let text = |name: &str| all[id][name].as_str().unwrap_or_default().to_owned();
            ensure!(
                text("Status") == *status && text("Output").contains(output),
                "{id}: {} {:?}, not {status} {output:?}",
                text("Status"),
                text("Output")
            );
        }
        anyhow::Ok(())
    })
    .await
}

#[tokio::test]
async fn grpc_h2ping_and_tls_checks_work_against_real_servers() -> Result<()> {
    let (_cluster, gateway) = single().await?;
    let servers = Servers::start().await?;
    let grpc = servers.grpc;
    let secure = servers.secure_grpc;
    let https = servers.https;
    let check = |id: &str, fields: Value| {
        let mut check = json!({"CheckID": id, "Name": id, "Interval": "1s", "Timeout": "5s"});
        let known = check.as_object_mut().into_iter();
        for known in known {
            known.extend(fields.as_object().cloned().unwrap_or_default());
        }
        check
    };
    let checks = [
        check("grpc", json!({"GRPC": format!("{grpc}")})),
        check("grpc-service", json!({"GRPC": format!("{grpc}/{SERVICE}")})),
        check(
            "grpc-unknown",
            json!({"GRPC": format!("{grpc}/no.such.Service")}),
        ),
        check(
            "grpc-tls",
            json!({"GRPC": format!("{secure}/{SERVICE}"), "GRPCUseTLS": true, "TLSSkipVerify": true}),
        ),
        check(
            "grpc-trust",
            json!({"GRPC": format!("{secure}/{SERVICE}"), "GRPCUseTLS": true}),
        ),
        check(
            "ping",
            json!({"H2PING": format!("{grpc}"), "H2PingUseTLS": false}),
        ),
        check(
            "ping-tls",
            json!({"H2PING": format!("{secure}"), "TLSSkipVerify": true}),
        ),
        check(
            "https",
            json!({"HTTP": format!("https://{https}/"), "TLSSkipVerify": true}),
        ),
        check("https-trust", json!({"HTTP": format!("https://{https}/")})),
        check(
            "tcp-tls",
            json!({"TCP": format!("{https}"), "TCPUseTLS": true, "TLSSkipVerify": true}),
        ),
    ];
    let service = json!({"Name": "shop", "ID": "shop", "Checks": checks}).to_string();
    gateway
        .consul
        .put("/v1/agent/service/register", &service)
        .await?;
    let passing = |id| (id, "passing", "");
    let distrusted = |id| (id, "critical", "certificate");
    let always = [
        ("grpc-unknown", "critical", ""),
        distrusted("grpc-trust"),
        distrusted("https-trust"),
    ];
    let healthy = [
        "grpc",
        "grpc-service",
        "grpc-tls",
        "ping",
        "ping-tls",
        "https",
        "tcp-tls",
    ];
    let good: Vec<_> = healthy.map(passing).into_iter().chain(always).collect();
    wait_for_checks(gateway.consul, &good)
        .await
        .context("all servers are healthy")?;
    servers
        .reporter
        .set_service_status(SERVICE, tonic_health::ServingStatus::NotServing)
        .await;
    let failing = [
        ("grpc-service", "critical", "not serving"),
        ("grpc-tls", "critical", "not serving"),
        passing("grpc"),
        passing("ping"),
    ];
    wait_for_checks(gateway.consul, &failing)
        .await
        .context("one service is not serving")?;
    servers
        .reporter
        .set_service_status(SERVICE, tonic_health::ServingStatus::Serving)
        .await;
    wait_for_checks(gateway.consul, &good)
        .await
        .context("all servers are healthy again")?;
    servers.stop();
    let gone: Vec<_> = healthy.map(|id| (id, "critical", "")).into();
    wait_for_checks(gateway.consul, &gone)
        .await
        .context("all servers are stopped")
}
