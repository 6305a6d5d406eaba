//! The tree under the names that clients use, for history, undo and the status page.

use std::{collections::HashMap, sync::Arc};

use bytes::Bytes;
use meridian_history::{
    Author, CHANGED_MEANWHILE, Decoder, Edit, Error, Item, Ownership, Selection, Space, Tree,
    TreeEntry, Written,
};
use meridian_home::cluster::{Cluster, Guard, WriteOp};
use meridian_keyspace::{KeyRange, LeaseId, Record, Revision, SharedKeyspace, prefix_end};
use meridian_macros::async_trait;

use crate::{
    frontend::Frontend,
    history::{NodeChange, PastNode, PastTree, restore},
    locks,
    node::{descendants_prefix, parent_of, validate_path},
};

/// The nodes of the ZooKeeper tree.
pub(crate) struct Znodes {
    pub(crate) frontend: Arc<Frontend>,
    pub(crate) author: Arc<Author>,
    /// Whether the operator must have etcd's permission to write the tree.
    pub(crate) checks_login: bool,
}

#[async_trait]
impl Space for Znodes {
    fn ranges(&self, _: &Selection) -> Vec<KeyRange> {
        vec![KeyRange::prefix(self.frontend.state.prefix.as_bytes())]
    }

    /// A prefix is a node and all its descendants.
    fn selects(&self, Selection { name, is_prefix }: &Selection, path: &[u8]) -> bool {
        let rest = path.strip_prefix(name.strip_suffix(b"/").unwrap_or(name));
        path == name || (*is_prefix && matches!(rest, Some([] | [b'/', ..])))
    }

    fn item(&self, _: &Record) -> Option<(Vec<u8>, Item)> {
        None
    }

    fn tree(&self) -> Option<&dyn Tree> {
        Some(self)
    }

    fn needs_all_keys(&self) -> bool {
        true
    }

    fn items(
        &self,
        selection: &Selection,
        revision: Revision,
        records: Vec<Record>,
        visit: &mut dyn FnMut(Vec<u8>, Item),
    ) {
        let tree = PastTree::new(&self.frontend.state.prefix, revision, records);
        selected_nodes(&tree, selection)
            .for_each(|(path, node)| visit(path.into(), node_item(&node)));
    }

