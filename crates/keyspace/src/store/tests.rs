//! Checks reads, history, compaction and rollback, by example and against the model.

use std::ops::RangeInclusive;

use proptest::prelude::*;

use super::*;
use crate::{
    KeyRange, RevisionFilter, SortOrder, SortTarget,
    model::{self, Model},
    record::Fields,
    txn::{self, RangeOp},
};

pub(super) fn rev(number: i64) -> Revision {
    Revision::new(number)
}

/// Applies revisions written like `a=1 b=2 -c`.
pub(super) fn apply(keyspace: &mut Keyspace, revisions: &[&str]) {
    for text in revisions {
        let revision = keyspace.revision().next();
        let records = text
            .split(' ')
            .map(|op| match (op.strip_prefix('-'), op.split_once('=')) {
                (Some(key), _) => Record::tombstone(key.as_bytes(), revision),
                (None, Some((key, value))) => successor(keyspace, key, value, revision),
                (None, None) => panic!("neither put nor delete: {op}"),
            });
        let records = records.collect();
        keyspace.apply(Commit { revision, records }).unwrap();
    }
}

fn successor(keyspace: &Keyspace, key: &str, value: &str, revision: Revision) -> Record {
    let old = keyspace.get(key.as_bytes()).map(Record::fields);
    Record::new(Fields {
        key: key.as_bytes(),
        value: value.as_bytes(),
        create_revision: old.map_or(revision, |old| old.create_revision),
        mod_revision: revision,
        version: old.map_or(1, |old| old.version + 1),
        lease: crate::LeaseId::NONE,
    })
}

pub(super) fn keyspace(revisions: &[&str]) -> Keyspace {
    let mut keyspace = Keyspace::new(HistoryLimits::UNLIMITED);
    apply(&mut keyspace, revisions);
    keyspace
}

fn everything() -> RangeOp {
    RangeOp::of(KeyRange::from_wire(b"\0", b"\0"))
}

fn show(record: &Record) -> String {
    let Fields {
        key,
        value,
        create_revision,
        mod_revision,
        version,
        lease: _,
    } = record.fields();
    let [key, value] = [key, value].map(String::from_utf8_lossy);
    format!("{key}={value}({create_revision},{mod_revision},{version})")
}

/// Formats a read as `records | count`, with `+` if there are more.
fn read(keyspace: &Keyspace, op: &RangeOp) -> String {
    let mut shown = Vec::new();
    match keyspace.range(&op.query(), &mut |record| shown.push(show(record))) {
        Ok(result) => format!(
            "{} | {}{}",
            shown.join(" "),
            result.count,
            if result.more { "+" } else { "" }
        ),
        Err(error) => error.to_string(),
    }
}

pub(super) fn read_at(keyspace: &Keyspace, revision: i64) -> String {
    read(
        keyspace,
        &RangeOp {
            revision: Some(rev(revision)),
            ..everything()
        },
    )
}

#[test]
fn a_new_keyspace_is_empty_at_revision_one() {
    let keyspace = keyspace(&[]);
    assert_eq!(read(&keyspace, &everything()), " | 0");
    assert_eq!(read_at(&keyspace, 1), " | 0");
    assert_eq!(
        (
            keyspace.revision(),
            keyspace.floor(),
            keyspace.first_change()
        ),
        (rev(1), rev(1), rev(2))
    );
}

#[test]
fn every_revision_sees_exactly_the_commits_up_to_it() {
    let keyspace = keyspace(&["a=1 b=1", "a=2", "-b", "b=3", "-a -b"]);
    assert_eq!(read_at(&keyspace, 1), " | 0");
    assert_eq!(read_at(&keyspace, 2), "a=1(2,2,1) b=1(2,2,1) | 2");
    assert_eq!(read_at(&keyspace, 3), "a=2(2,3,2) b=1(2,2,1) | 2");
    assert_eq!(read_at(&keyspace, 4), "a=2(2,3,2) | 1");
    assert_eq!(read_at(&keyspace, 5), "a=2(2,3,2) b=3(5,5,1) | 2");
    assert_eq!(read_at(&keyspace, 6), " | 0");
    assert_eq!(
        read_at(&keyspace, 7),
        "revision is in the future: the newest is 6"
    );
    assert!(keyspace.is_empty());
}

