//! Measures what clients observe while the home moves between three sites.

use std::{
    cell::Cell,
    net::SocketAddr,
    time::{Duration, Instant},
};

use anyhow::Result;
use futures_util::future::try_join_all;
use meridian_testkit::wait::{TIMEOUT, eventually, within};
use meridian_tests::{
    installation::{ASYNCHRONOUS, Installation, Machine, Plan, REGIONS},
    wan::{Conditions, Gate, Port},
};

use crate::{
    grpc::Client,
    load::Schedule,
    measure::median,
    report::{BenchReport, Goal},
    servers::Launcher,
    workload::{Dataset, FanOut},
};

const WRITE_INTERVAL: Duration = Duration::from_millis(10);

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Round-trip time between any two regions, in milliseconds.
    #[arg(long, default_value_t = 40)]
    rtt: u64,
}

pub(crate) async fn run(
    options: &Options,
    quick: bool,
    launcher: &Launcher,
    report: &BenchReport,
) -> Result<()> {
    launcher.check_installation_binary()?;
    let (moves, watchers) = if quick { (4, 500) } else { (20, 10_000) };
    report
        .section("switchover", switchovers(options, moves, watchers, report))
        .await;
    report
        .section("failover", failovers(options, moves / 4, report))
        .await;
    Ok(())
}

async fn switchovers(
    options: &Options,
    count: usize,
    watchers: usize,
    report: &BenchReport,
) -> Result<()> {
    let (sites, gateways) = start_sites(Plan::three_sites()?, options).await?;
    let clients = Client::connect_many(gateways[0], watchers / 100).await?;
    let watches = FanOut::new(Dataset::new(1), &clients, watchers, &clients[0]).await?;
    let longest_ms = Cell::new(0.0);
    let mut pauses = Vec::new();
    let moves = async {
        for n in 0..count {
            let [from, to] = [n, n + 1].map(|n| REGIONS[n % REGIONS.len()]);
            longest_ms.take();
            sites
                .site(from)
                .run_move(&["switchover", "--to", to])
                .await?
                .expect_success()?;
            sites.wait_settled(to).await?;
            for region in REGIONS {
                sites.write_marker(region).await?;
            }
            report.detail(
                format!("{from} to {to}, longest write in ms"),
                longest_ms.get(),
            );
            pauses.push(longest_ms.get());
        }
        anyhow::Ok(())
    };
    tokio::select! {
        result = moves => result?,
        Err(error) = try_join_all(gateways.iter().map(|gateway| write_forever(*gateway, &longest_ms))) => return Err(error),
    }
    let goal = Goal::AtMost(10.0 * options.rtt as f64);
    report.value(
        "longest write during a switchover, median",
        "ms",
        median(pauses.clone()),
        goal,
    );
    report.value(
        "longest write during a switchover, worst",
        "ms",
        pauses.into_iter().fold(0.0, f64::max),
        goal,
    );
    let surviving = watches.run(Schedule::Count(1)).await?.operations;
    report.value(
        format!("uninterrupted watches, of {watchers}"),
        "",
        surviving as f64,
        Goal::None,
    );
    Ok(())
}

pub(crate) async fn write_forever(gateway: SocketAddr, longest_ms: &Cell<f64>) -> Result<()> {
    let client = Client::connect(gateway).await?;
    loop {
        let started = Instant::now();
        client.put(format!("bench/{gateway}"), "x").await?;
        longest_ms.update(|longest| longest.max(started.elapsed().as_secs_f64() * 1e3));
        tokio::time::sleep(WRITE_INTERVAL.saturating_sub(started.elapsed())).await;
    }
}

async fn failovers(options: &Options, count: usize, report: &BenchReport) -> Result<()> {
    let mut worst_ms = 0.0;
    for _ in 0..count {
        // Two sites have no arbiter, so only the command moves the home.
        let (mut sites, gateways) = start_sites(Plan::two_sites()?, options).await?;
        sites
            .wait_for_revision(&sites.sites(), sites.write_marker("us").await?)
            .await?;
        sites.site("us").wan().gate(Port::Hub, Gate::Blackhole);
        sites.site_mut("us").process.kill();
        sites.cluster_mut("us").kill(0);
        let client = Client::connect(gateways[2]).await?;
        let started = Instant::now();
        let failover =
            sites
                .site("eu")
                .run_move(&["failover", "--to", "eu", "--accept-loss", "1000revs,10m"]);
        let first_write = eventually(TIMEOUT, "a write succeeds", || async {
            within(
                Duration::from_millis(500),
                "put",
                client.put("bench/first", "x"),
            )
            .await??;
            anyhow::Ok(started.elapsed().as_secs_f64() * 1e3)
        });
        let (output, ms) = tokio::try_join!(failover, first_write)?;
        output.expect_success()?;
        report.detail("failover, ms to the first write", ms);
        worst_ms = ms.max(worst_ms);
    }
    report.value(
        "failover command to the first write in a third region, worst",
        "ms",
        worst_ms,
        Goal::None,
    );
    Ok(())
}

/// Returns the sites and the address of each region's gateway.
async fn start_sites(plan: Plan, options: &Options) -> Result<(Installation, Vec<SocketAddr>)> {
    let plan = plan
        .with_defaults()
        .without_tls()
        .set(ASYNCHRONOUS)
        .with_wan(Conditions::half_of(Duration::from_millis(options.rtt)));
    let sites = Installation::start(&plan).await?;
    let gateways = sites.gateways.iter().map(Machine::client_address).collect();
    Ok((sites, gateways))
}
