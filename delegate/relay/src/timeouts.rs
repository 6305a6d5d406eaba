//! The timeouts of requests between nodes.
//!
//! A caller waits for as long as the callee may work, plus the time in transit. If it gave up sooner, it would
//! repeat a request that was about to succeed, and never get a reply. Heartbeats detect a peer that has failed, so
//! these timeouts need not be short.

use std::time::Duration;

/// A round trip of 220 ms, and three retransmissions.
const TRANSIT: Duration = Duration::from_secs(1);

/// The timeouts of a hub's etcd client.
const ETCD_CALL_TIMEOUT: Duration = Duration::from_secs(10);
const ETCD_READ_INDEX_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) const READ_INDEX_TIMEOUT: Duration = sum(&[ETCD_READ_INDEX_TIMEOUT, TRANSIT]);
pub(crate) const AUTH_STATUS_TIMEOUT: Duration = sum(&[ETCD_CALL_TIMEOUT, TRANSIT, TRANSIT]);

/// How long a hub that is about to lead delays its reply to a hello. Promotion takes tens of milliseconds.
pub(crate) const PROMOTION_TIMEOUT: Duration = Duration::from_millis(300);

/// How long a node waits for the reply to its hello. It includes a second transit, because the end of the handshake may
/// still be on its way.
pub(crate) const WELCOME_TIMEOUT: Duration = sum(&[PROMOTION_TIMEOUT, TRANSIT, TRANSIT]);

/// Time for a node to catch up with a subscriber that is slightly ahead of it.
pub(crate) const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(300);

/// The timeouts of a hub's two attempts to find a subscriber's last write in etcd. The first is short, in case an etcd
/// member is frozen.
pub(crate) const COMPARE_TIMEOUTS: [Duration; 2] = [Duration::from_secs(2), ETCD_CALL_TIMEOUT];

/// How long a hub waits for the start of etcd's history before it accepts a subscriber anyway.
pub(crate) const HISTORY_TIMEOUT: Duration = Duration::from_millis(2500);

/// How long a subscriber waits for the reply to its request. There are two catch-up times, because a new hub first waits
/// until it serves, and then waits for its log.
pub(crate) const SUBSCRIBE_TIMEOUT: Duration = sum(&[
    CATCH_UP_TIMEOUT,
    CATCH_UP_TIMEOUT,
    sum(&COMPARE_TIMEOUTS),
    HISTORY_TIMEOUT,
    TRANSIT,
]);

/// How long a request for a snapshot waits for a free slot.
pub(crate) const SNAPSHOT_QUEUE_TIMEOUT: Duration = Duration::from_secs(15);

/// The source's time to count the keys of a snapshot.
const SNAPSHOT_COUNT_TIME: Duration = Duration::from_secs(4);

/// How long a node waits for the reply to a snapshot request. There are two catch-up times, because the source waits for
/// its replica, and then for its log.
pub(crate) const SNAPSHOT_HEAD_TIMEOUT: Duration = sum(&[
    SNAPSHOT_QUEUE_TIMEOUT,
    CATCH_UP_TIMEOUT,
    SNAPSHOT_COUNT_TIME,
    CATCH_UP_TIMEOUT,
    TRANSIT,
]);

/// How long a site may work on a request of the home.
pub(crate) const SITE_WORK_TIMEOUT: Duration = Duration::from_secs(5);
pub(crate) const SITE_REPLY_TIMEOUT: Duration = sum(&[SITE_WORK_TIMEOUT, TRANSIT]);

/// How long a hub waits for the status of one node.
pub(crate) const STATUS_TIMEOUT: Duration = Duration::from_millis(1250);

/// How long a node waits for the status of all nodes. The hub may first have to finish an earlier collection. The node adds
/// its own round trips but no safety margin, because a person is waiting for the result.
pub(crate) const STATUS_ALL_TIMEOUT: Duration =
    sum(&[STATUS_TIMEOUT, STATUS_TIMEOUT, Duration::from_millis(300)]);

const fn sum(parts: &[Duration]) -> Duration {
    match parts {
        [] => Duration::ZERO,
        [first, rest @ ..] => first.saturating_add(sum(rest)),
    }
}
