//! Compares an installation whose regions meet only at TCP load balancers with the same one on UDP.

use std::{
    env, io,
    process::Stdio,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use meridian_tests::{
    installation::{Balancers, Group, Hosts, Installation, Machine, Network, Plan, SITES},
    wait::poll,
};
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;

use super::{
    Benchmark, first_write,
    round_trips::{median_of, time},
};
use crate::{grpc::Client, measure::median, report::Goal};

const GATEWAY: &str = "sa/sa-1";
const ORIGINS: [&str; 3] = ["home region", "region of the standby", "third region"];

/// What the goals allow the balancers to add.
const PUT_MS: f64 = 3.0;
const FAILOVER_MS: f64 = 500.0;

/// The measurement of one installation, in a process that has its own network.
#[derive(clap::Args)]
pub(crate) struct Isolated {
    rtt_ms: u64,
    kills: usize,
    #[arg(long)]
    balancers: bool,
}

#[derive(Default, Serialize, Deserialize)]
struct Times {
    /// The median for each of the [`ORIGINS`].
    puts_ms: Vec<f64>,
    failovers_ms: Vec<f64>,
}

impl Benchmark<'_> {
    pub(super) async fn balancers(&self, kills: usize) -> Result<()> {
        Network::check_support().context("install iproute2, and run as root")?;
        Balancers::check_support().context("install HAProxy")?;
        let udp = self.measure_isolated(kills, None).await?;
        self.report.detail("over UDP", &udp);
        let tcp = self.measure_isolated(kills, Some("--balancers")).await?;
        self.report.detail("through balancers", &tcp);
        let compare = |name: &str, tcp: f64, udp: f64, added: f64| {
            let name = format!("through balancers: {name}, median");
            let values = [("meridian", tcp), ("over UDP", udp)];
            (self.report).compare(name, "ms", values, Goal::AtMost(udp + added));
        };
        for (n, origin) in ORIGINS.iter().enumerate() {
            let name = format!("put, {origin}");
            compare(&name, tcp.puts_ms[n], udp.puts_ms[n], PUT_MS);
        }
        let [tcp, udp] = [tcp, udp].map(|times| median(times.failovers_ms));
        compare("kill to the first write", tcp, udp, FAILOVER_MS);
        Ok(())
    }

    async fn measure_isolated(&self, kills: usize, flag: Option<&str>) -> Result<Times> {
        let mut command = tokio::process::Command::from(Network::isolate(&env::current_exe()?));
        let numbers = [self.rtt.as_millis().to_string(), kills.to_string()];
        command.arg("isolated").args(numbers).args(flag);
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let _keeps_running = child.stdin.take();
        let output = child.wait_with_output().await?;
        ensure!(output.status.success(), "see the error above");
        Ok(serde_json::from_slice(&output.stdout)?)
    }
}

impl Isolated {
    /// Prints the times as JSON. Gives up when its input ends, because a kill would leave the servers running.
    pub(crate) async fn run(&self) -> Result<()> {
        tokio::select! {
            result = self.start_and_measure() => result,
            _ = spawn_blocking(|| io::read_to_string(io::stdin())) => bail!("the benchmark has ended"),
        }
    }

    async fn start_and_measure(&self) -> Result<()> {
        let network = Network::start(Duration::from_millis(self.rtt_ms), 1)?;
        let mut plan = Plan::new(&Group::STANDARD)
            .with_hosts(Hosts::PLAIN)
            .without_tls();
        plan.has_balancers = self.balancers;
        let _balancers = if self.balancers {
            Some(Balancers::start(&network, &plan.groups).await?)
        } else {
            None
        };
        let mut sites = Installation::start(&plan).await?;
        let times = self.measure(&mut sites, &network).await;
        println!("{}", serde_json::to_string(&sites.explain(times)?)?);
        Ok(())
    }

    async fn measure(&self, sites: &mut Installation, network: &Network) -> Result<Times> {
        let mut times = Times::default();
        self.settle(sites, SITES[0]).await?;
        for machine in [
            elected(sites, SITES[0]).await?,
            elected(sites, SITES[1]).await?,
            sites.machine(GATEWAY),
        ] {
            let client = Client::connect(machine.client_address()).await?;
            let put = async || time(client.put("bench/put", "x")).await;
            times.puts_ms.push(median_of(put).await?);
        }
        for home in SITES.iter().cycle().take(self.kills) {
            self.settle(sites, home).await?;
            times.failovers_ms.push(lose(sites, network, home).await?);
        }
        Ok(times)
    }

    async fn settle(&self, sites: &mut Installation, home: &str) -> Result<()> {
        sites.fully_ready().await?;
        sites.wait_for_protection(GATEWAY).await?;
        let transport = if self.balancers { "tcp" } else { "udp" };
        poll("the gateway has the expected link", || async {
            let hub = elected(sites, home).await?;
            let link = &sites.machine(GATEWAY).status().await?["link"];
            let is_expected = link["hub"] == *hub.id && link["peers"][0]["transport"] == transport;
            ensure!(is_expected, "{link}");
            Ok(())
        })
        .await
    }
}

/// Returns the machine with the elected hub of `region`.
async fn elected<'a>(sites: &'a Installation, region: &str) -> Result<&'a Machine> {
    let status = sites.site(region).site_status().await?;
    let name = status["election"]["elected"].as_str();
    Ok(sites.machine(&format!("{region}/{}", name.context("no hub is elected")?)))
}

/// Makes the home's machines vanish without a reset, while their balancer keeps accepting. Returns the milliseconds
/// until a write succeeds, and starts the machines again.
async fn lose(sites: &mut Installation, network: &Network, home: &str) -> Result<f64> {
    let client = Client::connect(sites.machine(GATEWAY).client_address()).await?;
    client.put("bench/last", "x").await?;
    let mut ids = Vec::new();
    for machine in sites.hubs.iter().filter(|hub| hub.region == home) {
        network.disconnect(machine.host.context("no host")?);
        ids.push(machine.id.clone());
    }
    let (ms, ()) = tokio::try_join!(first_write(&client, Instant::now()), sites.kill(&ids))?;
    network.heal();
    for id in &ids {
        sites.machine_mut(id).start()?;
    }
    Ok(ms)
}
