//! A watcher that resumes after errors, as etcd's clients do, and records all events.
//!
//! It fails if a revision arrives twice, out of order or split across responses.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use meridian_etcd_api::{
    etcdserverpb::{WatchCreateRequest, WatchResponse},
    mvccpb::Event,
};
use prost::Message;
use tokio::{sync::watch, task::JoinHandle};

use crate::{
    client::Client,
    expect,
    wait::{TIMEOUT, within},
    watching::{self, WatchStream},
};

/// The watcher reopens a stream that is idle for this long. No injected fault lasts longer.
const IDLE_TIMEOUT: Duration = Duration::from_secs(6);

const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

const RETRY_DELAY: Duration = Duration::from_millis(20);
const LEADER_RETRY_DELAY: Duration = Duration::from_millis(500);

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The revision of an event, and a hash of its contents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EventDigest {
    pub revision: i64,
    digest: u64,
}

impl EventDigest {
    fn of(event: &Event) -> Self {
        let mut digest = DefaultHasher::new();
        event.encode_to_vec().hash(&mut digest);
        Self {
            revision: event.kv.as_ref().map_or(0, |kv| kv.mod_revision),
            digest: digest.finish(),
        }
    }
}

#[derive(Debug)]
pub struct Watcher {
    pub name: String,
    latest: watch::Receiver<i64>,
    stopped: Arc<AtomicBool>,
    task: JoinHandle<Result<Vec<EventDigest>>>,
}

impl Watcher {
    /// Watches `prefix` at `url`, starting at revision `from`.
    pub fn start(name: &str, url: &str, prefix: &str, from: i64) -> Self {
        Self::spawn(OnStreamEnd::Reopen, (name, url), prefix, from)
    }

    /// Like [`Self::start`], with streams that end while there is no leader.
    pub fn requiring_leader(name: &str, url: &str, prefix: &str, from: i64) -> Self {
        Self::spawn(OnStreamEnd::ReopenWithLeader, (name, url), prefix, from)
    }

    /// Like [`Self::start`], but fails if the stream ends.
    pub fn on_one_stream(name: &str, url: &str, prefix: &str, from: i64) -> Self {
        Self::spawn(OnStreamEnd::Fail, (name, url), prefix, from)
    }

    fn spawn(
        on_stream_end: OnStreamEnd,
        (name, url): (&str, &str),
        prefix: &str,
        from: i64,
    ) -> Self {
        let (progress, latest) = watch::channel(from - 1);
        let stopped = Arc::new(AtomicBool::new(false));
        let task = WatchTask {
            url: url.to_owned(),
            prefix: Bytes::from(prefix.to_owned()),
            progress,
            on_stream_end,
            stopped: stopped.clone(),
        };
        Self {
            name: name.to_owned(),
            latest,
            stopped,
            task: tokio::spawn(task.follow()),
        }
    }

    /// Returns the newest received revision.
    pub fn revision(&self) -> i64 {
        *self.latest.borrow()
    }

    /// Waits for `revision` and returns the current time. Fails if no new event arrives for `timeout`.
    pub async fn wait_for(&self, revision: i64, timeout: Duration) -> Result<Instant> {
        let mut latest = self.latest.clone();
        let what = format!("{} sees revision {revision}", self.name);
        while *latest.borrow_and_update() < revision {
            let seen = within(timeout, &what, latest.changed()).await;
            let seen = seen.with_context(|| format!("stuck at revision {}", self.revision()))?;
            ensure!(seen.is_ok(), "{what}: its watcher has ended");
        }
        Ok(Instant::now())
    }

    /// Stops the watcher and returns its events.
    pub async fn stop(self) -> Result<Vec<EventDigest>> {
        self.stopped.store(true, Ordering::Relaxed);
        let ended = within(TIMEOUT, "a watcher ends", self.task).await?;
        ended?.with_context(|| self.name)
    }

    /// Waits for revision `until`, stops the watcher, and checks that it has received exactly `history` up to there.
    pub async fn check(self, history: &[EventDigest], until: i64) -> Result<()> {
        let name = self.name.clone();
        let reached = self.wait_for(until, TIMEOUT).await;
        // The error of a watcher that has ended explains why it has not reached the revision.
        let received = self.stop().await?;
        let expected = history.partition_point(|event| event.revision <= until);
        reached.and(compare(&name, &received, &history[..expected]))
    }

