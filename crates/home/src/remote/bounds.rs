//! Every wait of the room, with its arithmetic.

use std::time::Duration;

/// How long an ordinary call may take where the client named no deadline: etcd's own limit is 5 s
/// plus two election timeouts, 7 s by default; 3 s more for the way and for a slow disk's answer.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// For calls whose work grows with the store (hashing, defragmenting, compacting at once): 8 GiB,
/// etcd's advised maximum, at 20 MB/s.
pub(super) const LONG_CALL_TIMEOUT: Duration = Duration::from_secs(400);

/// To open a TCP connection and finish TLS: a lost SYN and its repetition (1 s, 2 s) and as much
/// again.
pub(super) const DIAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Pauses between dials of one endpoint.
pub(super) const DIAL_BACKOFF: (Duration, Duration) =
    (Duration::from_millis(100), Duration::from_secs(3));

/// HTTP/2 pings on a connection with calls under way. etcd answers more than two pings within its
/// minimum of 5 s with GOAWAY; twice that is safe. Silent death is found within 15 s.
pub(super) const PING_INTERVAL: Duration = Duration::from_secs(10);
pub(super) const PING_TIMEOUT: Duration = Duration::from_secs(5);

/// How often each connection asks for the member's status, and how long the member has: Status
/// touches neither disk nor Raft, so a healthy member answers within milliseconds. A member that
/// hangs is noticed within the sum of both.
pub(super) const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(2);
pub(super) const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// Unanswered surveys in a row after which a connection is given up.
pub(super) const HEALTH_CHECK_FAILURES_MAX: u32 = 3;

/// How long new calls avoid an endpoint that failed one: longer than a survey's interval and its
/// answer, so that a member that stays without leader, or silent, stays avoided.
pub(super) const EJECTION_TIMEOUT: Duration = Duration::from_secs(6);

/// An endpoint that left an ordinary call unanswered for this long is set aside; less time says
/// nothing. An etcd that is well answers in milliseconds, a busy one in tenths of a second.
pub(super) const SLOW_CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// A read index, over all endpoints, and at one of them: three members get their turn.
pub(super) const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(3);
pub(super) const READ_INDEX_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

/// A page of a snapshot: 16 MiB at 1 MB/s, and etcd's own limit on a request.
pub(super) const PAGE_TIMEOUT: Duration = Duration::from_secs(25);

/// For a member to take in what is passed on to it: it does so without asking another, and has a mebibyte to
/// read.
pub(super) const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(2);

/// For a connection to it, from beside it.
pub(super) const PEER_DIAL_TIMEOUT: Duration = Duration::from_secs(1);

/// A connection to a peer port that was used longer ago is opened anew: etcd closes those on which nothing comes
/// for 5 s.
pub(super) const PEER_IDLE_TIMEOUT: Duration = Duration::from_secs(4);

/// How long opening a watch may take, up to its created answer.
pub(super) const WATCH_OPEN_TIMEOUT: Duration = Duration::from_secs(7);

/// Sendings of one read, the first included.
pub(super) const READ_ATTEMPTS_MAX: u32 = 4;

/// Pauses between sendings of one call.
pub(super) const RETRY_BACKOFF: (Duration, Duration) =
    (Duration::from_millis(10), Duration::from_millis(250));