#[test]
fn out_of_order_commit_changes_nothing() {
    let mut keyspace = keyspace(&["a=1"]);
    for received in [1, 2, 4] {
        let commit = Commit {
            revision: rev(received),
            records: vec![Record::tombstone(b"a", rev(received))],
        };
        let error = keyspace.apply(commit).unwrap_err();
        assert_eq!(
            error,
            ApplyError {
                expected: rev(3),
                received: rev(received)
            }
        );
    }
    assert_eq!(read(&keyspace, &everything()), "a=1(2,2,1) | 1");
}

#[test]
fn range_options_follow_etcd() {
    let keyspace = keyspace(&["c=9", "a=5 b=5", "c=1", "d=5", "a=6"]);
    let check = |op: RangeOp, expected: &str| assert_eq!(read(&keyspace, &op), expected, "{op:?}");
    let a = "a=6(3,6,2)";
    let b = "b=5(3,3,1)";
    let c = "c=1(2,4,2)";
    let d = "d=5(5,5,1)";
    check(everything(), &format!("{a} {b} {c} {d} | 4"));
    check(
        RangeOp {
            limit: 2,
            ..everything()
        },
        &format!("{a} {b} | 4+"),
    );
    check(
        RangeOp {
            limit: 4,
            ..everything()
        },
        &format!("{a} {b} {c} {d} | 4"),
    );
    check(
        RangeOp {
            count_only: true,
            limit: 1,
            ..everything()
        },
        " | 4",
    );
    let sorted = |sort_target, sort_order| RangeOp {
        sort_target,
        sort_order,
        ..everything()
    };
    check(
        sorted(SortTarget::Key, SortOrder::Descend),
        &format!("{d} {c} {b} {a} | 4"),
    );
    check(
        sorted(SortTarget::Mod, SortOrder::None),
        &format!("{b} {c} {d} {a} | 4"),
    );
    check(
        sorted(SortTarget::Create, SortOrder::Descend),
        &format!("{d} {a} {b} {c} | 4"),
    );
    check(
        sorted(SortTarget::Version, SortOrder::Ascend),
        &format!("{b} {d} {a} {c} | 4"),
    );
    check(
        sorted(SortTarget::Version, SortOrder::Descend),
        &format!("{a} {c} {b} {d} | 4"),
    );
    check(
        sorted(SortTarget::Value, SortOrder::Ascend),
        &format!("{c} {b} {d} {a} | 4"),
    );
    check(
        RangeOp {
            limit: 2,
            ..sorted(SortTarget::Mod, SortOrder::Ascend)
        },
        &format!("{b} {c} | 4+"),
    );
    // Without a sort order, only the first three keys are sorted.
    check(
        RangeOp {
            limit: 2,
            ..sorted(SortTarget::Version, SortOrder::None)
        },
        &format!("{b} {a} | 4+"),
    );
    let bounded = |filter| RangeOp {
        filter,
        ..everything()
    };
    let filter = RevisionFilter {
        min_mod: 4,
        max_create: 3,
        ..RevisionFilter::default()
    };
    check(bounded(filter), &format!("{a} {c} | 4"));
    check(
        RangeOp {
            limit: 1,
            ..bounded(filter)
        },
        &format!("{a} | 4+"),
    );
    check(
        RangeOp {
            limit: 2,
            ..bounded(filter)
        },
        &format!("{a} {c} | 4"),
    );
    check(
        bounded(RevisionFilter {
            min_create: 4,
            ..RevisionFilter::default()
        }),
        &format!("{d} | 4"),
    );
    check(
        bounded(RevisionFilter {
            max_mod: -1,
            ..RevisionFilter::default()
        }),
        " | 4",
    );
    check(
        bounded(RevisionFilter {
            min_mod: 99,
            ..RevisionFilter::default()
        }),
        " | 4",
    );
    let part = |key: &[u8], end: &[u8]| RangeOp::of(KeyRange::from_wire(key, end));
    check(part(b"b", b""), &format!("{b} | 1"));
    check(part(b"x", b""), " | 0");
    check(part(b"b", b"d"), &format!("{b} {c} | 2"));
    check(part(b"c", b"\0"), &format!("{c} {d} | 2"));
    check(part(b"d", b"b"), " | 0");
}

