//! Goal: a keyspace that went back is one that never went on. Method: examples for each refusal, and
//! random histories against the naive model, which is cut at the same revision.

use proptest::prelude::*;

use super::*;
use crate::{
    Commit, WindowLimits,
    model::{self, Model},
    store::tests::{apply, check_history, check_txn, keyspace, read_at, rev},
};

#[test]
fn what_came_after_is_as_if_it_had_never_been() {
    let mut keyspace = keyspace(&["a=1 b=1", "a=2", "-b c=1", "b=3 -a"]);
    let rewound = keyspace.rewind(rev(3)).unwrap();
    assert_eq!((rewound.from, rewound.to), (rev(5), rev(3)));
    assert_eq!(keyspace.revision(), rev(3));
    assert_eq!(read_at(&keyspace, 3), "a=2(2,3,2) b=1(2,2,1) | 2");
    assert_eq!(
        read_at(&keyspace, 4),
        crate::ReadError::Future { current: rev(3) }.to_string()
    );
    apply(&mut keyspace, &["b=9", "d=1"]);
    assert_eq!(
        read_at(&keyspace, 5),
        "a=2(2,3,2) b=9(2,4,2) d=1(5,5,1) | 3"
    );
    assert_eq!(read_at(&keyspace, 2), "a=1(2,2,1) b=1(2,2,1) | 2");
}

#[test]
fn a_key_written_twice_in_a_lost_revision_goes_back_once() {
    let mut keyspace = keyspace(&["a=1", "a=2"]);
    let revision = rev(4);
    let gone = crate::Record::tombstone(b"a", revision);
    let records = vec![gone.clone(), gone];
    keyspace.apply(Commit { revision, records }).unwrap();
    keyspace.rewind(rev(3)).unwrap();
    assert_eq!(read_at(&keyspace, 3), "a=2(2,3,2) | 1");
}

#[test]
fn a_rewind_that_is_refused_changes_nothing() {
    let mut keyspace = keyspace(&["a=1", "a=2", "a=3"]);
    keyspace.compact(rev(3));
    let bytes = keyspace.bytes();
    assert_eq!(
        keyspace.rewind(rev(2)),
        Err(RewindError::Evicted { floor: rev(3) })
    );
    assert_eq!(
        keyspace.rewind(rev(5)),
        Err(RewindError::Future { current: rev(4) })
    );
    keyspace.pin(rev(4));
    assert_eq!(
        keyspace.rewind(rev(3)),
        Err(RewindError::Pinned { pinned: rev(4) })
    );
    assert_eq!((keyspace.revision(), keyspace.bytes()), (rev(4), bytes));
    keyspace.unpin(rev(4));
    assert!(keyspace.rewind(rev(3)).is_ok());
}

proptest! {
    #[test]
    fn a_keyspace_that_went_back_and_on_equals_the_model_that_did(
        before in prop::collection::vec(model::txn(8), 1..40),
        after in prop::collection::vec(model::txn(8), 1..40),
        cut in any::<prop::sample::Index>(),
        compacted in any::<prop::sample::Index>(),
        revisions in prop_oneof![Just(1_000), 3..12usize],
    ) {
        let limits = WindowLimits { revisions, ..WindowLimits::UNLIMITED };
        let (mut keyspace, mut model) = (Keyspace::new(limits), Model::new());
        for txn in &before {
            check_txn(&mut keyspace, &mut model, txn);
        }
        keyspace.compact(rev(compacted.index(model.revision() as usize) as i64 / 2));
        let to = cut.index(model.revision() as usize) as i64 + 1;
        let floor = keyspace.floor();
        let from = keyspace.revision();
        match keyspace.rewind(rev(to)) {
            Ok(rewound) => {
                prop_assert_eq!(rewound, Rewound { from, to: rev(to) });
                prop_assert!(rev(to) >= floor);
                model.cut(to);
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
        // The window is shorter than it might be for as many revisions as were taken back.
        let first = keyspace.first_change().get();
        let all = WindowLimits { revisions: (model.revision() - first + 1) as usize, ..limits };
        check_history(&keyspace, &model, all, 2..=model.revision());
        keyspace.compact(keyspace.revision());
        let live = model.state(model.revision()).values().cloned();
        prop_assert_eq!(keyspace.bytes(), Keyspace::restore(limits, keyspace.revision(), live).bytes());
    }
}
