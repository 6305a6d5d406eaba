//! One watch on etcd, with its events grouped by revision.
//!
//! etcd sends up to 1,000 revisions in one response, and fails if that exceeds 2 GiB. Only then, or if a response is
//! too large for this node's memory, does a watch request fragments, because etcd takes quadratic time to split a response.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use meridian_etcd_api::{
    EtcdError, Method,
    etcdserverpb::{
        watch_request::RequestUnion,
        {self as pb},
    },
};
use meridian_home::{
    CallError, Outcome, RangeChanges, RangeProgress, Replies, StreamCall, WatchError,
};
use meridian_keyspace::{Change, Commit, Event, KeyRange, KeySpan, Revision};
use prost::Message;
use tokio::time::{sleep, timeout};
use tonic::Code;

use super::{
    calls::{
        Consumer, StreamOptions, {self},
    },
    client::{LOWEST_KEY, NodeClient, malformed},
    decode::{
        WatchBatch, {self},
    },
    version,
};
use crate::transport::{grpc, timeouts::WATCH_OPEN_TIMEOUT};

/// How often a range watch requests progress. It is short because a client's watch that is catching up from the
/// home can switch to the replica only after a progress notification.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// The interval grows to this, by a tenth each time, so that a lasting watch costs little.
const PROGRESS_INTERVAL_MAX: Duration = Duration::from_secs(2);

/// How long history is read from a member without a leader before another member is tried.
const LEADERLESS_WATCH_TIMEOUT: Duration = Duration::from_secs(5);

/// The empty keyspace, which has no events.
const EMPTY_REVISION: Revision = Revision::new(1);

#[derive(Clone)]
pub(super) enum WatchKind {
    /// All keys, without previous values. A response above the size limit fails; see [`is_too_large`].
    Log { response_bytes_max: usize },
    /// All keys, filtered locally. Replaces `Range` if etcd's progress notifications are unreliable.
    AllKeys,
    /// A client's range, with progress requests.
    Range(KeyRange),
}

pub(super) struct HomeWatch {
    client: NodeClient,
    kind: WatchKind,
    replies: Replies,
    /// Whether revisions up to `head` are still to come. `replies` then tolerates a silent member for longer.
    is_catching_up: Arc<AtomicBool>,
    /// The events of the last revision in a fragment, which the next one may continue. `None` unless this watch has requested fragments.
    fragments: Option<Vec<Event>>,
    /// Whether to open the watch again before the next response, with fragments if it has none, and vice versa.
    must_switch: bool,
    sequencer: Sequencer,
    /// etcd's confirmation, which may already have events.
    first: Option<WatchBatch>,
    /// etcd's revision when it confirmed the watch.
    pub(super) head: Revision,
}

impl HomeWatch {
    /// Opens a watch and waits for etcd's confirmation.
    pub(super) async fn open(
        client: &NodeClient,
        kind: WatchKind,
        from: Revision,
    ) -> Result<Self, WatchError> {
        Self::open_with(client, &kind, from, false).await
    }

    async fn open_with(
        client: &NodeClient,
        kind: &WatchKind,
        from: Revision,
        fragment: bool,
    ) -> Result<Self, WatchError> {
        let open = || async {
            let opened = timeout(
                WATCH_OPEN_TIMEOUT + client.call_timeout,
                Self::open_once(client, kind, from, fragment),
            )
            .await;
            opened.unwrap_or_else(|_| Err(grpc::timed_out().into()))
        };
        match open().await {
            Err(WatchError::Call(error)) if client.discard_rejected_token(&error) => open().await,
            opened => opened,
        }
    }

