//! The most recent changes, oldest first and without gaps.

use std::{
    collections::{HashSet, VecDeque},
    sync::Arc,
};

use crate::{Change, Event, Revision};

/// Limits on the history. Old changes are evicted when either is exceeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistoryLimits {
    /// Maximum size, including replaced records.
    pub bytes: usize,
    /// Maximum number of revisions.
    pub revisions: usize,
}

impl HistoryLimits {
    /// Keeps all history since the last compaction, as etcd does.
    pub const UNLIMITED: Self = Self {
        bytes: usize::MAX,
        revisions: usize::MAX,
    };
}

/// Memory overhead: an `Arc` per change, and two record handles per event.
const CHANGE_BYTES: usize = 48;
const EVENT_BYTES: usize = 32;

#[derive(Debug, Default)]
pub(super) struct History {
    changes: VecDeque<Arc<Change>>,
    bytes: usize,
}

impl History {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn front(&self) -> Option<&Arc<Change>> {
        self.changes.front()
    }

    pub(super) fn exceeds(&self, limits: &HistoryLimits) -> bool {
        let HistoryLimits { bytes, revisions } = *limits;
        self.bytes > bytes || self.changes.len() > revisions
    }

    pub(super) fn push(&mut self, change: Arc<Change>) {
        self.bytes += memory_size(&change);
        self.changes.push_back(change);
    }

    pub(super) fn pop_front(&mut self) {
        if let Some(change) = self.changes.pop_front() {
            self.bytes -= memory_size(&change);
        }
    }

    pub(super) fn pop_back(&mut self) -> Option<Arc<Change>> {
        let change = self.changes.pop_back()?;
        self.bytes -= memory_size(&change);
        Some(change)
    }

    pub(super) fn get(&self, revision: Revision) -> Option<&Arc<Change>> {
        self.changes.get(self.position(revision)?)
    }

    pub(super) fn iter_from(&self, from: Revision) -> impl Iterator<Item = &Arc<Change>> {
        let start = self.position(from).unwrap_or(0);
        self.changes.range(start.min(self.changes.len())..)
    }

    /// Reduces the change at a compacted revision to what etcd keeps: the last event of each key,
    /// without the previous record.
    pub(super) fn compact_change(&mut self, revision: Revision) {
        let Some(at) = self.position(revision) else {
            return;
        };
        let Some(change) = self.changes.get_mut(at) else {
            return;
        };
        let mut later = HashSet::new();
        let last = change.events.iter().rev();
        let last = last.filter(|event| later.insert(event.record.key()));
        let mut events: Vec<Event> = last
            .map(|event| Event {
                record: event.record.clone(),
                previous: None,
            })
            .collect();
        events.reverse();
        let compacted = Arc::new(Change {
            revision,
            events: events.into(),
        });
        self.bytes -= memory_size(change);
        self.bytes += memory_size(&compacted);
        *change = compacted;
    }

    fn position(&self, revision: Revision) -> Option<usize> {
        let first = self.front()?.revision;
        usize::try_from(revision.get().checked_sub(first.get())?).ok()
    }
}

fn memory_size(change: &Change) -> usize {
    change.bytes() + CHANGE_BYTES + change.events.len() * EVENT_BYTES
}
