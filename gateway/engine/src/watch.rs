//! Serves watches from the replica.
//!
//! Each watcher receives every matching revision from its start revision on: complete, in order and once.
//! A stream's queue is limited in bytes. When it is full, its watchers catch up from history instead,
//! so a slow client does not delay others.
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
