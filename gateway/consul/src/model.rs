//! Consul's records: as they are stored, and as Consul's clients expect to read them.
//!
//! A `…Record` is what a key's value holds (JSON, unknown fields passed over); the type of the same
//! noun without it adds where the record lies and the revisions etcd gives it. [`wire`] borrows
//! them and has the field names and the order of Consul's answers. It decides nothing.

mod check;
pub mod duration;
mod node;
mod service;
mod session;
pub mod wire;

use std::collections::BTreeMap;

pub use check::{Check, CheckDefinition, CheckRecord, Origin, Status};
pub use node::{GatewayRecord, Node, NodeRecord};
pub use service::{Service, ServiceAddress, ServiceRecord, Weights};
pub use session::{Behavior, Session, SessionRecord};

/// A map of texts, in order.
pub type StringMap = BTreeMap<String, String>;

/// The revisions of a record: Consul's `CreateIndex` and `ModifyIndex`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Indexes {
    /// When it was created.
    pub create: u64,
    /// When it was last changed.
    pub modify: u64,
}
