//! The Watch service.
//!
//! Reading the responses drives the stream, so a slow client delays only itself. Requests are processed only
//! while nothing waits to be sent, which limits the outbox to one batch of history.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, stream::try_unfold};
use meridian_etcd_api::{EtcdError, convert, etcdserverpb as pb, mvccpb};
use meridian_home::{CallError, Replies, StreamCall};
use meridian_keyspace::{Change, KeyRange, Revision, watch::WatchIndex};
use pb::watch_request::RequestUnion;
use prost::Message;
use tokio::time::{Interval, MissedTickBehavior, interval_at};

use super::{
    history::{
        CompactedError, {self},
    },
    node::{MESSAGE_BYTES_MAX, Node, decode, encode},
};

/// etcd's default for `--watch-progress-notify-interval`.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(600);

/// Limits the watchers of one stream to about 30 MiB of memory.
const WATCHERS_MAX: usize = 100_000;

/// The id in responses that belong to no single watcher.
const NO_WATCHER: i64 = -1;

const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";
const EMPTY_RANGE: &str = "mvcc: watcher range is empty";

/// Maximum number of queued responses. The limit is soft: one change can add a response for every watcher.
const OUTBOX_MESSAGES: usize = 1024;

pub(super) fn open(node: &Arc<Node>, call: StreamCall) -> Replies {
    let stream = WatchStream::new(Arc::clone(node), call.requests);
    Replies::new(try_unfold(stream, |mut stream| async {
        Ok(Some((stream.next().await?, stream)))
    }))
}

struct WatchStream {
    node: Arc<Node>,
    requests: BoxStream<'static, Bytes>,
    half_closed: bool,
    outbox: VecDeque<pb::WatchResponse>,
    watchers: BTreeMap<i64, Watcher>,
    /// The synced watchers, which have received all changes up to `served`.
    index: WatchIndex<i64>,
    served: Revision,
    /// Watchers that are reading history, with their next revisions.
    unsynced: VecDeque<(i64, Revision)>,
    next_id: i64,
    /// A progress response is due when `served` reaches this revision.
    progress_requested: Option<Revision>,
    progress_timer: Interval,
}

impl WatchStream {
    fn new(node: Arc<Node>, requests: BoxStream<'static, Bytes>) -> Self {
        let served = node.committed.keyspace.revision();
        let jitter =
            Duration::from_millis(fastrand::u64(..PROGRESS_INTERVAL.as_millis() as u64 / 10));
        let period = PROGRESS_INTERVAL + jitter;
        let mut progress_timer = interval_at(tokio::time::Instant::now() + period, period);
        progress_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self {
            node,
            requests,
            half_closed: false,
            outbox: VecDeque::new(),
            watchers: BTreeMap::new(),
            index: WatchIndex::new(),
            served,
            unsynced: VecDeque::new(),
            next_id: 0,
            progress_requested: None,
            progress_timer,
        }
    }

    async fn next(&mut self) -> Result<Bytes, CallError> {
        loop {
            if let Some(message) = self.outbox.pop_front() {
                return Ok(encode(&message));
            }
            if let Some((id, from)) = self.unsynced.pop_front() {
                self.serve_history(id, from);
                continue;
            }
            self.send_requested_progress();
            if self.outbox.is_empty() {
                self.wait_for_work().await?;
            }
        }
    }

    async fn wait_for_work(&mut self) -> Result<(), CallError> {
        let stop = self.node.tasks.token();
        tokio::select! {
            request = self.requests.next(), if !self.half_closed => match request {
                Some(message) => self.apply(decode(message)?),
                None => self.half_closed = true,
            },
            () = self.node.committed.wait_for(self.served.next()), if !self.watchers.is_empty() => self.serve_new(),
            _ = self.progress_timer.tick() => self.notify_progress(),
            () = stop.cancelled() => return Err(EtcdError::STOPPED.into()),
        }
        Ok(())
    }

