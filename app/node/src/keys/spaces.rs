//! Consul's entries and services and ZooKeeper's nodes, under the names that their clients use.

use std::{collections::HashMap, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use meridian_catalog::{
    catalog::Catalog,
    kv::{Entry, KvLayout},
    model::ServiceRecord,
};
use meridian_gateway_zookeeper::{
    FrontendHandle,
    history::{NodeChange, PastNode, PastTree},
};
use meridian_history::{
    Author, Decoder, Edit, Error, Item, Ownership, Selection, Space, Written, write_guarded,
};
use meridian_home::cluster::{Cluster, Guard, WriteOp};
use meridian_keyspace::{KeyRange, LeaseId, Record, Revision, prefix_end};

const SERVICES: &[u8] = b"meridian/v1/consul/service/";
const AGENTS_REGISTER: &str = "a service is restored by registering it again";

/// What precedes the sequence number in the locks and elections of ZooKeeper's recipes, Curator and Kazoo.
const LOCK_NAMES: [&str; 6] = [
    "-lock-",
    "-latch-",
    "__lock__",
    "__rlock__",
    "__READ__",
    "__WRIT__",
];

/// The KV entries that one datacenter sees.
pub(super) struct ConsulKeys<'a> {
    pub(super) layout: KvLayout<'a>,
    pub(super) catalog: &'a Catalog,
}

#[async_trait]
impl Space for ConsulKeys<'_> {
    fn ranges(&self, Selection { name, is_prefix }: &Selection) -> Vec<KeyRange> {
        // A common prefix can end within a character.
        let name = name.utf8_chunks().next().map_or("", |chunk| chunk.valid());
        if *is_prefix {
            self.layout
                .ranges(name)
                .iter()
                .map(|prefix| KeyRange::prefix(prefix))
                .collect()
        } else {
            vec![KeyRange::single(&self.layout.key(name))]
        }
    }

    fn item(&self, record: &Record) -> Option<(Vec<u8>, Item)> {
        let name = str::from_utf8(self.layout.name(record.key())?).ok()?;
        let item = Item::of(record);
        let Entry {
            flags,
            session,
            value,
            ..
        } = Entry::decode(&item.value);
        let labels = [
            (flags != 0).then(|| format!("flags {flags}")),
            (!session.is_empty()).then(|| "locked".to_owned()),
            item.is_owned.then(|| item.label.clone()),
        ];
        let item = Item {
            value: item.value.slice(item.value.len() - value.len()..),
            attributes: flags.to_be_bytes().to_vec().into(),
            label: labels.into_iter().flatten().collect::<Vec<_>>().join(", "),
            is_owned: item.is_owned || !session.is_empty(),
            stored: item.value.clone(),
            ..item.clone()
        };
        (self.layout.key(name) == record.key()).then(|| (name.into(), item))
    }

    fn ownership(&self, name: &[u8], item: &Item) -> Option<Ownership> {
        let id = Entry::decode(&item.stored).session;
        let session = self.catalog.read(|index| index.session(id).cloned())?;
        let record = &session.record;
        Some(Ownership {
            owner: format!(
                "session {id} of {}/{} {}",
                session.region, record.node, record.name
            )
            .trim_end()
            .to_owned(),
            // Consul lets a session outlive its TTL, so the time of its lease would mislead.
            lease: LeaseId::NONE,
            lock: Some((name.to_vec(), 0)),
            since: Revision::ZERO,
        })
    }

    fn with_value(&self, name: &[u8], before: Option<&Item>, value: Bytes) -> Result<Item, Error> {
        let before = before.cloned().unwrap_or_default();
        if str::from_utf8(name).is_err() || name.starts_with(b"/") {
            return Err(Error::Other(
                "the name of a Consul key must be UTF-8, without a leading slash".to_owned(),
            ));
        } else if !before.lease.is_none() {
            return Err(Error::Other(
                "an etcd client has put this key on a lease. Edit it as an etcd key".to_owned(),
            ));
        }
        let stored = Entry {
            value: &value,
            ..Entry::decode(&before.stored)
        }
        .encode()
        .into();
        Ok(Item {
            value,
            stored,
            ..before
        })
    }

    /// An entry keeps the lock that it has now.
    async fn write(&self, cluster: &Cluster, edits: &[Edit]) -> Result<Written, Error> {
        let target = |edit: &Edit| {
            let content = edit.after.as_ref().map(|after| {
                let old = Entry::decode(&after.stored);
                let current = edit
                    .before
                    .as_ref()
                    .map(|before| Entry::decode(&before.stored));
                let lock = current.unwrap_or(Entry { session: "", ..old });
                (
                    Entry {
                        flags: old.flags,
                        value: old.value,
                        ..lock
                    }
                    .encode(),
                    LeaseId::NONE,
                )
            });
            (
                self.layout.key(&String::from_utf8_lossy(&edit.name)),
                content,
            )
        };
        write_guarded(cluster, edits, &target).await
    }
}