    pub fn has_failed(&self) -> bool {
        self.task.is_finished()
    }
}

/// Reads the events under `prefix` from the home, for the revisions `from..=until`.
pub async fn home_events(
    home: &Client,
    prefix: &str,
    from: i64,
    until: i64,
) -> Result<Vec<EventDigest>> {
    let mut seen: Vec<EventDigest> = Vec::new();
    let request = watch_request(&Bytes::from(prefix.to_owned()), from);
    let (mut watching, _) = WatchStream::start(home, request).await?;
    while seen.last().is_none_or(|last| last.revision < until) {
        record(&watching.batch().await?, &mut seen)?;
    }
    seen.retain(|event| event.revision <= until);
    Ok(seen)
}

/// Checks that a watcher received exactly the events of `history`. Ignores later events.
pub fn compare(name: &str, seen: &[EventDigest], history: &[EventDigest]) -> Result<()> {
    let until = history.last().map_or(0, |last| last.revision);
    let mut seen = seen.iter().filter(|event| event.revision <= until);
    for expected in history {
        match seen.next() {
            Some(event) if event == expected => {}
            Some(event) => bail!("{name} saw {event:?} instead of {expected:?}"),
            None => bail!("{name} did not see revision {}", expected.revision),
        }
    }
    let more = seen.count();
    ensure!(more == 0, "{name} saw {more} events that did not happen");
    Ok(())
}

fn watch_request(prefix: &Bytes, start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest {
        start_revision,
        prev_kv: true,
        ..watching::of_prefix(prefix)
    }
}

fn record(response: &WatchResponse, seen: &mut Vec<EventDigest>) -> Result<()> {
    ensure!(!response.canceled, "cancelled: {response:?}");
    let before = seen.last().map_or(0, |last| last.revision);
    let new: Vec<EventDigest> = response.events.iter().map(EventDigest::of).collect();
    let in_order = new.is_sorted_by_key(|event| event.revision);
    ensure!(in_order, "out of order: {new:?}");
    if let (Some(first), Some(last)) = (new.first(), new.last()) {
        ensure!(first.revision > before, "{} after {before}", first.revision);
        let header = expect::revision(response.header.as_ref())?;
        ensure!(
            header >= last.revision,
            "header {header} behind {}",
            last.revision
        );
    }
    seen.extend(new);
    Ok(())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OnStreamEnd {
    Reopen,
    ReopenWithLeader,
    Fail,
}

struct WatchTask {
    url: String,
    prefix: Bytes,
    progress: watch::Sender<i64>,
    on_stream_end: OnStreamEnd,
    stopped: Arc<AtomicBool>,
}

impl WatchTask {
    async fn follow(self) -> Result<Vec<EventDigest>> {
        let mut seen = Vec::new();
        while !self.stopped.load(Ordering::Relaxed) {
            let next = *self.progress.borrow() + 1;
            let mut client = Client::connect(&self.url)?;
            if self.on_stream_end == OnStreamEnd::ReopenWithLeader {
                client = client.requiring_leader()?;
                tokio::time::sleep(LEADER_RETRY_DELAY).await;
            }
            let opening = WatchStream::start(&client, watch_request(&self.prefix, next));
            match within(OPEN_TIMEOUT, "a stream", opening).await {
                Ok(Ok((watching, _))) => self.receive(watching, &mut seen).await?,
                Ok(Err(_)) | Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
        Ok(seen)
    }

    async fn receive(&self, mut watching: WatchStream, seen: &mut Vec<EventDigest>) -> Result<()> {
        let mut last_response = Instant::now();
        let is_silent = |last_response: Instant| {
            last_response.elapsed() >= IDLE_TIMEOUT && self.on_stream_end != OnStreamEnd::Fail
        };
        while !self.stopped.load(Ordering::Relaxed) && !is_silent(last_response) {
            match tokio::time::timeout(POLL_INTERVAL, watching.stream.next_within(IDLE_TIMEOUT))
                .await
            {
                Ok(Ok(response)) => {
                    record(&response, seen)?;
                    last_response = Instant::now();
                    if let Some(last) = seen.last() {
                        self.progress.send_replace(last.revision);
                    }
                }
                // The stream ended, for example because its node was killed.
                Ok(Err(_)) if self.on_stream_end != OnStreamEnd::Fail => return Ok(()),
                Ok(Err(end)) => return Err(end),
                Err(_) => {}
            }
        }
        Ok(())
    }
}
