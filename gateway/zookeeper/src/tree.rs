//! The operations that change nodes. Checks run in ZooKeeper's order, so that a request
//! with several faults gets the same error.

use bytes::Bytes;

use crate::{
    acl,
    jute::{Decode, Encode, Raw, decode},
    node::{CONTAINER, Caller, LargeValue, Node, Session, node_key, parent_of, validate_path},
    proto::{ANY_VERSION, Acl, ClientRequest, Error, EventType, MultiHeader, NewNode, Reply, Stat},
    store::{EPHEMERALS, EXPIRING, SESSIONS, Store, Writes, id_key},
};

/// A small request can rewrite nodes with large ACLs, and every gateway keeps the results in
/// memory. Writes are therefore limited: each request may write this many times its own size. Beyond
/// that, all requests of one journal entry together may write another `EXCESS_BYTES_MAX` bytes.
pub(crate) const AMPLIFICATION_MAX: usize = 16;
pub(crate) const EXCESS_BYTES_MAX: usize = 4 << 20;

/// Limits the time and memory that one multi spends on searching and copying ACLs.
const ACL_BYTES_MAX: usize = 8 << 20;

const TTL_MAX_MS: i64 = (1 << 40) - 1;

/// The nodes of an empty tree: path, number of children, and the permissions of `world:anyone`.
const BUILT_IN: [(&str, i32, i32); 4] = [
    ("/", 1, Acl::ALL),
    ("/zookeeper", 2, Acl::ALL),
    ("/zookeeper/config", 0, Acl::READ),
    ("/zookeeper/quota", 0, Acl::ALL),
];

/// Checks a request's version and returns the next one.
fn next_version(current: i32, expected: i32) -> Result<i32, Error> {
    match current.wrapping_add(1) {
        _ if expected != ANY_VERSION && expected != current => Err(Error::BadVersion),
        ANY_VERSION => Ok(0),
        next => Ok(next),
    }
}

/// A change that triggers watches.
pub(crate) struct Event {
    pub(crate) kind: EventType,
    pub(crate) path: String,
    /// Only clients that may read the node receive the event.
    pub(crate) acl: Bytes,
}

/// The changes of one command. They take effect when the caller adds them to the store.
pub(crate) struct Transaction<'a> {
    pub(crate) store: &'a Store,
    pub(crate) zxid: i64,
    pub(crate) time_ms: i64,
    pub(crate) writes: Writes,
    pub(crate) events: Vec<Event>,
    /// The size of the command, on which its limits depend.
    command_bytes: usize,
    pub(crate) values: &'a [LargeValue],
    /// How many of `values` were given to a node.
    pub(crate) values_used: usize,
    data_count: i32,
    /// The ACLs that were used last, with the permissions that they were found to grant the caller.
    acls: Vec<(Bytes, i32)>,
    acl_bytes: usize,
}

impl<'a> Transaction<'a> {
    pub(crate) fn new(store: &'a Store, zxid: i64, time_ms: i64, command_bytes: usize) -> Self {
        Self {
            store,
            zxid,
            time_ms,
            writes: Writes::default(),
            events: Vec::new(),
            command_bytes,
            values: &[],
            values_used: 0,
            data_count: 0,
            acls: Vec::new(),
            acl_bytes: 0,
        }
    }

    pub(crate) fn create_built_in_nodes(&mut self) {
        for (path, num_children, permissions) in BUILT_IN {
            if self.node(path).is_err() {
                let stat = Stat {
                    num_children,
                    ..Stat::default()
                };
                self.save(
                    path,
                    &mut Node {
                        stat,
                        acl: Acl::world(permissions).to_bytes(),
                        ..Node::default()
                    },
                );
            }
        }
    }

