//! Serves watches from the replica, so that the home sends each change once, however many clients watch it.
//!
//! A client has a [`WatchStream`] with any number of *watchers*, each for one key range. A watcher receives its
//! events in one of two ways:
//!
//! - A *live* watcher is in the index of the `dispatcher`. When the replica applies a revision, the dispatcher puts
//!   the change into the `queue` of each stream that has a matching watcher.
//! - A *lagging* watcher reads past revisions in its stream's own task (`catch_up`), and becomes live when it has
//!   reached the present. A watcher lags if it starts in the past, or if its stream's queue was full. So a slow
//!   client never delays the replica or other clients.
//!
//! Each watcher must receive every matching revision from its start revision on: completely, in order and once. If
//! that is impossible, because of a compaction or a failover, the watcher is canceled. It never skips a revision.
//!
//! Locks are taken in this order: a stream's watchers, the dispatcher, a stream's queue.

mod backfill;
mod catch_up;
mod delivery;
mod dispatcher;
mod queue;
mod stream;

pub(crate) use catch_up::Watches;
pub use delivery::{Cancellation, Delivery, DeliveryKind, WatchId, WatchSpec};
pub(crate) use dispatcher::LostTail;
pub use stream::WatchStream;
