//! Goal: whoever was reading history or the home while the log was cut is put right. Method: the steps of
//! such a reader by hand, with the cut between them.

use std::time::Duration;

use meridian_keyspace::KeyRange;
use meridian_revlog::Epoch;

use super::*;
use crate::watch::{
    EventFilter, Wanted,
    hub::{Backlog, OfferResult},
};

fn rev(number: i64) -> Revision {
    Revision::new(number)
}

fn rollback() -> EpochBase {
    EpochBase {
        epoch: Epoch::new(2),
        base: rev(5),
    }
}

/// A hub at revision 7 whose one watcher lags from revision 3 on.
fn lagging() -> (Dispatcher, Handle, Backlog) {
    let dispatcher = Dispatcher::new(Duration::from_secs(600));
    dispatcher.restart(rev(7));
    let filter = EventFilter {
        range: KeyRange::from_wire(b"a", b""),
        excluded: None,
        puts: Wanted::Yes,
        deletes: Wanted::Yes,
    };
    let queue = Arc::new(StreamQueue::new());
    let handle = dispatcher.add(&queue, WatchId(0), filter.into(), rev(3), || Revision::ZERO);
    let backlog = dispatcher.backlog(handle).unwrap();
    assert_eq!(backlog.next, rev(3));
    (dispatcher, handle, backlog)
}

fn rewind(dispatcher: &Dispatcher) {
    let tail = LostTail {
        changes: Vec::new(),
        complete_from: rev(1),
    };
    let counts = dispatcher.rewind(rollback(), &tail);
    assert_eq!((counts.canceled, counts.resumed), (0, 1));
    assert_eq!(dispatcher.dispatched(), rev(4));
}

#[test]
fn catch_up_restarts_at_the_rollback_point() {
    let (dispatcher, handle, read) = lagging();
    rewind(&dispatcher);
    dispatcher.advance(handle, read.generation, rev(8), Some(rev(4)));
    let again = dispatcher.backlog(handle).unwrap();
    assert_eq!(again.next, rev(5));
    assert_ne!(again.generation, read.generation);
    dispatcher.advance(handle, again.generation, rev(5), None);
    assert!(dispatcher.backlog(handle).is_none(), "it is live");
}

#[test]
fn catch_up_that_sent_lost_events_cancels_the_watcher() {
    let (dispatcher, handle, read) = lagging();
    rewind(&dispatcher);
    dispatcher.advance(handle, read.generation, rev(8), Some(rev(5)));
    assert!(dispatcher.backlog(handle).is_none(), "it has ended");
    let now = dispatcher.state.lock().rollbacks.generation();
    dispatcher.advance(handle, now, rev(8), None);
    assert!(dispatcher.backlog(handle).is_none(), "for good");
}

#[test]
fn late_changes_from_the_former_home_are_dropped() {
    let (dispatcher, handle, read) = lagging();
    assert!(dispatcher.mark_remote(handle).is_some());
    rewind(&dispatcher);
    let again = dispatcher.backlog(handle).expect("it reads by itself again");
    assert_eq!(again.next, rev(3));
    // Even if it is served by the home once more.
    assert!(dispatcher.mark_remote(handle).is_some());
    let change = Arc::new(Change {
        revision: rev(5),
        events: Box::new([]),
    });
    let offered = dispatcher.offer(handle, read.generation, &change, 1);
    assert!(matches!(offered, OfferResult::Removed));
    dispatcher.advance(handle, read.generation, rev(8), None);
    let offered = dispatcher.offer(handle, again.generation, &change, 1);
    assert!(matches!(offered, OfferResult::Queued));
}
