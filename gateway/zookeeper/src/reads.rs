//! The requests that a gateway answers from its own state: reads and watch management.

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use meridian_runtime::limits::thread_time;
use parking_lot::Mutex;

use crate::{
    acl,
    connection_handle::{ConnectionHandle, Phase},
    jute::{Encode, Raw},
    node::{Node, descendants_prefix},
    proto::{
        Acl, ClientRequest, Error, EventType, Identity, MultiHeader, REPLY_BYTES_MAX, Reply,
        WatchLists,
    },
    store::{EPHEMERALS, Store, id_key},
    watches::{ANY, CHILDREN, DATA, PERSISTENT, RECURSIVE, WatchKinds, Watches},
};

/// Limit on the CPU time of a multi-read, which is enough for 50,000 ordinary operations. It blocks the replica,
/// and even a small request can scan millions of keys or ACL entries.
const MULTI_TIME_MAX: Duration = Duration::from_millis(50);

/// Listing this many children takes a millisecond or more. Each operation counts as a few of them.
const LONG_READ_CHILDREN: i64 = 5000;
const OPERATION_CHILDREN: i64 = 8;

/// Returns whether a read is so long that it should not run on the runtime's threads.
pub(crate) fn is_long(store: &Store, request: &ClientRequest) -> bool {
    let operations = match request {
        ClientRequest::MultiRead { operations } => &operations.0,
        single => std::slice::from_ref(single),
    };
    let mut total = 0;
    operations.iter().any(|operation| {
        if let ClientRequest::GetChildren { path, .. } | ClientRequest::GetChildren2 { path, .. } =
            operation
        {
            total += Node::load(store, path).map_or(0, |node| i64::from(node.stat.num_children));
        }
        total += OPERATION_CHILDREN;
        total >= LONG_READ_CHILDREN
    })
}

pub(crate) struct ReadExecutor<'a> {
    pub(crate) store: &'a Store,
    pub(crate) watches: &'a Mutex<Watches>,
    pub(crate) conn: &'a Arc<ConnectionHandle>,
    pub(crate) identities: &'a [Identity],
}

