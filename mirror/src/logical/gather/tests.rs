//! Folding against the plain meaning: applying every record in order.

use std::collections::BTreeMap;

use meridian_keyspace::{LeaseId, Revision, record::Fields};
use proptest::prelude::*;

use super::*;
use crate::logical::Rule;

type Store = BTreeMap<Vec<u8>, (Vec<u8>, LeaseId)>;

fn rules() -> Arc<Rules> {
    let rule = Rule {
        prefix: b"a/".to_vec(),
        to: Some(b"copy/".to_vec()),
    };
    Arc::new(Rules::new(vec![rule], vec![b"a/x".to_vec()]).unwrap())
}

fn limits(ops: usize, bytes: usize) -> Limits {
    Limits {
        ops,
        bytes,
        request_bytes: bytes + bytes / 2,
    }
}

/// One write in a made-up history: a key's number, and a value's length or a delete.
type Write = (u8, Option<u8>);

/// A log as a home would write it, from revision 2 on, and the store that it leads to.
fn log(history: &[Vec<Write>]) -> (Vec<Commit>, Vec<Store>) {
    let mut versions: BTreeMap<Vec<u8>, (i64, Revision)> = BTreeMap::new();
    let (mut commits, mut stores, mut store) = (vec![], vec![Store::new()], Store::new());
    for writes in history {
        let revision = Revision::new(commits.len() as i64 + 2);
        let mut records: Vec<Record> = vec![];
        for (number, value) in writes {
            let group = if number % 3 == 0 { "b/" } else { "a/" };
            let key = format!("{group}{}", (b'u' + number % 5) as char).into_bytes();
            if records.iter().any(|r| r.key() == key) {
                continue;
            }
            let Some(value) = value else {
                if versions.remove(&key).is_some() {
                    records.push(Record::tombstone(&key, revision));
                    store.remove(&key);
                }
                continue;
            };
            let value = vec![*value; *value as usize];
            let lease = LeaseId::new(i64::from(number % 2));
            let (version, created) = versions
                .get(&key)
                .map_or((1, revision), |(v, c)| (v + 1, *c));
            versions.insert(key.clone(), (version, created));
            records.push(Record::new(Fields {
                key: &key,
                value: &value,
                create_revision: created,
                mod_revision: revision,
                version,
                lease,
            }));
            store.insert(key, (value, lease));
        }
        if records.is_empty() {
            continue;
        }
        commits.push(Commit { revision, records });
        stores.push(store.clone());
    }
    (commits, stores)
}

fn mirrored(store: &Store) -> Store {
    let rules = rules();
    let map =
        |(key, value): (&Vec<u8>, &(Vec<u8>, LeaseId))| Some((rules.target(key)?.1, value.clone()));
    store.iter().filter_map(map).collect()
}

fn apply(store: &mut Store, gathered: &Gathered) {
    let mut keys: Vec<&Bytes> = gathered.ops.iter().map(WriteOp::key).collect();
    keys.sort();
    keys.dedup();
    assert_eq!(keys.len(), gathered.ops.len(), "a key occurs twice");
    for op in &gathered.ops {
        match op {
            WriteOp::Put { key, value, lease } => {
                store.insert(key.to_vec(), (value.to_vec(), *lease));
            }
            WriteOp::DeleteRange { .. } => panic!("{op:?}"),
            WriteOp::Delete { key } => {
                store.remove(&key[..]);
            }
        }
    }
}

fn write() -> impl Strategy<Value = Write> {
    (0u8..16, proptest::option::weighted(0.7, 0u8..40))
}

fn history() -> impl Strategy<Value = Vec<Vec<Write>>> {
    let revision = proptest::collection::vec(write(), 1..8);
    proptest::collection::vec(revision, 1..40)
}

proptest! {
    #[test]
    fn folds_lead_through_states_of_the_home(
        history in history(),
        ops in 1usize..9,
        bytes in 40usize..600,
        restart_each in 1usize..6,
        batch in 1usize..7,
    ) {
        let (commits, stores) = log(&history);
        let (mut store, mut place, mut keys) = (Store::new(), Position {
            revision: Revision::new(1), part: 0,
        }, 0i64);
        // A mirror that is killed after some folds, each time, and goes on from its checkpoint.
        while place.revision.get() < commits.len() as i64 + 1 {
            let from = (place.revision.get() - 1) as usize;
            let mut gather = Gather::new(rules(), limits(ops, bytes), place, Trust::without_ca());
            let mut batches = commits[from..].chunks(batch);
            for _ in 0..restart_each {
                while gather.has_room() {
                    let Some(batch) = batches.next() else { break };
                    gather.take(batch.to_vec()).unwrap();
                }
                let gathered = gather.seal();
                prop_assert!(gathered.ops.len() <= ops);
                prop_assert!(gathered.place >= place);
                apply(&mut store, &gathered);
                place = gathered.place;
                keys += gathered.keys;
                if place.part == 0 {
                    let at = &stores[(place.revision.get() - 1) as usize];
                    prop_assert_eq!(&store, &mirrored(at));
                    prop_assert_eq!(keys, store.len() as i64);
                }
            }
        }
        prop_assert_eq!(place.part, 0);
    }
}

