//! The ACLs of a tree as a whole: whether they protect anything, and how they outlast a restore (decision 0058).

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use bytes::Bytes;
use meridian_frontend::DeletedRules;
use meridian_keyspace::{
    Commit, KeyRange, RangeQuery, Record, Revision, SharedKeyspace, record::Fields, shared::Step,
};

use crate::{
    acl,
    history::{PastNode, PastTree},
    journal::Journal,
    jute::Encode,
    node::{Node, node_key},
    proto::Acl,
    settings::PREFIX,
    store::{CHECKPOINT, JOURNAL, NODES, PROTECTED, UNDO, Writes},
};

/// Whether the tree under `prefix` has, or has had, a node whose ACL protects it. With `needs_login`, any node counts.
pub(crate) fn is_protected(keys: &Arc<SharedKeyspace>, prefix: &str, needs_login: bool) -> bool {
    let range = KeyRange::prefix(prefix.as_bytes());
    let scan = keys.scan(RangeQuery::of(range.span()));
    let mut scan = scan.expect("the current revision is readable");
    let mut records = Vec::new();
    while scan.step(&mut |record| records.push(record.clone())) == Step::More {}
    // The newest nodes are only in the journal.
    let has = |name: &str| {
        let start = [prefix, name].concat();
        (records.iter()).any(|record| record.key().starts_with(start.as_bytes()))
    };
    if needs_login && (has(NODES) || has(JOURNAL)) {
        return true;
    }
    let (tree, _) = load(prefix, &records);
    tree.was_protected || nodes(&tree).any(|(_, node)| acl::protects(&node.acl))
}

/// Returns each node with its key.
fn nodes(tree: &Journal) -> impl Iterator<Item = (String, Node)> {
    let keys = (tree.store.names(NODES).into_iter()).map(|name| [NODES, &name].concat());
    keys.filter_map(|key| tree.store.load(&key).map(|node| (key, node)))
}

/// Returns the prefixes of the trees in `records`. A restore has no settings that would name them.
pub(crate) fn trees(records: &[Record]) -> Vec<String> {
    let before = |name: &'static str| {
        let keys = records
            .iter()
            .filter_map(|record| str::from_utf8(record.key()).ok());
        keys.filter_map(move |key| key.strip_suffix(name).filter(|start| start.ends_with('/')))
    };
    let with_root: HashSet<_> = before(NODES).collect();
    let custom = before(CHECKPOINT).filter(|start| *start != PREFIX && with_root.contains(start));
    // A tree has its built-in nodes before it has any key.
    custom.chain([PREFIX]).map(str::to_owned).collect()
}

/// Follows the ACLs of the restored nodes that were deleted or replaced since.
struct DeletedNodes {
    prefix: String,
    tree: PastTree,
    /// By their keys.
    nodes: HashMap<String, Node>,
}

/// Returns `None` unless the tree under `prefix` has a persistent node at `revision` whose last ACL `newest` does not show.
pub(crate) fn follow_deleted(
    prefix: String,
    (revision, restored): (Revision, &[Record]),
    newest: &[Record],
) -> Option<Box<dyn DeletedRules>> {
    let (newest, _) = load(&prefix, newest);
    let needs_log = |(key, node): &(String, Node)| {
        let new = newest.store.load::<Node>(key);
        node.stat.ephemeral_owner == 0 && new.is_none_or(|new| node.needs_states_before(&new))
    };
    let (past, _) = load(&prefix, restored);
    let nodes: HashMap<_, _> = nodes(&past).filter(needs_log).collect();
    if nodes.is_empty() {
        return None;
    }
    let tree = PastTree::new(&prefix, revision, under(&prefix, restored));
    Some(Box::new(DeletedNodes {
        prefix,
        tree,
        nodes,
    }))
}

impl DeletedRules for DeletedNodes {
    fn prefix(&self) -> &str {
        &self.prefix
    }

    fn resume(&mut self, revision: Revision, records: Vec<Record>, follows_gap: bool) -> usize {
        let before = std::mem::replace(
            &mut self.tree,
            PastTree::new(&self.prefix, revision, records),
        );
        let mut closed = 0;
        for (key, node) in &mut self.nodes {
            let later = self.tree.node(key);
            let is_own = |other: &Node| other.origin() == node.origin();
            let has_vanished = before.node(key).is_some_and(|before| is_own(&before))
                && !later.as_ref().is_some_and(is_own);
            if follows_gap && has_vanished && acl::protects(&node.acl) {
                node.acl = Acl::world(0).to_bytes();
                closed += 1;
            } else if let Some(later) = later {
                node.follow_acl(&later);
            }
        }
        closed
    }

