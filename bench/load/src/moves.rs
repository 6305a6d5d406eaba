//! The comparison of issue 5: how long writes wait in a switchover, how soon they go on after a failover, and whether
//! watchers notice.
//!
//! Three sites with an etcd each and a gateway in each region, the regions an emulated WAN apart. Clients know nothing of
//! Meridian: what is measured is what they see. There is no peer: nobody else moves a home.

mod clients;

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use clap::Args;
use meridian_tests::{
    sites::{STAGE_TIMEOUT, REGIONS, Sites, SitesPlan},
    wan::{Conditions, Gate},
};
use serde_json::json;

use self::clients::{Crowd, Writers};
use crate::{
    fleet::Binaries,
    gateway::Finished,
    machine,
    relay::stage::versions,
    report::{Goal, Report, Row},
    tell,
};

/// What is promised of a switchover, beside two round trips.
const PAUSE_MS: f64 = 300.0;

/// And of a failover: from the command to the first write that is acknowledged.
const FAILOVER_MS: f64 = 2_000.0;

/// Options of `meridian-bench move`.
#[derive(Args, Clone, Debug)]
pub struct Options {
    /// Fewer moves and watchers: a slice for a look.
    #[arg(long)]
    pub quick: bool,
    /// Where to write the JSON form.
    #[arg(long)]
    pub json: Option<PathBuf>,
    /// etcd's binary; the newest known if not given.
    #[arg(long)]
    pub etcd_bin: Option<PathBuf>,
    /// Meridian's binary; the one beside this executable if not given.
    #[arg(long)]
    pub meridian_bin: Option<PathBuf>,
    /// Round trip between any two regions, in milliseconds.
    #[arg(long, default_value_t = 40)]
    pub rtt: u64,
    /// Most time for everything; 10 minutes with --quick, else 30.
    #[arg(long, value_parser = humantime::parse_duration)]
    pub deadline: Option<Duration>,
}

impl Options {
    /// Most time for everything.
    pub fn deadline(&self) -> Duration {
        let minutes = if self.quick { 10 } else { 30 };
        self.deadline.unwrap_or(Duration::from_secs(minutes * 60))
    }

    fn moves(&self) -> usize {
        if self.quick { 4 } else { 20 }
    }

    fn watchers(&self) -> usize {
        if self.quick { 500 } else { 10_000 }
    }

    fn failovers(&self) -> usize {
        if self.quick { 1 } else { 5 }
    }

    fn plan(&self) -> SitesPlan {
        SitesPlan {
            conditions: Conditions::half_of(Duration::from_millis(self.rtt)),
            ..SitesPlan::new(1)
        }
    }
}

/// Runs the sections one after another.
pub async fn run(options: &Options, start: Instant) -> anyhow::Result<Finished> {
    let bins = Binaries::find(options.etcd_bin.clone(), options.meridian_bin.clone())?;
    ensure!(
        bins.meridian == meridian_tests::gateway::binary(),
        "the harness starts {}: set MERIDIAN_BIN to {}, as `cargo xtask bench move` does",
        meridian_tests::gateway::binary().display(),
        bins.meridian.display(),
    );
    let mut report = Report::begin();
    versions(&bins, &mut report.versions);
    let mut details = Vec::new();
    let mut failures = Vec::new();
    tell::progress(start, "switchovers");
    if let Err(error) = switchovers(options, &mut report, &mut details, start).await {
        failures.push(format!("switchovers: {error:#}"));
    }
    tell::progress(start, "failovers");
    if let Err(error) = failovers(options, &mut report, &mut details, start).await {
        failures.push(format!("failovers: {error:#}"));
    }
    report.load_after = machine::load();
    report.seconds = start.elapsed().as_secs_f64();
    report.details = details.clone();
    Ok(Finished {
        report,
        details: String::new(),
        failures,
    })
}

async fn switchovers(
    options: &Options,
    report: &mut Report,
    details: &mut Vec<serde_json::Value>,
    start: Instant,
) -> anyhow::Result<()> {
    let sites = Sites::start(&options.plan()).await?;
    let crowd = Crowd::watch(&sites.nodes[0].endpoint(), options.watchers()).await?;
    tell::progress(start, format_args!("{} watchers watch", options.watchers()));
    let urls: Vec<String> = sites.nodes.iter().map(|node| node.endpoint()).collect();
    let writers = Writers::start(&urls)?;
    let mut pauses = Vec::new();
    let mut home = REGIONS[0];
    for turn in 0..options.moves() {
        let to = REGIONS[(turn + 1) % REGIONS.len()];
        writers.longest();
        let moved = sites.site(home).run_move(&["switchover", "--to", to]).await?;
        moved.expect_success().with_context(|| format!("{home} to {to}"))?;
        sites.wait_settled(to).await?;
        for region in REGIONS {
            sites.mark(region).await?;
        }
        let pause = writers.longest();
        tell::progress(
            start,
            format_args!("{home} to {to}: a write took {pause:?} at most"),
        );
        details.push(json!({"move": turn, "from": home, "to": to, "pause_ms": ms(pause)}));
        pauses.push(ms(pause));
        home = to;
    }
    writers.end().await?;
    let noticed = crowd.noticed(&sites).await?;
    pauses.sort_by(f64::total_cmp);
    let goal = 2.0 * options.rtt as f64 + PAUSE_MS;
    let rtt = options.rtt;
    let middle = pauses.get(pauses.len() / 2).copied();
    let rows = [
        Row::new(
            format!(
                "longest write over a switchover, median of {}, RTT {rtt} ms",
                pauses.len()
            ),
            "ms",
            middle,
            [],
            Goal::AtMost(goal),
        ),
        Row::new(
            format!("the same, worst of {}", pauses.len()),
            "ms",
            pauses.last().copied(),
            [],
            Goal::AtMost(goal),
        ),
        Row::new(
            format!(
                "watchers of {} that noticed {} switchovers",
                options.watchers(),
                pauses.len()
            ),
            "",
            Some(noticed as f64),
            [],
            Goal::AtMost(0.0),
        ),
    ];
    report.rows.extend(rows);
    Ok(())
}

async fn failovers(
    options: &Options,
    report: &mut Report,
    details: &mut Vec<serde_json::Value>,
    start: Instant,
) -> anyhow::Result<()> {
    let mut times = Vec::new();
    for turn in 0..options.failovers() {
        let mut sites = Sites::start(&options.plan()).await?;
        let written = sites.mark("us").await?;
        sites.wait_for_revision(&REGIONS, written).await?;
        sites.site("us").gate(Gate::Blackhole);
        sites.site_mut("us").machine.kill();
        sites.site_mut("us").cluster.kill(0);
        let asked = Instant::now();
        let eu = sites.site("eu");
        let moved = eu.run_move(&["failover", "--to", "eu", "--accept-loss", "1000revs,10m"]);
        let (moved, first) = tokio::join!(moved, async {
            clients::first_write(&sites.nodes[2].endpoint(), STAGE_TIMEOUT).await?;
            anyhow::Ok(asked.elapsed())
        });
        moved?.expect_success()?;
        let first = first?;
        tell::progress(
            start,
            format_args!("failover: the first write after {first:?}"),
        );
        details.push(json!({"failover": turn, "first_write_ms": ms(first)}));
        times.push(ms(first));
    }
    times.sort_by(f64::total_cmp);
    report.rows.push(Row::new(
        format!(
            "from the failover command to the first write in a third region, worst of {}",
            times.len()
        ),
        "ms",
        times.last().copied(),
        [],
        Goal::AtMost(FAILOVER_MS),
    ));
    Ok(())
}

fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}