/// Regression test from the differential tests, seed 3795205153390781215.
#[test]
fn compacted_revision_keeps_the_last_event_of_each_key() {
    let mut keyspace = keyspace(&["a=1 b=1", "a=2 b=2 -a"]);
    keyspace.compact(rev(3));
    let change = keyspace.change(rev(3)).unwrap();
    let left = change.events.iter();
    let left: Vec<_> = left
        .map(|e| (e.record.key(), e.record.is_tombstone()))
        .collect();
    assert_eq!(left, [(&b"b"[..], false), (&b"a"[..], true)]);
}

#[test]
fn compaction_keeps_its_own_revision_readable() {
    let mut keyspace = keyspace(&["a=1 b=1", "a=2", "-b", "b=3", "-a"]);
    keyspace.compact(rev(4));
    assert_eq!(
        read_at(&keyspace, 3),
        "revision is below the compacted revision 4"
    );
    assert_eq!(read_at(&keyspace, 4), "a=2(2,3,2) | 1");
    assert_eq!(read_at(&keyspace, 5), "a=2(2,3,2) b=3(5,5,1) | 2");
    assert_eq!(
        (
            keyspace.compacted(),
            keyspace.floor(),
            keyspace.first_change()
        ),
        (rev(4), rev(4), rev(4))
    );
    keyspace.compact(rev(2));
    assert_eq!(keyspace.compacted(), rev(4));
    keyspace.compact(rev(99));
    assert_eq!(
        (keyspace.compacted(), keyspace.first_change()),
        (rev(6), rev(6))
    );
    assert_eq!(read(&keyspace, &everything()), "b=3(5,5,1) | 1");
}

#[test]
fn compacted_revision_loses_previous_records() {
    let mut keyspace = keyspace(&["a=1", "a=2", "a=3", "-a"]);
    keyspace.compact(rev(4));
    let change = keyspace.change(rev(4)).unwrap();
    assert_eq!(
        (show(&change.events[0].record), &change.events[0].previous),
        ("a=3(2,4,3)".into(), &None)
    );
    assert!(keyspace.change(rev(3)).is_none());
    let next = keyspace.change(rev(5)).unwrap();
    assert_eq!(
        next.events[0].previous.as_ref().map(show).unwrap(),
        "a=3(2,4,3)"
    );
    assert_eq!(
        keyspace
            .changes(rev(0))
            .map(|change| change.revision.get())
            .collect::<Vec<_>>(),
        [4, 5]
    );
    assert_eq!(keyspace.changes(rev(5)).count(), 1);
    assert_eq!(keyspace.changes(rev(6)).count(), 0);
    assert_eq!(keyspace.changes(rev(i64::MAX)).count(), 0);
}

#[test]
fn history_is_limited_by_revisions_and_bytes() {
    let mut narrow = Keyspace::new(HistoryLimits {
        revisions: 2,
        ..HistoryLimits::UNLIMITED
    });
    apply(&mut narrow, &["a=1", "a=2", "-a", "b=1"]);
    assert_eq!((narrow.floor(), narrow.first_change()), (rev(3), rev(4)));
    assert_eq!(
        read_at(&narrow, 2),
        "revision is older than the local history, which begins at 3"
    );
    assert_eq!(read_at(&narrow, 3), "a=2(2,3,2) | 1");
    let mut none = Keyspace::new(HistoryLimits {
        bytes: 0,
        ..HistoryLimits::UNLIMITED
    });
    apply(&mut none, &["a=1", "a=2", "-a", "b=1"]);
    assert_eq!(
        (none.floor(), none.first_change(), none.history_bytes()),
        (rev(5), rev(6), 0)
    );
    let mut fresh = Keyspace::new(HistoryLimits::UNLIMITED);
    apply(&mut fresh, &["b=1"]);
    assert_eq!(none.bytes(), fresh.bytes());
}

