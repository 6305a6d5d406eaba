//! Consul's endpoints: what each means on the catalog's index and on the home.
//!
//! Invariant: a read takes handles from the index and writes its answer outside the index's lock; a
//! write is planned on the replica and guarded by what the plan has read.

pub(crate) mod agent;
pub(crate) mod catalog;
pub(crate) mod coordinate;
pub(crate) mod event;
pub(crate) mod health;
pub(crate) mod kv;
mod pick;
pub(crate) mod query;
pub(crate) mod session;
pub(crate) mod status;
pub(crate) mod txn;
