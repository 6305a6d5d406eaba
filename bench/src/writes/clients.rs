//! The writes of each protocol. Every one changes something, because a server may skip a write of the same value.

use std::net::SocketAddr;

use anyhow::{Context, Result, bail, ensure};
use meridian_gateway_zookeeper::{
    client::Client,
    proto::{ClientRequest, Operations},
};
use meridian_testkit::ports;
use meridian_tests::nacos::{Connection, Nacos};
use serde_json::{Value, json};

use crate::{consul::HttpClient, nacos, zookeeper::client as zookeeper};

/// The keys or instances that Consul's clients choose from.
const NAMES: usize = 10_000;
const NODES: usize = 100;
const OPERATIONS_PER_TRANSACTION: usize = 4;
const DIRECTORIES: usize = 100;

/// One client.
pub(super) trait Writer: Sized {
    const ORIGINAL: &str;
    /// Whether the servers go on working after their responses, for example on checkpoints.
    const WORKS_AFTERWARDS: bool = true;
    /// The kinds of writes, each with the multiple of the original's rate that it should reach.
    const KINDS: &[(&str, Option<f64>)];

    /// Returns a free address, and the settings of a gateway that serves the protocol there.
    fn frontend() -> Result<(SocketAddr, String)>;

    /// Stores what the writes need.
    async fn prepare(_address: SocketAddr) -> Result<()> {
        Ok(())
    }

    async fn connect(address: SocketAddr, number: usize) -> Result<Self>;

    async fn write(&mut self, kind: &str) -> Result<()>;
}

/// Returns a new value of this length. A multiple of 4 is also valid Base64.
fn value(length: usize) -> String {
    format!("{:032x}", fastrand::u128(..)).repeat(length.div_ceil(32))[..length].to_owned()
}

pub(super) struct ConsulWriter {
    http: HttpClient,
    number: usize,
    session: String,
    count: usize,
}

impl ConsulWriter {
    async fn put(&mut self, path: &str, body: String) -> Result<()> {
        let response = self.http.send("PUT", path, body).await?.into_body();
        ensure!(
            response.starts_with(b"true"),
            "{path} returned {response:?}"
        );
        Ok(())
    }

    /// Registers or moves an instance with one check.
    async fn register(&mut self, number: usize) -> Result<()> {
        let (node, id) = (number % NODES, format!("instance-{number}"));
        let registration = json!({
            "Node": format!("node-{node}"), "Address": format!("10.0.0.{node}"),
            "Service": {"ID": id, "Service": format!("service-{}", number / 10), "Port": fastrand::u16(1..), "Tags": ["v1"]},
            "Check": {"CheckID": format!("service:{id}"), "Name": "alive", "Status": "passing", "ServiceID": id},
        });
        self.put("/v1/catalog/register", registration.to_string())
            .await
    }
}

impl Writer for ConsulWriter {
    const ORIGINAL: &str = "consul";
    const WORKS_AFTERWARDS: bool = false;
    const KINDS: &[(&str, Option<f64>)] = &[
        ("put", Some(2.0)),
        ("large-put", None),
        ("put-of-one-key", None),
        ("transaction", Some(2.0)),
        ("lock", Some(2.0)),
        ("registration", Some(2.0)),
        ("registration-and-removal", None),
    ];

    fn frontend() -> Result<(SocketAddr, String)> {
        let [http, dns] = ports::free()?;
        Ok((
            http,
            format!("[gateway.consul]\nhttp = '{http}'\ndns = '{dns}'\n"),
        ))
    }

    async fn connect(address: SocketAddr, number: usize) -> Result<Self> {
        let mut http = HttpClient::connect(address).await?;
        let body = json!({"Checks": [], "NodeChecks": []});
        let created = http.send("PUT", "/v1/session/create", body).await?;
        let created: Value = serde_json::from_slice(created.body())?;
        Ok(Self {
            session: created["ID"].as_str().context("no session")?.to_owned(),
            http,
            number,
            count: 0,
        })
    }

