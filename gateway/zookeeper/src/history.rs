//! Reads past states of the tree from past keys, and puts nodes back through the journal.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use meridian_engine::{Admission, Level, Reader};
use meridian_keyspace::{Change, Commit, Record, Revision, record::Fields};
use meridian_runtime::{Backoff, audit::Author, unix_ms};
use tokio::time::Instant;

use crate::{
    acl, audit,
    command::Command,
    journal::Journal,
    jute::{Encode, decode},
    node::{CONTAINER, Caller, Node, descendants_prefix, parent_of, validate_path},
    proto::{Acl, ClientRequest, EventType, Identity, NewNode, Operations, Stat},
    sessions::random_id,
    store::{Store, Writes},
    writer::{BACKLOG_BYTES_MAX, BATCH_BYTES, WriteError, Writer},
};

const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// A node with its data.
#[derive(Clone)]
pub struct PastNode {
    node: Node,
    data: Option<Bytes>,
}

impl PastNode {
    pub(crate) fn load(store: &Store, path: &str) -> Option<Self> {
        let node = Node::load(store, path).ok()?;
        Some(Self {
            data: node.data(store, path),
            node,
        })
    }

    /// Returns everything but the data, for [`PastNode::from_parts`].
    pub fn metadata(&self) -> Bytes {
        self.node.to_bytes()
    }

    pub(crate) fn into_node(self) -> Node {
        self.node
    }

    /// Puts a node together again.
    pub fn from_parts(mut metadata: Bytes, data: Bytes) -> Option<Self> {
        let node: Node = decode(&mut metadata).ok()?;
        Some(Self {
            data: (!node.null_data).then_some(data),
            node,
        })
    }

    /// Returns the node `before` with other data, or else a persistent node that anyone may use, as `zkCli` creates it.
    /// Returns `None` if `path` is not valid.
    pub fn with_data(path: &str, before: Option<Self>, data: Bytes) -> Option<Self> {
        validate_path(path).ok()?;
        let node = match before {
            Some(before) => before.node,
            None => Node {
                acl: acl::resolve(&Acl::world(Acl::ALL), &[]).ok()?,
                ..Node::default()
            },
        };
        Some(Self {
            node: Node {
                null_data: false,
                ..node
            },
            data: Some(data),
        })
    }

    /// The id of the session that owns an ephemeral node.
    pub fn session(&self) -> Option<i64> {
        self.is_ephemeral()
            .then_some(self.node.stat.ephemeral_owner)
    }

    /// The node's data.
    pub fn data(&self) -> Bytes {
        self.data.clone().unwrap_or_default()
    }

    /// The encoded ACL, which can contain password hashes.
    pub fn acl(&self) -> Bytes {
        self.node.acl.clone()
    }

    /// See [`Node::follow_acl`]. Returns whether the ACL has changed.
    pub(crate) fn follow_acl(&mut self, later: &Self) -> bool {
        let former = self.acl();
        self.node.follow_acl(&later.node);
        self.node.acl != former
    }

    /// Describes the ACL, without password hashes. Empty if anyone may do anything.
    pub fn describe_acl(&self) -> String {
        let entries = self.acl_entries().into_iter().map(|entry| {
            let granted = "rwcda"
                .char_indices()
                .filter(|(bit, _)| entry.permissions >> bit & 1 == 1);
            let letters: String = granted.map(|(_, letter)| letter).collect();
            format!(
                "{}:{}:{letters}",
                entry.identity.scheme,
                acl::public_name(&entry.identity)
            )
        });
        match &*entries.collect::<Vec<_>>().join(",") {
            "world:anyone:rwcda" => String::new(),
            list => format!("ACL {list}"),
        }
    }

    pub(crate) fn has_children(&self) -> bool {
        self.node.stat.num_children > 0
    }

    /// Whether the node belongs to a session.
    pub fn is_ephemeral(&self) -> bool {
        self.node.stat.ephemeral_owner != 0
    }

    /// A number that changes with the data or the ACL, and when the node is created again.
    pub fn version(&self) -> i64 {
        self.node
            .stat
            .mzxid
            .wrapping_add(self.node.stat.aversion.into())
    }

