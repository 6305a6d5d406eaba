//! Timeouts and retry limits for connections to etcd.

use std::time::Duration;

/// Default for calls without a deadline: etcd's own timeout of 7 s, plus 3 s for the network and a slow disk.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// For calls that process the whole store: 8 GiB, etcd's recommended maximum, at 20 MB/s.
pub(crate) const LONG_CALL_TIMEOUT: Duration = Duration::from_secs(400);

/// For TCP and TLS together. Allows two retransmissions of the SYN.
pub(crate) const DIAL_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) const DIAL_BACKOFF: (Duration, Duration) =
    (Duration::from_millis(100), Duration::from_secs(3));

/// etcd sends GOAWAY if pings are less than 5 s apart.
pub(crate) const PING_INTERVAL: Duration = Duration::from_secs(10);
pub(crate) const PING_TIMEOUT: Duration = Duration::from_secs(5);

/// Each connection polls Status, which needs neither disk nor raft and normally takes milliseconds.
pub(crate) const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(2);
pub(crate) const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) const HEALTH_CHECK_FAILURES_MAX: u32 = 3;

/// Between failed attempts to read a member's status with a login. Each attempt may cost etcd a password check.
pub(crate) const STATUS_BACKOFF: (Duration, Duration) =
    (Duration::from_millis(250), Duration::from_secs(8));

/// The interval for the member that serves the streams. A stream cannot tell an idle member from a frozen one.
pub(crate) const STREAM_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// While a call has waited for this long, all members are checked at this interval.
pub(crate) const URGENT_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// A member is frozen if another has answered a check that was sent this much later than its own unanswered one.
pub(crate) const FROZEN_AFTER: Duration = Duration::from_millis(500);

/// The same for writes and downloads. They cannot be repeated, so they tolerate a slow disk.
pub(crate) const FROZEN_WRITE_AFTER: Duration = Duration::from_millis(1500);

/// The same for a watch that has not caught up. Its own responses delay the checks of its member, and would do so
/// at any other. A ping notices sooner that the whole process is frozen.
pub(crate) const FROZEN_CATCH_UP_AFTER: Duration = Duration::from_secs(60);

/// How long new calls avoid an unhealthy endpoint. Longer than the interval of the health checks, so that
/// each failed check extends the ejection.
pub(crate) const EJECTION_TIMEOUT: Duration = Duration::from_secs(6);

/// A call that times out ejects its endpoint only if it has waited at least this long.
pub(crate) const SLOW_CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// For all attempts of a read index together. Long enough to try three members.
pub(crate) const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(3);
pub(crate) const READ_INDEX_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

/// For a snapshot page: 16 MiB at 1 MB/s, plus etcd's own timeout.
pub(crate) const PAGE_TIMEOUT: Duration = Duration::from_secs(25);

/// Short, because a member accepts proposals without contacting the others.
pub(crate) const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) const PEER_DIAL_TIMEOUT: Duration = Duration::from_secs(1);

/// etcd closes peer connections that are idle for 5 s.
pub(crate) const PEER_IDLE_TIMEOUT: Duration = Duration::from_secs(4);

/// Maximum time until etcd confirms a watch.
pub(crate) const WATCH_OPEN_TIMEOUT: Duration = Duration::from_secs(7);

/// Attempts of a call without side effects, including the first.
pub(crate) const READ_ATTEMPTS_MAX: u32 = 4;

pub(crate) const RETRY_BACKOFF: (Duration, Duration) =
    (Duration::from_millis(10), Duration::from_millis(250));