    /// Executes a write. If it fails, the transaction is left empty.
    pub(crate) fn execute(&mut self, request: &ClientRequest, caller: &Caller) -> Reply {
        let reply = match request {
            ClientRequest::Multi { operations } => return self.multi(&operations.0, caller),
            ClientRequest::Create { node } => self.create(node, None, caller)?.0.to_bytes(),
            ClientRequest::Create2 { node } | ClientRequest::CreateContainer { node } => {
                self.create(node, None, caller)?.to_bytes()
            }
            ClientRequest::CreateTtl { node, ttl_ms } => {
                self.create(node, Some(*ttl_ms), caller)?.to_bytes()
            }
            ClientRequest::Delete { path, version } => {
                if BUILT_IN.iter().any(|(built_in, ..)| built_in == path) {
                    return Err(Error::BadArguments);
                }
                self.authorize(parent_of(path)?, Acl::DELETE, caller)?;
                let node = self.node(path)?;
                next_version(node.stat.version, *version)?;
                if node.stat.num_children > 0 {
                    return Err(Error::NotEmpty);
                }
                self.remove(path, &node);
                Bytes::new()
            }
            ClientRequest::SetData {
                path,
                data,
                version,
            } => {
                validate_path(path)?;
                let mut node = self.authorize(path, Acl::WRITE, caller)?;
                node.stat.version = next_version(node.stat.version, *version)?;
                (node.stat.mzxid, node.stat.mtime) = (self.zxid, self.time_ms);
                self.set_data(path, &mut node, data);
                self.notify(EventType::DataChanged, path, &node);
                self.save(path, &mut node).to_bytes()
            }
            ClientRequest::SetAcl { path, acl, version } => {
                validate_path(path)?;
                let acl = acl::resolve(acl, &caller.identities)?;
                let mut node = Node {
                    acl,
                    ..self.authorize(path, Acl::ADMIN, caller)?
                };
                node.stat.aversion = next_version(node.stat.aversion, *version)?;
                self.save(path, &mut node).to_bytes()
            }
            ClientRequest::Check { path, version } => {
                validate_path(path)?;
                next_version(
                    self.authorize(path, Acl::READ, caller)?.stat.version,
                    *version,
                )?;
                Bytes::new()
            }
            ClientRequest::Import { node, stat } => self.import(node, stat, caller)?.to_bytes(),
            _ => return Err(Error::BadArguments),
        };
        let allowance = AMPLIFICATION_MAX * self.command_bytes;
        if self.writes.bytes > allowance + EXCESS_BYTES_MAX
            || self.acl_bytes > allowance + ACL_BYTES_MAX
        {
            self.roll_back();
            return Err(Error::BadArguments);
        }
        Ok(reply)
    }

    /// Returns whether the command has used a node whose ACL protects it. Every deletion and change of an ACL uses its node.
    pub(crate) fn has_used_protected_node(&self) -> bool {
        self.acls.iter().any(|(acl, _)| acl::protects(acl))
    }

    /// Returns whether the end of a session must leave its other ephemeral nodes to another command.
    pub(crate) fn is_full(&self) -> bool {
        self.writes.bytes + self.acl_bytes > 16 << 20
    }

    fn multi(&mut self, operations: &[ClientRequest], caller: &Caller) -> Reply {
        // Only an undo needs these two in a multi.
        let is_allowed = |operation: &ClientRequest| match operation {
            ClientRequest::SetAcl { .. } | ClientRequest::Import { .. } => {
                acl::is_superuser(&caller.identities)
            }
            other => other.is_write(),
        };
        if !operations.iter().all(is_allowed) {
            return Err(Error::Marshalling);
        }
        let mut out = Vec::new();
        for (index, operation) in operations.iter().enumerate() {
            let opcode = match operation {
                // Their results have the type of `Create2`.
                ClientRequest::CreateContainer { .. } | ClientRequest::CreateTtl { .. } => 15,
                other => other.tag(),
            };
            match self.execute(operation, caller) {
                Ok(result) => (MultiHeader::new(opcode, 0), Raw(&result)).encode(&mut out),
                Err(error) => {
                    self.roll_back();
                    out.clear();
                    let mut codes = vec![0; index];
                    codes.push(error as i32);
                    codes.resize(operations.len(), Error::RuntimeInconsistency as i32);
                    codes
                        .into_iter()
                        .for_each(|code| MultiHeader::failure(code).encode(&mut out));
                    break;
                }
            }
        }
        MultiHeader::END.encode(&mut out);
        Ok(out.into())
    }

    pub(crate) fn roll_back(&mut self) {
        *self = Self {
            values: self.values,
            ..Self::new(self.store, self.zxid, self.time_ms, self.command_bytes)
        };
    }