fn put_record(key: &str, value: &[u8], revision: i64) -> Record {
    Record::new(Fields {
        key: key.as_bytes(),
        value,
        create_revision: Revision::new(revision),
        mod_revision: Revision::new(revision),
        version: 1,
        lease: LeaseId::NONE,
    })
}

fn commit(revision: i64, keys: usize, value: &[u8]) -> Commit {
    let record = |n| put_record(&format!("a/{revision}-{n}"), value, revision);
    Commit {
        revision: Revision::new(revision),
        records: (0..keys).map(record).collect(),
    }
}

fn at(revision: i64, part: u64) -> Position {
    Position {
        revision: Revision::new(revision),
        part,
    }
}

#[test]
fn a_revision_is_not_cut_while_one_request_holds_it() {
    let mut gather = Gather::new(rules(), limits(100, 1000), at(1, 0), Trust::without_ca());
    gather
        .take(vec![commit(2, 1, b""), commit(3, 13, &[7; 50])])
        .unwrap();
    assert_eq!(gather.seal().place, at(2, 0));
    let whole = gather.seal();
    assert_eq!((whole.place, whole.ops.len()), (at(3, 0), 13));
}

#[test]
fn a_larger_one_is_cut_and_gone_on_with() {
    let mut gather = Gather::new(rules(), limits(100, 1000), at(1, 0), Trust::without_ca());
    gather.take(vec![commit(2, 40, &[7; 50])]).unwrap();
    let first = gather.seal();
    assert_eq!(first.place, at(1, first.ops.len() as u64));
    assert!(first.ops.len() > 5);
    let mut again = Gather::new(rules(), limits(100, 1000), first.place, Trust::without_ca());
    again
        .take(vec![commit(2, 40, &[7; 50]), commit(3, 1, b"")])
        .unwrap();
    let second = again.seal();
    assert_eq!(second.ops[0].key(), &format!("copy/2-{}", first.ops.len()));
    assert_eq!(gather.seal().ops, second.ops);
}

#[test]
fn an_operation_beyond_every_limit_goes_alone() {
    let mut gather = Gather::new(rules(), limits(100, 100), at(1, 0), Trust::without_ca());
    gather.take(vec![commit(2, 2, &[7; 500])]).unwrap();
    let sealed: Vec<(usize, Position)> = (0..2)
        .map(|_| gather.seal())
        .map(|g| (g.ops.len(), g.place))
        .collect();
    assert_eq!(sealed, [(1, at(1, 1)), (1, at(2, 0))]);
}

#[test]
fn revisions_without_mirrored_keys_move_the_place() {
    let mut gather = Gather::new(rules(), limits(100, 100), at(1, 0), Trust::without_ca());
    let other = |revision| Commit {
        revision: Revision::new(revision),
        records: vec![put_record("b/1", b"", revision)],
    };
    gather.take((2..500).map(other).collect()).unwrap();
    assert!(gather.is_empty() && gather.has_room());
    assert_eq!(gather.place(), at(499, 0));
}

#[test]
fn a_gap_is_refused_and_a_repetition_dropped() {
    let mut gather = Gather::new(rules(), limits(100, 100), at(5, 0), Trust::without_ca());
    gather
        .take(vec![commit(4, 1, b""), commit(5, 1, b"")])
        .unwrap();
    assert!(gather.is_empty());
    assert!(gather.take(vec![commit(7, 1, b"")]).is_err());
}

#[test]
fn limits_grow_back_to_what_they_were() {
    let most = Limits::default();
    let small = most.halved().halved();
    assert!(small.bytes < most.bytes && small.request_bytes < most.request_bytes);
    let grown = small.doubled(most).doubled(most);
    assert!(grown.bytes <= most.bytes && grown != small);
    assert_eq!(grown.doubled(most), most);
}
