//! The hub's source: one watch over the home's whole keyspace, each batch coded once for everybody.
//!
//! Invariant: what enters the relay is contiguous; after a fault the pump goes on at the revision
//! that is due, and begins anew only if the home has compacted it away or is another home. Batching
//! is natural: what arrived while the last batch was coded makes the next one, and an idle pump
//! adds no delay. It does not know who reads.

use std::{sync::Arc, time::Duration};

use futures_util::FutureExt;
use meridian_home::{Follower, Home, ReadIndex, ResponseHeader, Watchdog};
use meridian_keyspace::{Commit, Revision};
use meridian_revlog::{
    Encoder, EncoderConfig, Epoch, GroupId, Log, LogError, Position, PushError, batch_commits,
};
use meridian_runtime::Backoff;
use tokio::{
    sync::{Notify, watch},
    time::timeout,
};

use crate::{
    metrics,
    relay::{ClusterId, READABLE_BYTES_MAX, Relay},
    replica::ReplicaSlot,
    serve::Gate,
};

/// Backoff between attempts to reach the home.
const MIN_BACKOFF: Duration = Duration::from_millis(25);
const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// How long the home may take to answer a read index or to open the log: above its own bounds
/// (3 s and 10 s), so that its error is seen rather than ours.
const HOME_TIMEOUT: Duration = Duration::from_secs(12);

/// Range of the [`Watchdog`]'s interval.
const MIN_STALL_INTERVAL: Duration = Duration::from_millis(if cfg!(test) { 100 } else { 2000 });
const MAX_STALL_INTERVAL: Duration = Duration::from_secs(32);

/// Commits put into one batch: with records of a kilobyte some 4 MiB, which is one group.
const BATCH_COMMITS_MAX: usize = 4096;

/// Keeps a relay filled from a home.
pub(crate) struct Pump {
    home: Arc<dyn Home>,
    log: Arc<dyn Log>,
    relay: Arc<Relay>,
    encoder: Encoder,
    config: EncoderConfig,
    /// Told when the home turned out to be another one.
    replaced: Arc<Notify>,
    watchdog: Watchdog,
    replica: Arc<ReplicaSlot>,
    /// Open while the hub leads. Otherwise the replica follows another cluster than the pump.
    gate: watch::Receiver<Gate>,
}

/// Why following ended.
enum Interruption {
    /// Go on from where the relay stands.
    Resume(String),
    /// What is due cannot be had any more.
    Reset(String),
}

impl From<LogError> for Interruption {
    fn from(error: LogError) -> Self {
        match error {
            LogError::Compacted { .. } | LogError::Diverged { .. } => Self::Reset(error.to_string()),
            LogError::Denied(_) | LogError::Unavailable(_) => Self::Resume(error.to_string()),
        }
    }
}

async fn read_index(home: &dyn Home) -> Result<ResponseHeader, LogError> {
    let header = timeout(HOME_TIMEOUT, home.read_index(ReadIndex::Node)).await;
    Ok(header.map_err(|_| LogError::Unavailable("the read index timed out".to_owned()))??)
}

impl Pump {
    pub(crate) fn new(
        home: Arc<impl Home + Log>,
        relay: Arc<Relay>,
        config: EncoderConfig,
        replaced: Arc<Notify>,
        replica: Arc<ReplicaSlot>,
        gate: watch::Receiver<Gate>,
    ) -> Self {
        Self {
            log: home.clone(),
            home,
            relay,
            encoder: encoder(config),
            config,
            replaced,
            watchdog: Watchdog::new(MIN_STALL_INTERVAL, MAX_STALL_INTERVAL),
            replica,
            gate,
        }
    }

    /// Runs until it is dropped.
    pub(crate) async fn run(mut self) {
        let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
        let replaced = Arc::clone(&self.replaced);
        let mut logged = None;
        loop {
            let ended = tokio::select! {
                Err(ended) = self.pump(&mut backoff) => ended,
                () = replaced.notified() => Interruption::Reset("the home was replaced".to_owned()),
            };
            // The context of the last group ended with a batch that may never be pushed.
            self.encoder.restart();
            match ended {
                Interruption::Resume(reason) => {
                    let at = self.relay.at();
                    if logged.replace(at) != Some(at) {
                        tracing::info!(%reason, ?at, "the watch on the home ended; resuming");
                    }
                }
                Interruption::Reset(reason) => {
                    tracing::warn!(%reason, at = ?self.relay.at(), "the log begins anew");
                    metrics::log_begun_anew();
                    self.relay.reset();
                }
            }
            backoff.pause().await;
        }
    }

