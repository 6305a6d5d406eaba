//! Applies quotas to writes before they enter the journal. A checkpoint cannot be refused.

use std::{collections::HashMap, sync::Arc};

use bytes::Bytes;
use meridian_engine::quota::{Content, Journal, QuotaError, Quotas, Reservation, Size, Write};
use meridian_keyspace::{KeyRange, KeySpan, Revision};

use crate::{
    acl,
    command::large_value_prefix,
    jute::Encode,
    node::{Caller, Node, ValueKey, node_key},
    proto::{Acl, ClientRequest, Error},
    state::State,
    store::{DATA, NODES, Store, id_key},
};

/// The length of the number in the name of a sequential node.
const SEQUENCE_BYTES: i64 = 10;

/// Returns the etcd keys of the znodes whose path starts with `path`, in the tree under `prefix`.
pub(crate) fn ranges(prefix: &str, path: &str) -> Vec<(KeyRange, Content)> {
    let range = |key: String| KeyRange::prefix([prefix, &key].concat().as_bytes());
    let mut ranges = vec![
        (range([NODES, path].concat()), Content::Nodes),
        (range([DATA, path].concat()), Content::NodeData),
    ];
    if !path.ends_with('/') {
        ranges.push((range(node_key(path)), Content::Nodes));
    }
    ranges
}

impl Journal for State {
    fn admit(&self, quotas: &Arc<Quotas>, write: &Write) -> Result<Reservation, QuotaError> {
        let journal = self.journal.read();
        quotas.admit_with(write, |span, revision| {
            journal.store.unstored(span.start, revision)
        })
    }
}

/// Checks consecutive writes of one connection against one state of the tree.
pub(crate) struct QuotaCheck<'a> {
    quotas: &'a Arc<Quotas>,
    store: &'a Store,
    unstored: HashMap<(Vec<u8>, Revision), Size>,
}

impl<'a> QuotaCheck<'a> {
    pub(crate) fn new(quotas: &'a Arc<Quotas>, store: &'a Store) -> Self {
        Self {
            quotas,
            store,
            unstored: HashMap::new(),
        }
    }

    pub(crate) fn admit(
        &mut self,
        request: &ClientRequest,
        caller: &Caller,
    ) -> Result<Option<Reservation>, Error> {
        if self.quotas.is_empty() {
            return Ok(None);
        }
        let mut write = Write::default();
        self.add_changes(request, caller, &mut write);
        let unstored = |span: KeySpan<'_>, revision| {
            *self
                .unstored
                .entry((span.start.to_vec(), revision))
                .or_insert_with(|| self.store.unstored(span.start, revision))
        };
        self.quotas
            .admit_with(&write, unstored)
            .map(Some)
            .map_err(|error| match error {
                QuotaError::Full { .. } => Error::QuotaExceeded,
                QuotaError::TooFast | QuotaError::NoUsers | QuotaError::Loading => Error::Throttled,
            })
    }

    fn add_changes(&self, request: &ClientRequest, caller: &Caller, write: &mut Write) {
        match request {
            ClientRequest::Create { node }
            | ClientRequest::Create2 { node }
            | ClientRequest::CreateContainer { node }
            | ClientRequest::CreateTtl { node, .. }
            | ClientRequest::Import { node, .. } => {
                for change in [
                    self.set_acl(&node.path, &node.acl, caller),
                    self.set_data(&node.path, &node.data),
                ] {
                    match node.flags {
                        2 | 3 | 6 => change.add_sequential_to(write),
                        _ => change.add_to(write),
                    }
                }
            }
            ClientRequest::SetData { path, data, .. } => self.set_data(path, data).add_to(write),
            ClientRequest::SetAcl { path, acl, .. } => {
                self.set_acl(path, acl, caller).add_to(write)
            }
            ClientRequest::Delete { path, .. } => {
                let key = self.store.etcd_key(&node_key(path));
                write
                    .changes
                    .push((KeyRange::single(&key), Size::default()));
            }
            ClientRequest::Multi { operations } => {
                for operation in &operations.0 {
                    self.add_changes(operation, caller, write);
                }
            }
            _ => {}
        }
    }

    fn set_acl(&self, path: &str, acl: &[Acl], caller: &Caller) -> Change {
        // The path of a sequential node can be "/".
        let mut key = node_key(&format!("{path}0"));
        key.pop();
        let key = self.store.etcd_key(&key);
        let size = |acl: Result<Bytes, Error>| {
            let node = acl.map(|acl| Node {
                acl,
                ..Node::default()
            });
            Size::of(&key, node.ok().map(|node| node.to_bytes().len()))
        };
        Change {
            old: size(Node::load(self.store, path).map(|node| node.acl)),
            new: size(acl::resolve(acl, &caller.identities)),
            key,
        }
    }

    fn set_data(&self, path: &str, data: &Option<Bytes>) -> Change {
        let data = data.as_deref().unwrap_or_default();
        let mut new = Node::default();
        new.stat.data_length = data.len() as i32;
        new.value = ValueKey(large_value_prefix(path, data).map(|prefix| id_key(&prefix, 0)));
        // The node also stores the key of a large value.
        let size = |node: &Node| match node.stat.data_length.unsigned_abs() as usize {
            0 => Size::default(),
            bytes => Size::of(
                &self.store.etcd_key(&node.data_key(path)),
                Some(bytes + node.value.to_bytes().len()),
            ),
        };
        Change {
            key: self.store.etcd_key(&new.data_key(path)),
            old: size(&Node::load(self.store, path).unwrap_or_default()),
            new: size(&new),
        }
    }
}

/// A change of a node's record or of its data.
struct Change {
    key: Bytes,
    old: Size,
    new: Size,
}

impl Change {
    fn add_to(self, write: &mut Write) {
        let growth = (self.new - self.old).max(Size::default());
        write.changes.push((KeyRange::single(&self.key), growth));
        let largest = write.sizes.entry(self.key.to_vec()).or_default();
        *largest = largest.max(self.new);
    }

    /// The node is new, and only the start of its name is known.
    fn add_sequential_to(mut self, write: &mut Write) {
        self.new.bytes += self.new.keys * SEQUENCE_BYTES;
        let [first, end] = [b"0", b":"].map(|digit| [&self.key[..], digit].concat());
        write
            .changes
            .push((KeyRange::from_wire(&first, &end), self.new));
    }
}
