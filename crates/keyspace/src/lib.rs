//! An in-memory, multi-version copy of an etcd keyspace: ranges, transactions, watches and leases.
//!
//! Revisions are applied in order, exactly once. A read at a revision sees exactly the commits up
//! to that revision. This crate uses no I/O, clock or randomness.

mod fingerprint;
pub mod lease;
#[cfg(test)]
mod model;
pub mod query;
pub mod record;
mod revision;
pub mod shared;
mod span;
mod store;
pub mod txn;
pub mod varint;
pub mod watch;

pub use fingerprint::{Fingerprint, fnv1a};
pub use query::{RangeQuery, RangeSummary, ReadError, RevisionFilter, SortOrder, SortTarget};
pub use record::{Change, Commit, Event, Record, RecordError};
pub use revision::{LeaseId, Revision};
pub use shared::SharedKeyspace;
pub use span::{KeyRange, KeyScope, KeySpan, SpanEnd, prefix_end};
pub use store::{ApplyError, HistoryLimits, Keyspace, RewindError};
