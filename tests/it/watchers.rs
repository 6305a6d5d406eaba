//! Slow watchers and floods of watch requests use limited memory and do not delay other clients.

use std::{
    fs,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use meridian_etcd_api::etcdserverpb::WatchCreateRequest;
use meridian_tests::{
    client::Client,
    gateway::Gateway,
    plain_http, request,
    wait::{TIMEOUT, eventually, within},
    wan::{Network, TcpWan},
    watching::{self, WatchStream},
};

use crate::region::Region;

/// Three times [`WATCHERS_MAX`].
const CREATIONS: u32 = 200_000;

/// With fewer watchers, the flood has not arrived yet.
const WATCHERS_MIN: u64 = 10_000;

/// The gateway's limit per stream.
const WATCHERS_MAX: u64 = 65_536;

const STABLE_INTERVAL: Duration = Duration::from_millis(600);

const FLOOD_TIMEOUT: Duration = Duration::from_secs(120);

/// Allows for 65,536 watchers of a few hundred bytes, their responses, and allocator overhead.
const GROWTH_MAX: usize = 200 << 20;

async fn watchers(gateway: &Gateway) -> Result<u64> {
    let status = plain_http::get(gateway.admin, "/status.json")
        .await?
        .json()?;
    status["watchers"]
        .as_u64()
        .context("the status has no watcher count")
}

/// Waits until the number of watchers stops changing, and returns it.
async fn wait_until_stable(gateway: &Gateway) -> Result<u64> {
    let started = Instant::now();
    let mut count = 0;
    let mut since = Instant::now();
    while count < WATCHERS_MIN || since.elapsed() < STABLE_INTERVAL {
        ensure!(
            started.elapsed() < FLOOD_TIMEOUT,
            "{count} watchers, and still changing"
        );
        let now = watchers(gateway).await?;
        if now != count {
            (count, since) = (now, Instant::now());
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(count)
}

/// Floods the gateway through a proxy that the test can cut. hyper does not reset a stream with unsent
/// requests.
async fn flood(gateway: &Gateway) -> Result<(WatchStream, TcpWan)> {
    let proxy = TcpWan::start(gateway.client).await?;
    let mut flood = WatchStream::open(&Client::connect(&proxy.endpoint())?);
    for n in 0..CREATIONS {
        flood.create(WatchCreateRequest {
            start_revision: 1,
            ..watching::of_key(format!("k{n}"))
        });
    }
    Ok((flood, proxy))
}

async fn others_are_served(client: &Client) -> Result<()> {
    let started = Instant::now();
    let (mut watch, _) = WatchStream::start(client, watching::of_key("other")).await?;
    for n in 0..100_u32 {
        client.write("other", n.to_string()).await?;
        client.range(request::get("other")).await?;
        within(TIMEOUT, "an event during the flood", watch.events(1)).await??;
    }
    let taken = started.elapsed();
    ensure!(taken < FLOOD_TIMEOUT, "a hundred rounds took {taken:?}");
    Ok(())
}

async fn wait_until_released(gateway: &Gateway) -> Result<()> {
    eventually(TIMEOUT, "its watchers are gone", || async {
        let count = watchers(gateway).await?;
        ensure!(count == 0, "{count} are left");
        anyhow::Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flood_with_unread_responses_uses_limited_memory() -> Result<()> {
    let mut region = Region::start("").await?;
    let client = region.gateway.connect()?;
    let before = resident(region.gateway.process().id())?;
    let (_flooding, proxy) = flood(&region.gateway).await?;
    let count = wait_until_stable(&region.gateway).await?;
    ensure!(count <= WATCHERS_MAX, "{count} watchers on one stream");
    others_are_served(&client).await?;
    let grown = resident(region.gateway.process().id())?.saturating_sub(before);
    println!("{count} watchers, grown by {} MB", grown >> 20);
    ensure!(grown < GROWTH_MAX, "grown by {} MB", grown >> 20);
    proxy.set(Network::Cut);
    wait_until_released(&region.gateway).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_over_the_stream_limit_are_refused() -> Result<()> {
    let mut region = Region::start("").await?;
    let client = region.gateway.connect()?;
    let before = resident(region.gateway.process().id())?;
    let (mut flooding, proxy) = flood(&region.gateway).await?;
    let mut created = 0_u64;
    let mut refused = 0_u64;
    while refused == 0 {
        let response = flooding.next().await?;
        ensure!(
            response.created,
            "not a response to a create request: {response:?}"
        );
        if response.canceled {
            refused += 1;
            ensure!(
                !response.cancel_reason.is_empty(),
                "no reason: {response:?}"
            );
            println!("refused after {created}: {}", response.cancel_reason);
        } else {
            created += 1;
        }
    }
    ensure!(
        created == WATCHERS_MAX,
        "{created} watchers before the first error"
    );
    others_are_served(&client).await?;
    let grown = resident(region.gateway.process().id())?.saturating_sub(before);
    ensure!(grown < GROWTH_MAX, "grown by {} MB", grown >> 20);
    proxy.set(Network::Cut);
    wait_until_released(&region.gateway).await
}

/// Returns the resident memory of a process, in bytes.
pub(crate) fn resident(pid: u32) -> Result<usize> {
    memory(pid, "VmRSS:")
}

/// Returns a size in the status of a process, in bytes.
pub(crate) fn memory(pid: u32, field: &str) -> Result<usize> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let mut words = status.split_whitespace().skip_while(|word| *word != field);
    Ok(words.nth(1).context("no such field")?.parse::<usize>()? << 10)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_watchers_use_limited_memory_and_do_not_delay_others() -> Result<()> {
    // With 32 revisions of history, the slow watchers must catch up from the home.
    let mut region = Region::start("history_revisions = 32").await?;
    let client = region.gateway.connect()?;
    let mut slow = Vec::new();
    for _ in 0..40 {
        // Use separate connections, because a stalled stream fills its connection's flow control window.
        slow.push(
            WatchStream::start(&region.gateway.connect()?, watching::of_key("k"))
                .await?
                .0,
        );
    }
    let (mut quick, _) =
        WatchStream::start(&region.gateway.connect()?, watching::of_key("k")).await?;
    let before = resident(region.gateway.process().id())?;
    // Each watcher gets 100 MB of events. Buffering them all would take 4 GB.
    for n in 0..200_u32 {
        client.write("k", vec![b'v'; 500_000]).await?;
        let event = within(TIMEOUT, "a quick event", quick.batch()).await??;
        ensure!(
            event.events.len() == 1,
            "{n}: {} events",
            event.events.len()
        );
    }
    let grown = resident(region.gateway.process().id())?.saturating_sub(before);
    ensure!(grown < 600 << 20, "grown by {} MB", grown >> 20);
    // A slow watcher still receives every event.
    let mut first = slow.remove(0);
    let events = first.events(200).await?;
    let revisions: Vec<i64> = events
        .iter()
        .filter_map(|event| Some(event.kv.as_ref()?.mod_revision))
        .collect();
    ensure!(
        revisions.windows(2).all(|pair| pair[1] == pair[0] + 1),
        "a gap: {revisions:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_watchers_all_get_everything() -> Result<()> {
    let region = Region::start("").await?;
    let client = region.gateway.connect()?;
    let mut streams = Vec::new();
    for _ in 0..20 {
        let mut watch = WatchStream::open(&client);
        for n in 0..50 {
            watch
                .create_and_confirm(watching::of_key(format!("k{n}")))
                .await?;
        }
        streams.push(watch);
    }
    for n in 0..50 {
        client.write(format!("k{n}"), "").await?;
    }
    for watch in &mut streams {
        let mut ids: Vec<i64> = Vec::new();
        while ids.len() < 50 {
            ids.push(watch.batch().await?.watch_id);
        }
        ensure!(ids == (0..50).collect::<Vec<_>>(), "{ids:?}");
    }
    Ok(())
}