    async fn open_once(
        client: &NodeClient,
        kind: &WatchKind,
        from: Revision,
        fragment: bool,
    ) -> Result<Self, WatchError> {
        let all = KeySpan::ALL.to_owned();
        let history_bytes_max = if fragment {
            usize::MAX
        } else {
            client.history_bytes_max
        };
        let (range, bytes_max, consumer, expected) = match kind {
            WatchKind::Log { response_bytes_max } => {
                (&all, *response_bytes_max, Consumer::Node, from)
            }
            WatchKind::AllKeys => (
                &all,
                history_bytes_max,
                Consumer::Client,
                from.max(EMPTY_REVISION.next()),
            ),
            WatchKind::Range(range) => (range, history_bytes_max, Consumer::Client, from),
        };
        let (key, range_end) = range.to_wire();
        let create = stream::iter([encode_request(RequestUnion::CreateRequest(
            pb::WatchCreateRequest {
                key: Bytes::copy_from_slice(key.max(LOWEST_KEY)),
                range_end: Bytes::copy_from_slice(range_end),
                start_revision: from.get(),
                prev_kv: !matches!(kind, WatchKind::Log { .. }),
                fragment,
                ..Default::default()
            },
        ))]);
        let intervals = std::iter::successors(Some(PROGRESS_INTERVAL), |last| {
            Some(PROGRESS_INTERVAL_MAX.min(*last + *last / 10))
        });
        let progress = stream::iter(intervals)
            .then(sleep)
            .map(|()| encode_request(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})));
        let is_range = matches!(kind, WatchKind::Range(_));
        let requests = if is_range {
            create.chain(progress).boxed()
        } else {
            create.chain(stream::pending()).boxed()
        };
        let call = StreamCall {
            method: Method::Watch,
            metadata: client.metadata().await?,
            requests,
        };
        let options = StreamOptions {
            message_bytes_max: bytes_max,
            ..StreamOptions::of(consumer)
        };
        let is_catching_up = options.is_catching_up.clone();
        let mut replies =
            calls::open_stream_with(&client.pool, call, client.call_timeout, options).await?;
        let first = receive(&mut replies).await?;
        let sequencer = Sequencer {
            expected,
            allows_gaps: is_range,
        };
        Ok(Self {
            client: client.clone(),
            kind: kind.clone(),
            replies,
            is_catching_up,
            fragments: fragment.then(Vec::new),
            must_switch: false,
            sequencer,
            head: first.header.revision,
            first: Some(first),
        })
    }

    /// Returns the new revisions in the next response, if any. Cancel-safe.
    async fn next<T>(
        &mut self,
        convert: fn(Event) -> T,
    ) -> Result<Vec<(Revision, Vec<T>)>, WatchError> {
        if self.must_switch {
            let from = self.sequencer.expected;
            let fragment = self.fragments.is_none();
            *self = Self::open_with(&self.client, &self.kind, from, fragment).await?;
        }
        let is_behind = self.sequencer.expected <= self.head;
        self.is_catching_up.store(is_behind, Ordering::Relaxed);
        let received = match self.first.take() {
            Some(first) => Ok(first),
            None => receive(&mut self.replies).await,
        };
        let mut batch = match received {
            Err(error) if self.fragments.is_none() && self.needs_fragments(&error) => {
                self.must_switch = true;
                return Ok(Vec::new());
            }
            received => received?,
        };
        if let Some(fragments) = self.fragments.as_mut()
            && !batch.events.is_empty()
        {
            fragments.append(&mut batch.events);
            if batch.is_fragment {
                let last = fragments.last().map(|event| event.record.mod_revision());
                let complete =
                    fragments.partition_point(|event| Some(event.record.mod_revision()) < last);
                let events = fragments.drain(..complete).collect();
                return self.sequencer.group(events, convert);
            }
            (batch.events, self.must_switch) = (std::mem::take(fragments), true);
        }
        if self.sequencer.allows_gaps && batch.is_progress() {
            self.sequencer.expected = self.sequencer.expected.max(batch.header.revision.next());
        }
        self.sequencer.group(batch.events, convert)
    }

    /// Whether etcd could not send a response, or this node has refused it. A log with a size limit would not accept it in
    /// fragments either.
    fn needs_fragments(&self, error: &WatchError) -> bool {
        let is_unsent = matches!(error, WatchError::Call(error) if error.code == Code::ResourceExhausted && error.message.contains("message"));
        match self.kind {
            WatchKind::Log { response_bytes_max } => is_unsent && response_bytes_max == usize::MAX,
            WatchKind::AllKeys | WatchKind::Range(_) => is_unsent || is_too_large(error),
        }
    }

    pub(super) async fn next_commits(&mut self) -> Result<Vec<Commit>, WatchError> {
        let groups = self.next(|event| event.record).await?;
        Ok(groups
            .into_iter()
            .map(|(revision, records)| Commit { revision, records })
            .collect())
    }

    /// Waits for the confirmation, for new events or for progress.
    async fn next_progress(&mut self, range: &KeyRange) -> Result<RangeProgress, WatchError> {
        let is_confirmation = self.first.is_some();
        let before = self.sequencer.expected;
        loop {
            let groups = self.next(|event| event).await?;
            if is_confirmation || self.sequencer.expected > before {
                let changes = groups.into_iter().filter_map(|(revision, mut events)| {
                    events.retain(|event| {
                        self.sequencer.allows_gaps || range.contains(event.record.key())
                    });
                    (!events.is_empty()).then(|| Change {
                        revision,
                        events: events.into(),
                    })
                });
                return Ok(RangeProgress {
                    changes: changes.collect(),
                    complete_to: self.sequencer.expected.previous(),
                });
            }
        }
    }
}

