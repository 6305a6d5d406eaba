//! Applies quotas to writes before they enter the journal. A checkpoint cannot be refused.

use std::{collections::HashMap, sync::Arc};

use meridian_engine::quota::{Content, Journal, QuotaError, Quotas, Reservation, Size, Write};
use meridian_keyspace::{KeyRange, KeySpan};

use crate::{
    jute::Encode,
    node::{Node, node_key},
    proto::{Acl, Error, Request},
    state::State,
    store::{DATA, NODES, Store},
};

/// Returns the etcd keys of the znodes whose path starts with `path`, in the tree under `prefix`.
pub fn ranges(prefix: &str, path: &str) -> [(KeyRange, Content); 2] {
    let range = |directory| KeyRange::prefix([prefix, directory, path].concat().as_bytes());
    [
        (range(NODES), Content::Nodes),
        (range(DATA), Content::NodeData),
    ]
}

impl Journal for State {
    fn admit(&self, quotas: &Arc<Quotas>, write: &Write) -> Result<Reservation, QuotaError> {
        let journal = self.journal.read();
        quotas.admit(write, |span| journal.store.unstored(span.start))
    }
}

/// Checks consecutive writes of one connection against one state of the tree.
pub(crate) struct QuotaCheck<'a> {
    quotas: &'a Arc<Quotas>,
    store: &'a Store,
    unstored: HashMap<Vec<u8>, Size>,
}

impl<'a> QuotaCheck<'a> {
    pub(crate) fn new(quotas: &'a Arc<Quotas>, store: &'a Store) -> Self {
        Self {
            quotas,
            store,
            unstored: HashMap::new(),
        }
    }

    pub(crate) fn admit(&mut self, request: &Request) -> Result<Option<Reservation>, Error> {
        if self.quotas.is_empty() {
            return Ok(None);
        }
        let mut write = Write::default();
        self.add_changes(request, &mut write);
        let unstored = |span: KeySpan<'_>| {
            *self
                .unstored
                .entry(span.start.to_vec())
                .or_insert_with(|| self.store.unstored(span.start))
        };
        self.quotas
            .admit(&write, unstored)
            .map(Some)
            .map_err(|error| match error {
                QuotaError::Full { .. } => Error::QuotaExceeded,
                QuotaError::TooFast | QuotaError::NoUsers | QuotaError::Loading => Error::Throttled,
            })
    }

    fn add_changes(&self, request: &Request, write: &mut Write) {
        let mut set = |key: String, bytes: Option<usize>| {
            let old = match key.strip_prefix(DATA) {
                // A large value has another key.
                Some(path) => (Node::load(self.store, path).ok())
                    .map(|node| node.stat.data_length.unsigned_abs() as usize)
                    .filter(|bytes| *bytes > 0),
                None => self.store.get(&key).map(|value| value.len()),
            };
            let key = self.store.etcd_key(&key);
            let growth = Size::of(&key, bytes) - Size::of(&key, old);
            write.changes.push((
                KeyRange::single(&key),
                Size {
                    keys: growth.keys.max(0),
                    bytes: growth.bytes.max(0),
                },
            ));
        };
        let node_bytes = |acl: &Vec<Acl>| {
            Some(
                Node {
                    acl: acl.to_bytes(),
                    ..Node::default()
                }
                .to_bytes()
                .len(),
            )
        };
        let data_bytes = |data: &Option<bytes::Bytes>| {
            data.as_ref()
                .map(|data| data.len())
                .filter(|bytes| *bytes > 0)
        };
        match request {
            Request::Create { node }
            | Request::Create2 { node }
            | Request::CreateContainer { node }
            | Request::CreateTtl { node, .. } => {
                // The number of a sequential node is not known yet.
                let path = [
                    node.path.as_str(),
                    if matches!(node.flags, 2 | 3 | 6) {
                        "\0________?"
                    } else {
                        ""
                    },
                ]
                .concat();
                set(node_key(&path), node_bytes(&node.acl));
                set([DATA, &path].concat(), data_bytes(&node.data));
            }
            Request::SetData { path, data, .. } => set([DATA, path].concat(), data_bytes(data)),
            Request::SetAcl { path, acl, .. } => set(node_key(path), node_bytes(acl)),
            Request::Delete { path, .. } => set(node_key(path), None),
            Request::Multi { operations } => operations
                .0
                .iter()
                .for_each(|operation| self.add_changes(operation, write)),
            _ => {}
        }
    }
}
