//! Comparing two stores, whatever is in them and however they come in pages.

use std::collections::BTreeMap;

use meridian_keyspace::{LeaseId, Revision, record::Fields};
use proptest::prelude::*;

use super::*;
use crate::logical::Rule;

type Store = BTreeMap<Vec<u8>, (u8, i64)>;

fn record(key: &[u8], (value, lease): (u8, i64)) -> Record {
    Record::new(Fields {
        key,
        value: &[value],
        create_revision: Revision::new(2),
        mod_revision: Revision::new(2),
        version: 1,
        lease: LeaseId::new(lease),
    })
}

fn rules() -> Rules {
    let rule = |prefix: &[u8], to: &[u8]| Rule {
        prefix: prefix.to_vec(),
        to: Some(to.to_vec()),
    };
    let all = vec![rule(b"a", b"z"), rule(b"b", b"b"), rule(b"c", b"x")];
    Rules::new(all, vec![b"aa".to_vec()]).unwrap()
}

/// The standby's page from `from` on, as etcd would give it.
fn page(standby: &Store, rules: &Rules, column: &Column, limit: usize) -> (Vec<Record>, bool) {
    let range = rules.target_range(column.rule());
    let from = column.next().unwrap().to_vec();
    let mut keys = standby
        .range(from..)
        .filter(|(key, _)| range.contains(key))
        .map(|(key, value)| record(key, *value));
    let page = keys.by_ref().take(limit).collect();
    (page, keys.next().is_some())
}

fn plan(home: &Store, standby: &Store, limit: usize) -> Vec<Planned> {
    let rules = rules();
    let mut plan = vec![];
    for rule in 0..rules.len() {
        let mut column = Column::new(rule, &rules);
        for (key, value) in home {
            let Some((of, target)) = rules.target(key) else {
                continue;
            };
            let record = record(key, *value);
            while of == rule && column.meet(&rules, &target, &record, &mut plan) == Step::WantsPage
            {
                let (page, more) = page(standby, &rules, &column, limit);
                column.give(page, more);
            }
        }
        while column.finish(&rules, &mut plan) == Step::WantsPage {
            let (page, more) = page(standby, &rules, &column, limit);
            column.give(page, more);
        }
    }
    plan
}

fn apply(store: &mut Store, op: &WriteOp) {
    match op {
        WriteOp::Put { key, value, lease } => {
            store.insert(key.to_vec(), (value[0], lease.get()));
        }
        WriteOp::DeleteRange { .. } => panic!("{op:?}"),
        WriteOp::Delete { key } => {
            store.remove(&key[..]);
        }
    }
}

fn key() -> impl Strategy<Value = Vec<u8>> {
    let byte = prop_oneof![
        Just(b'a'),
        Just(b'b'),
        Just(b'c'),
        Just(b'x'),
        Just(b'z'),
        Just(0)
    ];
    proptest::collection::vec(byte, 1..4)
}

fn store() -> impl Strategy<Value = Store> {
    proptest::collection::btree_map(key(), (0u8..2, 0i64..2), 0..40)
}

proptest! {
    #[test]
    fn the_plan_makes_the_targets_equal_and_touches_nothing_else(
        home in store(),
        before in store(),
        limit in 1usize..5,
    ) {
        let rules = rules();
        let mut standby = before.clone();
        let planned = plan(&home, &before, limit);
        for step in &planned {
            match step {
                Planned::Equal => {}
                Planned::Create(op) => {
                    prop_assert!(!standby.contains_key(&op.key()[..]));
                    apply(&mut standby, op);
                }
                Planned::Change(op) | Planned::Delete(op) => {
                    prop_assert!(standby.contains_key(&op.key()[..]));
                    apply(&mut standby, op);
                }
            }
        }
        let mut expected: Store = before;
        expected.retain(|key, _| rules.owner(key).is_none());
        for (key, value) in &home {
            if let Some((_, target)) = rules.target(key) {
                expected.insert(target, *value);
            }
        }
        prop_assert_eq!(&standby, &expected);
        // And once it is so, there is nothing left to do.
        prop_assert!(plan(&home, &standby, limit).iter().all(|step| *step == Planned::Equal));
    }
}