#[test]
fn a_pinned_revision_stays_readable_until_it_is_unpinned() {
    let mut keyspace = Keyspace::new(HistoryLimits {
        revisions: 1,
        ..HistoryLimits::UNLIMITED
    });
    apply(&mut keyspace, &["a=1", "a=2"]);
    keyspace.pin(rev(3));
    keyspace.pin(rev(3));
    apply(&mut keyspace, &["a=3", "-a", "b=1"]);
    assert_eq!(read_at(&keyspace, 3), "a=2(2,3,2) | 1");
    keyspace.unpin(rev(3));
    apply(&mut keyspace, &["b=2"]);
    assert_eq!(read_at(&keyspace, 3), "a=2(2,3,2) | 1");
    keyspace.unpin(rev(3));
    apply(&mut keyspace, &["b=3"]);
    assert_eq!(keyspace.floor(), rev(7));
}

#[test]
fn a_key_written_twice_in_one_revision_has_its_last_version() {
    let mut keyspace = keyspace(&["a=1"]);
    let revision = rev(3);
    let put = successor(&keyspace, "a", "2", revision);
    let create = Record::new(Fields {
        create_revision: revision,
        version: 1,
        ..put.fields()
    });
    let gone = Record::tombstone(b"a", revision);
    let change = keyspace
        .apply(Commit {
            revision,
            records: vec![put, gone.clone(), create, gone],
        })
        .unwrap();
    let previous = change
        .events
        .iter()
        .map(|event| event.previous.as_ref().map(show));
    let first = Some("a=1(2,2,1)".to_string());
    assert_eq!(
        previous.collect::<Vec<_>>(),
        [first.clone(), first.clone(), None, first]
    );
    assert_eq!(read_at(&keyspace, 2), "a=1(2,2,1) | 1");
    assert_eq!(read_at(&keyspace, 3), " | 0");
    keyspace.compact(revision);
    assert_eq!(keyspace.bytes(), 0);
}

#[derive(Clone, Debug)]
enum Action {
    Txn(txn::Txn),
    Range(RangeOp),
    /// Compacts this many revisions below the current one.
    Compact(i64),
}

const ACTIONS: usize = 60;

fn action() -> impl Strategy<Value = Action> {
    let back = ACTIONS as i64;
    prop_oneof![
        8 => model::txn(back).prop_map(Action::Txn),
        3 => model::range_op(back).prop_map(Action::Range),
        1 => (0..20i64).prop_map(Action::Compact),
    ]
}

fn check_range(keyspace: &Keyspace, model: &Model, op: &RangeOp) {
    let mut records = Vec::new();
    let result = keyspace.range(&op.query(), &mut |record| records.push(record.clone()));
    let at = op.revision.unwrap_or(keyspace.revision());
    let expected = if at > keyspace.revision() {
        Err(ReadError::Future {
            current: keyspace.revision(),
        })
    } else if at < keyspace.compacted() {
        Err(ReadError::Compacted {
            compacted: keyspace.compacted(),
        })
    } else if at < keyspace.floor() {
        Err(ReadError::Evicted {
            floor: keyspace.floor(),
        })
    } else {
        Ok(model.range(&op.query()))
    };
    assert_eq!(result.map(|result| (records, result)), expected, "{op:?}");
}

pub(super) fn check_txn(keyspace: &mut Keyspace, model: &mut Model, txn: &txn::Txn) {
    if txn::check(txn, 128).is_err() {
        return;
    }
    let before = keyspace.revision();
    let expected = model.transact(txn, keyspace.floor().get());
    let done = keyspace.transact(txn, &|_| true);
    assert_eq!(keyspace.revision().get(), model.revision());
    match done {
        Ok((result, change)) => {
            assert_eq!(Ok(result), expected);
            assert_eq!(change.is_some(), keyspace.revision() == before.next());
        }
        Err(_) => assert!(expected.is_err()),
    }
}