    fn create(
        &mut self,
        new: &NewNode,
        ttl_ms: Option<i64>,
        caller: &Caller,
    ) -> Result<(String, Stat), Error> {
        let ephemeral = matches!(new.flags, 1 | 3);
        let sequential = matches!(new.flags, 2 | 3 | 6);
        let ttl_ms = match (new.flags, ttl_ms) {
            (0..=3, None) => 0,
            (4, None) => CONTAINER,
            (5 | 6, Some(ttl @ 1..=TTL_MAX_MS)) => ttl,
            _ => return Err(Error::BadArguments),
        };
        let parent_path = parent_of(&new.path)?;
        let acl = acl::resolve(&new.acl, &caller.identities)?;
        let mut parent = self.authorize(parent_path, Acl::CREATE, caller)?;
        let path = if sequential {
            format!("{}{:010}", new.path, parent.sequence)
        } else {
            new.path.clone()
        };
        validate_path(&path)?;
        if self.node(&path).is_ok() {
            return Err(Error::NodeExists);
        } else if parent.stat.ephemeral_owner != 0 {
            return Err(Error::NoChildrenForEphemerals);
        } else if parent_path == "/zookeeper/quota" {
            return Err(Error::Unimplemented);
        }

        let zxid = self.zxid;
        let time = self.time_ms;
        let stat = Stat {
            czxid: zxid,
            mzxid: zxid,
            pzxid: zxid,
            ctime: time,
            mtime: time,
            ..Stat::default()
        };
        let mut node = Node {
            stat,
            ttl_ms,
            acl,
            ..Node::default()
        };
        if ephemeral {
            node.stat.ephemeral_owner = caller.id;
            self.writes
                .set(id_key(EPHEMERALS, caller.id) + &path, Some(Bytes::new()));
            self.adjust_ephemeral_count(caller.id, 1, &caller.session);
        } else if ttl_ms != 0 {
            self.writes
                .set([EXPIRING, &path].concat(), Some(Bytes::new()));
        }
        self.set_data(&path, &mut node, &new.data);
        self.notify(EventType::Created, &path, &node);
        parent.sequence = parent.sequence.wrapping_add(1);
        parent.stat.pzxid = zxid;
        self.adjust_child_count(parent_path, parent, 1);
        let stat = self.save(&path, &mut node);
        Ok((path, stat))
    }

    /// Creates or replaces a persistent node with the versions, times and zxids of `source`.
    fn import(&mut self, new: &NewNode, source: &Stat, caller: &Caller) -> Result<Stat, Error> {
        if !acl::is_superuser(&caller.identities) {
            return Err(Error::NoAuth);
        }
        let path = &new.path;
        validate_path(path)?;
        let acl = acl::resolve(&new.acl, &[])?;
        let parent_path = parent_of(path)?;
        let parent = self.node(parent_path)?;
        let existing = self.node(path).ok();
        let mut node = Node {
            acl,
            ..existing.clone().unwrap_or_default()
        };
        let newest_zxid = source.mzxid.max(source.pzxid);
        if node.stat.ephemeral_owner != 0
            || parent.stat.ephemeral_owner != 0
            || newest_zxid > i64::MAX / 2
        {
            return Err(Error::BadArguments);
        }
        self.zxid = self.zxid.max(newest_zxid);
        let Stat {
            num_children,
            data_length,
            ..
        } = node.stat;
        node.stat = Stat {
            num_children,
            data_length,
            ephemeral_owner: 0,
            ..*source
        };
        node.sequence = (source.cversion.wrapping_add(source.num_children) as u32 / 2) as i32;
        self.set_data(path, &mut node, &new.data);
        if existing.is_some() {
            self.notify(EventType::DataChanged, path, &node);
        } else {
            self.notify(EventType::Created, path, &node);
            self.adjust_child_count(parent_path, parent, 1);
        }
        Ok(self.save(path, &mut node))
    }