    async fn write(&mut self, kind: &str) -> Result<()> {
        self.count += 1;
        let key = || format!("bench/{}", fastrand::usize(..NAMES));
        match kind {
            "put" => self.put(&format!("/v1/kv/{}", key()), value(200)).await,
            "large-put" => {
                self.put(&format!("/v1/kv/large/{}", key()), value(10_000))
                    .await
            }
            "put-of-one-key" => self.put("/v1/kv/hot", value(200)).await,
            "transaction" => {
                let set = |_| json!({"KV": {"Verb": "set", "Key": key(), "Value": value(268)}});
                let operations: Value = (0..OPERATIONS_PER_TRANSACTION).map(set).collect();
                self.http.send("PUT", "/v1/txn", operations).await.map(drop)
            }
            "lock" => {
                let verb = ["release", "acquire"][self.count % 2];
                let path = format!("/v1/kv/locks/{0}?{verb}={0}", self.session);
                self.put(&path, value(20)).await
            }
            "registration" => self.register(fastrand::usize(..NAMES)).await,
            "registration-and-removal" => {
                let number = NAMES + self.number;
                self.register(number).await?;
                let removal = json!({"Node": format!("node-{}", number % NODES), "ServiceID": format!("instance-{number}")});
                self.put("/v1/catalog/deregister", removal.to_string())
                    .await
            }
            _ => bail!("Consul has no such write"),
        }
    }
}

pub(super) struct NacosWriter {
    connection: Connection,
    number: usize,
    count: usize,
}

impl Writer for NacosWriter {
    const ORIGINAL: &str = "nacos";
    const KINDS: &[(&str, Option<f64>)] = &[
        ("publication", Some(2.0)),
        ("publication-of-one-config", None),
        ("registration", Some(2.0)),
    ];

    fn frontend() -> Result<(SocketAddr, String)> {
        let ports = Nacos::free()?;
        Ok((ports.http, nacos::frontend(ports)))
    }

    /// Nacos fails concurrent publications of a config that does not exist yet.
    async fn prepare(address: SocketAddr) -> Result<()> {
        Nacos::at(address)
            .connect()
            .await?
            .publish("hot", "first")
            .await
    }

    async fn connect(address: SocketAddr, number: usize) -> Result<Self> {
        Ok(Self {
            connection: Nacos::at(address).connect().await?,
            number,
            count: 0,
        })
    }

    async fn write(&mut self, kind: &str) -> Result<()> {
        self.count += 1;
        match kind {
            "publication" => {
                let name = format!("config-{}-{}", self.number, self.count % 16);
                self.connection.publish(&name, &value(1000)).await
            }
            "publication-of-one-config" => self.connection.publish("hot", &value(1000)).await,
            // Each is a new instance, and a service gets one from each client.
            "registration" => {
                let name = format!("service-{}", self.count);
                self.connection
                    .register(&name, 1000 + self.number as u16)
                    .await
            }
            _ => bail!("Nacos has no such write"),
        }
    }
}

pub(super) struct ZooKeeperWriter {
    client: Client,
    number: usize,
    count: usize,
}

impl Writer for ZooKeeperWriter {
    const ORIGINAL: &str = "zookeeper";
    const KINDS: &[(&str, Option<f64>)] = &[
        ("setData", Some(1.2)),
        ("setData-of-one-node", None),
        ("multi", Some(1.2)),
        ("create", Some(1.2)),
    ];

    fn frontend() -> Result<(SocketAddr, String)> {
        let [address] = ports::free()?;
        Ok((address, zookeeper::frontend(address)))
    }

    async fn prepare(address: SocketAddr) -> Result<()> {
        zookeeper::fill(address, DIRECTORIES).await
    }

    async fn connect(address: SocketAddr, number: usize) -> Result<Self> {
        Ok(Self {
            client: zookeeper::connect(address, zookeeper::new_session()).await?,
            number,
            count: 0,
        })
    }

    async fn write(&mut self, kind: &str) -> Result<()> {
        self.count += 1;
        let set = || zookeeper::set(zookeeper::random_path(DIRECTORIES));
        let request = match kind {
            "setData" => set(),
            "setData-of-one-node" => zookeeper::set(zookeeper::path(0, 0)),
            "multi" => ClientRequest::Multi {
                operations: Operations((0..OPERATIONS_PER_TRANSACTION).map(|_| set()).collect()),
            },
            "create" => {
                let path = format!("{}/{}", zookeeper::path(0, self.number), self.count);
                zookeeper::create(path, zookeeper::PERSISTENT)
            }
            _ => bail!("ZooKeeper has no such write"),
        };
        zookeeper::call(&mut self.client, request).await.map(drop)
    }
}
