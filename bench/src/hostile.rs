//! Attacks the gateway of the home's hub with each of the most expensive requests, beside a well-behaved client
//! from the same address. etcd alone gets the same attacks.

use std::{
    cell::{Cell, RefCell},
    fs,
    path::PathBuf,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use meridian_testkit::{Identity, ports};
use meridian_tests::{
    client::Client,
    consul::Consul,
    hostile::{self, Attack, MANAGEMENT_TOKEN, Protocol, Target},
    installation::{Group, HUB_PORT, Installation, Plan, Role},
    nacos::Nacos,
    tls_proxy::TlsProxies,
    users,
};
use serde::Serialize;
use serde_json::Value;
use tokio::time::{sleep, timeout};

use crate::{
    load::Schedule,
    measure::{Latencies, Latency, peak_mib},
    report::{BenchReport, Goal},
    servers::{Cluster, Launcher},
};

/// The well-behaved client's requests per second, and its timeout, which is etcdctl's.
const RATE: f64 = 50.0;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Each node's `node.memory_bytes`, which it must stay within.
const MEMORY_MIB_MAX: u32 = 1024;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// The length of each attack [default: 20, or 5 with --quick].
    #[arg(long)]
    seconds: Option<u64>,
    /// Attack a gateway behind the hub instead of the hub's own.
    #[arg(long)]
    behind_hub: bool,
    /// Do not attack etcd alone.
    #[arg(long)]
    meridian_only: bool,
}

/// Two sites and a witness with managed etcd, an audit log and the default timeouts. `us` is the home.
struct Deployment {
    target: Target,
    installation: Installation,
}

#[derive(Serialize)]
struct Sample {
    latency_ms: Latency,
    failed: u64,
    first_error: Option<String>,
    hostile_served: u64,
    etcd_mib: f64,
}

pub(crate) async fn run(
    options: &Options,
    quick: bool,
    launcher: &Launcher,
    report: &BenchReport,
) -> Result<()> {
    let duration = Duration::from_secs(options.seconds.unwrap_or(if quick { 5 } else { 20 }));
    let keys = if quick { 20_000 } else { 40_000 };
    for attack in &hostile::attacks() {
        let row = async {
            let sites =
                Deployment::start(launcher, options.behind_hub, attack.protocol, keys).await?;
            let mut samples = vec![("meridian", sites.measure(attack, duration).await?)];
            let epoch = sites.installation.site("eu").site_status().await?["epoch"].as_u64();
            let memory = sites
                .installation
                .machines()
                .iter()
                .map(|machine| peak_mib(machine.process.id()?))
                .collect::<Result<Vec<_>>>()?;
            let audit_mib = sites.audit_mib()?;
            drop(sites);
            if matches!(attack.protocol, Protocol::Etcd | Protocol::EtcdLogin)
                && !options.meridian_only
            {
                let cluster = launcher.cluster(1, true).await?;
                let target = etcd_alone(&cluster);
                prepare_cluster(&target, attack.protocol, keys).await?;
                samples.push((
                    "etcd",
                    measure(attack, &target, None, cluster.pids(), duration).await?,
                ));
            }
            let compare = |metric, unit, value: fn(&Sample) -> f64, goal| {
                let values = samples
                    .iter()
                    .map(|(system, sample)| (*system, value(sample)));
                report.compare(format!("{}: {metric}", attack.name), unit, values, goal);
            };
            samples.iter().for_each(|(system, sample)| {
                report.detail(format!("{}, {system}", attack.name), sample)
            });
            compare(
                "p99",
                "ms",
                |sample| sample.latency_ms.p99,
                Goal::AtMostTimes(1.0, "etcd"),
            );
            compare(
                "failed",
                "",
                |sample| sample.failed as f64,
                Goal::AtMost(0.0),
            );
            compare("etcd's memory", "MiB", |sample| sample.etcd_mib, Goal::None);
            let memory = memory.into_iter().fold(0.0, f64::max);
            report.value(
                format!("{}: memory", attack.name),
                "MiB",
                memory,
                Goal::AtMost(MEMORY_MIB_MAX.into()),
            );
            report.value(
                format!("{}: audit log", attack.name),
                "MiB",
                audit_mib,
                Goal::None,
            );
            report.value(
                format!("{}: failovers", attack.name),
                "",
                f64::from(epoch != Some(1)),
                Goal::AtMost(0.0),
            );
            Ok(())
        };
        report.section(attack.name, row).await;
    }
    Ok(())
}

