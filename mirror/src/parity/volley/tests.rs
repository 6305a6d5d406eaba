//! What a volley holds.

use meridian_keyspace::{Commit, LeaseId, Record, Revision, record::Fields};

use super::*;
use crate::parity::guard::Guard;

fn queue(revisions: usize, value_bytes: usize) -> VecDeque<PlannedRevision> {
    let mut guard = Guard::read(None, (None, None), Revision::ZERO);
    let value = vec![b'v'; value_bytes];
    let plan = |place: usize| {
        let revision = Revision::new(place as i64 + 2);
        let record = Record::new(Fields {
            key: format!("key-{place}").as_bytes(),
            value: &value,
            create_revision: revision,
            mod_revision: revision,
            version: 1,
            lease: LeaseId::NONE,
        });
        let commit = Commit {
            revision,
            records: vec![record],
        };
        let planned = PlannedRevision::new(&commit, &guard);
        guard.clone_from(&planned.after);
        planned
    };
    (0..revisions).map(plan).collect()
}

#[test]
fn a_volley_is_in_order_and_each_transaction_carries_the_steps_just_before() {
    let queue = queue(5, 10);
    let volley = compose(&queue, Width::WIDEST);
    let revisions: Vec<Vec<i64>> = volley
        .iter()
        .map(|chain| chain.iter().map(|planned| planned.revision.get()).collect())
        .collect();
    assert_eq!(
        revisions,
        [
            vec![2],
            vec![3, 2],
            vec![4, 3, 2],
            vec![5, 4, 3],
            vec![6, 5, 4]
        ]
    );
}

#[test]
fn a_volley_is_bounded_in_transactions_and_in_bytes() {
    assert_eq!(compose(&queue(500, 10), Width::WIDEST).len(), TRANSACTIONS);
    let large = queue(10, 300 << 10);
    assert_eq!(compose(&large, Width::WIDEST).len(), 3);
    let too_large = queue(3, BYTES + 1);
    assert_eq!(compose(&too_large, Width::WIDEST).len(), 1);
    assert!(compose(&VecDeque::new(), Width::WIDEST).is_empty());
}

#[test]
fn a_volley_that_is_mostly_refused_is_followed_by_a_narrower_one() {
    let mut width = Width::WIDEST;
    assert_eq!(width.after(32, 32), width);
    for _ in 0..10 {
        width = width.after(1, 15);
    }
    assert_eq!(compose(&queue(500, 10), width).len(), WIDTH_MIN);
    assert_eq!(width.after(1, 2), width);
    for _ in 0..10 {
        width = width.after(3, 1);
    }
    assert_eq!(width, Width::WIDEST);
}
