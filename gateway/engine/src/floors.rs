//! Stores the responses to recent floor probes, which `local_reads` sends and uses.
//!
//! A *floor* is the revision of the last change below a key prefix. A read of that prefix may use a floor only for a
//! limited time after its probe was sent. A suspension of the machine would make an old response look recent.

use std::{collections::VecDeque, time::Duration};

use meridian_home::Floors;
use meridian_runtime::ClockJumps;
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

use crate::mode::Mode;

/// A shorter jump of the wall clock fits into the margin for the drift of clocks.
const CLOCK_JUMP_MIN: Duration = Duration::from_millis(5);

#[derive(Default)]
pub(crate) struct FloorProbes {
    /// The recent responses, in the order in which their probes were sent.
    pub(crate) answers: watch::Sender<VecDeque<Answer>>,
    /// Notified by each linearizable read, so that the gateway finds out which prefixes have local reads.
    pub(crate) any_read: Notify,
    /// Notified by each read of such a prefix, so that the gateway probes frequently.
    pub(crate) prefix_read: Notify,
}

/// The response to one floor probe.
pub(crate) struct Answer {
    pub(crate) sent: Instant,
    /// The gateway's mode when the probe was sent. In [`Mode::Local`] the probe carries no login, so its success
    /// also proves that the home allowed anonymous reads.
    pub(crate) mode: Mode,
    pub(crate) floors: Floors,
}

impl Answer {
    /// Whether the machine may have been suspended since the probe was sent.
    pub(crate) fn may_be_older(&self, jumps: &ClockJumps) -> bool {
        jumps.since(self.sent) > CLOCK_JUMP_MIN
    }
}
