//! The ACLs of a tree as a whole: whether they protect anything, and how they outlast a restore (decision 0058).

use std::{collections::HashSet, sync::Arc};

use bytes::Bytes;
use meridian_keyspace::{
    KeyRange, RangeQuery, Record, Revision, SharedKeyspace, record::Fields, shared::Step,
};

use crate::{
    acl,
    journal::Journal,
    jute::decode,
    node::Node,
    settings::PREFIX,
    store::{CHECKPOINT, NODES, UNDO, Writes, value_of},
};

/// Whether the tree under `prefix` has a node whose ACL names someone. With `needs_login`, any node counts.
pub(crate) fn is_protected(keys: &Arc<SharedKeyspace>, prefix: &str, needs_login: bool) -> bool {
    let nodes = KeyRange::prefix([prefix, NODES].concat().as_bytes());
    let scan = keys.scan(RangeQuery::of(nodes.span()));
    let mut scan = scan.expect("the current revision is readable");
    let is_restricted = |record: &Record| {
        decode::<Node>(&mut value_of(record)).is_ok_and(|node| acl::names_someone(&node.acl))
    };
    let mut is_found = false;
    loop {
        let step = scan.step(&mut |record| is_found |= needs_login || is_restricted(record));
        if is_found || step != Step::More {
            return is_found;
        }
    }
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
    // A tree has neither key before its first checkpoint.
    let is_default_used =
        (records.iter()).any(|record| record.key().starts_with(PREFIX.as_bytes()));
    let all = custom.chain(is_default_used.then_some(PREFIX));
    all.map(str::to_owned).collect()
}

/// Gives each node of the tree under `prefix` in `restored` the ACL that its path has in `newest`. Returns whether any differed.
pub(crate) fn keep_newest(prefix: &str, restored: &mut Vec<Record>, newest: &[Record]) -> bool {
    let (mut tree, revision) = load(prefix, restored);
    let (newest, _) = load(prefix, newest);
    let mut writes = Writes::default();
    for name in tree.store.names(NODES) {
        let key = [NODES, &name].concat();
        if let (Some(mut node), Some(new)) = (
            tree.store.load::<Node>(&key),
            newest.store.load::<Node>(&key),
        ) && node.must_take_acl_of(&new)
        {
            node.acl = new.acl;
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

/// Returns the tree under `prefix`, and the revision of its last write.
fn load(prefix: &str, records: &[Record]) -> (Journal, Revision) {
    let own = (records.iter()).filter(|record| record.key().starts_with(prefix.as_bytes()));
    let own: Vec<Record> = own.cloned().collect();
    let revision = own.iter().map(Record::mod_revision).max();
    let revision = revision.unwrap_or(Revision::new(1));
    (Journal::of_records(prefix, revision, own), revision)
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
        history::PastTree,
        journal::EntryHeader,
        jute::Encode,
        node::Caller,
        proto::{Acl, ClientRequest, Identity, NewNode},
        store::JOURNAL,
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
        let nodes = nodes.nodes().filter(|(_, node)| node.data() == "old");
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
        let open = || Acl::world(Acl::ALL);
        let mut keys = journal(&[create("/a", only("ann"))]);
        assert!(keep_newest(
            PREFIX,
            &mut keys,
            &journal(&[create("/a", open())])
        ));
        let replica = load(PREFIX, &keys).0.store.replica;
        assert!(!is_protected(&replica, PREFIX, false));
        assert!(is_protected(&replica, PREFIX, true));
    }
}