    fn decoder(
        &self,
        selection: &Selection,
        revision: Revision,
        records: Vec<Record>,
    ) -> Decoder<'_> {
        let mut tree = PastTree::new(&self.frontend.state.prefix, revision, records);
        let mut nodes: HashMap<_, _> = selected_nodes(&tree, selection).collect();
        let selection = selection.clone();
        Box::new(move |change| {
            let edits = tree
                .apply(change)
                .into_iter()
                .filter(|(path, ..)| self.selects(&selection, path.as_bytes()))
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

    fn ownership(&self, path: &[u8], item: &Item, _: &SharedKeyspace) -> Option<Ownership> {
        let session = past_node(item)?.session()?;
        Some(Ownership {
            owner: format!("session {session:#x}"),
            lease: LeaseId::NONE,
            lock: locks::of_node(
                &self.frontend.state.journal.read().store,
                path_of(path)?,
                session,
            ),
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

    fn deletes_rules_with_items(&self) -> bool {
        true
    }

    fn needs_rules_between(&self, past: &Item, present: &Item) -> bool {
        let node = |item| past_node(item).map(PastNode::into_node);
        let nodes = node(past).zip(node(present));
        nodes.is_some_and(|(past, present)| past.needs_states_before(&present))
    }

    fn keep_access(&self, edit: &mut Edit) -> bool {
        let nodes = [&edit.before, &edit.after].map(|item| item.as_ref().and_then(past_node));
        let [Some(present), Some(mut past)] = nodes else {
            return false;
        };
        let differs = past.follow_acl(&present);
        edit.after = Some(node_item(&past));
        differs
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
            let key = self.frontend.state.prefix.as_bytes().to_vec();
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
        let (done, revisions) = restore(&self.frontend.writer, &changes, &self.author)
            .await
            .map_err(Error::Other)?;
        let failed = done.into_iter().enumerate().filter(|(_, is_done)| !is_done);
        Ok(Written {
            failure: None,
            revisions,
            skipped: failed
                .map(|(index, _)| (index, self.why_failed(&changes[index]).to_owned()))
                .collect(),
        })
    }
}

impl Znodes {
    /// The journal does not keep a command's error, so this looks at the tree as it is now.
    fn why_failed(&self, change: &NodeChange) -> &'static str {
        let store = &self.frontend.state.journal.read().store;
        let parent = parent_of(&change.path)
            .ok()
            .and_then(|path| PastNode::load(store, path));
        match (PastNode::load(store, &change.path), parent, &change.after) {
            (None, None, Some(_)) => "its parent does not exist",
            (None, Some(parent), Some(_)) if parent.is_ephemeral() => "its parent is ephemeral",
            (Some(node), _, None) if node.has_children() => "it has children",
            _ => CHANGED_MEANWHILE,
        }
    }
}

impl Tree for Znodes {
    fn get(&self, name: &[u8]) -> Option<Item> {
        let node = PastNode::load(&self.frontend.state.journal.read().store, path_of(name)?)?;
        Some(node_item(&node))
    }

    fn entries(&self, folder: &[u8], after: &[u8], count: usize) -> Vec<(Vec<u8>, TreeEntry)> {
        let Some(parent) = folder_path(folder) else {
            return Vec::new();
        };
        let folder = String::from_utf8_lossy(folder);
        let after = String::from_utf8_lossy(after);
        let last = after.strip_prefix(&*folder).unwrap_or_default();
        let store = &self.frontend.state.journal.read().store;
        let mut children = store.names_after(&(descendants_prefix(parent) + "/"), last, count);
        // The folder of `a` comes after `a-b`, so children up to `last` can have a folder that is still to come.
        let ends = last
            .match_indices(|next: char| next < '/')
            .map(|(end, _)| end);
        children.extend(
            ends.chain([last.len()])
                .take(count)
                .map(|end| last[..end].to_owned()),
        );
        let mut entries = Vec::new();
        for path in children.iter().map(|child| format!("{folder}{child}")) {
            if path != *folder
                && let Some(node) = PastNode::load(store, &path)
            {
                entries.extend(
                    node.has_children()
                        .then(|| (format!("{path}/").into_bytes(), TreeEntry::Folder)),
                );
                entries.push((path.into_bytes(), TreeEntry::Item(node_item(&node))));
            }
        }
        entries.retain(|(name, _)| &name[..] > after.as_bytes());
        entries.sort_by(|a, b| a.0.cmp(&b.0));
        entries.truncate(count);
        entries
    }

    fn count(&self, folder: &[u8]) -> u64 {
        let count =
            |path| (self.frontend.state.journal.read().store).count(&descendants_prefix(path));
        folder_path(folder).map_or(0, count).unsigned_abs()
    }
}

fn selected_nodes(
    tree: &PastTree,
    Selection { name, is_prefix }: &Selection,
) -> impl Iterator<Item = (String, PastNode)> {
    let name = String::from_utf8_lossy(name);
    let top = name.strip_suffix('/').unwrap_or(&name);
    tree.nodes(if top.is_empty() { "/" } else { top }, *is_prefix)
}

fn path_of(name: &[u8]) -> Option<&str> {
    str::from_utf8(name)
        .ok()
        .filter(|path| validate_path(path).is_ok())
}

/// Returns the path of the node whose descendants a folder has.
fn folder_path(folder: &[u8]) -> Option<&str> {
    match folder.strip_suffix(b"/")? {
        [] => Some("/"),
        name => path_of(name).filter(|path| *path != "/"),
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