    async fn pump(&mut self, backoff: &mut Backoff) -> Result<std::convert::Infallible, Interruption> {
        let from = self.next_revision().await?;
        self.check_history().await?;
        let mut follower = Follower::open(&*self.log, from, None, HOME_TIMEOUT).await?;
        loop {
            let home = &*self.home;
            let home_revision = || async { Some(read_index(home).await.ok()?.revision) };
            let mut commits = self.watchdog.next(&mut follower, home_revision).await?;
            backoff.reset();
            // Batch what has already arrived, without waiting for more.
            let mut result = Ok(());
            while result.is_ok() && commits.len() < BATCH_COMMITS_MAX && let Some(more) = follower.next().now_or_never() {
                result = more.map(|more| commits.extend(more));
            }
            self.push(commits)?;
            result?;
        }
    }

    /// Checks that the home was not restored from a backup while the watch was down.
    async fn check_history(&self) -> Result<(), Interruption> {
        let leads = *self.gate.borrow() == Gate::Open;
        let write = self.replica.last_write(self.relay.epoch());
        let Some(write) = write.filter(|_| leads) else {
            return Ok(());
        };
        match self.log.has_lost(&write).await {
            Ok(false) => Ok(()),
            Ok(true) => {
                self.replica.discard();
                Err(Interruption::Reset(format!(
                    "the home has lost revision {}",
                    write.revision
                )))
            }
            Err(error) => Err(Interruption::Resume(error.to_string())),
        }
    }

    /// The revision that is due; an empty relay is positioned at the home's current one.
    async fn next_revision(&self) -> Result<Revision, LogError> {
        if let Some(position) = self.relay.at() {
            return Ok(position.revision.next());
        }
        let header = read_index(&*self.home).await?;
        let unmoved = (ClusterId(header.cluster_id), Epoch::ZERO);
        let (cluster_id, epoch) = self.relay.leading().unwrap_or(unmoved);
        let position = Position {
            epoch,
            revision: header.revision,
        };
        self.relay.position(cluster_id, position);
        tracing::info!(revision = %header.revision, cluster = format!("{:x}", cluster_id.0),
            "the log begins here");
        Ok(header.revision.next())
    }

    fn push(&mut self, mut fresh: Vec<Commit>) -> Result<(), Interruption> {
        while !fresh.is_empty() {
            let rest = fresh.split_off(batch_commits(&fresh));
            let epoch = self.relay.epoch();
            if epoch != self.config.epoch {
                self.config.epoch = epoch;
                self.encoder = encoder(self.config);
            }
            if self.relay.take_group_request() {
                self.encoder.restart();
            }
            let batch = self.encoder.encode(&fresh);
            if batch.raw_len() > READABLE_BYTES_MAX {
                let bytes = batch.raw_len();
                return Err(Interruption::Reset(format!(
                    "revision {} has {bytes} bytes, which nobody reads; nodes need a snapshot",
                    batch.first()
                )));
            }
            metrics::coded(batch.events(), batch.raw_len(), batch.frame().len() as u64);
            match self.relay.push(batch, Some(fresh.as_slice().into())) {
                Ok(_) => fresh = rest,
                // This hub has begun to lead in this very moment.
                Err(PushError::OlderEpoch { .. }) => fresh.extend(rest),
                Err(error) => {
                    let reason = format!("the relay does not take its own batch: {error}");
                    return Err(Interruption::Resume(reason));
                }
            }
        }
        Ok(())
    }
}

/// Another hub, or this one after a restart or in another epoch, codes its own groups: the number tells
/// them apart, so it must not come again.
fn encoder(config: EncoderConfig) -> Encoder {
    Encoder::new(config, GroupId::new(fastrand::u64(..)))
}

#[cfg(test)]
mod tests;
