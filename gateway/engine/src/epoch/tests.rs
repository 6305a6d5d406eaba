//! Goal: a position is lost exactly if a later epoch began at or below it.

use std::collections::BTreeMap;

use super::*;

fn epoch_start(epoch: u64, base: i64) -> EpochBase {
    EpochBase {
        epoch: Epoch::new(epoch),
        base: Revision::new(base),
    }
}

fn at(epoch: u64, revision: i64) -> Position {
    Position {
        epoch: Epoch::new(epoch),
        revision: Revision::new(revision),
    }
}

#[test]
fn positions_from_the_lowest_later_base_are_lost() {
    let history = EpochHistory::default();
    // Learnt out of order; the third home was behind where the second began.
    for era in [epoch_start(3, 151), epoch_start(1, 10), epoch_start(2, 200)] {
        history.insert(era);
    }
    assert_eq!(history.divergence(at(1, 150)), None);
    assert_eq!(history.divergence(at(1, 151)), Some(epoch_start(3, 151)));
    assert_eq!(history.divergence(at(2, 250)), Some(epoch_start(3, 151)));
    assert_eq!(history.divergence(at(3, 9_999)), None);
}

#[test]
fn concurrent_failovers_lose_the_lower_epoch() {
    let first = Topology::first("us", Revision::new(10), 7, BTreeMap::new());
    // Each was taken without a word of the other; the lower one further back.
    let lower = first.successor("ap", Revision::new(50), true);
    let mut higher = first.successor("eu", Revision::new(60), true);
    higher.epoch += 100;
    higher.succession[1].epoch = higher.epoch;
    let history = EpochHistory::default();
    for record in [&higher, &lower] {
        history.link(record);
        record::starts(record).for_each(|era| history.insert(era));
    }
    assert_eq!(history.divergence(at(lower.epoch, 49)), None);
    let diverged = history.divergence(at(lower.epoch, 55));
    assert_eq!(diverged, Some(epoch_start(higher.epoch, 50)));
    // What both went on from is good as far as the higher one has it.
    assert_eq!(history.divergence(at(1, 59)), None);
    assert_eq!(history.divergence(at(1, 60)), Some(epoch_start(higher.epoch, 60)));
}

#[test]
fn first_epoch_loses_nothing() {
    let history = EpochHistory::default();
    history.insert(epoch_start(1, 10));
    assert_eq!(history.divergence(at(0, 500)), None);
    history.insert(epoch_start(2, 400));
    assert_eq!(history.divergence(at(0, 399)), None);
    assert_eq!(history.divergence(at(0, 400)), Some(epoch_start(2, 400)));
}

#[test]
fn bases_are_immutable_and_history_is_bounded() {
    let history = EpochHistory::default();
    history.insert(epoch_start(2, 100));
    history.insert(epoch_start(2, 50));
    assert_eq!(history.divergence(at(1, 99)), None);
    for epoch in 3..1_000 {
        history.insert(epoch_start(epoch, 100 * epoch as i64));
    }
    assert_eq!(history.0.read().starts.len(), EPOCHS_MAX);
}