    fn apply(&mut self, request: pb::WatchRequest) {
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => self.create(&request),
            Some(RequestUnion::CancelRequest(request)) => self.cancel(request.watch_id),
            Some(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})) => {
                self.progress_requested = Some(self.node.committed.keyspace.revision());
            }
            None => {}
        }
    }

    fn create(&mut self, request: &pb::WatchCreateRequest) {
        let current = self.node.committed.keyspace.revision();
        if request.start_revision < 0 {
            return self.reject(EtcdError::COMPACTED.message());
        }
        let Some(watcher) = Watcher::new(request, current.next()) else {
            return self.reject(EMPTY_RANGE);
        };
        if self.watchers.len() == WATCHERS_MAX {
            return self.reject("meridian: too many watchers on this stream; open another stream");
        }
        let Some(id) = self.free_id(request.watch_id) else {
            return self.reject(DUPLICATE_ID);
        };
        if self.watchers.is_empty() {
            self.served = current;
        }
        self.send(
            pb::WatchResponse {
                watch_id: id,
                created: true,
                ..Default::default()
            },
            current,
        );
        if watcher.from <= self.served {
            self.unsynced.push_back((id, watcher.from));
        } else {
            self.index.insert(&watcher.range, id);
        }
        self.watchers.insert(id, watcher);
    }

    /// Returns the requested id if it is unused. Zero selects the next unused one.
    fn free_id(&mut self, requested: i64) -> Option<i64> {
        if requested != 0 {
            return (!self.watchers.contains_key(&requested)).then_some(requested);
        }
        while self.watchers.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        Some(self.next_id - 1)
    }

    fn reject(&mut self, reason: &str) {
        let current = self.node.committed.keyspace.revision();
        let rejected = pb::WatchResponse {
            watch_id: NO_WATCHER,
            created: true,
            canceled: true,
            cancel_reason: reason.to_owned(),
            ..Default::default()
        };
        self.send(rejected, current);
    }

    fn cancel(&mut self, id: i64) {
        if self.remove(id) {
            let current = self.node.committed.keyspace.revision();
            let canceled = pb::WatchResponse {
                watch_id: id,
                canceled: true,
                ..Default::default()
            };
            self.send(canceled, current);
        }
    }

    fn remove(&mut self, id: i64) -> bool {
        let Some(watcher) = self.watchers.remove(&id) else {
            return false;
        };
        self.index.remove(&watcher.range, id);
        self.unsynced.retain(|(unsynced, _)| *unsynced != id);
        true
    }

    /// Responds to a pending progress request. Like etcd, ignores it if the stream has no watchers, or if any
    /// watcher starts at a future revision.
    fn send_requested_progress(&mut self) {
        let Some(requested) = self.progress_requested else {
            return;
        };
        if self.watchers.is_empty() || self.watchers.values().any(|w| w.from > requested.next()) {
            self.progress_requested = None;
        } else if self.served >= requested {
            self.progress_requested = None;
            let progress = pb::WatchResponse {
                watch_id: NO_WATCHER,
                ..Default::default()
            };
            self.send(progress, self.served);
        }
    }

    /// Sends the periodic notification to idle watchers with `progress_notify`.
    fn notify_progress(&mut self) {
        let served = self.served;
        let mut idle = Vec::new();
        for (id, watcher) in &mut self.watchers {
            let sent_event = std::mem::take(&mut watcher.sent_event);
            if watcher.progress_notify && !sent_event && watcher.from <= served.next() {
                idle.push(*id);
            }
        }
        for id in idle {
            self.send(
                pb::WatchResponse {
                    watch_id: id,
                    ..Default::default()
                },
                served,
            );
        }
    }

    fn send(&mut self, mut response: pb::WatchResponse, revision: Revision) {
        response.header = self.node.header_at(revision);
        self.outbox.push_back(response);
    }

    /// Sends one batch of history to an unsynced watcher.
    fn serve_history(&mut self, id: i64, from: Revision) {
        let changes = match history::try_next_batch(&self.node.committed, from) {
            Ok(changes) => changes,
            Err(compacted) => return self.cancel_compacted(id, compacted),
        };
        let mut next = self.served.next();
        for change in &changes {
            if change.revision > self.served {
                break;
            }
            self.push_events(id, change);
            next = change.revision.next();
        }
        if next <= self.served && !changes.is_empty() {
            self.unsynced.push_front((id, next));
        } else if let Some(watcher) = self.watchers.get(&id) {
            self.index.insert(&watcher.range, id);
        }
    }

    /// Sends one batch of new changes to the synced watchers.
    fn serve_new(&mut self) {
        let changes = match history::try_next_batch(&self.node.committed, self.served.next()) {
            Ok(changes) => changes,
            Err(compacted) => return self.skip_compacted(compacted),
        };
        for change in &changes {
            let mut matching = Vec::new();
            for event in &change.events {
                self.index
                    .matches(event.record.key(), &mut |id| matching.push(id));
            }
            matching.sort_unstable();
            matching.dedup();
            for id in matching {
                self.push_events(id, change);
            }
            self.served = change.revision;
            if self.outbox.len() >= OUTBOX_MESSAGES {
                return;
            }
        }
    }

    /// Cancels the watchers whose unsent changes were compacted.
    fn skip_compacted(&mut self, compacted: CompactedError) {
        let lost: Vec<i64> = self
            .watchers
            .iter()
            .filter(|(_, watcher)| watcher.from.max(self.served.next()) < compacted.compacted)
            .map(|(id, _)| *id)
            .collect();
        for id in lost {
            self.cancel_compacted(id, compacted);
        }
        self.served = self.served.max(compacted.compacted.previous());
    }

    fn cancel_compacted(&mut self, id: i64, compacted: CompactedError) {
        self.remove(id);
        let canceled = pb::WatchResponse {
            watch_id: id,
            canceled: true,
            compact_revision: compacted.compacted.get(),
            ..Default::default()
        };
        // etcd sends this response without a revision.
        self.send(canceled, Revision::ZERO);
    }

    fn push_events(&mut self, id: i64, change: &Change) {
        let Some(watcher) = self.watchers.get_mut(&id) else {
            return;
        };
        let events = watcher.events(change);
        if events.is_empty() {
            return;
        }
        watcher.sent_event = true;
        let header = self.node.header_at(change.revision);
        let response = pb::WatchResponse {
            header,
            watch_id: id,
            events,
            ..Default::default()
        };
        self.outbox.extend(watcher.messages(response));
    }
}

