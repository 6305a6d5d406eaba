//! Observing an election: every leader from now on, and what each proclaims.
//!
//! Not every proclamation of the past, but from the first answer on each in order. The stream ends
//! without an error if the history it needs is compacted, as etcd's does.

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;
use futures_util::stream::unfold;
use meridian_etcd_api::{convert, v3electionpb as epb};
use meridian_keyspace::{Change, KeyRange, Record, Revision};

use super::super::{
    history,
    node::{Node, decode, encode},
    queue,
};
use crate::{CallError, Replies};

pub(in super::super) fn observe(node: &Arc<Node>, message: Bytes) -> Result<Replies, CallError> {
    let request: epb::LeaderRequest = decode(message)?;
    let observer = Observer {
        node: Arc::clone(node),
        candidates: queue::prefix(&request.name),
        state: ObserverState::Unknown,
        pending: VecDeque::new(),
    };
    Ok(Replies::new(unfold(
        Some(observer),
        |observer| async move {
            let mut observer = observer?;
            match observer.next().await {
                Ok(Some(message)) => Some((Ok(message), Some(observer))),
                Ok(None) => None,
                Err(error) => Some((Err(error), None)),
            }
        },
    )))
}

struct Observer {
    node: Arc<Node>,
    candidates: KeyRange,
    state: ObserverState,
    /// Records to tell, each with the revision of its header.
    pending: VecDeque<(Revision, Record)>,
}

/// What the observer looks at next.
enum ObserverState {
    /// Who leads.
    Unknown,
    /// The first candidate to come, from a revision on.
    NoLeader(Revision),
    /// A leader's key, from a revision on.
    Leader(Bytes, Revision),
}

impl Observer {
    async fn next(&mut self) -> Result<Option<Bytes>, CallError> {
        loop {
            if let Some((revision, record)) = self.pending.pop_front() {
                let kv = Some(convert::key_value(&record, false));
                let header = self.node.header_at(revision);
                return Ok(Some(encode(&epb::LeaderResponse { header, kv })));
            }
            self.state = match std::mem::replace(&mut self.state, ObserverState::Unknown) {
                ObserverState::Unknown => self.find_leader().await?,
                ObserverState::NoLeader(from) => {
                    let Ok(changes) = history::next(&self.node.committed, from).await else {
                        return Ok(None);
                    };
                    self.find_first(&changes)
                }
                ObserverState::Leader(key, from) => {
                    let Ok(changes) = history::next(&self.node.committed, from).await else {
                        return Ok(None);
                    };
                    self.read_leader(key, &changes)
                }
            };
        }
    }

    async fn find_leader(&mut self) -> Result<ObserverState, CallError> {
        // Taken first, so that no change between the two is missed.
        let revision = self.node.committed.keyspace.revision();
        let Some(holder) = queue::holder(&self.node, &self.candidates).await? else {
            return Ok(ObserverState::NoLeader(revision.next()));
        };
        let revision = revision.max(holder.mod_revision());
        Ok(self.report_leader(holder, revision))
    }

    fn report_leader(&mut self, leader: Record, revision: Revision) -> ObserverState {
        let key = Bytes::copy_from_slice(leader.key());
        self.pending.push_back((revision, leader));
        ObserverState::Leader(key, revision.next())
    }

    fn find_first(&mut self, changes: &[Arc<Change>]) -> ObserverState {
        for change in changes {
            let put = change.events.iter().find(|event| {
                !event.record.is_tombstone() && self.candidates.contains(event.record.key())
            });
            if let Some(put) = put {
                return self.report_leader(put.record.clone(), change.revision);
            }
        }
        ObserverState::NoLeader(last(changes).next())
    }

    fn read_leader(&mut self, key: Bytes, changes: &[Arc<Change>]) -> ObserverState {
        for change in changes {
            for event in change
                .events
                .iter()
                .filter(|event| event.record.key() == &key[..])
            {
                if event.record.is_tombstone() {
                    return ObserverState::Unknown;
                }
                self.pending.push_back((change.revision, event.record.clone()));
            }
        }
        ObserverState::Leader(key, last(changes).next())
    }
}

fn last(changes: &[Arc<Change>]) -> Revision {
    changes
        .last()
        .expect("history comes in pieces that are not empty")
        .revision
}
