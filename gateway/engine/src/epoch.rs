//! Tracks the home's epochs, and decides which positions a failover has lost.
//!
//! Each move of the home starts a new *epoch*, at a revision called its *base*. After a failover, the base can be
//! lower than the former home's last revision. The former home's revisions from the base on are then lost, and the
//! new home uses their numbers for other changes. So only a *position*, an epoch with a revision, identifies a state.
//!
//! For example, if epoch 2 begins at revision 100, then revision 99 of epoch 1 has survived, and revision 100 of
//! epoch 1 is lost.
//!
//! The engine learns of epochs from the log, from its links and from errors, in any order.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering},
};

use meridian_keyspace::Revision;
use meridian_revlog::{Epoch, EpochStart, Epochs, Position, topology::Topology};
use parking_lot::RwLock;
use tokio::sync::watch;

/// Maximum number of stored epochs. A topology record lists fewer.
const EPOCHS_MAX: usize = 64;

/// Where an epoch begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EpochBase {
    /// The epoch.
    pub epoch: Epoch,
    /// Its first revision.
    pub base: Revision,
}

/// A position that a failover has lost. The current epoch uses its revision number for another change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "meridian: {position} was lost: epoch {} began at revision {}; read the keys again",
    diverged_at.epoch, diverged_at.base
)]
pub struct LostPosition {
    /// The position.
    pub position: Position,
    /// Where the logs diverge. Revisions below the base have survived.
    pub diverged_at: EpochBase,
}

#[derive(Default)]
pub(crate) struct EpochHistory {
    /// The first revision of each epoch, including those that a log source reported without a topology record.
    bases: RwLock<BTreeMap<Epoch, Revision>>,
    /// Each epoch's predecessor, according to topology records. Concurrent failovers give two epochs the same predecessor.
    lineage: RwLock<Epochs>,
    newest: AtomicU64,
    changes: watch::Sender<()>,
}

impl EpochHistory {
    #[inline]
    pub(crate) fn newest(&self) -> Epoch {
        Epoch::new(self.newest.load(Ordering::Acquire))
    }

    /// Records epochs in any order. If the newest epoch has changed, returns the epoch that was the newest before.
    pub(crate) fn insert(&self, starts: impl IntoIterator<Item = EpochBase>) -> Option<Epoch> {
        let mut bases = self.bases.write();
        for start in starts {
            bases.entry(start.epoch).or_insert(start.base);
            if bases.len() > EPOCHS_MAX {
                bases.pop_first();
            }
        }
        let epoch = *bases.last_key_value()?.0;
        let previous = Epoch::new(self.newest.swap(epoch.get(), Ordering::AcqRel));
        drop(bases);
        if epoch <= previous {
            return None;
        }
        tracing::info!(%epoch, %previous, "epoch changed");
        self.changes.send_replace(());
        Some(previous)
    }

    /// Stores the predecessor of each epoch in `record`. Returns those epochs, to pass to [`Self::insert`].
    pub(crate) fn record_lineage(&self, record: &Topology) -> impl Iterator<Item = EpochBase> {
        let mut lineage = self.lineage.write();
        EpochStart::succession(record.bases()).for_each(|start| lineage.insert(start));
        record
            .bases()
            .map(|(epoch, base)| EpochBase { epoch, base })
    }

    /// Waits until `condition` holds. It is checked whenever the newest epoch changes.
    pub(crate) async fn wait_until(&self, condition: impl Fn() -> bool) {
        let mut changes = self.changes.subscribe();
        while !condition() && changes.changed().await.is_ok() {}
    }

    /// Returns where the current history diverged from the history of `position`, or `None` if the
    /// position is not lost.
    pub(crate) fn divergence(&self, position: Position) -> Option<EpochBase> {
        let bases = self.bases.read();
        let bases = bases.iter().map(|(&epoch, &base)| (epoch, base));
        let (epoch, base) = self.lineage.read().divergence_among(position, bases)?;
        Some(EpochBase { epoch, base })
    }

    pub(crate) fn surviving_revision(&self, position: Position) -> Revision {
        let divergence = self.divergence(position);
        divergence.map_or(position.revision, |start| start.base.previous())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{at, epoch_start, rev};

    fn history(starts: impl IntoIterator<Item = (u64, i64)>) -> EpochHistory {
        let history = EpochHistory::default();
        history.insert(
            starts
                .into_iter()
                .map(|(epoch, base)| epoch_start(epoch, rev(base))),
        );
        history
    }

    fn divergence(history: &EpochHistory, epoch: u64, revision: i64) -> Option<(u64, i64)> {
        let start = history.divergence(at(epoch, rev(revision)))?;
        Some((start.epoch.get(), start.base.get()))
    }

    #[test]
    fn position_is_lost_if_a_later_epoch_began_at_or_below_its_revision() {
        let history = history([(3, 151), (1, 10), (2, 200)]);
        assert_eq!(divergence(&history, 1, 150), None);
        assert_eq!(divergence(&history, 1, 151), Some((3, 151)));
        assert_eq!(divergence(&history, 2, 250), Some((3, 151)));
        assert_eq!(divergence(&history, 3, 9_999), None);
    }

    #[test]
    fn concurrent_failovers_lose_the_lower_epoch() {
        let first = Topology::first("us", Revision::new(10), 7, BTreeMap::new());
        let lower = first.successor("ap", Revision::new(50), true);
        let mut higher = first.successor("eu", Revision::new(60), true);
        higher.epoch = Epoch::new(higher.epoch.get() + 100);
        higher.succession[1].epoch = higher.epoch;
        let history = EpochHistory::default();
        for record in [&higher, &lower] {
            history.insert(history.record_lineage(record));
        }
        assert_eq!(divergence(&history, lower.epoch.get(), 49), None);
        assert_eq!(
            divergence(&history, lower.epoch.get(), 55),
            Some((higher.epoch.get(), 50))
        );
        assert_eq!(divergence(&history, 1, 59), None);
        assert_eq!(divergence(&history, 1, 60), Some((higher.epoch.get(), 60)));
    }

    #[test]
    fn epochs_without_a_record_may_skip_numbers() {
        let history = history([(4, 100), (9, 200)]);
        assert_eq!(divergence(&history, 2, 99), None);
        assert_eq!(divergence(&history, 2, 250), Some((4, 100)));
        assert_eq!(divergence(&history, 6, 199), None);
        assert_eq!(divergence(&history, 6, 200), Some((9, 200)));
    }

    #[test]
    fn first_epoch_loses_nothing() {
        let history = history([(1, 10), (2, 400)]);
        assert_eq!(divergence(&history, 0, 399), None);
        assert_eq!(divergence(&history, 0, 400), Some((2, 400)));
    }

    #[test]
    fn bases_are_immutable_and_history_is_bounded() {
        assert_eq!(divergence(&history([(2, 100), (2, 50)]), 1, 99), None);
        let long = history((1..1000).map(|epoch| (epoch, 5)));
        assert_eq!(long.bases.read().len(), EPOCHS_MAX);
    }
}
