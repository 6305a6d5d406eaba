//! Orders the writes of one gateway that would conflict, in the order of their arrival.
//!
//! A write has a key to itself if it both writes the key and depends on its revision. All other uses of a key are shared.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use bytes::Bytes;
use meridian_home::cluster::{Guard, WriteOp};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// An exclusive use takes all permits of a key, and a shared use takes one.
const EXCLUSIVE: u32 = 1 << 24;

/// The keys that are in use.
#[derive(Default)]
pub(super) struct Queues(Mutex<HashMap<Bytes, Arc<Semaphore>>>);

/// The keys of one write. Dropping it lets the next writes proceed.
pub(super) struct Turn<'a> {
    queues: &'a Queues,
    /// In the order of the keys, so that no two writes wait for each other.
    places: Vec<Place<'a>>,
}

struct Place<'a> {
    queues: &'a Queues,
    key: Bytes,
    permits: u32,
    held: Option<OwnedSemaphorePermit>,
}

impl Queues {
    pub(super) fn turn(&self) -> Turn<'_> {
        Turn {
            queues: self,
            places: Vec::new(),
        }
    }
}

impl Turn<'_> {
    /// Takes the keys of a transaction, up to the first that is in use. Returns whether it has all of them.
    pub(super) fn try_take(&mut self, guards: &[Guard], ops: &[WriteOp]) -> bool {
        let place = |(key, permits): (&Bytes, u32)| Place {
            queues: self.queues,
            key: key.clone(),
            permits,
            held: None,
        };
        self.places = uses(guards, ops).into_iter().map(place).collect();
        self.places.iter_mut().all(|place| {
            place.held = place.queue().try_acquire_many_owned(place.permits).ok();
            place.held.is_some()
        })
    }

    /// Waits for the keys that [`Self::try_take`] has left.
    pub(super) async fn take(&mut self) {
        for place in self.places.iter_mut().filter(|place| place.held.is_none()) {
            place.held = place.queue().acquire_many_owned(place.permits).await.ok();
        }
    }

    /// Gives up the keys that a new plan no longer needs for itself, such as a lock that another client has won.
    pub(super) fn keep_only_for(&mut self, guards: &[Guard], ops: &[WriteOp]) {
        let uses = uses(guards, ops);
        (self.places).retain(|place| {
            uses.get(&place.key)
                .is_some_and(|needed| *needed >= place.permits)
        });
    }
}

impl Place<'_> {
    fn queue(&self) -> Arc<Semaphore> {
        let mut queues = self.queues.0.lock();
        let queue = queues.entry(self.key.clone());
        Arc::clone(queue.or_insert_with(|| Arc::new(Semaphore::new(EXCLUSIVE as usize))))
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.held = None;
        let mut queues = self.queues.0.lock();
        if (queues.get(&self.key)).is_some_and(|queue| Arc::strong_count(queue) == 1) {
            queues.remove(&self.key);
        }
    }
}

/// Returns the permits that a transaction needs for each key. One that writes nothing is in nobody's way.
fn uses<'a>(guards: &'a [Guard], ops: &'a [WriteOp]) -> BTreeMap<&'a Bytes, u32> {
    let mut uses: BTreeMap<_, _> = ops.iter().map(|op| (op.key(), 1)).collect();
    for guard in guards {
        if let Guard::ModifiedAt { key, .. } = guard
            && !ops.is_empty()
        {
            let permits = uses.entry(key).and_modify(|permits| *permits = EXCLUSIVE);
            permits.or_insert(1);
        }
    }
    uses
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use meridian_keyspace::Revision;

    use super::*;

    /// Each letter is a key.
    fn transaction(read: &str, written: &str) -> (Vec<Guard>, Vec<WriteOp>) {
        let key = |letter: u8| Bytes::from(vec![letter]);
        let guard = |key| Guard::ModifiedAt {
            key,
            revision: Revision::ZERO,
        };
        let ops = written.bytes().map(key).map(|key| WriteOp::Delete { key });
        (read.bytes().map(key).map(guard).collect(), ops.collect())
    }

    fn arrive<'a>(queues: &'a Queues, read: &str, written: &str) -> (Turn<'a>, bool) {
        let (guards, ops) = transaction(read, written);
        let mut turn = queues.turn();
        let is_first = turn.try_take(&guards, &ops);
        (turn, is_first)
    }

    #[test]
    fn only_a_write_that_depends_on_its_key_has_it_to_itself() {
        for (first, second, is_shared) in [
            (("a", "a"), ("a", "a"), false),
            (("a", "a"), ("", "a"), false),
            (("a", "a"), ("ab", "b"), false),
            (("a", "a"), ("b", "b"), true),
            (("", "a"), ("", "a"), true),
            (("ab", "b"), ("ac", "c"), true),
        ] {
            let queues = Queues::default();
            let turn = arrive(&queues, first.0, first.1);
            assert_eq!(
                arrive(&queues, second.0, second.1).1,
                is_shared,
                "{first:?} {second:?}"
            );
            drop(turn);
            assert!(queues.0.lock().is_empty());
        }
    }

    #[test]
    fn later_writes_do_not_overtake_one_that_waits() {
        let queues = Queues::default();
        let (shared, _) = arrive(&queues, "", "a");
        let (mut exclusive, is_first) = arrive(&queues, "a", "a");
        assert!(!is_first);
        let mut waiting = Box::pin(exclusive.take());
        assert!((&mut waiting).now_or_never().is_none());
        assert!(!arrive(&queues, "", "a").1);
        drop(shared);
        assert!(waiting.now_or_never().is_some());

        // Its condition has become false.
        let (guards, ops) = transaction("a", "");
        exclusive.keep_only_for(&guards, &ops);
        assert!(arrive(&queues, "a", "a").1);
    }

    #[test]
    fn cancelled_write_leaves_no_queue() {
        let queues = Queues::default();
        let (first, _) = arrive(&queues, "b", "b");
        let (mut second, _) = arrive(&queues, "abc", "abc");
        assert!(second.take().now_or_never().is_none());
        drop((first, second));
        assert!(queues.0.lock().is_empty());
    }
}