async fn measure(
    attack: &Attack,
    server: &Target,
    credentials: Option<(PathBuf, Identity)>,
    mut etcd_pids: impl Iterator<Item = u32>,
    duration: Duration,
) -> Result<Sample> {
    let mut proxies = TlsProxies::default();
    let target = &server.through(&mut proxies, credentials.clone()).await?;
    let mut client = target.connect()?;
    if attack.protocol == Protocol::EtcdLogin {
        client = users::login(&client, "root").await?;
    }
    client.write("good", "x").await?;
    let attacker = attack.clone().start_with_tls(server.clone(), credentials)?;
    let latencies = RefCell::new(Latencies::default());
    let failed = Cell::new(0);
    let first_error = RefCell::new(None);
    let request = async |number| {
        let started = Instant::now();
        let result = timeout(
            REQUEST_TIMEOUT,
            behave(attack.protocol, target, &client, number),
        )
        .await;
        // A login takes as long as etcd's bcrypt, so only its success counts.
        if !is_login(attack.protocol, number) {
            latencies.borrow_mut().record(started.elapsed());
        }
        if let Err(error) = result.map_err(Into::into).flatten() {
            failed.set(failed.get() + 1);
            first_error.borrow_mut().get_or_insert(format!("{error:#}"));
        }
        Ok(())
    };
    Schedule::Rate(RATE, duration).run(1000, request).await?;
    Ok(Sample {
        latency_ms: latencies.into_inner().percentiles(),
        failed: failed.get(),
        first_error: first_error.into_inner(),
        hostile_served: attacker.served(),
        etcd_mib: etcd_pids.try_fold(0.0, |most, pid| peak_mib(pid).map(|mib| mib.max(most)))?,
    })
}

fn is_login(protocol: Protocol, number: usize) -> bool {
    protocol == Protocol::EtcdLogin && number % RATE as usize == 25
}

/// Writes and reads on one etcd connection, and makes every third request on a new connection of `protocol`.
async fn behave(protocol: Protocol, target: &Target, client: &Client, number: usize) -> Result<()> {
    match (number % 3, protocol, target.consul) {
        _ if is_login(protocol, number) => drop(users::token(&target.connect()?, "root").await?),
        (0, ..) => drop(client.write("good", "x").await?),
        (2, Protocol::Etcd, _) => drop(target.connect()?.revision().await?),
        (2, Protocol::Consul, Some(consul)) => drop(consul.get("/v1/kv/hostile/1").await?),
        (2, Protocol::ConsulAcl, Some(consul)) => drop(
            consul
                .get(&format!("/v1/kv/hostile/1?token={MANAGEMENT_TOKEN}"))
                .await?,
        ),
        (2, Protocol::ZooKeeperSasl, _) => {
            target
                .open_session()
                .await?
                .log_in_with_password("good", users::PASSWORD)
                .await?
        }
        (2, Protocol::Nacos, _) => {
            let connection = target.connect_nacos().await?;
            connection.register("good", number as u16).await?;
            ensure!(
                connection.ports("good").await?.contains(&(number as u64)),
                "not registered"
            );
        }
        (2, Protocol::Dns, _) => {
            ensure!(target.resolve("hostile-1.node.consul.").await?, "truncated")
        }
        (2, Protocol::ZooKeeper, _) => {
            let response = target
                .open_session()
                .await?
                .call(hostile::create(format!("/good-{number}")))
                .await?;
            response.parse::<String>()?;
        }
        _ => drop(client.revision().await?),
    }
    Ok(())
}