pub(super) fn check_history(
    keyspace: &Keyspace,
    model: &Model,
    limits: HistoryLimits,
    available: RangeInclusive<i64>,
) {
    let first = available
        .start()
        .max(&keyspace.compacted().get())
        .to_owned();
    let window = i64::try_from(limits.revisions).unwrap_or(i64::MAX);
    let kept = first.max(keyspace.revision().get().saturating_sub(window) + 1);
    assert_eq!(
        keyspace.first_change().get(),
        kept.min(keyspace.revision().get() + 1)
    );
    for revision in kept..=*available.end() {
        let events = keyspace.change(rev(revision)).unwrap().events.iter();
        let events: Vec<_> = events
            .map(|event| (event.record.clone(), event.previous.clone()))
            .collect();
        let mut expected = model.events(revision);
        if revision == keyspace.compacted().get() {
            expected
                .iter_mut()
                .for_each(|(_, previous)| *previous = None);
            let later = expected.clone();
            let mut position = 0;
            expected.retain(|(record, _)| {
                position += 1;
                !later[position..]
                    .iter()
                    .any(|(other, _)| other.key() == record.key())
            });
        }
        assert_eq!(events, expected);
    }
    for at in keyspace.floor().get()..=keyspace.revision().get() {
        check_range(
            keyspace,
            model,
            &RangeOp {
                revision: Some(rev(at)),
                ..everything()
            },
        );
    }
    let live = model.state(model.revision());
    assert_eq!(keyspace.len(), live.len());
    for lease in (1..8).map(LeaseId::new) {
        let leased = live
            .values()
            .filter(|record| record.fields().lease == lease);
        assert_eq!(keyspace.lease_len(lease), leased.count());
    }
}

proptest! {
    #[test]
    fn random_histories_match_the_model(actions in prop::collection::vec(action(), 1..ACTIONS), revisions in prop_oneof![Just(1_000), 0..12usize]) {
        let limits = HistoryLimits { revisions, ..HistoryLimits::UNLIMITED };
        let mut keyspace = Keyspace::new(limits);
        let mut model = Model::new();
        for action in &actions {
            match action {
                Action::Txn(txn) => check_txn(&mut keyspace, &mut model, txn),
                Action::Range(op) => {
                    check_range(&keyspace, &model, op);
                    check_revisions_in(&keyspace, op.range.span());
                }
                Action::Compact(back) => keyspace.compact(rev((keyspace.revision().get() - back).max(0))),
            }
        }
        check_history(&keyspace, &model, limits, 2..=model.revision());
        // After a full compaction, only the live keys use memory.
        keyspace.compact(keyspace.revision());
        let live = model.state(model.revision()).values().cloned();
        prop_assert_eq!(keyspace.bytes(), Keyspace::restore(limits, keyspace.revision(), live).bytes());
    }

    #[test]
    fn snapshot_plus_log_equals_the_original(txns in prop::collection::vec(model::txn(1), 1..ACTIONS), at in any::<prop::sample::Index>()) {
        let mut original = Keyspace::new(HistoryLimits::UNLIMITED);
        let mut model = Model::new();
        for txn in &txns {
            check_txn(&mut original, &mut model, txn);
        }
        let at = at.index(model.revision() as usize) as i64 + 1;
        let mut restored = Keyspace::restore(HistoryLimits::UNLIMITED, rev(at), model.state(at).values().cloned());
        prop_assert_eq!((restored.floor(), restored.first_change()), (rev(at), rev(at + 1)));
        for change in original.changes(rev(at + 1)) {
            let records = change.events.iter().map(|event| event.record.clone()).collect();
            prop_assert_eq!(&restored.apply(Commit { revision: change.revision, records }).unwrap(), change);
        }
        check_history(&restored, &model, HistoryLimits::UNLIMITED, at + 1..=model.revision());
    }
}

