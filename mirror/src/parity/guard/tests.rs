//! What the guard is after each kind of revision.

use meridian_keyspace::{LeaseId, record::Fields};

use super::*;

fn put(key: &[u8], at: i64) -> Record {
    Record::new(Fields {
        key,
        value: b"v",
        create_revision: Revision::new(at),
        mod_revision: Revision::new(at),
        version: 1,
        lease: LeaseId::NONE,
    })
}

fn commit(at: i64, records: Vec<Record>) -> Commit {
    Commit {
        revision: Revision::new(at),
        records,
    }
}

fn at(revision: i64, version: i64) -> Guard {
    Guard {
        mod_revision: Revision::new(revision),
        version,
        is_inherited: false,
        mark: Revision::ZERO,
        topology: Revision::ZERO,
        topology_value: Bytes::new(),
    }
}

fn told_at(revision: i64) -> Guard {
    Guard {
        topology: Revision::new(revision),
        topology_value: Bytes::from_static(b"v"),
        ..at(0, 0)
    }
}

#[test]
fn each_mirrored_revision_moves_the_guard_by_one() {
    let after = at(10, 4).after(&commit(11, vec![put(b"a", 11)]));
    assert_eq!(after, at(11, 5));
    let expects = after.conditions();
    assert_eq!(expects.len(), 1);
    assert_eq!(expects[0].mod_revision, Revision::new(11));
    assert_eq!(expects[0].version, Some(5));
}

#[test]
fn a_delete_without_bound_that_takes_the_guard_along_lets_it_begin_anew() {
    let emptied = |from: &[u8]| {
        let records = vec![Record::tombstone(from, Revision::new(11)), put(from, 11)];
        at(10, 4).after(&commit(11, records))
    };
    assert_eq!(emptied(b"a"), at(11, 1));
    assert_eq!(emptied(b"z"), at(11, 5));
}

#[test]
fn a_standby_without_guard_begins_with_none() {
    let none = Guard::read(None, (None, None), Revision::new(7));
    assert_eq!(none, at(0, 0));
    assert_eq!(none.conditions()[0].version, Some(0));
}

#[test]
fn where_the_home_deletes_the_guard_its_mark_stands_in() {
    let deleted = Record::tombstone(GUARD, Revision::new(11));
    let after = at(10, 4).after(&commit(11, vec![deleted, put(MARK, 11)]));
    assert_eq!(after.mark, Revision::new(11));
    let expects = after.conditions();
    assert_eq!(expects.len(), 3);
    assert_eq!(expects[0].mod_revision, Revision::ZERO);
    assert_eq!(expects[1].key.as_ref(), RECORD);
    assert_eq!(expects[2].key.as_ref(), MARK);
    // The home puts it again: then both sides hold the same one.
    assert_eq!(
        after.after(&commit(12, vec![put(GUARD, 12)])),
        Guard {
            mark: after.mark,
            ..at(12, 1)
        }
    );
}

#[test]
fn what_is_read_back_is_what_was_predicted() {
    let predicted = at(10, 4).after(&commit(11, vec![put(b"a", 11)]));
    let record = Record::new(Fields {
        key: GUARD,
        value: b"",
        create_revision: Revision::new(7),
        mod_revision: Revision::new(11),
        version: 5,
        lease: LeaseId::NONE,
    });
    assert_eq!(
        Guard::read(Some(&record), (None, None), Revision::new(11)),
        predicted
    );
}

#[test]
fn no_step_matches_twice_whatever_the_home_does_to_reserved_keys() {
    // Each of three revisions puts, deletes or skips each of three keys.
    for mut choices in 0..3_u32.pow(9) {
        let mut states = vec![at(0, 0)];
        for revision in 2..5 {
            let records = [GUARD, MARK, RECORD].into_iter().filter_map(|key| {
                let choice = choices % 3;
                choices /= 3;
                match choice {
                    0 => Some(put(key, revision)),
                    1 => Some(Record::tombstone(key, Revision::new(revision))),
                    _ => None,
                }
            });
            let next = states
                .last()
                .unwrap()
                .after(&commit(revision, records.collect()));
            let holds = next.conditions();
            for earlier in &states {
                let matches = earlier
                    .conditions()
                    .iter()
                    .all(|expect| holds.contains(expect));
                assert!(!matches, "{states:?} {next:?}");
            }
            states.push(next);
        }
    }
}

#[test]
fn a_guard_that_came_with_a_restore_is_deleted_with_the_homes() {
    let restored = Guard::read(Some(&put(GUARD, 5)), (None, None), Revision::new(10));
    let deleted = commit(11, vec![Record::tombstone(GUARD, Revision::new(11))]);
    assert_eq!(restored.after(&deleted), at(0, 0));
    assert_eq!(at(10, 4).after(&deleted), at(11, 5));
}

#[test]
fn a_guard_that_missed_a_revision_is_miscounted() {
    let guard = |create: i64, at: i64, version| {
        Record::new(Fields {
            key: GUARD,
            value: b"",
            create_revision: Revision::new(create),
            mod_revision: Revision::new(at),
            version,
            lease: LeaseId::NONE,
        })
    };
    assert_eq!(miscounted(&guard(7, 7, 1)), None);
    assert_eq!(miscounted(&guard(7, 11, 5)), None);
    assert_eq!(miscounted(&guard(7, 12, 5)), Some(Revision::new(7)));
}

#[test]
fn where_the_home_is_told_the_record_stands_in_and_the_count_begins_anew() {
    let after = at(10, 4).after(&commit(11, vec![put(RECORD, 11)]));
    assert_eq!(after, told_at(11));
    let record = put(RECORD, 11);
    let read = Guard::read(None, (None, Some(&record)), Revision::new(11));
    assert_eq!(read, after);
    let expects = after.conditions();
    assert_eq!(expects.len(), 3);
    assert_eq!(expects[1].key.as_ref(), RECORD);
    assert_eq!(expects[1].mod_revision, Revision::new(11));
    let next = after.after(&commit(12, vec![put(b"a", 12)]));
    assert_eq!((next.mod_revision, next.version), (Revision::new(12), 1));
    assert_eq!(next.conditions().len(), 1);
    let gone = Record::tombstone(RECORD, Revision::new(13));
    assert_eq!(next.after(&commit(13, vec![gone])), at(13, 2));
}

#[test]
fn no_two_states_without_a_guard_are_one() {
    let before = at(0, 0);
    let first = before.after(&commit(2, vec![put(RECORD, 2)]));
    let second = first.after(&commit(3, vec![put(RECORD, 3)]));
    let guards = [before, first, second];
    let all = guards.each_ref().map(Guard::conditions);
    assert!(all[0] != all[1] && all[1] != all[2] && all[0] != all[2]);
    let written = all.each_ref().map(|expects| expects[1].mod_revision.get());
    assert_eq!(written, [0, 2, 3]);
}