fn etcd_alone(cluster: &Cluster) -> Target {
    Target {
        etcd: cluster.leader(),
        logs_in: false,
        consul: None,
        dns: None,
        zookeeper: None,
        nacos: None,
        join: None,
    }
}

async fn prepare_cluster(target: &Target, protocol: Protocol, keys: usize) -> Result<()> {
    target.fill(protocol, keys).await?;
    if protocol == Protocol::EtcdLogin {
        hostile::add_user(&target.connect()?).await?;
        users::enable_through(&target.connect()?).await?;
    }
    Ok(())
}

impl Deployment {
    async fn start(
        launcher: &Launcher,
        behind_hub: bool,
        protocol: Protocol,
        keys: usize,
    ) -> Result<Self> {
        launcher.check_installation_binary()?;
        let plan = Plan::new(&[Group::site("us", 1)])
            .set("audit.file = 'audit.log'")
            .set(&format!("node.memory_bytes = {}", MEMORY_MIB_MAX << 20));
        let mut installation = Installation::start(&plan).await?;
        let [http, dns, zookeeper] = ports::free()?;
        let consul = format!("[gateway.consul]\nhttp = '{http}'\ndns = '{dns}'\n");
        let nacos = Nacos::free()?;
        let frontends = match protocol {
            Protocol::Nacos => consul + &nacos.settings(),
            Protocol::Etcd | Protocol::EtcdLogin | Protocol::Join => String::new(),
            Protocol::Consul | Protocol::Dns => consul,
            Protocol::ConsulAcl => {
                format!(
                    "{consul}tokens = ['{MANAGEMENT_TOKEN}']\n[gateway.acl]\ndefault_policy = 'deny'"
                )
            }
            Protocol::ZooKeeper | Protocol::ZooKeeperSasl => {
                let file = installation.dir().join("users");
                fs::write(&file, format!("good:{}", users::PASSWORD))?;
                format!("[gateway.zookeeper]\nlisten = '{zookeeper}'\nsasl.users_file = {file:?}")
            }
        };
        // Once there is a standby, a restart would move the home.
        if behind_hub {
            installation.add_gateway("us", &frontends).await?;
        } else if !frontends.is_empty() {
            installation.hubs[0].restart_with(&frontends).await?;
        }
        installation.join("us/us-1", Role::Site, "eu").await?;
        installation.join("us/us-1", Role::Witness, "ap").await?;
        installation.ready().await?;
        installation.wait_settled("us").await?;
        let attacked = installation
            .gateways
            .first()
            .unwrap_or(&installation.hubs[0]);
        let target = Target {
            etcd: attacked.client_address(),
            logs_in: false,
            consul: Some(Consul { address: http }),
            dns: Some(dns),
            zookeeper: Some(zookeeper),
            nacos: Some(nacos),
            join: Some((installation.hubs[0].address, HUB_PORT).into()),
        };
        attacked.write("good", "x").await?;
        let mut proxies = TlsProxies::default();
        let plaintext = target
            .through(&mut proxies, Some(installation.credentials()))
            .await?;
        prepare_cluster(&plaintext, protocol, keys).await?;
        // The standby may have dropped out of sync during the writes.
        sleep(Duration::from_secs(1)).await;
        let is_in_sync = |status: &Value| status["failover"]["in_sync"] == "eu";
        installation
            .site("eu")
            .wait_until("the standby is in sync", is_in_sync)
            .await?;
        Ok(Self {
            target,
            installation,
        })
    }

    async fn measure(&self, attack: &Attack, duration: Duration) -> Result<Sample> {
        let pids = self.installation.hubs[0].member_ids();
        measure(
            attack,
            &self.target,
            Some(self.installation.credentials()),
            pids,
            duration,
        )
        .await
    }

    /// Returns the size of the attacked node's current audit file.
    fn audit_mib(&self) -> Result<f64> {
        let Installation { gateways, hubs, .. } = &self.installation;
        let file = gateways.first().unwrap_or(&hubs[0]).dir.join("audit.log");
        Ok(fs::metadata(file)?.len() as f64 / f64::from(1 << 20))
    }
}