/// The service instances of all regions.
pub(super) struct Services;

#[async_trait]
impl Space for Services {
    fn ranges(&self, selection: &Selection) -> Vec<KeyRange> {
        vec![selection.range(SERVICES)]
    }

    fn item(&self, record: &Record) -> Option<(Vec<u8>, Item)> {
        let service: ServiceRecord =
            serde_json::from_slice(record.fields().value).unwrap_or_default();
        let item = Item {
            value: serde_json::to_vec_pretty(&service).ok()?.into(),
            label: format!(
                "{} at {}:{}",
                service.service, service.address, service.port
            ),
            ..Item::of(record)
        };
        Some((record.key().strip_prefix(SERVICES)?.to_vec(), item))
    }

    fn refusal(&self, _: &Edit) -> Option<&'static str> {
        Some(AGENTS_REGISTER)
    }

    async fn write(&self, _: &Cluster, _: &[Edit]) -> Result<Written, Error> {
        Err(Error::Other(AGENTS_REGISTER.to_owned()))
    }
}

/// The nodes of the ZooKeeper tree.
pub(super) struct Znodes {
    pub(super) frontend: Arc<FrontendHandle>,
    pub(super) author: Arc<Author>,
    /// Whether the operator must have etcd's permission to write the tree.
    pub(super) checks_login: bool,
}

#[async_trait]
impl Space for Znodes {
    fn ranges(&self, _: &Selection) -> Vec<KeyRange> {
        vec![KeyRange::prefix(self.frontend.prefix().as_bytes())]
    }

    /// A prefix is a node and all its descendants.
    fn selects(&self, Selection { name, is_prefix }: &Selection, path: &[u8]) -> bool {
        let rest = path.strip_prefix(name.strip_suffix(b"/").unwrap_or(name));
        path == name || (*is_prefix && matches!(rest, Some([] | [b'/', ..])))
    }

    fn item(&self, _: &Record) -> Option<(Vec<u8>, Item)> {
        None
    }

    fn needs_all_keys(&self) -> bool {
        true
    }

    fn items(
        &self,
        revision: Revision,
        records: Vec<Record>,
        visit: &mut dyn FnMut(Vec<u8>, Item),
    ) {
        let tree = PastTree::new(self.frontend.prefix(), revision, records);
        tree.nodes()
            .for_each(|(path, node)| visit(path.into(), node_item(&node)));
    }

