//! Up to which revision a cluster has compacted its history.
//!
//! etcd tells it to whoever watches a revision that is gone, and in no cheaper way: `HashKV` reads
//! the whole store. A watch of a revision that is still there costs etcd as much, so that one is read
//! first. Invariant: a revision is answered only if the cluster named it, zero only if it still had
//! its first one.

use std::time::Duration;

use futures_util::StreamExt;
use meridian_keyspace::{KeySpan, Revision};
use tokio::time::timeout;
use tonic::Code;

use super::{Cluster, RangeRead, is_compacted};
use crate::{CallError, Outcome, WatchError};

/// A key that nobody writes: the watch of it carries nothing.
const UNUSED_KEY: &[u8] = b"meridian/v1/never-written";

/// The first revision that a cluster can have compacted: a new one is at 1.
const FIRST_REVISION: Revision = Revision::new(1);

/// etcd looks at watches of the past ten times a second and is asked for progress five times; the
/// longest way there and back takes half a second. More is a cluster that is not well.
const COMPACTED_TIMEOUT: Duration = Duration::from_secs(10);

impl Cluster {
    /// The revision up to which the cluster has compacted its history; zero if it never has.
    ///
    /// # Errors
    /// As for [`Home::read_index`](crate::Home::read_index).
    pub async fn compacted_revision(&self) -> Result<Revision, CallError> {
        let result = timeout(COMPACTED_TIMEOUT, self.find_compacted_revision()).await;
        result.unwrap_or_else(|_| {
            let message = "the cluster does not say how far it has compacted";
            Err(CallError::new(Code::Unavailable, message, Outcome::Rejected))
        })
    }

    async fn find_compacted_revision(&self) -> Result<Revision, CallError> {
        let key = KeySpan::single(UNUSED_KEY).to_owned();
        let first = RangeRead {
            at: Some(FIRST_REVISION),
            keys_only: true,
            serializable: true,
            ..RangeRead::of(key.clone())
        };
        match self.range(first).await {
            Ok(_) => return Ok(Revision::ZERO),
            Err(error) if is_compacted(&error) => {}
            Err(error) => return Err(error),
        }
        let mut changes = match self.home.watch_range(key, FIRST_REVISION).await {
            Ok(changes) => changes,
            Err(WatchError::Compacted { compacted }) => return named(compacted),
            Err(WatchError::Call(error)) => return Err(error),
        };
        loop {
            match changes.next().await {
                // Its confirmation says nothing of the history: etcd looks at that afterwards.
                Some(Ok(progress)) if progress.complete_to < FIRST_REVISION => {}
                Some(Ok(_)) => return Ok(Revision::ZERO),
                Some(Err(WatchError::Compacted { compacted })) => return named(compacted),
                Some(Err(WatchError::Call(error))) => return Err(error),
                None => return Err(CallError::connection_lost()),
            }
        }
    }
}

fn named(compacted: Revision) -> Result<Revision, CallError> {
    if compacted > Revision::ZERO {
        return Ok(compacted);
    }
    let message = "the cluster has compacted its history and does not say how far";
    Err(CallError::new(Code::Internal, message, Outcome::Rejected))
}

#[cfg(test)]
mod tests;