struct Watcher {
    range: KeyRange,
    /// The start revision.
    from: Revision,
    prev_kv: bool,
    puts: bool,
    deletes: bool,
    fragment: bool,
    progress_notify: bool,
    /// Whether an event was sent since the last tick of the progress timer.
    sent_event: bool,
}

impl Watcher {
    /// `next` is the default start revision. Returns `None` if the range is empty.
    fn new(request: &pb::WatchCreateRequest, next: Revision) -> Option<Self> {
        use pb::watch_create_request::FilterType;
        let key: &[u8] = if request.key.is_empty() {
            &[0]
        } else {
            &request.key
        };
        let range = KeyRange::from_wire(key, &request.range_end);
        if range.span().is_empty() {
            return None;
        }
        let has_filter = |filter: FilterType| request.filters.contains(&(filter as i32));
        let start = Revision::new(request.start_revision);
        Some(Self {
            range,
            from: if start == Revision::ZERO { next } else { start },
            prev_kv: request.prev_kv,
            puts: !has_filter(FilterType::Noput),
            deletes: !has_filter(FilterType::Nodelete),
            fragment: request.fragment,
            progress_notify: request.progress_notify,
            sent_event: false,
        })
    }

    fn events(&self, change: &Change) -> Vec<mvccpb::Event> {
        if change.revision < self.from {
            return Vec::new();
        }
        let requested = change.events.iter().filter(|event| {
            let is_wanted = if event.record.is_tombstone() {
                self.deletes
            } else {
                self.puts
            };
            is_wanted && self.range.contains(event.record.key())
        });
        requested
            .map(|event| convert::event(event, self.prev_kv))
            .collect()
    }

    /// Fragments a large response if the watcher allows it.
    fn messages(&self, response: pb::WatchResponse) -> Vec<pb::WatchResponse> {
        if self.fragment && response.encoded_len() >= MESSAGE_BYTES_MAX {
            return fragments(response, MESSAGE_BYTES_MAX);
        }
        vec![response]
    }
}

/// Splits a response between events into parts below `bytes_max`.
pub(super) fn fragments(response: pb::WatchResponse, bytes_max: usize) -> Vec<pb::WatchResponse> {
    let pb::WatchResponse { events, .. } = response;
    let template = pb::WatchResponse {
        events: Vec::new(),
        fragment: true,
        ..response
    };
    let mut parts = Vec::new();
    let mut part = template.clone();
    let mut bytes = template.encoded_len();
    for event in events {
        // Tag and length of the event; a length has at most five bytes.
        let event_bytes = event.encoded_len() + 6;
        if !part.events.is_empty() && bytes + event_bytes >= bytes_max {
            parts.push(std::mem::replace(&mut part, template.clone()));
            bytes = template.encoded_len();
        }
        bytes += event_bytes;
        part.events.push(event);
    }
    part.fragment = false;
    parts.push(part);
    parts
}
