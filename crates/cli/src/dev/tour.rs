//! `meridian dev --tour`: the story of a home that moves, played with real parts on this machine.
//!
//! Three sites, each with an embedded cluster; writers, watches, moves and losses are real, and every line says
//! what was seen. It ends by itself; the data is in a folder that is removed.

mod clients;
mod world;

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use meridian_home::cluster::RangeRead;
use meridian_keyspace::{KeyRange, Revision};
use meridian_runtime::{TaskGroup, telemetry::Metrics};
use serde_json::Value;
use tokio::time::sleep;

use crate::{
    Exit,
    moving::lines::Line,
    show,
    signals::Signals,
    status::fetch,
    wire::{self, AskedMove, COMPONENT_STOP_TIMEOUT},
};
use clients::{Watch, Writer, put};
use world::{REGIONS, World};

/// A step that takes longer has gone wrong: all together take less than a minute.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);

/// How often something is looked at again.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long a writer writes before something happens to it, for the screen.
const WARM_UP: Duration = Duration::from_secs(1);

/// Where sites are in [`REGIONS`].
const US: usize = 0;
const EU: usize = 1;
const AP: usize = 2;

/// Plays it.
pub(super) async fn run(round_trip: Duration) -> Result<Exit> {
    let mut signals = Signals::listen()?;
    let start = Instant::now();
    let dir = tempfile::Builder::new()
        .prefix("meridian-tour-")
        .tempdir()
        .context("make a folder")?;
    let root = TaskGroup::root("tour");
    let metrics = Metrics::install("tour", "tour")?;
    wire::describe_metrics();
    let result = tokio::select! {
        result = play(dir.path().to_owned(), round_trip, metrics, &root) => result,
        _ = signals.next() => {
            show("stopped");
            return Ok(Exit::Interrupted);
        }
    };
    root.stop(COMPONENT_STOP_TIMEOUT).await;
    result?;
    show(&format!(
        "\nThat was it, in {:.0} s. `meridian move --help` has the commands; docs/moving.md what they promise.",
        start.elapsed().as_secs_f64()
    ));
    Ok(Exit::Success)
}

async fn play(
    dir: std::path::PathBuf,
    round_trip: Duration,
    metrics: Metrics,
    root: &TaskGroup,
) -> Result<()> {
    let apart = humantime::format_duration(round_trip);
    show(&format!(
        "Three regions, {apart} apart, each with a cluster of its own. us is home; eu and ap follow it, revision by revision."
    ));
    let mut world = World::start(dir, round_trip, metrics, root).await?;
    let result = steps(&mut world).await;
    world.stop().await;
    result
}

async fn steps(world: &mut World) -> Result<()> {
    wait_settled(world, US, &[EU, AP]).await?;
    writes_and_watches(world).await?;
    let mut writer = Writer::start(world.sites[AP].gateway_client()?);
    switchover(world, &mut writer).await?;
    let lost = cut_and_fail_over(world, &mut writer).await?;
    return_of_old_home(world, lost).await?;
    rebuild(world).await?;
    let written = writer.end().await?;
    all_equal(world, written).await
}

async fn writes_and_watches(world: &World) -> Result<()> {
    show("\n1. A write in one region, watches in the others");
    let eu = Watch::of(&world.sites[EU].gateway_client()?, "greeting").await?;
    let ap = Watch::of(&world.sites[AP].gateway_client()?, "greeting").await?;
    let (start, client) = (Instant::now(), world.sites[US].gateway_client()?);
    let revision = put(&client, "greeting", "hello").await?;
    show(&format!(
        "   us   put greeting=hello: revision {revision}, {} ms",
        ms(start)
    ));
    for (name, mut watch) in [("eu", eu), ("ap", ap)] {
        let (at, value) = watch.next(STEP_TIMEOUT).await?;
        ensure!(
            at == revision && value == "hello",
            "{name} saw {value} at {at}"
        );
        show(&format!(
            "   {name}   its watch saw {value}: revision {at}, {} ms after the put began",
            ms(start)
        ));
    }
    Ok(())
}

async fn switchover(world: &mut World, writer: &mut Writer) -> Result<()> {
    show("\n2. Planned: the home goes from us to eu, while a client in ap writes all the time");
    let mut watch = Watch::of(&world.sites[US].gateway_client()?, writer.key()).await?;
    sleep(WARM_UP).await;
    writer.longest();
    let request = AskedMove::Switchover {
        to: REGIONS[EU].to_owned(),
        max_pause: None,
        allow_direct_writes: false,
        dry_run: false,
    };
    run_move(world, US, &request).await?;
    wait_settled(world, EU, &[US, AP]).await?;
    let after = writer.written();
    writer.wait_for(after + 1, STEP_TIMEOUT).await?;
    let seen = watch.count_consecutive(after + 1, STEP_TIMEOUT).await?;
    show(&format!(
        "   ap   {} writes, {} refused; the longest took {} ms",
        writer.written(),
        writer.refused(),
        writer.longest().as_millis()
    ));
    show(&format!(
        "   us   its watch saw {seen} of them in a row, without a gap or an error"
    ));
    Ok(())
}

