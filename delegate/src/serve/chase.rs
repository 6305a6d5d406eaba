//! A reader that is led through history to where the window can be read without a group's price.
//!
//! Invariant: what is coded for one reader alone while the window has it too is bounded, also where the
//! log moves on as fast as it is coded. It does not know how the window is entered.

use std::time::{Duration, Instant};

use meridian_keyspace::Revision;
use meridian_revlog::{Batch, LogError};
use tokio::{sync::watch, time::timeout};

use super::{LogServer, history::History};
use crate::relay::Relay;

/// How long a reader of history that has come to its end waits for the window to move.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// After so long a replica that brings nothing more is not a step behind but stands still: the window
/// is read instead, at the price of a group.
const STALL_TIMEOUT: Duration = Duration::from_millis(200);

/// Rounds of history that the window has too. A round is coded for this reader alone, up to 256
/// revisions or 1 MiB of it: the group that is sent instead is 4 MiB before coding, and is coded already.
pub(super) const ROUNDS_MAX: u32 = 64;

/// One reader on its way.
pub(super) struct Chase<'s> {
    history: History<'s>,
    relay: &'s Relay,
    /// Since when history has had nothing, though the window has more.
    stalled_since: Option<Instant>,
    rounds: u32,
}

impl<'s> Chase<'s> {
    pub(super) fn new(server: &'s LogServer, from: Revision) -> Self {
        Self {
            history: History::new(server, from),
            relay: &server.relay,
            stalled_since: None,
            rounds: 0,
        }
    }

    /// The next batches; after a pause none, if there is nothing after them here yet.
    pub(super) async fn next(
        &mut self,
        changes: &mut watch::Receiver<u64>,
    ) -> Result<Vec<Batch>, LogError> {
        let batches = self.history.next().await?;
        if batches.is_empty() {
            // The replica is a step behind the window; both move on with the log.
            let _ = timeout(POLL_INTERVAL, changes.changed()).await;
            self.stalled_since.get_or_insert_with(Instant::now);
        } else {
            self.stalled_since = None;
        }
        Ok(batches)
    }

    /// Whether the window, which has `due`, is to be read from a group's start instead. Called once
    /// after each [`Chase::next`] that has not led to the window's end.
    pub(super) fn should_give_up(&mut self, due: Revision) -> bool {
        if self.relay.seek(due, None).is_err() {
            return false;
        }
        match self.stalled_since {
            Some(since) => since.elapsed() >= STALL_TIMEOUT,
            None => {
                self.rounds += 1;
                self.rounds >= ROUNDS_MAX
            }
        }
    }
}