/// Compares the index with the history.
fn check_revisions_in(keyspace: &Keyspace, span: KeySpan<'_>) {
    let floor = keyspace.floor();
    assert_eq!(keyspace.revisions_in(span, floor, usize::MAX), None);
    for from in (floor.get() + 1..=keyspace.revision().get()).map(rev) {
        let is_inside = |event: &Event| span.contains(event.record.key());
        let changes = keyspace.changes(from);
        let matching = changes.filter(|change| change.events.iter().any(is_inside));
        let expected: Vec<_> = matching.map(|change| change.revision).collect();
        if !expected.is_empty() {
            assert_eq!(keyspace.revisions_in(span, from, expected.len()), None);
        }
        assert_eq!(
            keyspace.revisions_in(span, from, usize::MAX),
            Some(expected)
        );
    }
}

fn rewind(keyspace: &mut Keyspace, to: i64) -> Result<(), RewindError> {
    keyspace.rewind(rev(to), usize::MAX).map(drop)
}

#[test]
fn rewind_handles_a_key_written_twice_in_one_revision() {
    let mut keyspace = keyspace(&["a=1", "a=2"]);
    let revision = rev(4);
    let gone = crate::Record::tombstone(b"a", revision);
    let records = vec![gone.clone(), gone];
    keyspace.apply(Commit { revision, records }).unwrap();
    rewind(&mut keyspace, 3).unwrap();
    assert_eq!(read_at(&keyspace, 3), "a=2(2,3,2) | 1");
}

#[test]
fn failed_rewind_changes_nothing() {
    let mut keyspace = keyspace(&["a=1", "a=2", "a=3"]);
    keyspace.compact(rev(3));
    let bytes = keyspace.bytes();
    assert_eq!(
        rewind(&mut keyspace, 2),
        Err(RewindError::Evicted { floor: rev(3) })
    );
    assert_eq!(
        rewind(&mut keyspace, 5),
        Err(RewindError::Future { current: rev(4) })
    );
    keyspace.pin(rev(4));
    assert_eq!(
        rewind(&mut keyspace, 3),
        Err(RewindError::Pinned { pinned: rev(4) })
    );
    assert_eq!((keyspace.revision(), keyspace.bytes()), (rev(4), bytes));
    keyspace.unpin(rev(4));
    assert!(rewind(&mut keyspace, 3).is_ok());
}

proptest! {
    #[test]
    fn rewind_matches_the_model(
        before in prop::collection::vec(model::txn(8), 1..40),
        after in prop::collection::vec(model::txn(8), 1..40),
        at in any::<prop::sample::Index>(),
        compacted in any::<prop::sample::Index>(),
        revisions in prop_oneof![Just(1_000), 3..12usize],
    ) {
        let limits = HistoryLimits { revisions, ..HistoryLimits::UNLIMITED };
        let mut keyspace = Keyspace::new(limits);
        let mut model = Model::new();
        for txn in &before {
            check_txn(&mut keyspace, &mut model, txn);
        }
        keyspace.compact(rev(compacted.index(model.revision() as usize) as i64 / 2));
        let to = at.index(model.revision() as usize) as i64 + 1;
        let floor = keyspace.floor();
        match rewind(&mut keyspace, to) {
            Ok(()) => {
                prop_assert!(rev(to) >= floor);
                model.truncate(to);
            }
            Err(refused) => {
                prop_assert_eq!(refused, RewindError::Evicted { floor });
                prop_assert!(rev(to) < floor);
            }
        }
        prop_assert_eq!(keyspace.floor(), floor);
        for txn in &after {
            check_txn(&mut keyspace, &mut model, txn);
        }
        // The history is shorter than its limit by the revisions that were rolled back.
        let first = keyspace.first_change().get();
        let all = HistoryLimits { revisions: (model.revision() - first + 1) as usize, ..limits };
        check_history(&keyspace, &model, all, 2..=model.revision());
        keyspace.compact(keyspace.revision());
        let live = model.state(model.revision()).values().cloned();
        prop_assert_eq!(keyspace.bytes(), Keyspace::restore(limits, keyspace.revision(), live).bytes());
    }
}