    fn apply(&mut self, commit: Commit) {
        for (path, later, _) in self.tree.apply_commit(commit) {
            if let Some(node) = self.nodes.get_mut(&node_key(&path))
                && let Some(later) = later.map(PastNode::into_node)
            {
                node.follow_acl(&later);
            }
        }
    }

    fn keep_last(&self, restored: &mut Vec<Record>) -> bool {
        take_acls(&self.prefix, restored, |key, _| {
            Some(self.nodes.get(key)?.acl.clone())
        })
    }
}

/// Lets each node of the tree under `prefix` in `restored` follow the ACL that its path has in `newest`. Returns whether any differed.
pub(crate) fn keep_newest(prefix: &str, restored: &mut Vec<Record>, newest: &[Record]) -> bool {
    let (newest, _) = load(prefix, newest);
    take_acls(prefix, restored, |key, mut node| {
        node.follow_acl(&newest.store.load(key)?);
        Some(node.acl)
    })
}

/// `new_acl` receives each restored node with its key.
fn take_acls(
    prefix: &str,
    restored: &mut Vec<Record>,
    new_acl: impl Fn(&str, Node) -> Option<Bytes>,
) -> bool {
    let (mut tree, revision) = load(prefix, restored);
    let mut writes = Writes::default();
    for (key, mut node) in nodes(&tree) {
        if let Some(acl) = new_acl(&key, node.clone()).filter(|acl| *acl != node.acl) {
            node.acl = acl;
            node.stat.aversion = node.stat.aversion.wrapping_add(1);
            writes.put(key, node);
        }
    }
    if writes.values.is_empty() {
        return false;
    }
    // Store the journal's results as a checkpoint would. A further entry would use up zxids that clients have seen
    // after the restored revision, and a pending entry could set an ACL again.
    writes.put(CHECKPOINT.to_owned(), &tree.position);
    if tree.was_protected {
        writes.set(PROTECTED.to_owned(), Some(Bytes::new()));
    }
    for name in tree.store.names(UNDO) {
        writes.delete([UNDO, &name].concat());
    }
    tree.store.write(u64::MAX, &writes);
    let store = &tree.store;
    restored.retain(|record| store.relative_key(record).is_none());
    restored.extend(store.names("").iter().filter_map(|key| {
        let value = store.get(key)?;
        Some(updated(
            store.stored(key),
            &store.etcd_key(key),
            &value,
            revision,
        ))
    }));
    true
}

/// Returns the tree under `prefix`, and the revision of its last write. An unused tree gets that of the other keys.
fn load(prefix: &str, records: &[Record]) -> (Journal, Revision) {
    let own = under(prefix, records);
    let written = if own.is_empty() { records } else { &own };
    let revision = written.iter().map(Record::mod_revision).max();
    let revision = revision.unwrap_or(Revision::new(1));
    (Journal::of_records(prefix, revision, own), revision)
}

fn under(prefix: &str, records: &[Record]) -> Vec<Record> {
    let own = (records.iter()).filter(|record| record.key().starts_with(prefix.as_bytes()));
    own.cloned().collect()
}

