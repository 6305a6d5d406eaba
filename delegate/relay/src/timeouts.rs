//! The timeouts of requests between nodes.
//!
//! A caller waits for as long as the callee may work, plus the time in transit. If it gave up sooner, it would
//! repeat a request that was about to succeed, and never get a reply. Heartbeats detect a peer that has failed, so
//! these timeouts need not be short.

use std::time::Duration;

/// A round trip of 220 ms, and three retransmissions.
const TRANSIT: Duration = Duration::from_secs(1);

/// The limits of a hub's etcd client.
const ETCD_CALL_TIMEOUT: Duration = Duration::from_secs(10);
const ETCD_READ_INDEX_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) const READ_INDEX_TIMEOUT: Duration = sum(&[ETCD_READ_INDEX_TIMEOUT, TRANSIT]);
pub(crate) const AUTH_STATUS_TIMEOUT: Duration = sum(&[ETCD_CALL_TIMEOUT, TRANSIT, TRANSIT]);

/// How long a hub that is about to lead delays its reply to a hello. Promotion takes tens of milliseconds.
pub(crate) const PROMOTION_TIMEOUT: Duration = Duration::from_millis(300);

/// A node's wait for the reply to its hello. The end of the handshake is in transit too.
pub(crate) const WELCOME_TIMEOUT: Duration = sum(&[PROMOTION_TIMEOUT, TRANSIT, TRANSIT]);

/// Time for a node to catch up with a subscriber that is slightly ahead of it.
pub(crate) const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(300);

/// A hub's attempts to find a subscriber's last write in etcd. The first is short, in case a member is frozen.
pub(crate) const COMPARE_TIMEOUTS: [Duration; 2] = [Duration::from_secs(2), ETCD_CALL_TIMEOUT];

/// How long a hub waits for the start of etcd's history before it accepts a subscriber anyway.
pub(crate) const HISTORY_TIMEOUT: Duration = Duration::from_millis(2500);

/// A subscriber's wait for the reply. A new hub first waits until it serves, and then for its log.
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

/// A node's wait for the head of a snapshot. The source waits for its replica, and then for its log.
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

/// A hub's wait for the status of one node.
pub(crate) const STATUS_TIMEOUT: Duration = Duration::from_millis(1250);

/// A node's wait for the status of all nodes. The hub first finishes any earlier collection. The node adds its own
/// round trips, and no margin, because a person is waiting.
pub(crate) const STATUS_ALL_TIMEOUT: Duration =
    sum(&[STATUS_TIMEOUT, STATUS_TIMEOUT, Duration::from_millis(300)]);

const fn sum(parts: &[Duration]) -> Duration {
    match parts {
        [] => Duration::ZERO,
        [first, rest @ ..] => first.saturating_add(sum(rest)),
    }
}
