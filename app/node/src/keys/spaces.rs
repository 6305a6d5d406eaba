//! Consul's entries and services and ZooKeeper's nodes, under the names that their clients use.

use std::{collections::HashMap, sync::Arc};

use async_trait::async_trait;
use meridian_catalog::{
    kv::{Entry, KvLayout},
    model::ServiceRecord,
};
use meridian_gateway_zookeeper::{
    FrontendHandle,
    history::{NodeChange, PastNode, PastTree},
};
use meridian_history::{
    Author, Decoder, Edit, Error, Item, Selection, Space, Written, write_guarded,
};
use meridian_home::cluster::{Cluster, Guard, WriteOp};
use meridian_keyspace::{KeyRange, LeaseId, Record, Revision, prefix_end};

const SERVICES: &[u8] = b"meridian/v1/consul/service/";
const AGENTS_REGISTER: &str = "a service is restored by registering it again";

/// The KV entries that one datacenter sees.
pub(super) struct ConsulKeys<'a>(pub(super) KvLayout<'a>);

#[async_trait]
impl Space for ConsulKeys<'_> {
    fn ranges(&self, Selection { name, is_prefix }: &Selection) -> Vec<KeyRange> {
        // A common prefix can end within a character.
        let name = name.utf8_chunks().next().map_or("", |chunk| chunk.valid());
        if *is_prefix {
            self.0
                .ranges(name)
                .iter()
                .map(|prefix| KeyRange::prefix(prefix))
                .collect()
        } else {
            vec![KeyRange::single(&self.0.key(name))]
        }
    }

    fn item(&self, record: &Record) -> Option<(Vec<u8>, Item)> {
        let name = str::from_utf8(self.0.name(record.key())?).ok()?;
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
        (self.0.key(name) == record.key()).then(|| (name.into(), item))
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
            (self.0.key(&String::from_utf8_lossy(&edit.name)), content)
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

    fn refusal(&self, edit: &Edit) -> Option<&'static str> {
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
        let node = |item: &Option<Item>| {
            item.clone()
                .and_then(|item| PastNode::from_parts(item.stored, item.value))
        };
        let changes: Vec<_> = edits
            .iter()
            .map(|edit| NodeChange {
                path: String::from_utf8_lossy(&edit.name).into_owned(),
                before: node(&edit.before),
                after: node(&edit.after),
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
        stored: node.metadata(),
    }
}