struct Sequencer {
    expected: Revision,
    /// False for a watch of all keys, because every revision changes some key.
    allows_gaps: bool,
}

impl Sequencer {
    /// Groups events by revision. Drops the revisions that etcd repeats (its issues 15271 and 20221).
    fn group<T>(
        &mut self,
        events: Vec<Event>,
        convert: fn(Event) -> T,
    ) -> Result<Vec<(Revision, Vec<T>)>, WatchError> {
        let mut groups: Vec<(Revision, Vec<T>)> = Vec::new();
        for event in events {
            let revision = event.record.mod_revision();
            match groups.last_mut() {
                Some((last, group)) if *last == revision => group.push(convert(event)),
                _ if revision < self.expected => {}
                _ if revision > self.expected && !self.allows_gaps => {
                    let text = format!(
                        "the home's watch skipped from {} to {revision}",
                        self.expected
                    );
                    return Err(CallError::new(Code::DataLoss, text, Outcome::Rejected).into());
                }
                _ => {
                    self.expected = revision.next();
                    groups.push((revision, vec![convert(event)]));
                }
            }
        }
        Ok(groups)
    }
}

pub(super) async fn watch_range(
    client: &NodeClient,
    range: KeyRange,
    from: Revision,
) -> Result<RangeChanges, WatchError> {
    match open_range(client, range.clone(), from).await {
        // A member without a leader can still serve committed history. Read from it only for a limited time,
        // because it may be partitioned and never catch up.
        Err(WatchError::Call(error)) if error.is(EtcdError::NO_LEADER) => {
            let changes = open_range(&client.allowing_no_leader(), range, from).await?;
            let changes = changes.take_until(tokio::time::sleep(LEADERLESS_WATCH_TIMEOUT));
            Ok(changes.chain(stream::iter([Err(error.into())])).boxed())
        }
        opened => opened,
    }
}

async fn open_range(
    client: &NodeClient,
    range: KeyRange,
    from: Revision,
) -> Result<RangeChanges, WatchError> {
    let mut versions = client
        .pool
        .endpoints()
        .iter()
        .map(|endpoint| endpoint.version());
    let is_trusted =
        versions.all(|known| known.is_some_and(|(known, _)| version::progress_is_trusted(known)));
    let kind = if is_trusted {
        WatchKind::Range(range.clone())
    } else {
        WatchKind::AllKeys
    };
    let watch = HomeWatch::open(client, kind, from).await?;
    let changes = stream::try_unfold((watch, range), move |(mut watch, range)| async move {
        let mut progress = watch.next_progress(&range).await?;
        // etcd confirms a watch before it checks whether the start is compacted.
        if from == EMPTY_REVISION && progress.complete_to == from && watch.head > from {
            progress.complete_to = Revision::ZERO;
        }
        Ok(Some((progress, (watch, range))))
    });
    Ok(changes.boxed())
}

async fn receive(replies: &mut Replies) -> Result<WatchBatch, WatchError> {
    let message = replies.messages.next().await.ok_or_else(ended_error)??;
    let batch = decode::watch_batch(&message).map_err(malformed)?;
    if batch.canceled {
        Err(cancel_error(&batch))
    } else {
        Ok(batch)
    }
}