    fn decoder(&self, revision: Revision, records: Vec<Record>) -> Decoder<'_> {
        let mut tree = PastTree::new(self.frontend.prefix(), revision, records);
        let mut nodes: HashMap<_, _> = tree.nodes().collect();
        Box::new(move |change| {
            let edits = tree
                .apply(change)
                .into_iter()
                .filter_map(|(path, node, author)| {
                    let after = node.as_ref().map(node_item);
                    let before = match node {
                        Some(node) => nodes.insert(path.clone(), node),
                        None => Some(nodes.remove(&path)?),
                    };
                    Some((
                        Edit {
                            name: path.into(),
                            before: before.as_ref().map(node_item),
                            after,
                        },
                        author,
                    ))
                });
            edits.collect()
        })
    }

    fn ownership(&self, path: &[u8], item: &Item) -> Option<Ownership> {
        let session = past_node(item)?.session()?;
        let (parent, name) = str::from_utf8(path).ok()?.rsplit_once('/')?;
        let sequence = name
            .split_at_checked(name.len().saturating_sub(10))
            .and_then(|(start, digits)| {
                let is_lock = LOCK_NAMES
                    .iter()
                    .any(|name| format!("-{start}").ends_with(name));
                digits.parse::<i64>().ok().filter(|_| is_lock)
            });
        Some(Ownership {
            owner: format!("session {session:#x}"),
            lease: LeaseId::NONE,
            lock: sequence.map(|number| (format!("{parent}/").into(), number)),
            since: Revision::ZERO,
        })
    }

    fn with_value(&self, path: &[u8], before: Option<&Item>, value: Bytes) -> Result<Item, Error> {
        let node = str::from_utf8(path)
            .ok()
            .and_then(|path| PastNode::with_data(path, before.and_then(past_node), value));
        let invalid =
            || Error::Other("the name is not a ZooKeeper path, such as /app/config".to_owned());
        Ok(node_item(&node.ok_or_else(invalid)?))
    }

    fn refusal(&self, edit: &Edit) -> Option<&'static str> {
        if edit.name == b"/zookeeper" || edit.name == b"/zookeeper/config" {
            return Some("belongs to ZooKeeper itself");
        }
        let is_ephemeral = edit
            .before
            .iter()
            .chain(&edit.after)
            .any(|item| item.is_owned);
        is_ephemeral.then_some("is ephemeral, so only its session can change it")
    }

    async fn write(&self, cluster: &Cluster, edits: &[Edit]) -> Result<Written, Error> {
        // The frontend writes with its own login. etcd checks the operator's in a branch that cannot run.
        if self.checks_login {
            let key = self.frontend.prefix().as_bytes().to_vec();
            let end = prefix_end(&key).unwrap_or_default().into();
            let never = Guard::ModifiedAt {
                key: key.clone().into(),
                revision: Revision::new(-1),
            };
            cluster
                .transact(
                    &[never],
                    &[WriteOp::DeleteRange {
                        key: key.into(),
                        end,
                    }],
                )
                .await?;
        }
        let changes: Vec<_> = edits
            .iter()
            .map(|edit| NodeChange {
                path: String::from_utf8_lossy(&edit.name).into_owned(),
                before: edit.before.as_ref().and_then(past_node),
                after: edit.after.as_ref().and_then(past_node),
            })
            .collect();
        let (done, revisions) = self
            .frontend
            .restore(&changes, &self.author)
            .await
            .map_err(Error::Other)?;
        let reason = "changed meanwhile, or its parent is missing, or it still has children";
        let failed = done.into_iter().enumerate().filter(|(_, is_done)| !is_done);
        Ok(Written {
            failure: None,
            revisions,
            skipped: failed
                .map(|(index, _)| (index, reason.to_owned()))
                .collect(),
        })
    }
}

fn past_node(item: &Item) -> Option<PastNode> {
    PastNode::from_parts(item.stored.clone(), item.value.clone())
}

fn node_item(node: &PastNode) -> Item {
    let owner = if node.is_ephemeral() {
        "ephemeral "
    } else {
        ""
    };
    Item {
        value: node.data(),
        attributes: node.acl(),
        label: format!("{owner}{}", node.describe_acl())
            .trim_end()
            .to_owned(),
        is_owned: node.is_ephemeral(),
        lease: LeaseId::NONE,
        version: node.version(),
        created: Revision::ZERO,
        stored: node.metadata(),
    }
}
