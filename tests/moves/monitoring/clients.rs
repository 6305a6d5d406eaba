//! A light load on each protocol of one gateway.

use std::{net::SocketAddr, time::Duration};

use anyhow::Result;
use meridian_gateway_zookeeper::{
    client::Client as ZooKeeper,
    proto::{ANY_VERSION, ClientRequest, ConnectRequest},
};
use meridian_tests::{client::Client, consul::Consul, installation::Installation, ports, request};
use tokio::{
    net::{TcpStream, UdpSocket},
    task::JoinSet,
    time::{sleep, timeout},
};

const INTERVAL: Duration = Duration::from_millis(500);

/// Shorter than a gateway's own timeouts, so that clients abandon their requests in an outage.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(4);

const DNS_QUERY: &[u8] = b"\0\x01\0\0\0\x01\0\0\0\0\0\0\x03web\x07service\x06consul\0\0\x01\0\x01";

/// The client ports of a gateway.
#[derive(Clone, Copy)]
pub(super) struct Frontends {
    pub(super) etcd: SocketAddr,
    pub(super) consul: SocketAddr,
    dns: SocketAddr,
    zookeeper: SocketAddr,
}

impl Frontends {
    /// Restarts a gateway with all frontends.
    pub(super) async fn enable(sites: &mut Installation, gateway: usize) -> Result<Self> {
        let [consul, dns, zookeeper] = ports::free()?;
        let settings = format!(
            "[gateway]\nconsul = {{ http = '{consul}', dns = '{dns}' }}\nzookeeper.listen = '{zookeeper}'"
        );
        sites.gateways[gateway].restart_with(&settings).await?;
        let etcd = sites
            .plaintext(sites.gateways[gateway].client_address())
            .await?;
        Ok(Self {
            etcd,
            consul,
            dns,
            zookeeper,
        })
    }

    /// The clients ignore errors, and run until the result is dropped.
    pub(super) fn start_clients(self) -> JoinSet<()> {
        let mut clients = JoinSet::new();
        clients.spawn(repeat(move || self.use_etcd()));
        clients.spawn(repeat(move || self.use_consul()));
        clients.spawn(repeat(move || self.use_zookeeper()));
        clients
    }

    async fn use_etcd(self) -> Result<()> {
        let client = Client::connect(&format!("http://{}", self.etcd))?;
        client.write("load", "x").await?;
        client.range(request::get("load")).await?;
        Ok(())
    }

    async fn use_consul(self) -> Result<()> {
        UdpSocket::bind("127.0.0.1:0")
            .await?
            .send_to(DNS_QUERY, self.dns)
            .await?;
        let consul = Consul {
            address: self.consul,
        };
        consul
            .put("/v1/kv/load", &fastrand::u32(..).to_string())
            .await
            .map(drop)
    }

    async fn use_zookeeper(self) -> Result<()> {
        let mut client = ZooKeeper::connect(
            TcpStream::connect(self.zookeeper).await?,
            ConnectRequest::default(),
            false,
        )
        .await?;
        client
            .call(ClientRequest::SetData {
                path: "/".to_owned(),
                data: None,
                version: ANY_VERSION,
            })
            .await?;
        client
            .call(ClientRequest::GetData {
                path: "/missing".to_owned(),
                watch: false,
            })
            .await?;
        client.call(ClientRequest::CloseSession).await?;
        Ok(())
    }
}

async fn repeat<F: Future<Output = Result<()>>>(round: impl Fn() -> F) {
    loop {
        drop(timeout(CLIENT_TIMEOUT, round()).await);
        sleep(INTERVAL).await;
    }
}
