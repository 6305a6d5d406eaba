//! The types that a frontend exchanges with a watch stream: what a client watches, and the messages that it receives.

use std::sync::Arc;

use meridian_keyspace::{Change, Event, KeyRange, KeySpan, Revision};
use smallvec::SmallVec;

use crate::epoch::EpochBase;

/// A watcher's id, unique within its client stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WatchId(pub i64);

/// The options of a watcher.
#[derive(Clone, Debug)]
pub struct WatchSpec {
    /// The id that the client chose. With `None`, the stream assigns the next unused id.
    pub id: Option<WatchId>,
    /// The keys to watch.
    pub range: KeyRange,
    /// Keys inside `range` whose events are not delivered.
    pub excluded: Option<KeySpan<'static>>,
    /// The first revision to deliver. Zero starts after the current revision.
    pub start: Revision,
    /// Deliver puts.
    pub puts: bool,
    /// Deliver deletes.
    pub deletes: bool,
    /// Deliver progress notifications while the watcher is idle.
    pub progress: bool,
    /// The frontend adds the previous record to each event.
    pub prev_kv: bool,
    /// The frontend may split large responses.
    pub fragment: bool,
}

impl WatchSpec {
    /// Returns whether the watcher receives this event.
    #[inline]
    pub fn matches(&self, event: &Event) -> bool {
        self.range.contains(event.record.key()) && self.passes_filters(event)
    }

    #[inline]
    pub(super) fn passes_filters(&self, Event { record, .. }: &Event) -> bool {
        ((self.puts && self.deletes)
            || if record.is_tombstone() {
                self.deletes
            } else {
                self.puts
            })
            && !self
                .excluded
                .is_some_and(|span| span.contains(record.key()))
    }

    pub(super) fn matches_any(&self, change: &Change) -> bool {
        change.events.iter().any(|event| self.matches(event))
    }
}

/// A message for the client.
#[derive(Clone, Debug)]
pub struct Delivery {
    /// The revision for the response header.
    pub revision: Revision,
    /// The content.
    pub kind: DeliveryKind,
}

/// The content of a [`Delivery`].
#[derive(Clone, Debug)]
pub enum DeliveryKind {
    /// A watcher was created. This is always its first delivery.
    Created(WatchId),
    /// A watcher was not created, for this reason.
    Rejected(String),
    /// A watcher has ended.
    Canceled(WatchId, Cancellation),
    /// Complete revisions, in order. [`WatchSpec::matches`] selects the watcher's events in them.
    Events(WatchId, Arc<WatchSpec>, SmallVec<Arc<Change>, 1>),
    /// This watcher, or every watcher if `None`, has received all events up to the revision.
    Progress(Option<WatchId>),
}

impl DeliveryKind {
    pub(super) fn at(self, revision: Revision) -> Delivery {
        Delivery {
            revision,
            kind: self,
        }
    }
}

/// Why a watcher ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cancellation {
    /// The client canceled the watcher.
    Requested,
    /// The watcher needs history before this revision, and that history is compacted.
    Compacted(Revision),
    /// The watcher cannot continue, for this reason.
    Failed(String),
    /// The watcher has delivered revisions that a failover lost when this epoch began.
    Lost(EpochBase),
}