    fn acl_entries(&self) -> Vec<Acl> {
        decode(&mut self.acl()).unwrap_or_default()
    }

    /// Returns the request that gives `path` this node's data and ACL, and the next sequence number.
    fn import(&self, path: &str, stat: Stat, sequence: i32) -> ClientRequest {
        ClientRequest::Import {
            node: NewNode {
                path: path.to_owned(),
                data: self.data.clone(),
                acl: self.acl_entries(),
                flags: 0,
            },
            stat: Stat {
                cversion: sequence.wrapping_mul(2),
                num_children: 0,
                ..stat
            },
        }
    }
}

/// A change of one node.
pub struct NodeChange {
    /// The node's path.
    pub path: String,
    /// The node before the change, if it existed.
    pub before: Option<PastNode>,
    /// The node after the change, if it exists.
    pub after: Option<PastNode>,
}

/// The tree at a past revision.
pub struct PastTree(Journal);

impl PastTree {
    /// Builds the tree from all keys under `prefix` at `revision`.
    pub fn new(prefix: &str, revision: Revision, records: Vec<Record>) -> Self {
        Self(Journal::of_records(prefix, revision, records))
    }

    /// Returns the node `top` with its path, and all below it if `has_descendants`.
    pub fn nodes(
        &self,
        top: &str,
        has_descendants: bool,
    ) -> impl Iterator<Item = (String, PastNode)> + use<'_> {
        let store = &self.0.store;
        let mut paths = vec![top.to_owned()];
        if has_descendants {
            let folder = top.trim_end_matches('/');
            let names = store.names(&descendants_prefix(top)).into_iter();
            paths.extend(names.map(|name| format!("{folder}/{name}").replacen("//", "/", 1)));
        }
        let paths = paths.into_iter();
        paths.filter_map(move |path| PastNode::load(store, &path).map(|node| (path, node)))
    }

    pub(crate) fn node(&self, key: &str) -> Option<Node> {
        self.0.store.load(key)
    }

    /// Returns the keys under the prefix, with the lengths of their values, as they are once the journal is stored.
    pub fn checkpointed_keys(&self) -> BTreeMap<Bytes, usize> {
        let store = &self.0.store;
        let mut keys = BTreeMap::new();
        store.scan("", |key, value| {
            _ = keys.insert(store.etcd_key(key), value.len())
        });
        keys
    }

    /// Applies the next change under the prefix. Returns the nodes that its commands have touched, as they are now,
    /// each with the last client that did so.
    pub fn apply(&mut self, change: &Change) -> Vec<(String, Option<PastNode>, Option<Author>)> {
        self.apply_commit(Commit::from(change))
    }

    pub(crate) fn apply_commit(
        &mut self,
        commit: Commit,
    ) -> Vec<(String, Option<PastNode>, Option<Author>)> {
        let keys = self.0.store.replica.clone();
        // A keyspace takes only consecutive revisions. Fill the gaps with a key outside the prefix.
        while keys.revision().next() < commit.revision {
            let revision = keys.revision().next();
            let records = vec![Record::new(Fields {
                key: &[0],
                create_revision: revision,
                mod_revision: revision,
                version: 1,
                ..Fields::default()
            })];
            let _ = keys.apply(Commit { revision, records });
        }
        let mut touched = BTreeMap::new();
        if let Ok(change) = keys.apply(commit) {
            self.0.apply(&change, &mut |result| {
                let events = result
                    .events
                    .into_iter()
                    .filter(|event| event.kind != EventType::ChildrenChanged);
                let mut paths: Vec<_> = events.map(|event| event.path).collect();
                let mut author = None;
                if let Command::Request {
                    caller, request, ..
                }
                | Command::LargeRequest {
                    caller, request, ..
                } = result.command
                {
                    author = Some(audit::author(&caller));
                    if let (ClientRequest::SetAcl { path, .. }, Ok(_)) = (request, result.reply) {
                        paths.push(path);
                    }
                }
                touched.extend(paths.into_iter().map(|path| (path, author.clone())));
            });
        }
        let load = |(path, author): (String, _)| {
            let node = PastNode::load(&self.0.store, &path);
            (path, node, author)
        };
        touched.into_iter().map(load).collect()
    }
}

