//! The hub's source: one watch over the home's whole keyspace, each batch coded once for everybody.
//!
//! Invariant: what enters the relay is contiguous; after a fault the pump goes on at the revision
//! that is due, and begins anew only if the home has compacted it away or is another home. Batching
//! is natural: what arrived while the last batch was coded makes the next one, and an idle pump
//! adds no delay. It does not know who reads.

use std::{pin::pin, sync::Arc, time::Duration};

use futures_util::{FutureExt, StreamExt};
use meridian_home::{CallError, WatchError, Home};
use meridian_keyspace::{Commit, Revision};
use meridian_revlog::{
    Continuity, Encoder, EncoderConfig, Epoch, GroupId, Position, PushError, Verdict, batch_commits,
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

/// How long the home's log may stay silent before the home is asked whether it is ahead; if it is, and
/// the log stays silent for as long again, it is opened anew: a member that is cut off from its
/// cluster keeps its streams. Doubles each time it was in vain, for a gigantic revision takes long
/// too: the largest that etcd takes in its default limits 4 s at 1 Mbit/s. Tests have less time.
const SILENCE: Duration = Duration::from_millis(if cfg!(test) { 100 } else { 2000 });
const SILENCE_MAX: Duration = Duration::from_secs(32);

/// Commits put into one batch: with records of a kilobyte some 4 MiB, which is one group.
const BATCH_COMMITS_MAX: usize = 4096;

/// Keeps a relay filled from a home.
pub(crate) struct Pump {
    home: Arc<dyn Home>,
    relay: Arc<Relay>,
    encoder: Encoder,
    config: EncoderConfig,
    /// Told when the home turned out to be another one.
    replaced: Arc<Notify>,
    silence: Duration,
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

impl Pump {
    pub(crate) fn new(
        home: Arc<dyn Home>,
        relay: Arc<Relay>,
        config: EncoderConfig,
        replaced: Arc<Notify>,
        replica: Arc<ReplicaSlot>,
        gate: watch::Receiver<Gate>,
    ) -> Self {
        Self {
            home,
            relay,
            encoder: encoder(config),
            config,
            replaced,
            silence: SILENCE,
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
                ended = self.pump(&mut backoff) => ended,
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

    async fn pump(&mut self, backoff: &mut Backoff) -> Interruption {
        let from = match self.next_revision().await {
            Ok(from) => from,
            Err(error) => return Interruption::Resume(error.to_string()),
        };
        if let Err(ended) = self.check_history().await {
            return ended;
        }
        let opened = timeout(HOME_TIMEOUT, self.home.follow(from)).await;
        let mut commits = match opened {
            Ok(Ok(commits)) => commits,
            Ok(Err(error)) => return ended(error),
            Err(_) => return Interruption::Resume("the home does not open its log".to_owned()),
        };
        let mut continuity = Continuity::at(from.previous());
        loop {
            let next = match self.unless_silent(commits.next()).await {
                Ok(next) => next,
                Err(ended) => return ended,
            };
            let mut received = match next {
                Some(Ok(received)) => received,
                Some(Err(error)) => return ended(error),
                None => return log_ended(),
            };
            backoff.reset();
            self.silence = SILENCE;
            // What else is here already goes along; what comes after it is seen in the next round.
            let mut failed = None;
            while received.len() < BATCH_COMMITS_MAX {
                match commits.next().now_or_never() {
                    Some(Some(Ok(more))) => received.extend(more),
                    Some(Some(Err(error))) => {
                        failed = Some(ended(error));
                        break;
                    }
                    Some(None) => {
                        failed = Some(log_ended());
                        break;
                    }
                    None => break,
                }
            }
            if let Err(ended) = self.push(&mut continuity, received) {
                return ended;
            }
            if let Some(failed) = failed {
                return failed;
            }
        }
    }

    /// Checks that the home was not restored from a backup while the watch was down.
    async fn check_history(&self) -> Result<(), Interruption> {
        let leads = *self.gate.borrow() == Gate::Open;
        let write = self.replica.last_write(self.relay.epoch());
        let Some(write) = write.filter(|_| leads) else {
            return Ok(());
        };
        match self.home.has_lost(&write).await {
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

    /// What comes next, unless nothing comes though the home is ahead.
    async fn unless_silent<T>(&mut self, next: impl Future<Output = T>) -> Result<T, Interruption> {
        let mut next = pin!(next);
        let mut owed = None;
        loop {
            if let Ok(next) = timeout(self.silence, &mut next).await {
                return Ok(next);
            }
            if let Some(revision) = owed {
                self.silence = (self.silence * 2).min(SILENCE_MAX);
                let reason = format!("the home's log is silent short of revision {revision}");
                return Err(Interruption::Resume(reason));
            }
            // No answer says nothing of the log.
            if let Ok(Ok(header)) = timeout(HOME_TIMEOUT, self.home.own_read_index()).await {
                let at = self.relay.at().map(|at| at.revision);
                owed = Some(header.revision).filter(|revision| Some(*revision) > at);
            }
        }
    }

    /// The revision that is due; an empty relay is positioned at the home's current one.
    async fn next_revision(&self) -> Result<Revision, CallError> {
        if let Some(position) = self.relay.at() {
            return Ok(position.revision.next());
        }
        let header = match timeout(HOME_TIMEOUT, self.home.own_read_index()).await {
            Ok(header) => header?,
            Err(_) => return Err(no_answer()),
        };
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

    fn push(&mut self, continuity: &mut Continuity, received: Vec<Commit>) -> Result<(), Interruption> {
        let mut fresh = Vec::with_capacity(received.len());
        for commit in received {
            match continuity.admit(commit.revision) {
                Ok(Verdict::Next) => fresh.push(commit),
                Ok(Verdict::Duplicate) => {}
                Err(gap) => return Err(Interruption::Resume(gap.to_string())),
            }
        }
        if fresh.is_empty() {
            return Ok(());
        }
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

fn ended(error: WatchError) -> Interruption {
    match error {
        WatchError::Compacted { compacted } => Interruption::Reset(format!(
            "the home has compacted its history up to revision {compacted}"
        )),
        WatchError::Call(error) => Interruption::Resume(error.to_string()),
    }
}

fn log_ended() -> Interruption {
    Interruption::Resume("the log ended".to_owned())
}

fn no_answer() -> CallError {
    CallError::new(
        tonic::Code::Unavailable,
        "the home does not answer a read index",
        meridian_home::Outcome::Unknown,
    )
}

#[cfg(test)]
mod tests;
