//! The records of nodes and sessions, and the keys that store them.

use std::time::Duration;

use bytes::Bytes;

use crate::{
    acl,
    jute::{codec, decode, records},
    proto::{Error, Identity, Stat},
    store::{DATA, KEY_BYTES_MAX, NODES, SESSIONS, Store, id_key, is_value_key},
};

/// A checkpoint must have room for three copies of a path next to the node's data.
pub(crate) const PATH_BYTES_MAX: usize = 128 << 10;

/// The value of [`Node::ttl_ms`] that marks a container.
pub(crate) const CONTAINER: i64 = -1;

/// The key of a large value. `None` is encoded as nothing, so it can only be the last field of a value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ValueKey(pub(crate) Option<String>);

codec!(
    ValueKey,
    |key, out| key.0.iter().for_each(|key| key.encode(out)),
    |input| {
        let key = decode::<String>(input).ok();
        Ok(Self(key.filter(|key| {
            is_value_key(key) && key.len() <= KEY_BYTES_MAX
        })))
    }
);

records! {
    /// A node without its data.
    #[derive(Default)]
    pub(crate) struct Node {
        stat: Stat,
        /// The number of children ever created, which is the next sequence number.
        sequence: i32,
        /// Zero for a node that does not expire.
        ttl_ms: i64,
        null_data: bool,
        acl: Bytes,
        /// Set if the data is not under `data/PATH`.
        value: ValueKey,
    }

    /// The data of a write, if it is stored in a key of its own instead of the journal entry.
    pub(crate) struct LargeValue {
        /// Counts the operations with data in the request.
        index: i32,
        length: i32,
        key: ValueKey,
    }

    /// The stored record of a session. A session gets one when it creates an ephemeral node, reconnects or grows old.
    #[derive(Default)]
    pub(crate) struct Session {
        gateway: i64,
        /// The only connection that may write. Zero once the session has ended.
        connection: i64,
        timeout_ms: i32,
        password_hash: (i64, i64),
        ephemerals: i32,
    }

    /// The sender of a request.
    #[derive(Default)]
    pub(crate) struct Caller {
        /// The session id.
        id: i64,
        /// The record to store if the session has none yet.
        session: Session,
        identities: Vec<Identity>,
    }
}

impl Session {
    pub(crate) fn load(store: &Store, id: i64) -> Option<Self> {
        store.load(&id_key(SESSIONS, id))
    }

    pub(crate) fn timeout(&self) -> Duration {
        Duration::from_millis(self.timeout_ms.unsigned_abs().into())
    }
}

impl Node {
    pub(crate) fn load(store: &Store, path: &str) -> Result<Self, Error> {
        store.load(&node_key(path)).ok_or(Error::NoNode)
    }

    pub(crate) fn data(&self, store: &Store, path: &str) -> Option<Bytes> {
        (!self.null_data).then(|| store.get(&self.data_key(path)).unwrap_or_default())
    }

    pub(crate) fn data_key(&self, path: &str) -> String {
        (self.value.0.clone()).unwrap_or_else(|| [DATA, or_root(path)].concat())
    }

    /// Tells this node from earlier and later nodes with the same path.
    pub(crate) fn origin(&self) -> (i64, i64) {
        (self.stat.czxid, self.stat.ctime)
    }

    fn is_replaced_by_public(&self, later: &Self) -> bool {
        self.stat.mzxid != later.stat.mzxid
            && acl::is_public(&later.acl)
            && !acl::is_public(&self.acl)
    }

    /// Whether [`Node::follow_acl`] also needs the states between this one and the `present` one.
    pub(crate) fn needs_states_before(&self, present: &Self) -> bool {
        self.origin() != present.origin() || self.is_replaced_by_public(present)
    }

    /// Prepares this earlier state for being put back, given a `later` state of its path. Call it for each of them, in
    /// their order. The resulting ACL gives nobody access back, and shows the earlier data to nobody who had no right to it.
    pub(crate) fn follow_acl(&mut self, later: &Self) {
        if self.acl == later.acl {
            // A node that was created again with the same ACL has the same administrators, so its later changes count.
            (self.stat.czxid, self.stat.ctime) = later.origin();
            return;
        }
        // The built-in nodes of a tree that was deleted and begun again have the same origin, but no ACL was ever set.
        let is_same_node = self.origin() == later.origin() && later.stat.aversion != 0;
        self.acl = if is_same_node && !self.is_replaced_by_public(later) {
            later.acl.clone()
        } else {
            acl::intersect(&self.acl, &later.acl)
        };
    }

    /// Returns whether this is a container or TTL node that is due for deletion.
    pub(crate) fn is_expired(&self, now_ms: i64) -> bool {
        self.stat.num_children == 0
            && match self.ttl_ms {
                0 => false,
                CONTAINER => self.sequence != 0,
                ttl => now_ms.saturating_sub(self.stat.mtime) > ttl,
            }
    }
}

/// Returns a node's key. The last slash is doubled, so that the children of a node form one key range.
pub(crate) fn node_key(path: &str) -> String {
    match or_root(path).rsplit_once('/') {
        Some(("", "")) => NODES.to_owned(),
        Some((parent, name)) => [NODES, parent, "//", name].concat(),
        None => [NODES, "?"].concat(),
    }
}

/// Returns the key prefix of all nodes below `path`. One more slash selects only its children.
pub(crate) fn descendants_prefix(path: &str) -> String {
    [NODES, path.trim_end_matches('/'), "/"].concat()
}

fn or_root(path: &str) -> &str {
    if path.is_empty() { "/" } else { path }
}

pub(crate) fn parent_of(path: &str) -> Result<&str, Error> {
    if path.contains('\0') {
        return Err(Error::BadArguments);
    }
    let split = path.rsplit_once('/');
    Ok(or_root(split.ok_or(Error::BadArguments)?.0))
}

pub(crate) fn validate_path(path: &str) -> Result<(), Error> {
    // ZooKeeper rejects UTF-16 surrogates, and with them every character above U+FFFF.
    let forbidden = |c: char| c.is_control() || matches!(c, '\u{e000}'..='\u{f8ff}' | '\u{fff0}'..);
    let valid = path.starts_with('/')
        && path.len() <= PATH_BYTES_MAX
        && !path.contains(forbidden)
        && (path == "/"
            || path[1..]
                .split('/')
                .all(|name| !matches!(name, "" | "." | "..")));
    if valid {
        Ok(())
    } else {
        Err(Error::BadArguments)
    }
}