/// Makes the changes as the superuser, in their order. A node that is no longer as in `before` stays as it is.
/// Returns for each change whether the node now has the intended state, and the revisions of the journal entries.
pub(crate) async fn restore(
    writer: &Writer,
    changes: &[NodeChange],
    author: &Author,
) -> Result<(Vec<bool>, Vec<Revision>), String> {
    let identities = [
        (acl::SUPERUSER, ""),
        ("admin", &*author.user),
        ("ip", &*author.address),
    ];
    let caller = Caller {
        id: random_id(),
        identities: identities
            .map(|(scheme, id)| Identity::new(scheme, id))
            .into(),
        ..Caller::default()
    };
    let current = |path: &str| PastNode::load(&writer.state.journal.read().store, path);
    let version = |node: Option<&PastNode>| node.map(PastNode::version);
    catch_up(writer).await?;
    let unchanged: Vec<_> = changes
        .iter()
        .filter(|change| version(current(&change.path).as_ref()) == version(change.before.as_ref()))
        .collect();
    let (zxid, replica) = {
        let journal = writer.state.journal.read();
        (journal.position.zxid + 1, journal.store.replica.clone())
    };
    let mut all = raise_sequences(&unchanged, &current, zxid);
    all.extend(unchanged.iter().flat_map(|change| requests(change, zxid)));
    let mut entries = Vec::<(Vec<u8>, Writes)>::new();
    for request in all {
        let mut values = Writes::default();
        let command = Command::request(caller.clone(), 0, request, &mut values).to_bytes();
        let bytes = command.len() + values.bytes;
        match entries
            .last_mut()
            .filter(|entry| entry.0.len() + entry.1.bytes + bytes <= BATCH_BYTES)
        {
            Some(entry) => {
                entry.0.extend_from_slice(&command);
                entry.1.extend(&values);
            }
            None => entries.push((command.to_vec(), values)),
        }
    }
    let first = replica.revision().next();
    let write = async {
        for (commands, values) in &entries {
            append(writer, commands, values).await?;
        }
        catch_up(writer).await
    };
    let written = write.await;
    // The caller's random id makes the entries unique.
    let is_own = |value: &[u8]| entries.iter().any(|entry| value.ends_with(&entry.0));
    let since = replica.read(|keys| keys.changes(first).cloned().collect::<Vec<_>>());
    let own = since.iter().filter(|change| {
        (change.events.iter()).any(|event| {
            event
                .record
                .key()
                .starts_with(writer.state.prefix.as_bytes())
                && is_own(event.record.fields().value)
        })
    });
    let revisions: Vec<_> = own.map(|change| change.revision).collect();
    if let Err(error) = written {
        let known: Vec<_> = revisions.iter().map(|revision| revision.get()).collect();
        return Err(format!(
            "{error}. The last step wrote the revisions {known:?}, and perhaps later ones"
        ));
    }
    let content = |node: Option<&PastNode>| node.map(|node| (node.data(), node.acl()));
    let is_done = |change: &NodeChange| {
        content(current(&change.path).as_ref()) == content(change.after.as_ref())
    };
    Ok((changes.iter().map(is_done).collect(), revisions))
}

