//! Which revisions are sent together, and with which alternatives.
//!
//! Where the standby's members may be spoken to as one of them, they keep an order: then revisions go in a
//! row, each once (decision 0011). Everywhere else:
//!
//! etcd handles each request of a connection in a goroutine of its own, so requests sent together
//! reach Raft in an order that is nearly, not quite, the one they were sent in (decision 0008): a
//! step that comes too early is refused by its guard and all behind it are one too early, too. So
//! each transaction also carries the steps just before its own: whichever comes next takes the next
//! revision. A volley begins when the one before it has been answered wholly, from what the standby
//! then is at; nothing is predicted over more than one volley. Pure.

use std::collections::VecDeque;

use super::plan::{PlannedRevision, together};

/// Transactions in one volley: enough that etcd commits many with one write to disk, few enough
/// that a volley that begins badly costs little (measured, decision 0008).
pub(super) const TRANSACTIONS: usize = 64;

/// Bytes in one volley: what a standby may have in memory of it, several times over.
pub(super) const BYTES: usize = 1 << 20;

/// Revisions in one row: the more, the fewer answers are waited for; it is the standby's commits that take
/// the time from some hundred on (measured, decision 0011).
pub(super) const ROW: usize = 512;

/// Steps before its own that a transaction carries.
const BEFORE: usize = 2;

/// Transactions that go together at the least: with the steps that each carries, half of them are taken in
/// whatever order they come.
const WIDTH_MIN: usize = 4;

/// How many transactions go together. A cluster that is short of processors mixes their order up more,
/// and what it refuses costs it as much as what it takes: then fewer do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Width(usize);

impl Width {
    pub(super) const WIDEST: Self = Self(TRANSACTIONS);

    /// After a volley of which so many were taken and refused.
    pub(super) fn after(self, taken: usize, refused: usize) -> Self {
        let sent = taken + refused;
        if taken * 4 < sent {
            Self((self.0 / 2).max(WIDTH_MIN))
        } else if taken * 5 >= sent * 2 {
            Self((self.0 * 2).min(TRANSACTIONS))
        } else {
            self
        }
    }
}

/// The transactions to send, in order; each is its steps, as they are to be nested. The first of
/// `queue` is what the standby takes next. Never empty unless the queue is.
pub(crate) fn compose(queue: &VecDeque<PlannedRevision>, width: Width) -> Vec<Vec<&PlannedRevision>> {
    let mut bytes = 0;
    let mut volley = Vec::new();
    for (place, centre) in queue.iter().enumerate().take(width.0) {
        let before = (1..=BEFORE.min(place)).map(|back| &queue[place - back]);
        let steps = together(centre, before);
        bytes += steps.iter().map(|step| step.bytes).sum::<usize>();
        if bytes > BYTES && place > 0 {
            break;
        }
        volley.push(steps);
    }
    volley
}

/// How many of `queue` go in a row, the first being what the standby takes next. The members' port does not
/// look at limits and at what cannot stand together, so what may meet them goes to the client port, by itself.
pub(super) fn row(queue: &VecDeque<PlannedRevision>) -> usize {
    let mut bytes = 0;
    let fits = |planned: &&PlannedRevision| {
        bytes += planned.bytes;
        bytes <= BYTES && planned.is_plain()
    };
    queue.iter().take(ROW).take_while(fits).count()
}

#[cfg(test)]
mod tests;
