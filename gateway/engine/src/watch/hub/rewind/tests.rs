//! Goal: whoever was reading history or the home while the log was cut is put right. Method: the steps of
//! such a reader by hand, with the cut between them.

use std::time::Duration;

use meridian_keyspace::KeyRange;
use meridian_revlog::Epoch;

use super::*;
use crate::watch::{
    Pick, Wanted,
    hub::{Arrears, Offered},
};

fn rev(number: i64) -> Revision {
    Revision::new(number)
}

fn cut() -> Era {
    Era {
        epoch: Epoch::new(2),
        base: rev(5),
    }
}

/// A hub at revision 7 whose one watcher lags from revision 3 on.
fn lagging() -> (WatchHub, Place, Arrears) {
    let hub = WatchHub::new(Duration::from_secs(600));
    hub.restart(rev(7));
    let pick = Pick {
        range: KeyRange::from_wire(b"a", b""),
        excluded: None,
        puts: Wanted::Yes,
        deletes: Wanted::Yes,
    };
    let queue = Arc::new(StreamQueue::new());
    let place = hub.add(&queue, WatchId(0), pick.into(), rev(3), || Revision::ZERO);
    let arrears = hub.arrears(place).unwrap();
    assert_eq!(arrears.next, rev(3));
    (hub, place, arrears)
}

fn rewind(hub: &WatchHub) {
    let tail = Tail {
        changes: Vec::new(),
        complete_from: rev(1),
    };
    let ended = hub.rewind(cut(), &tail);
    assert_eq!((ended.canceled, ended.going_on), (0, 1));
    assert_eq!(hub.dispatched(), rev(4));
}

#[test]
fn history_read_across_a_cut_is_read_again_from_there() {
    let (hub, place, read) = lagging();
    rewind(&hub);
    hub.caught_up_to(place, read.log, rev(8), Some(rev(4)));
    let again = hub.arrears(place).unwrap();
    assert_eq!(again.next, rev(5));
    assert_ne!(again.log, read.log);
    hub.caught_up_to(place, again.log, rev(5), None);
    assert!(hub.arrears(place).is_none(), "it is live");
}

#[test]
fn history_that_had_lost_events_ends_the_watcher() {
    let (hub, place, read) = lagging();
    rewind(&hub);
    hub.caught_up_to(place, read.log, rev(8), Some(rev(5)));
    assert!(hub.arrears(place).is_none(), "it has ended");
    let now = hub.state.lock().cuts.mark();
    hub.caught_up_to(place, now, rev(8), None);
    assert!(hub.arrears(place).is_none(), "for good");
}

#[test]
fn what_the_lost_home_still_sends_reaches_nobody() {
    let (hub, place, read) = lagging();
    assert!(hub.served_upstream(place).is_some());
    rewind(&hub);
    let again = hub.arrears(place).expect("it reads by itself again");
    assert_eq!(again.next, rev(3));
    // Even if it is served by the home once more.
    assert!(hub.served_upstream(place).is_some());
    let change = Arc::new(Change {
        revision: rev(5),
        events: Box::new([]),
    });
    let offered = hub.offer(place, read.log, &change, 1);
    assert!(matches!(offered, Offered::Gone));
    hub.caught_up_to(place, read.log, rev(8), None);
    let offered = hub.offer(place, again.log, &change, 1);
    assert!(matches!(offered, Offered::Taken));
}