impl ReadExecutor<'_> {
    pub(crate) fn execute(&self, request: &ClientRequest) -> Reply {
        Ok(match request {
            ClientRequest::Exists { path, .. } if path.contains('\0') => {
                return Err(Error::BadArguments);
            }
            ClientRequest::Exists { path, watch } => {
                let node = self.authorize(path, Acl::READ);
                self.watch_if(*watch && node != Err(Error::NoAuth), path, DATA)?;
                node?.stat.to_bytes()
            }
            ClientRequest::GetData { path, watch } => {
                let node = self.authorize(path, Acl::READ)?;
                self.watch_if(*watch, path, DATA)?;
                (node.data(self.store, path), node.stat).to_bytes()
            }
            ClientRequest::GetChildren { path, watch }
            | ClientRequest::GetChildren2 { path, watch } => {
                let node = self.authorize(path, Acl::READ)?;
                let mut out = self.list(&(descendants_prefix(path) + "/"), "")?;
                self.watch_if(*watch, path, CHILDREN)?;
                if matches!(request, ClientRequest::GetChildren2 { .. }) {
                    node.stat.encode(&mut out);
                }
                out.into()
            }
            ClientRequest::GetAcl { path } => {
                let node = self.authorize(path, Acl::READ | Acl::ADMIN)?;
                (acl::redact(&node.acl, self.identities), node.stat).to_bytes()
            }
            ClientRequest::GetAllChildrenNumber { path } => {
                self.authorize(path, Acl::READ)?;
                (self.store.count(&descendants_prefix(path)) as i32).to_bytes()
            }
            ClientRequest::GetEphemerals { prefix } => {
                let prefix = if matches!(prefix.trim(), "" | "/") {
                    ""
                } else {
                    prefix
                };
                self.list(&id_key(EPHEMERALS, self.conn.session), prefix)?
                    .into()
            }
            ClientRequest::MultiRead { operations } => self.multi(&operations.0)?,
            ClientRequest::AddWatch { path, mode } => {
                let kind = [PERSISTENT, RECURSIVE]
                    .get(*mode as usize)
                    .ok_or(Error::Marshalling)?;
                self.watches.lock().add(self.conn, path, *kind)?;
                0.to_bytes()
            }
            ClientRequest::CheckWatches { path, kind }
            | ClientRequest::RemoveWatches { path, kind } => {
                let kinds =
                    [CHILDREN, DATA, ANY, PERSISTENT, RECURSIVE].get(kind.wrapping_sub(1) as usize);
                let kinds = *kinds.ok_or(Error::Marshalling)?;
                let mut watches = self.watches.lock();
                if !watches.contains(self.conn.id, path, kinds) {
                    return Err(Error::NoWatcher);
                } else if matches!(request, ClientRequest::RemoveWatches { .. }) {
                    watches.remove(self.conn.id, path, kinds);
                }
                Bytes::new()
            }
            ClientRequest::SetWatches { lists } => self.restore_watches(lists, &[], &[]),
            ClientRequest::SetWatches2 {
                lists,
                persistent,
                recursive,
            } => self.restore_watches(lists, persistent, recursive),
            ClientRequest::WhoAmI => {
                let users = self
                    .identities
                    .iter()
                    .map(|identity| (&identity.scheme, acl::user_name(identity)));
                users.collect::<Vec<_>>().to_bytes()
            }
            ClientRequest::Reconfig => return Err(Error::ReconfigDisabled),
            _ => return Err(Error::Unimplemented),
        })
    }

    fn multi(&self, operations: &[ClientRequest]) -> Reply {
        if operations.iter().any(ClientRequest::is_write) {
            return Err(Error::Marshalling);
        }
        let mut out = Vec::new();
        let started = Instant::now();
        let cpu = thread_time();
        for operation in operations {
            if started.elapsed() > MULTI_TIME_MAX && thread_time() - cpu > MULTI_TIME_MAX {
                return Err(Error::Marshalling);
            }
            let mut operation = operation.clone();
            // ZooKeeper ignores the flag here.
            if let ClientRequest::GetData { watch, .. } | ClientRequest::GetChildren { watch, .. } =
                &mut operation
            {
                *watch = false;
            }
            match self.execute(&operation) {
                Ok(result) if out.len() + result.len() <= REPLY_BYTES_MAX => {
                    (MultiHeader::new(operation.tag(), 0), Raw(&result)).encode(&mut out);
                }
                Ok(_) | Err(Error::Marshalling) => return Err(Error::Marshalling),
                Err(error) => MultiHeader::failure(error as i32).encode(&mut out),
            }
        }
        MultiHeader::END.encode(&mut out);
        Ok(out.into())
    }

    /// Encodes the names in `directory` that start with `prefix`.
    fn list(&self, directory: &str, prefix: &str) -> Result<Vec<u8>, Error> {
        let mut out = vec![0; 4];
        let mut count = 0i32;
        self.store.scan(directory, |name, _| {
            if out.len() <= REPLY_BYTES_MAX && name.starts_with(prefix) {
                name.encode(&mut out);
                count += 1;
            }
        });
        if out.len() > REPLY_BYTES_MAX {
            tracing::warn!(
                directory,
                limit = REPLY_BYTES_MAX,
                "ZooKeeper child list exceeds the reply size limit"
            );
            return Err(Error::Marshalling);
        }
        out[..4].copy_from_slice(&count.to_be_bytes());
        Ok(out)
    }

    /// Registers the watches of a client that has reconnected, and sends the events that it missed.
    fn restore_watches(
        &self,
        lists: &WatchLists,
        persistent: &[String],
        recursive: &[String],
    ) -> Bytes {
        let add = |path: &str, kind| {
            // Clients ignore the reply, so an error would lose the watch silently.
            if self.watches.lock().add(self.conn, path, kind).is_err() {
                self.conn.close(Phase::Aborted);
            }
        };
        let mut replayed = HashMap::<&str, WatchKinds>::new();
        for path in &lists.data {
            match Node::load(self.store, path) {
                Err(_) => self.conn.notify(EventType::Deleted, path),
                Ok(node) if node.stat.mzxid > lists.last_zxid => {
                    self.conn.notify(EventType::DataChanged, path)
                }
                Ok(_) => add(path, DATA),
            }
        }
        for (paths, kind) in [
            (&lists.exists[..], DATA),
            (persistent, PERSISTENT),
            (recursive, RECURSIVE),
        ] {
            for path in paths {
                if kind == DATA && Node::load(self.store, path).is_ok() {
                    self.conn.notify(EventType::Created, path);
                } else {
                    add(path, kind);
                    *replayed.entry(path).or_default() |= kind;
                }
            }
        }
        for path in &lists.children {
            match Node::load(self.store, path) {
                Err(_) => self.conn.notify(EventType::Deleted, path),
                Ok(node) if node.stat.pzxid > lists.last_zxid => {
                    self.conn.notify(EventType::ChildrenChanged, path)
                }
                Ok(_) => add(path, CHILDREN),
            }
        }
        if !replayed.is_empty() {
            self.watches
                .lock()
                .replay(self.conn, lists.last_zxid, replayed);
        }
        Bytes::new()
    }

    fn authorize(&self, path: &str, permissions: i32) -> Result<Node, Error> {
        let node = Node::load(self.store, path)?;
        acl::check(&node.acl, permissions, self.identities)?;
        Ok(node)
    }

    fn watch_if(&self, requested: bool, path: &str, kind: WatchKinds) -> Result<(), Error> {
        if requested {
            self.watches.lock().add(self.conn, path, kind)
        } else {
            Ok(())
        }
    }
}