    /// Deletes a node without any checks.
    pub(crate) fn remove(&mut self, path: &str, node: &Node) {
        self.writes.delete(node_key(path));
        if node.stat.data_length != 0 {
            self.writes.delete(node.data_key(path));
        }
        let owner = node.stat.ephemeral_owner;
        if owner != 0 {
            self.writes.delete(id_key(EPHEMERALS, owner) + path);
            self.adjust_ephemeral_count(owner, -1, &Session::default());
        } else if node.ttl_ms != 0 {
            self.writes.delete([EXPIRING, path].concat());
        }
        self.notify(EventType::Deleted, path, node);
        if let Ok(parent_path) = parent_of(path)
            && let Ok(mut parent) = self.node(parent_path)
        {
            parent.stat.pzxid = self.zxid;
            self.adjust_child_count(parent_path, parent, -1);
        }
    }

    fn adjust_child_count(&mut self, path: &str, mut node: Node, added: i32) {
        node.stat.num_children = node.stat.num_children.saturating_add(added);
        self.notify(EventType::ChildrenChanged, path, &node);
        self.save(path, &mut node);
    }

    fn adjust_ephemeral_count(&mut self, id: i64, added: i32, default: &Session) {
        let key = id_key(SESSIONS, id);
        let mut session = self.load(&key).unwrap_or_else(|| default.clone());
        session.ephemerals = session.ephemerals.saturating_add(added);
        self.writes.put(key, session);
    }

    /// Stores a node's data. Empty data needs no key.
    fn set_data(&mut self, path: &str, node: &mut Node, data: &Option<Bytes>) {
        if node.stat.data_length != 0 {
            self.writes.delete(node.data_key(path));
        }
        let large = self.values.get(self.values_used);
        let large = large.filter(|value| value.index == self.data_count);
        self.data_count += 1;
        self.values_used += usize::from(large.is_some());
        node.value = large.map(|value| value.key.clone()).unwrap_or_default();
        let length = data.as_ref().map_or(0, Bytes::len) as i32;
        node.stat.data_length = large.map_or(length, |value| value.length);
        node.null_data = data.is_none();
        if large.is_none() && length != 0 {
            self.writes.set(node.data_key(path), data.clone());
        }
    }

    fn save(&mut self, path: &str, node: &mut Node) -> Stat {
        // The number of children created plus the number deleted.
        node.stat.cversion = node
            .sequence
            .wrapping_mul(2)
            .wrapping_sub(node.stat.num_children);
        self.writes.put(node_key(path), &*node);
        node.stat
    }

    fn notify(&mut self, kind: EventType, path: &str, node: &Node) {
        let acl = self.shared_acl(&node.acl).0.clone();
        self.events.push(Event {
            kind,
            path: path.to_owned(),
            acl,
        });
    }

    fn authorize(&mut self, path: &str, permission: i32, caller: &Caller) -> Result<Node, Error> {
        let node = self.node(path)?;
        let (acl, granted) = self.shared_acl(&node.acl);
        if *granted & permission == 0 {
            acl::check(acl, permission, &caller.identities)?;
            *granted |= permission;
        }
        Ok(node)
    }

    /// Returns the entry of `acl` in `acls`, and counts the work. The nodes of a multi usually have the same ACL.
    fn shared_acl(&mut self, acl: &Bytes) -> &mut (Bytes, i32) {
        let mut recent = (0..self.acls.len()).rev().take(4);
        let found = recent.find(|index| self.acls[*index].0 == *acl);
        self.acl_bytes += acl.len() / if found.is_some() { 32 } else { 1 };
        let index = found.unwrap_or_else(|| {
            // Copied, because events outlive the record that the ACL points into.
            self.acls.push((Bytes::copy_from_slice(acl), 0));
            self.acls.len() - 1
        });
        &mut self.acls[index]
    }

    pub(crate) fn node(&self, path: &str) -> Result<Node, Error> {
        // Ignore a node with an oversized ACL. No gateway writes one, and updating the node when a
        // session ends could exceed the size of a checkpoint.
        let node = self.load::<Node>(&node_key(path));
        node.filter(|node| node.acl.len() <= acl::BYTES_MAX)
            .ok_or(Error::NoNode)
    }

    pub(crate) fn load<T: Decode>(&self, key: &str) -> Option<T> {
        match self.writes.values.get(key) {
            Some(value) => decode(&mut value.clone()?).ok(),
            None => self.store.load(key),
        }
    }
}
