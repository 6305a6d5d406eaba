//! Steps: their operations, their order, and which may stand together.

use meridian_keyspace::record::Fields;

use super::*;
use crate::reserved::MARK;

const START: Guard = Guard {
    mod_revision: Revision::new(9),
    version: 3,
    is_inherited: false,
    mark: Revision::ZERO,
    topology: Revision::ZERO,
    topology_value: Bytes::new(),
};

fn put(key: &[u8], at: i64) -> Record {
    Record::new(Fields {
        key,
        value: b"value",
        create_revision: Revision::new(at),
        mod_revision: Revision::new(at),
        version: 1,
        lease: LeaseId::NONE,
    })
}

fn delete(key: &[u8], at: i64) -> Record {
    Record::tombstone(key, Revision::new(at))
}

/// Plans these revisions from 10 on.
fn planned(revisions: Vec<Vec<Record>>) -> Vec<PlannedRevision> {
    let mut guard = START;
    let mut all = Vec::new();
    for (place, records) in revisions.into_iter().enumerate() {
        let commit = Commit {
            revision: Revision::new(10 + place as i64),
            records,
        };
        let planned = PlannedRevision::new(&commit, &guard);
        guard.clone_from(&planned.after);
        all.push(planned);
    }
    all
}

fn revisions(chain: &[&PlannedRevision]) -> Vec<i64> {
    chain.iter().map(|planned| planned.revision.get()).collect()
}

#[test]
fn the_homes_operations_come_in_its_order_and_the_guard_last() {
    let all = planned(vec![vec![put(b"b", 10), delete(b"a", 10), put(b"c", 10)]]);
    let keys: Vec<&[u8]> = all[0].step.ops.iter().map(|op| op.key().as_ref()).collect();
    assert_eq!(keys, [b"b".as_ref(), b"a", b"c", GUARD]);
    assert_eq!(all[0].after.mod_revision, Revision::new(10));
    assert_eq!(all[0].after.version, 4);
}

#[test]
fn a_revision_that_writes_the_guard_itself_writes_it_once() {
    let all = planned(vec![
        vec![delete(GUARD, 10), put(MARK, 10)],
        vec![put(GUARD, 11)],
    ]);
    for planned in &all {
        let guards = planned.step.ops.iter().filter(|op| op.key() == GUARD);
        assert_eq!(guards.count(), 1);
    }
    assert_eq!(all[1].step.expect.len(), 3);
}

#[test]
fn puts_stand_together_nearest_first() {
    let all = planned(vec![
        vec![put(b"k", 10)],
        vec![put(b"k", 11)],
        vec![put(b"k", 12)],
    ]);
    let chain = together(&all[2], [&all[1], &all[0]]);
    assert_eq!(revisions(&chain), [12, 11, 10]);
}

#[test]
fn a_step_that_deletes_a_key_goes_below_one_that_puts_it() {
    let all = planned(vec![vec![put(b"k", 10)], vec![delete(b"k", 11)]]);
    assert_eq!(revisions(&together(&all[1], [&all[0]])), [10, 11]);
    let all = planned(vec![vec![delete(b"k", 10)], vec![put(b"k", 11)]]);
    assert_eq!(revisions(&together(&all[1], [&all[0]])), [11, 10]);
}

#[test]
fn steps_that_would_each_have_to_be_below_the_other_do_not_stand_together() {
    let all = planned(vec![
        vec![put(b"a", 10), delete(b"b", 10)],
        vec![delete(b"a", 11), put(b"b", 11)],
    ]);
    assert_eq!(revisions(&together(&all[1], [&all[0]])), [11]);
}

#[test]
fn a_large_step_stands_alone() {
    let many: Vec<Record> = (0..20)
        .map(|i| put(format!("k{i}").as_bytes(), 10))
        .collect();
    let all = planned(vec![many, vec![put(b"k", 11)], vec![put(b"l", 12)]]);
    assert_eq!(revisions(&together(&all[0], [&all[1]])), [10]);
    assert_eq!(revisions(&together(&all[2], [&all[1], &all[0]])), [12, 11]);
}

#[test]
fn a_step_that_writes_a_key_twice_stands_alone() {
    let all = planned(vec![
        vec![put(b"k", 10)],
        vec![put(b"k", 11), delete(b"k", 11)],
        vec![put(b"k", 12)],
    ]);
    assert_eq!(revisions(&together(&all[1], [&all[0]])), [11]);
    assert_eq!(revisions(&together(&all[2], [&all[1], &all[0]])), [12]);
}
