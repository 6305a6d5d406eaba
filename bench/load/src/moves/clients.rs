//! Clients of the gateways: writers that time each write, and a crowd of watchers.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use meridian_tests::{
    ask,
    client::Client,
    sites::Sites,
    wait::{eventually, within},
    watching::{self, WatchStream},
};
use tokio::task::JoinHandle;

/// Between two writes of one writer.
const PACE: Duration = Duration::from_millis(10);

/// A write is given up after this: far beyond what is measured.
const PATIENCE: Duration = Duration::from_secs(20);

/// What writers write.
const WRITTEN: &str = "bench/written/";

/// What the crowd watches.
const WATCHED: &str = "bench/watched";

/// Watches of one stream, and streams of one connection.
const WATCHES: usize = 100;

/// Writers at every gateway.
pub(super) struct Writers {
    over: Arc<AtomicBool>,
    longest: Arc<AtomicU64>,
    tasks: Vec<JoinHandle<anyhow::Result<()>>>,
}

impl Writers {
    /// One at each of `urls`.
    pub(super) fn start(urls: &[String]) -> anyhow::Result<Self> {
        let (over, longest) = (Arc::<AtomicBool>::default(), Arc::<AtomicU64>::default());
        let start = |url: &String| {
            let client = Client::connect(url)?;
            let key = format!("{WRITTEN}{url}");
            Ok(tokio::spawn(write(
                client,
                key,
                over.clone(),
                longest.clone(),
            )))
        };
        Ok(Self {
            tasks: urls.iter().map(start).collect::<anyhow::Result<_>>()?,
            over,
            longest,
        })
    }

    /// The longest that a write took since this was asked last.
    pub(super) fn longest(&self) -> Duration {
        Duration::from_micros(self.longest.swap(0, Ordering::Relaxed))
    }

    /// Ends them.
    ///
    /// # Errors
    /// A write was refused.
    pub(super) async fn end(self) -> anyhow::Result<()> {
        self.over.store(true, Ordering::Relaxed);
        for task in self.tasks {
            within(PATIENCE * 2, "a writer ends", task).await???;
        }
        Ok(())
    }
}

async fn write(
    client: Client,
    key: String,
    over: Arc<AtomicBool>,
    longest: Arc<AtomicU64>,
) -> anyhow::Result<()> {
    let mut pace = tokio::time::interval(PACE);
    pace.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    for n in 0_u64.. {
        if over.load(Ordering::Relaxed) {
            break;
        }
        pace.tick().await;
        let began = Instant::now();
        let put = client.put(ask::put(key.clone(), n.to_string()));
        within(PATIENCE, "a write", put).await??;
        let micros = u64::try_from(began.elapsed().as_micros())?;
        longest.fetch_max(micros, Ordering::Relaxed);
    }
    Ok(())
}

/// Tries to write until it is acknowledged.
///
/// # Errors
/// It is not in time.
pub(super) async fn first_write(url: &str, deadline: Duration) -> anyhow::Result<()> {
    eventually(deadline, "a write is taken", || async {
        let client = Client::connect(url)?;
        let put = client.put(ask::put(format!("{WRITTEN}first"), "x"));
        within(Duration::from_millis(500), "a put", put).await??;
        anyhow::Ok(())
    })
    .await
}

/// Many watches of one key, opened once and never again.
pub(super) struct Crowd {
    streams: Vec<WatchStream>,
    watches: usize,
}

impl Crowd {
    /// So many watches at the gateway at `url`.
    pub(super) async fn watch(url: &str, watches: usize) -> anyhow::Result<Self> {
        let mut streams = Vec::new();
        let mut left = watches;
        while left > 0 {
            let client = Client::connect(url)?;
            let mut stream = WatchStream::open(&client);
            for _ in 0..left.min(WATCHES) {
                stream.created(watching::of_key(WATCHED)).await?;
            }
            left -= left.min(WATCHES);
            streams.push(stream);
        }
        Ok(Self { streams, watches })
    }

    /// Writes the key once more: how many of the watches do not see just that, or were cancelled.
    pub(super) async fn noticed(mut self, sites: &Sites) -> anyhow::Result<usize> {
        let client = sites.nodes[0].connect()?;
        client.put(ask::put(WATCHED, "the end")).await?;
        let mut undisturbed = 0;
        let mut left = self.watches;
        for stream in &mut self.streams {
            let expected = left.min(WATCHES);
            left -= expected;
            for _ in 0..expected {
                let Ok(answer) = stream.stream.next_within(PATIENCE).await else {
                    break;
                };
                let events = answer.events.len();
                ensure!(events <= 1, "a watch saw {events} events of one write");
                undisturbed += usize::from(!answer.canceled && events == 1);
            }
        }
        self.watches
            .checked_sub(undisturbed)
            .context("more events than watches")
    }
}
