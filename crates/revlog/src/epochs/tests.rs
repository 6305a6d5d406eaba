//! Which positions of former epochs a log goes on from.

use super::*;

fn at(epoch: u64, revision: i64) -> Position {
    Position {
        epoch: Epoch::new(epoch),
        revision: Revision::new(revision),
    }
}

fn start(after: u64, epoch: u64, base: i64) -> EpochStart {
    EpochStart {
        epoch: Epoch::new(epoch),
        base: Revision::new(base),
        parent: Epoch::new(after),
    }
}

fn known() -> Epochs {
    let mut epochs = Epochs::new();
    for (epoch, base) in [(1, 10), (3, 60), (2, 50)] {
        epochs.insert(start(epoch - 1, epoch, base));
    }
    epochs
}

#[test]
fn skipped_epoch_numbers_are_not_ancestors() {
    let bases = [(1, 10), (3, 60), (5, 70)];
    let bases = bases.map(|(epoch, base)| (Epoch::new(epoch), Revision::new(base)));
    let mut epochs = Epochs::new();
    let succession: Vec<EpochStart> = EpochStart::succession(bases).collect();
    assert_eq!(
        succession,
        [start(0, 1, 10), start(1, 3, 60), start(3, 5, 70)]
    );
    succession.into_iter().for_each(|begun| epochs.insert(begun));
    let divergence = |epochs: &Epochs, position, now| epochs.divergence(position, Epoch::new(now));
    assert_eq!(divergence(&epochs, at(1, 59), 5), None);
    assert_eq!(divergence(&epochs, at(1, 65), 5), Some(Revision::new(60)));
    assert_eq!(divergence(&epochs, at(3, 70), 5), Some(Revision::new(70)));
    // Nothing is known of an epoch 2, so nothing that it shares.
    assert_eq!(divergence(&epochs, at(2, 20), 5), Some(Revision::ZERO));
    assert_eq!(divergence(&epochs, at(1, 20), 2), Some(Revision::ZERO));
    // It began too, beside the third: what is of it from there on is of no other.
    epochs.insert(start(1, 2, 40));
    assert_eq!(divergence(&epochs, at(2, 39), 5), None);
    assert_eq!(divergence(&epochs, at(2, 45), 5), Some(Revision::new(40)));
    assert_eq!(divergence(&epochs, at(1, 45), 3), None);
}

#[test]
fn position_before_all_later_epochs_has_not_diverged() {
    let epochs = known();
    for (position, now) in [
        (at(1, 49), 3),
        (at(2, 59), 3),
        (at(3, 900), 3),
        (at(0, 49), 3),
        // The first epoch parts nobody.
        (at(0, 49), 1),
        (at(0, 900), 1),
    ] {
        assert_eq!(epochs.divergence(position, Epoch::new(now)), None, "{position}");
    }
}

#[test]
fn divergence_is_the_lowest_later_base() {
    let epochs = known();
    let divergence = |position, now| epochs.divergence(position, Epoch::new(now));
    assert_eq!(divergence(at(1, 50), 2), Some(Revision::new(50)));
    assert_eq!(divergence(at(1, 900), 3), Some(Revision::new(50)));
    assert_eq!(divergence(at(2, 60), 3), Some(Revision::new(60)));
    assert_eq!(divergence(at(0, 50), 3), Some(Revision::new(50)));
}

#[test]
fn unknown_epoch_diverges_at_zero() {
    let epochs = known();
    assert_eq!(
        epochs.divergence(at(3, 1), Epoch::new(4)),
        Some(Revision::ZERO)
    );
    assert_eq!(
        Epochs::new().divergence(at(0, 1), Epoch::new(1)),
        Some(Revision::ZERO)
    );
}

#[test]
fn history_is_limited_and_entries_are_immutable() {
    let mut epochs = known();
    epochs.insert(start(1, 2, 7));
    assert_eq!(
        epochs.divergence(at(1, 49), Epoch::new(2)),
        None,
        "it began at 50"
    );
    for epoch in 4..=50 {
        epochs.insert(start(epoch - 1, epoch, 100));
    }
    assert_eq!(epochs.newest(), Some(Epoch::new(50)));
    assert_eq!(
        epochs.divergence(at(18, 99), Epoch::new(50)),
        None,
        "19 is the oldest that is known"
    );
    assert_eq!(
        epochs.divergence(at(17, 99), Epoch::new(50)),
        Some(Revision::ZERO)
    );
}