/// Returns the requests that move the sequence numbers of existing parents past the children that return.
fn raise_sequences(
    changes: &[&NodeChange],
    current: &impl Fn(&str) -> Option<PastNode>,
    zxid: i64,
) -> Vec<ClientRequest> {
    let mut highest = BTreeMap::<&str, i32>::new();
    for NodeChange { path, before, .. } in changes.iter().copied() {
        // Without a leading zero, the digits are more likely a time.
        if before.is_none()
            && let Some(digits) = path.get(path.len().saturating_sub(10)..)
            && digits.starts_with('0')
            && let (Ok(number), Ok(parent)) = (digits.parse::<i32>(), parent_of(path))
        {
            let known = highest.entry(parent).or_default();
            *known = number.max(*known);
        }
    }
    let raise = |(path, number): (&str, i32)| {
        let parent = current(path).filter(|parent| parent.node.sequence <= number)?;
        let stat = Stat {
            pzxid: zxid,
            ..parent.node.stat
        };
        let check = ClientRequest::Check {
            path: path.to_owned(),
            version: stat.version,
        };
        let check_acl = ClientRequest::SetAcl {
            path: path.to_owned(),
            acl: parent.acl_entries(),
            version: stat.aversion,
        };
        let operations = Operations(vec![
            check,
            check_acl,
            parent.import(path, stat, number + 1),
        ]);
        Some(ClientRequest::Multi { operations })
    };
    highest.into_iter().filter_map(raise).collect()
}

/// Returns the requests that make a change. Each fails if a client was faster.
fn requests(
    NodeChange {
        path,
        before,
        after,
    }: &NodeChange,
    zxid: i64,
) -> Vec<ClientRequest> {
    let path = path.clone();
    match (before, after) {
        (None, None) => Vec::new(),
        (Some(old), None) => vec![ClientRequest::Delete {
            path,
            version: old.node.stat.version,
        }],
        (Some(old), Some(new)) => {
            let stat = old.node.stat;
            let data = new.data.clone();
            let acl = new.acl_entries();
            let set_data = ClientRequest::SetData {
                path: path.clone(),
                data,
                version: stat.version,
            };
            let set_acl = ClientRequest::SetAcl {
                path,
                acl,
                version: stat.aversion,
            };
            let needed = [
                (old.data() != new.data()).then_some(set_data),
                (old.acl() != new.acl()).then_some(set_acl),
            ];
            needed.into_iter().flatten().collect()
        }
        (None, Some(new)) => {
            // A parent needs its old sequence number. Otherwise new sequential children collide with restored ones.
            let sequence = new.node.sequence;
            let node = |flags| NewNode {
                path: path.clone(),
                data: if sequence == 0 {
                    new.data.clone()
                } else {
                    None
                },
                acl: new.acl_entries(),
                flags,
            };
            let create = match new.node.ttl_ms {
                0 => ClientRequest::Create { node: node(0) },
                CONTAINER => ClientRequest::CreateContainer { node: node(4) },
                ttl_ms => ClientRequest::CreateTtl {
                    node: node(5),
                    ttl_ms,
                },
            };
            if sequence == 0 {
                return vec![create];
            }
            let stat = Stat {
                czxid: zxid,
                mzxid: zxid,
                pzxid: zxid,
                ctime: unix_ms(),
                mtime: unix_ms(),
                ..Stat::default()
            };
            let operations = Operations(vec![create, new.import(&path, stat, sequence)]);
            vec![ClientRequest::Multi { operations }]
        }
    }
}

async fn append(writer: &Writer, commands: &[u8], values: &Writes) -> Result<(), String> {
    let started = Instant::now();
    let mut backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(250));
    while started.elapsed() < WRITE_TIMEOUT {
        let has_room = writer.state.journal.read().backlog_bytes < BACKLOG_BYTES_MAX;
        if let (Ok(epoch), true) = (writer.epoch(), has_room) {
            match writer.append(epoch, commands, values.clone(), None).await {
                Ok(()) => return Ok(()),
                Err(WriteError::Retryable) => {}
                Err(WriteError::Failed) => break,
            }
        }
        backoff.pause().await;
    }
    Err(writer
        .recent_error()
        .unwrap_or_else(|| "the home does not accept writes".to_owned()))
}

/// Waits until the tree has every acknowledged write.
async fn catch_up(writer: &Writer) -> Result<(), String> {
    let deadline = Some(Instant::now() + WRITE_TIMEOUT);
    match (writer.engine)
        .admit_for(Reader::Node, Level::Linearizable, Revision::ZERO, deadline)
        .await
    {
        Ok(Admission::Local(_)) => Ok(()),
        Ok(Admission::Forward) | Err(_) => Err("this node's replica is behind the home".to_owned()),
    }
}