pub(super) fn is_too_large(error: &WatchError) -> bool {
    matches!(error, WatchError::Call(error) if error.code == Code::OutOfRange)
}

fn encode_request(union: RequestUnion) -> Bytes {
    pb::WatchRequest {
        request_union: Some(union),
    }
    .encode_to_vec()
    .into()
}

fn cancel_error(batch: &WatchBatch) -> WatchError {
    if batch.compacted > Revision::ZERO {
        return WatchError::Compacted {
            compacted: batch.compacted,
        };
    }
    let reason = match &*batch.cancel_reason {
        "" => "the home canceled the watch without a reason",
        reason => strip_status_prefix(reason),
    };
    let known = EtcdError::from_message(reason);
    let code = known.map_or(Code::Cancelled, EtcdError::code);
    CallError::new(code, reason, Outcome::Rejected).into()
}

/// etcd formats authorization errors like a Go status: `rpc error: code = X desc = TEXT`.
fn strip_status_prefix(reason: &str) -> &str {
    let status = reason.strip_prefix("rpc error: code = ");
    let text = status.and_then(|status| status.split_once(" desc = "));
    text.map_or(reason, |(_, text)| text)
}

fn ended_error() -> CallError {
    CallError::new(
        Code::Unavailable,
        "the home ended the watch",
        Outcome::Rejected,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cancel_reason_maps_to_an_error() {
        let compacted = WatchBatch {
            compacted: Revision::new(9),
            ..WatchBatch::default()
        };
        std::assert_matches!(cancel_error(&compacted), WatchError::Compacted { compacted } if compacted.get() == 9);
        let no_leader = WatchBatch {
            cancel_reason: "etcdserver: no leader".into(),
            ..WatchBatch::default()
        };
        let WatchError::Call(error) = cancel_error(&no_leader) else {
            panic!("not a call error")
        };
        assert_eq!(
            (error.code, error.outcome),
            (Code::Unavailable, Outcome::Rejected)
        );
    }

    /// Otherwise the node would keep an expired token forever, and the log would stop.
    #[test]
    fn rejected_token_is_recognized_in_a_cancel_reason() {
        let refused = WatchBatch {
            cancel_reason:
                "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token".into(),
            ..WatchBatch::default()
        };
        let WatchError::Call(error) = cancel_error(&refused) else {
            panic!("not a call error")
        };
        assert_eq!(error.code, Code::Unauthenticated);
        assert!(error.is_auth_required());
    }

    /// Groups `batches` for a watch from revision 5, and formats each group as `revision:events`.
    fn follow(batches: &[&[(&str, i64)]]) -> Result<Vec<String>, WatchError> {
        let mut sequencer = Sequencer {
            expected: Revision::new(5),
            allows_gaps: false,
        };
        let event = |(key, revision): &(&str, i64)| Event {
            record: meridian_keyspace::Record::tombstone(key.as_bytes(), Revision::new(*revision)),
            previous: None,
        };
        let mut out = Vec::new();
        for events in batches {
            for (revision, events) in sequencer.group(events.iter().map(event).collect(), drop)? {
                out.push(format!("{revision}:{}", events.len()));
            }
        }
        Ok(out)
    }

    #[test]
    fn events_of_one_revision_are_one_commit() {
        let out = follow(&[&[("a", 5), ("b", 5), ("c", 6)], &[], &[("a", 7)]]).unwrap();
        assert_eq!(out, ["5:2", "6:1", "7:1"]);
    }

    #[test]
    fn repeated_revisions_are_dropped() {
        let out = follow(&[&[("a", 3), ("b", 3), ("a", 5)], &[("a", 5), ("b", 6)]]).unwrap();
        assert_eq!(out, ["5:1", "6:1"]);
    }

    #[test]
    fn a_skipped_revision_ends_the_stream() {
        let error = follow(&[&[("a", 5), ("b", 7)]]).unwrap_err();
        assert!(error.to_string().contains("skipped from 6 to 7"), "{error}");
    }
}
