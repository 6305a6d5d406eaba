//! From history to messages: what the watchers of a stream have not seen yet, piece by piece.

use meridian_etcd_api::etcdserverpb as pb;
use meridian_keyspace::{Change, Revision};

use super::WatchStream;
use crate::embedded::history::{self, Compacted};

/// Messages that end a turn; one change may go beyond, to as many as there are watchers.
const OUTBOX_MESSAGES: usize = 1024;

impl WatchStream {
    /// Serves one piece of a watcher's past; then it is behind still, or served like the others.
    pub(super) fn serve_history(&mut self, id: i64, from: Revision) {
        let changes = match history::available(&self.node.committed, from) {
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

    /// Serves one piece of what is new to all.
    pub(super) fn serve_new(&mut self) {
        let changes = match history::available(&self.node.committed, self.served.next()) {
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

    /// The stream was so slow that what it still has to send is gone.
    fn skip_compacted(&mut self, compacted: Compacted) {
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

    fn cancel_compacted(&mut self, id: i64, compacted: Compacted) {
        self.remove(id);
        let canceled = pb::WatchResponse {
            watch_id: id,
            canceled: true,
            compact_revision: compacted.compacted.get(),
            ..Default::default()
        };
        // etcd gives this one message no revision.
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
        watcher.was_busy = true;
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