async fn cut_and_fail_over(world: &mut World, writer: &mut Writer) -> Result<u64> {
    show(
        "\n3. Unplanned: eu's hub is gone; its cluster takes two more writes that nobody hears of",
    );
    world.sites[EU].stop_hub().await;
    let client = world.sites[EU].cluster_client()?;
    let mut newest = Revision::ZERO;
    for (key, value) in [("greeting", "only eu has this"), ("orphan", "and this")] {
        let revision = put(&client, key, value).await?;
        newest = revision;
        show(&format!("   eu   put {key}={value:?}: revision {revision}"));
    }
    let request = AskedMove::Failover {
        to: REGIONS[AP].to_owned(),
        accept_loss: Some(crate::moving::loss::parse("1h").map_err(anyhow::Error::msg)?),
        force: false,
        dry_run: false,
    };
    let start = Instant::now();
    run_move(world, AP, &request).await?;
    let after = writer.written();
    writer.wait_for(after + 1, STEP_TIMEOUT).await?;
    show(&format!(
        "   ap   writes go on {} ms after the command",
        ms(start)
    ));
    // A write of the client in ap may be among them, which eu took as its hub went.
    let status = fetch::get(&world.sites[AP].admin, "/move.json").await?;
    let status: Value = serde_json::from_str(&status)?;
    let base = status["record"]["base"].as_i64();
    Ok((newest.get() + 1 - base.context("where the epoch of ap began")?).unsigned_abs())
}

async fn return_of_old_home(world: &mut World, lost: u64) -> Result<()> {
    show(
        "\n4. eu is back: it hears that the home has moved before it answers anybody, and tells what it alone has",
    );
    world.start_hub(EU).await?;
    wait_for_stage(world, EU, "following").await?;
    let client = world.sites[EU].gateway_client()?;
    let (_, found) = client.get(b"orphan").await?;
    ensure!(found.is_none(), "a lost write is served");
    show("   eu   get orphan through its gateway: not there");
    let revisions = run_move(world, EU, &AskedMove::LostTail).await?;
    ensure!(
        revisions == lost,
        "{revisions} revisions are told, {lost} were lost"
    );
    Ok(())
}

async fn rebuild(world: &mut World) -> Result<()> {
    show("\n5. eu's cluster begins anew, empty, and follows ap");
    world.sites[EU].reset_cluster().await?;
    world.start_hub(EU).await?;
    let start = Instant::now();
    wait_settled(world, AP, &[US, EU]).await?;
    show(&format!(
        "   eu   has all of it again, {} ms after its hub started",
        ms(start)
    ));
    Ok(())
}

async fn all_equal(world: &World, written: u64) -> Result<()> {
    let at = world.sites[AP].cluster_client()?.read_index().await?.revision;
    let mut all = Vec::new();
    for site in &world.sites {
        wait_for_revision(site, at).await?;
        let read = RangeRead {
            at: Some(at),
            ..RangeRead::of(KeyRange::from_wire(&[0], &[0]))
        };
        let records = site.cluster_client()?.range(read).await?.records;
        // What mirrors keep for themselves is theirs.
        let own = |key: &[u8]| key.starts_with(b"meridian/v1/mirror/");
        let records = records.into_iter().filter(|record| !own(record.key()));
        all.push(records.collect::<Vec<_>>());
    }
    ensure!(
        all.iter().all(|records| *records == all[0]),
        "the clusters differ at revision {at}"
    );
    show(&format!(
        "   all three clusters hold the same {} keys at revision {at}, each with the same revisions and versions; the client in ap made {written} writes",
        all[0].len()
    ));
    Ok(())
}

async fn wait_for_revision(site: &world::Site, revision: Revision) -> Result<()> {
    let client = site.cluster_client()?;
    let reaching = async {
        while client.read_index().await?.revision < revision {
            sleep(POLL_INTERVAL).await;
        }
        anyhow::Ok(())
    };
    let reached = tokio::time::timeout(STEP_TIMEOUT, reaching).await;
    reached.with_context(|| format!("{} does not reach revision {revision}", site.region))?
}

/// Waits until one site leads and these follow, with mirrors that do.
async fn wait_settled(world: &World, home: usize, others: &[usize]) -> Result<()> {
    wait_for_stage(world, home, "leading").await?;
    for other in others {
        let site = &world.sites[*other];
        wait_until(site, "its mirror follows", |status| {
            status["stage"] == "following"
                && status["mirror"]["state"] == "following"
                && status["position"].as_i64() > Some(0)
        })
        .await?;
    }
    Ok(())
}

async fn wait_for_stage(world: &World, site: usize, stage: &str) -> Result<()> {
    wait_until(&world.sites[site], stage, |status| {
        status["stage"] == stage
    })
    .await
}

async fn wait_until(site: &world::Site, what: &str, holds: impl Fn(&Value) -> bool) -> Result<()> {
    let deadline = Instant::now() + STEP_TIMEOUT;
    loop {
        let result = fetch::get(&site.admin, "/move.json").await;
        let status = result.ok().and_then(|text| serde_json::from_str(&text).ok());
        let status: Value = status.unwrap_or_default();
        if holds(&status) {
            return Ok(());
        }
        ensure!(
            Instant::now() < deadline,
            "{}: not in time: {what}; {status}",
            site.region
        );
        sleep(POLL_INTERVAL).await;
    }
}

/// Asks a site's hub as `meridian move` does, and shows what it says; the lost revisions told.
async fn run_move(world: &World, site: usize, request: &AskedMove) -> Result<u64> {
    let site = &world.sites[site];
    let path = format!("/move?{}", request.query());
    show(&format!("   $ meridian move {}", request.words()));
    let (mut lost, mut failed) = (0, None);
    let mut each = |text: &str| {
        let line: Line = serde_json::from_str(text)?;
        lost += u64::from(matches!(line, Line::Lost(_)));
        match line.text_for_people() {
            Ok(text) => show(&format!("   {text}")),
            Err(why) => failed = Some(why),
        }
        Ok(())
    };
    fetch::lines(&site.admin, &path, &mut each).await?;
    match failed {
        None => Ok(lost),
        Some(why) => Err(anyhow::Error::msg(why)),
    }
}

fn ms(since: Instant) -> u128 {
    since.elapsed().as_millis()
}
