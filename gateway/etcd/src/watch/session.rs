//! Encodes the deliveries of a local watch stream.
//!
//! Deliveries that are ready together share one chunk, so that a busy stream needs few writes.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{
    FutureExt, StreamExt,
    future::{BoxFuture, OptionFuture},
    stream::{self, FuturesUnordered},
};
use meridian_engine::{
    Epoch, Mode,
    watch::{Cancellation, Delivery, DeliveryKind, WatchStream},
};
use meridian_etcd_api::etcdserverpb::WatchResponse;
use meridian_keyspace::Revision;
use prost::Message;
use tonic::Code;

use super::permissions::PermissionGuard;
use crate::{
    body::{Frames, MESSAGE_BYTES_MAX},
    call::{Call, Connection},
    failure::Failure,
    wire::{self, EncodedHeader, EventEncoder},
};

/// Target size of a chunk: four HTTP/2 frames.
const CHUNK_BYTES: usize = 64 << 10;

/// Typical size of an encoded delivery.
const DELIVERY_BYTES: usize = 384;

/// A stream that always has deliveries ready polls its background futures after this many batches.
const BATCHES_PER_POLL: u32 = 16;

/// The watch id of a response that concerns no single watcher.
const NO_WATCHER: i64 = -1;

pub(super) struct Session {
    connection: Arc<Connection>,
    stream: Arc<WatchStream>,
    /// `None` for a stream that was opened while authentication was off.
    guard: Option<PermissionGuard>,
    /// Reads requests and waits for interruptions. An error ends the stream.
    background: FuturesUnordered<BoxFuture<'static, Result<(), Failure>>>,
    batch: std::vec::IntoIter<Delivery>,
    /// The replica's epoch when `batch` was taken. A slow client may read it after a failover.
    epoch: Epoch,
    batches: u32,
}

impl Session {
    pub(super) fn new(
        call: &Call<'_>,
        stream: Arc<WatchStream>,
        guard: Option<PermissionGuard>,
        requests: BoxFuture<'static, Result<(), Failure>>,
    ) -> Self {
        let background =
            FuturesUnordered::from_iter([call.interrupted().map(Err).boxed(), requests]);
        if guard.is_none() {
            let engine = Arc::clone(call.engine());
            background.push(Box::pin(async move {
                engine.wait_for_mode(Mode::Authorizing).await;
                Err(auth_enabled())
            }));
        }
        call.frontend().metrics.watch_stream_opened();
        Self {
            connection: Arc::clone(call.connection),
            stream,
            guard,
            background,
            batch: Default::default(),
            epoch: Epoch::ZERO,
            batches: 0,
        }
    }

    pub(super) fn into_frames(self) -> Frames {
        Box::pin(stream::try_unfold(self, async |mut session| {
            loop {
                while session.batch.len() == 0 {
                    session.batch = session.next_batch().await?.into_iter();
                }
                let chunk = session.encode_chunk();
                if !chunk.is_empty() {
                    return Ok(Some((chunk, session)));
                }
            }
        }))
    }

    async fn next_batch(&mut self) -> Result<Vec<Delivery>, Failure> {
        self.batches = self.batches.wrapping_add(1);
        if self.batches.is_multiple_of(BATCHES_PER_POLL) {
            self.background
                .next()
                .now_or_never()
                .flatten()
                .transpose()?;
        }
        let mut batch = Vec::new();
        let policy_changed = self.guard.as_mut().map(PermissionGuard::policy_changed);
        tokio::select! {
            biased;
            () = self.stream.next(&mut batch) => {}
            Some(result) = self.background.next() => result?,
            Some(()) = OptionFuture::from(policy_changed) => {}
        }
        self.epoch = self.connection.engine().replica_epoch();
        match &mut self.guard {
            Some(guard) => loop {
                tokio::select! {
                    biased;
                    enforced = guard.enforce(&self.stream, &mut batch) => break enforced?,
                    Some(result) = self.background.next() => result?,
                }
            },
            // Check here too: a busy stream polls `background` rarely, and must send nothing once
            // authentication is enabled.
            None if self.connection.engine().requires_auth() => return Err(auth_enabled()),
            None => {}
        }
        Ok(batch)
    }

    fn encode_chunk(&mut self) -> Bytes {
        let mut out = Vec::with_capacity((self.batch.len() * DELIVERY_BYTES).min(CHUNK_BYTES));
        let mut header = self.connection.engine().header();
        let mut encoded = None;
        let mut events = 0;
        while out.len() < CHUNK_BYTES
            && let Some(delivery) = self.batch.next()
        {
            // One revision usually goes to many watchers, which share its encoded header.
            let revision = header_revision(&delivery);
            if revision != header.revision {
                (header.revision, encoded) = (revision, None);
            }
            let encoded = encoded.get_or_insert_with(|| {
                self.connection.raise_floor(self.epoch, revision);
                EncodedHeader::new(&header)
            });
            events += encode(&mut out, encoded, delivery);
        }
        self.connection.frontend.metrics.record_events(events);
        out.into()
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.connection.frontend.metrics.watch_stream_closed();
    }
}

fn header_revision(delivery: &Delivery) -> Revision {
    match &delivery.kind {
        // etcd sends no revision with a compaction error.
        DeliveryKind::Canceled(_, Cancellation::Compacted(_) | Cancellation::Lost(_)) => {
            Revision::ZERO
        }
        _ => delivery.revision,
    }
}

/// Appends the frames of a delivery, and returns its number of events.
fn encode(out: &mut Vec<u8>, header: &EncodedHeader, delivery: Delivery) -> usize {
    let notice = |watch_id, created| WatchResponse {
        watch_id,
        created,
        ..Default::default()
    };
    let response = match delivery.kind {
        DeliveryKind::Events(id, spec, changes) => {
            let events = changes.iter().flat_map(|change| &change.events);
            let events = events.filter(|event| spec.matches(event));
            let encoder = EventEncoder {
                header,
                watch_id: id.0,
                prev_kv: spec.prev_kv,
            };
            return if spec.fragment {
                encoder.put_split(out, &events.collect::<Vec<_>>(), MESSAGE_BYTES_MAX)
            } else {
                encoder.put(out, events, false)
            };
        }
        DeliveryKind::Progress(id) => notice(id.map_or(NO_WATCHER, |id| id.0), false),
        DeliveryKind::Created(id) => notice(id.0, true),
        DeliveryKind::Rejected(text) => {
            cancel(notice(NO_WATCHER, true), Cancellation::Failed(text))
        }
        DeliveryKind::Canceled(id, reason) => cancel(notice(id.0, false), reason),
    };
    wire::put_frame(out, |out| {
        out.extend_from_slice(header.as_slice());
        response.encode_raw(out);
    });
    0
}

fn cancel(mut response: WatchResponse, reason: Cancellation) -> WatchResponse {
    response.canceled = true;
    match reason {
        Cancellation::Requested => {}
        Cancellation::Failed(text) => response.cancel_reason = text,
        Cancellation::Compacted(revision) => response.compact_revision = revision.get(),
        Cancellation::Lost(start) => {
            // Clients handle a compaction by reading again, which is also the fix here.
            response.compact_revision = start.base.get();
            response.cancel_reason = format!(
                "meridian: this watch delivered a revision that was lost when epoch {} began at \
                 revision {}; read the keys again and start a new watch",
                start.epoch, start.base
            );
        }
    }
    response
}

fn auth_enabled() -> Failure {
    let text = "meridian: authentication was enabled on the home; open the watch again";
    Failure::new(Code::Unavailable, text)
}
