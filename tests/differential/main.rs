//! Sends the same random requests to etcd and to a gateway, and compares all responses and watch events.
//!
//! `MERIDIAN_SEED` sets the seed, `MERIDIAN_STEPS` the number of requests, and `MERIDIAN_MINUTES` a time
//! limit.
#![allow(clippy::print_stdout, reason = "tests report progress")]

mod auth;
mod generate;
mod normalize;

use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use meridian_etcd_api::EtcdError;
use meridian_tests::{
    campaign::{Campaign, env_number},
    client::Client,
    release::Release,
    request,
    target::{Kind, Target},
    watching::WatchStream,
};

use generate::Generator;

const STEPS: usize = 700;

const WATCHES: usize = 8;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_matches_every_etcd_release() -> Result<()> {
    for release in Release::tested()? {
        compare(Kind::Etcd(release), Kind::Gateway(release)).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_behind_a_delegate_matches_etcd() -> Result<()> {
    let release = Release::newest()?;
    // A gateway hides the key that takes etcd to the revision at which an installation starts.
    compare(Kind::Gateway(release), Kind::Region(release)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn embedded_home_matches_etcd() -> Result<()> {
    // The embedded home reports this release.
    let found = Release::installed()?
        .iter()
        .find(|release| release.version.1 == 6)
        .context("it is not installed");
    let Some(release) = meridian_tests::prerequisite::require("etcd 3.6", found)? else {
        return Ok(());
    };
    // A gateway hides the key that takes etcd to the revision at which sites start.
    compare(Kind::Gateway(release), Kind::DevEu).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_with_reserved_keys_matches_an_etcd_without_them() -> Result<()> {
    let release = Release::newest()?;
    let etcd = Target::start(Kind::Etcd(release)).await?;
    let gateway = Target::start(Kind::Gateway(release)).await?;
    let plain = etcd.connect()?;
    let client = gateway.connect()?;
    let home = gateway.connect_home()?;
    let mut puts = vec![
        request::op_put("meridian.", "v"),
        request::op_put("meridian0", "v"),
    ];
    plain.txn(request::txn(puts.clone())).await?;
    puts.extend((0..100).map(|n| request::op_put(format!("meridian/test/{n}"), "secret")));
    home.txn(request::txn(puts)).await?;
    let reserved = request::list(&"meridian/".into());
    let before = home.range(reserved.clone()).await?.kvs;
    client.range(request::get("a")).await?;

    let seed = Campaign::from_env().seed;
    let mut source = Generator::new(seed);
    for n in 0..env_number("MERIDIAN_STEPS").unwrap_or(3 * STEPS) {
        let step = source.step();
        let got = normalize::execute(&client, &step, release).await;
        // The documented exception: a put that overlaps an unbounded delete in the same transaction.
        if matches!(&got, normalize::Outcome::Refused(_, text) if text == EtcdError::DUPLICATE_KEY.message())
        {
            continue;
        }
        let want = normalize::execute(&plain, &step, release).await;
        ensure!(
            got == want,
            "MERIDIAN_SEED={seed} step {n}: {step:?}\n  got:  {got:?}\n  want: {want:?}"
        );
        source.revision = want.revision().max(source.revision);
    }
    ensure!(
        home.range(reserved).await?.kvs == before,
        "reserved keys changed"
    );
    Ok(())
}

/// Validates the comparison itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_matches_itself() -> Result<()> {
    let etcd = Kind::Etcd(Release::newest()?);
    compare(etcd, etcd).await
}

async fn compare(left: Kind, right: Kind) -> Result<()> {
    let campaign = Campaign::from_env();
    let seed = campaign.seed;
    let steps = env_number("MERIDIAN_STEPS").unwrap_or(STEPS);
    let description = format!(
        "MERIDIAN_SEED={seed} MERIDIAN_STEPS={steps}: {} and {}",
        left.name(),
        right.name()
    );
    println!("{description}");
    run(left, right, campaign, steps)
        .await
        .map_err(|error| error.context(description))
}

async fn run(left: Kind, right: Kind, campaign: Campaign, steps: usize) -> Result<()> {
    let mut left = Target::start(left).await?;
    let mut right = Target::start(right).await?;
    if !matches!(right.kind, Kind::Etcd(_) | Kind::Gateway(_)) {
        let first = right.connect()?.range(request::get("a")).await?;
        for _ in 1..meridian_tests::expect::revision(first.header.as_ref())? {
            left.connect_home()?
                .write("meridian/test/first", "")
                .await?;
        }
        left.connect()?.range(request::get("a")).await?;
    }
    match compare_targets(&left, &right, campaign, steps).await {
        Ok(()) => Ok(()),
        Err(error) => Err(error.context(left.log_tails()).context(right.log_tails())),
    }
}

async fn compare_targets(
    left: &Target,
    right: &Target,
    campaign: Campaign,
    steps: usize,
) -> Result<()> {
    let started = Instant::now();
    let release = left.kind.release().unwrap_or(Release::newest()?);
    let one = left.connect()?;
    let other = right.connect()?;
    let mut source = Generator::new(campaign.seed);
    let mut watches = Vec::new();
    for _ in 0..WATCHES {
        let request = source.watch();
        let (first, _) = WatchStream::start(&one, request.clone()).await?;
        let (second, _) = WatchStream::start(&other, request.clone()).await?;
        watches.push((request, first, second));
    }
    for n in 0..steps {
        if campaign.is_over(started) {
            println!("time is up after {n} steps");
            break;
        }
        let step = source.step();
        let (first, second) = tokio::join!(
            normalize::execute(&one, &step, release),
            normalize::execute(&other, &step, release)
        );
        if first != second {
            let left = normalize::keys(&one).await;
            let right = normalize::keys(&other).await;
            bail!(
                "step {n}: {step:?}\n  left:  {first:?}\n  right: {second:?}\n  keys left:  {left:?}\n  keys right: {right:?}"
            );
        }
        source.revision = first.revision().max(source.revision);
    }
    for (request, first, second) in watches {
        let events = normalize::events(&one, first, &request).await?;
        let others = normalize::events(&other, second, &request).await?;
        ensure!(
            events == others,
            "{request:?}\n  left:  {events:?}\n  right: {others:?}"
        );
    }
    let keeps_deletions = [left, right]
        .iter()
        .filter_map(|target| target.kind.release())
        .all(Release::keeps_deletions_at_compactions);
    same_history(&one, &other, keeps_deletions).await
}

/// Compares the remaining history. `keeps_deletions` is true if etcd retains deletions at the compaction revision.
/// Otherwise those deletions are ignored, because a gateway may still have them.
async fn same_history(one: &Client, other: &Client, keeps_deletions: bool) -> Result<()> {
    let mut first = normalize::history(one).await?;
    let mut second = normalize::history(other).await?;
    if !keeps_deletions {
        first = first.without_deletions_at_the_compaction();
        second = second.without_deletions_at_the_compaction();
    }
    ensure!(
        first == second,
        "the histories differ\n  left:  {first:?}\n  right: {second:?}"
    );
    Ok(())
}
