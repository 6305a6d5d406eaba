//! Clients of every protocol that never retry, so that they see each write that fails.
//!
//! The clients of the [workload](super::workload) accept failures, and check that nothing acknowledged is lost.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use meridian_gateway_zookeeper::{client::Client as ZooKeeper, proto::ClientRequest};
use meridian_tests::{
    client::Client,
    consul::Consul,
    nacos,
    wait::{TIMEOUT, within},
};
use serde_json::json;
use tokio::{sync::watch, task::JoinSet, time::sleep};

use super::deployment::Deployment;

const INTERVAL: Duration = Duration::from_millis(250);

pub(super) const PROTOCOLS: [&str; 4] = ["etcd", "Consul", "ZooKeeper", "Nacos"];

/// What one client has seen.
pub(super) struct Report {
    pub(super) protocol: &'static str,
    pub(super) machine: String,
    pub(super) acknowledged: usize,
    pub(super) errors: Vec<String>,
    /// The longest time that an acknowledged write took.
    pub(super) longest: Duration,
}

pub(super) struct Probes {
    stop: watch::Sender<bool>,
    tasks: JoinSet<Report>,
}

impl Probes {
    /// Connects a client of each protocol to each of `machines`, and returns once all of them have written.
    pub(super) async fn start(world: &Deployment, machines: &[usize]) -> Result<Self> {
        let (stop, is_stopped) = watch::channel(false);
        let mut tasks = JoinSet::new();
        for &n in machines {
            let ports = &world.ports[n];
            let machine = &world.machine(n).id;
            let connections = [
                Connection::Etcd(ports.root()?),
                Connection::Consul(ports.consul),
                Connection::ZooKeeper(ports.hostile.open_session().await?),
                Connection::Nacos(ports.hostile.connect_nacos().await?),
            ];
            for (protocol, mut connection) in PROTOCOLS.into_iter().zip(connections) {
                let name = format!("probe-{n}");
                let first = connection.write(&name, 1).await;
                first.with_context(|| format!("the first write with {protocol} at {machine}"))?;
                let report = Report {
                    protocol,
                    machine: machine.clone(),
                    acknowledged: 0,
                    errors: Vec::new(),
                    longest: Duration::ZERO,
                };
                tasks.spawn(run(connection, name, report, is_stopped.clone()));
            }
        }
        Ok(Self { stop, tasks })
    }

    /// Lets each client make one more write, and returns what they have seen.
    pub(super) async fn stop(self) -> Vec<Report> {
        self.stop.send_replace(true);
        self.tasks.join_all().await
    }
}

async fn run(
    mut connection: Connection,
    name: String,
    mut report: Report,
    is_stopped: watch::Receiver<bool>,
) -> Report {
    for number in (2..=u16::MAX).cycle() {
        sleep(INTERVAL).await;
        let is_last = *is_stopped.borrow();
        let sent = Instant::now();
        let write = within(TIMEOUT, "a write", connection.write(&name, number));
        match write.await.flatten() {
            Ok(()) => {
                report.acknowledged += 1;
                report.longest = report.longest.max(sent.elapsed());
            }
            Err(error) => report.errors.push(format!("{error:#}")),
        }
        if is_last {
            break;
        }
    }
    report
}

enum Connection {
    Etcd(Client),
    Consul(Consul),
    ZooKeeper(ZooKeeper),
    Nacos(nacos::Connection),
}

impl Connection {
    /// Changes a key. Consul and Nacos also change an instance in the catalog.
    async fn write(&mut self, name: &str, number: u16) -> Result<()> {
        let value = number.to_string();
        match self {
            Self::Etcd(client) => client.write(format!("local/{name}"), value).await.map(drop),
            Self::Consul(consul) => {
                consul.put(&format!("/v1/kv/{name}"), &value).await?;
                let service = json!({"Name": format!("consul-{name}"), "Port": number});
                let path = "/v1/agent/service/register";
                consul.put(path, &service.to_string()).await.map(drop)
            }
            Self::ZooKeeper(session) => {
                let set = ClientRequest::SetData {
                    path: "/hostile".into(),
                    data: Some(value.into()),
                    version: -1,
                };
                let error = session.call(set).await?.header.error;
                ensure!(error == 0, "error {error}");
                Ok(())
            }
            Self::Nacos(connection) => {
                connection.publish(name, &value).await?;
                connection.register(name, number).await
            }
        }
    }
}