/// Returns `old` if it has this value, or else the record that a put at `revision` makes.
fn updated(old: Option<Record>, key: &Bytes, value: &Bytes, revision: Revision) -> Record {
    let (create_revision, version) = match old {
        Some(old) if old.fields().value == &value[..] => return old,
        Some(old) => (old.fields().create_revision, old.fields().version + 1),
        None => (revision, 1),
    };
    Record::new(Fields {
        key,
        value,
        create_revision,
        mod_revision: revision,
        version,
        ..Fields::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        command::Command,
        journal::EntryHeader,
        node::Caller,
        proto::{ClientRequest, Identity, NewNode},
    };

    fn only(user: &str) -> Vec<Acl> {
        vec![Acl {
            permissions: Acl::ALL,
            identity: Identity::new(acl::SASL, user),
        }]
    }

    fn create(path: &str, acl: Vec<Acl>) -> ClientRequest {
        let node = NewNode {
            path: path.to_owned(),
            data: Some("old".into()),
            acl,
            flags: 0,
        };
        ClientRequest::Create { node }
    }

    fn set_acl(path: &str, acl: Vec<Acl>) -> ClientRequest {
        let path = path.to_owned();
        ClientRequest::SetAcl {
            path,
            acl,
            version: -1,
        }
    }

    /// Returns a journal with one entry for each request, and no checkpoint.
    fn journal(requests: &[ClientRequest]) -> Vec<Record> {
        let entry = |(request, revision): (&ClientRequest, i64)| {
            let caller = Caller {
                identities: vec![Identity::new(acl::SUPERUSER, "")],
                ..Caller::default()
            };
            let command = Command::request(caller, 0, request.clone(), &mut Writes::default());
            let value = (EntryHeader::default(), command).to_bytes();
            let key = format!("{PREFIX}{JOURNAL}{revision}").into();
            updated(None, &key, &value, Revision::new(revision))
        };
        requests.iter().zip(2..).map(entry).collect()
    }

    /// Returns the keys after a checkpoint of `requests`.
    fn checkpointed(requests: &[ClientRequest]) -> Vec<Record> {
        let (tree, revision) = load(PREFIX, &journal(requests));
        let writes = tree.checkpoint().unwrap().writes.values.into_iter();
        let put = |(key, value): (String, Option<Bytes>)| {
            Some(updated(None, &tree.store.etcd_key(&key), &value?, revision))
        };
        writes.filter_map(put).collect()
    }

    fn delete(path: &str) -> ClientRequest {
        let path = path.to_owned();
        ClientRequest::Delete { path, version: -1 }
    }

    /// Restores the first of `requests` after all have run. Returns the ACL of `/a`.
    fn restored_acl(requests: &[ClientRequest]) -> Bytes {
        let all = journal(requests);
        let mut restored = all[..1].to_vec();
        let first = (all[0].mod_revision(), &all[..1]);
        if let Some(mut deleted) = follow_deleted(PREFIX.to_owned(), first, &all) {
            for record in &all[1..] {
                deleted.apply(Commit {
                    revision: record.mod_revision(),
                    records: vec![record.clone()],
                });
            }
            deleted.keep_last(&mut restored);
        }
        keep_newest(PREFIX, &mut restored, &all);
        acl_of(&restored, "/a")
    }

    #[test]
    fn restored_nodes_get_their_newest_acls_and_keep_their_data_and_zxid() {
        let requests = [
            create("/narrowed", only("ann")),
            set_acl("/narrowed", only("thief")),
            create("/deleted", only("ann")),
            set_acl("/narrowed", only("bob")),
            ClientRequest::Delete {
                path: "/deleted".to_owned(),
                version: -1,
            },
            ClientRequest::SetData {
                path: "/narrowed".to_owned(),
                data: Some("new".into()),
                version: -1,
            },
        ];
        let mut restored = journal(&requests[..3]);
        let position = load(PREFIX, &restored).0.position;
        assert_eq!(trees(&restored), [PREFIX]);
        assert!(!keep_newest(
            PREFIX,
            &mut restored,
            &journal(&requests[..3])
        ));
        assert!(keep_newest(PREFIX, &mut restored, &journal(&requests)));

        let (tree, revision) = load(PREFIX, &restored);
        assert_eq!(tree.position, position);
        assert!(tree.oldest_pending().is_none());
        assert!(is_protected(&tree.store.replica, PREFIX, false));
        let nodes = PastTree::new(PREFIX, revision, restored);
        let nodes = nodes
            .nodes("/", true)
            .filter(|(_, node)| node.data() == "old");
        let nodes: Vec<_> = nodes
            .map(|(path, node)| format!("{path} {}", node.describe_acl()))
            .collect();
        assert_eq!(
            nodes,
            [
                "/deleted ACL sasl:ann:rwcda",
                "/narrowed ACL sasl:bob:rwcda"
            ]
        );
    }

    #[test]
    fn open_tree_is_protected_only_by_a_required_login() {
        let keys = checkpointed(&[create("/a", Acl::world(Acl::ALL))]);
        let replica = load(PREFIX, &keys).0.store.replica;
        assert!(!is_protected(&replica, PREFIX, false));
        assert!(is_protected(&replica, PREFIX, true));
    }

    fn acl_of(records: &[Record], path: &str) -> Bytes {
        Node::load(&load(PREFIX, records).0.store, path)
            .unwrap()
            .acl
    }

    #[test]
    fn node_is_protected_before_its_checkpoint() {
        let replica = |keys: &[Record]| load(PREFIX, keys).0.store.replica;
        assert!(!is_protected(&replica(&[]), PREFIX, true));
        let open = journal(&[create("/a", Acl::world(Acl::ALL))]);
        assert!(is_protected(&replica(&open), PREFIX, true));
        let restricted = journal(&[create("/a", only("ann"))]);
        assert!(is_protected(&replica(&restricted), PREFIX, false));
    }

    #[test]
    fn root_stays_closed_if_either_tree_is_unused() {
        let closed = journal(&[set_acl("/", only("ann"))]);
        for (mut restored, newest) in [(Vec::new(), &closed[..]), (closed.clone(), &[])] {
            for prefix in trees(&restored) {
                keep_newest(&prefix, &mut restored, newest);
            }
            assert_eq!(acl_of(&restored, "/"), only("ann").to_bytes());
        }
    }

    #[test]
    fn earlier_data_returns_only_for_those_who_may_still_read_it() {
        let open = || Acl::world(Acl::ALL);
        let own = |user| create("/a", only(user));
        let give = |user| set_acl("/a", only(user));
        let replace = || ClientRequest::SetData {
            path: "/a".to_owned(),
            data: Some("new".into()),
            version: -1,
        };
        let gone = || delete("/a");
        let nobody = || Acl::world(0);
        let all_addresses = vec![Acl {
            permissions: Acl::ALL,
            identity: Identity::new("ip", "0.0.0.0/0"),
        }];
        let histories = [
            (
                vec![own("ann"), replace(), set_acl("/a", all_addresses)],
                nobody(),
            ),
            (
                vec![own("thief"), give("ann"), replace(), set_acl("/a", open())],
                only("ann"),
            ),
            (vec![own("thief"), give("ann"), gone()], only("ann")),
            (vec![own("ann"), gone(), own("bob")], nobody()),
            (vec![own("ann"), gone(), own("thief"), gone()], nobody()),
            (vec![create("/a", open()), gone(), own("bob")], only("bob")),
            (
                vec![own("thief"), give("ann"), gone(), create("/a", open())],
                only("ann"),
            ),
            (
                vec![own("ann"), gone(), own("ann"), give("bob")],
                only("bob"),
            ),
            (vec![own("ann"), replace(), give("bob")], only("bob")),
            (vec![own("ann"), set_acl("/a", open())], open()),
            (
                vec![own("ann"), replace(), set_acl("/a", open())],
                only("ann"),
            ),
        ];
        for (index, (requests, expected)) in histories.into_iter().enumerate() {
            assert_eq!(restored_acl(&requests), expected.to_bytes(), "{index}");
        }
    }

    #[test]
    fn deleted_node_takes_its_acl_from_a_later_history() {
        let mut restored = journal(&[create("/a", only("thief"))]);
        let revision = restored[0].mod_revision();
        let mut deleted = follow_deleted(PREFIX.to_owned(), (revision, &restored), &[]).unwrap();
        let later = checkpointed(&[create("/a", only("thief")), set_acl("/a", only("ann"))]);
        assert_eq!(deleted.resume(Revision::new(1 << 30), later, true), 0);
        assert!(deleted.keep_last(&mut restored));
        assert_eq!(acl_of(&restored, "/a"), only("ann").to_bytes());

        // Its ACL may have changed once more before its deletion.
        assert_eq!(deleted.resume(Revision::new(1 << 31), Vec::new(), true), 1);
        assert!(deleted.keep_last(&mut restored));
        assert_eq!(acl_of(&restored, "/a"), Acl::world(0).to_bytes());
    }

    #[test]
    fn tree_stays_protected_after_its_last_protected_node() {
        for acl in [only("ann"), Acl::world(Acl::CREATE)] {
            for end in [delete("/a"), set_acl("/a", Acl::world(Acl::ALL))] {
                let requests = [create("/a", acl.clone()), end];
                for keys in [journal(&requests), checkpointed(&requests)] {
                    let replica = load(PREFIX, &keys).0.store.replica;
                    assert!(is_protected(&replica, PREFIX, false));
                }
            }
        }
    }
}
