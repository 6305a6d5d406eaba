//! Linearizable reads without a round trip to the home, for key prefixes that an operator has named (decision 0033).
//!
//! An ordinary linearizable read waits for a *probe* (a request for the home's current revision) that is sent after the read began. For
//! these prefixes, the writers wait instead:
//!
//! 1. The hub at the home hides each change of such a prefix from all clients for a fixed time W.
//! 2. While a prefix is being read, the gateway sends *floor probes* continuously. Each returns a *floor* for every
//!    prefix: the revision of its last change, including changes that are still hidden.
//! 3. A read uses a probe that was sent almost W before the read began, whose response has normally arrived already.
//!    Any change that a client had seen when the read began was committed at least W earlier, and so before that
//!    probe was sent.
//! 4. The read is served as soon as the replica has reached the floor.
//!
//! A read must never use a probe that is older than W. So only a share of W is used, which allows for clocks that run
//! at different rates, and a probe is ignored if the clocks have jumped since it was sent.

use std::{future::pending, sync::Arc, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
use meridian_home::{Floors, ReadIndex};
use meridian_keyspace::Revision;
use meridian_runtime::ClockJumps;
use tokio::{
    sync::Notify,
    time::{Instant, sleep_until},
};

use crate::{
    admission::{Reader, View},
    auth::Credential,
    engine::Engine,
    error::{REQUEST_TIMEOUT, with_timeout},
    floors::Answer,
    metrics::HANDLES,
    mode::Mode,
};

/// The time between probes while a prefix is being read.
const PROBE_INTERVAL: Duration = Duration::from_millis(20);

/// How many probes follow one read. At `PROBE_INTERVAL`, they continue for ten seconds.
const PROBES_PER_READ: usize = 500;

/// How often a gateway that serves linearizable reads asks the home which prefixes have local reads.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(2);

/// Limits both the probes in flight and the stored responses. That many probes cover the longest permitted W.
const PROBES_MAX: usize = 32;

impl Engine {
    /// Admits a linearizable read without a probe of its own. `floor` returns the revision that the read needs, or
    /// `None` if the read is not within the prefixes.
    ///
    /// If the read cannot be admitted in this way, the future never completes. So the caller must wait for an ordinary
    /// admission at the same time. It must also check a user's permissions afterwards. Cancel-safe.
    pub async fn local_view(
        &self,
        (reader, credential): (Reader, Option<Credential<'_>>),
        floor: impl Fn(&Floors) -> Option<Revision>,
    ) -> View {
        let probes = &self.probes.floors;
        probes.any_read.notify_one();
        let has_floor = |answer: &Answer| floor(&answer.floors).is_some();
        if probes.answers.borrow().back().is_some_and(has_floor) {
            probes.prefix_read.notify_one();
            if let Some(view) = Box::pin(self.wait_for_floor(reader, floor)).await
                && credential.is_none_or(|credential| self.auth().knows_probed_changes(credential))
            {
                HANDLES.local_reads.increment(1);
                return view;
            }
        }
        pending().await
    }

    async fn wait_for_floor(
        &self,
        reader: Reader,
        floor: impl Fn(&Floors) -> Option<Revision>,
    ) -> Option<View> {
        let began = Instant::now();
        let jumps = ClockJumps::now();
        let mode = self.mode();
        // The oldest usable response is the best, because it has the lowest floors.
        let is_usable = |answer: &&Answer| {
            began <= answer.sent + answer.floors.wait().mul_f64(Floors::USABLE_SHARE)
                && answer.mode == mode
                && !answer.may_be_older(&jumps)
        };
        let mut answers = self.probes.floors.answers.subscribe();
        let (required, epoch) = loop {
            if let Some(answer) = answers.borrow_and_update().iter().find(is_usable) {
                break (floor(&answer.floors)?, answer.floors.epoch);
            }
            answers.changed().await.ok()?;
        };
        // Also wait for every revision that this gateway has acknowledged, so that no client sees an older state than before.
        let required = required.max(self.acknowledged());
        self.replica
            .wait_for(required, began + REQUEST_TIMEOUT)
            .await;
        let view = self.view(reader, required)?;
        // A floor is meaningless in another epoch, where its revision number can stand for another change.
        let is_same_epoch = view.epoch.get() == epoch && self.epoch() == view.epoch;
        is_same_epoch.then_some(view)
    }

    /// Sends probes while there are linearizable reads. Never returns.
    pub(crate) async fn probe_floors(self: Arc<Self>) {
        let probes = &self.probes.floors;
        tokio::join!(
            self.probe_when(&probes.any_read, 1, DISCOVERY_INTERVAL),
            self.probe_when(&probes.prefix_read, PROBES_PER_READ, PROBE_INTERVAL),
        );
    }

    /// Sends `count` probes whenever they are `wanted`.
    async fn probe_when(&self, wanted: &Notify, count: usize, interval: Duration) {
        let mut in_flight = FuturesUnordered::new();
        let mut left = 0;
        let mut next = Instant::now();
        loop {
            tokio::select! {
                Some(()) = in_flight.next() => {}
                () = wanted.notified(), if left == 0 => left = count,
                () = sleep_until(next), if left > 0 && in_flight.len() < PROBES_MAX => {
                    (left, next) = (left - 1, Instant::now() + interval);
                    in_flight.push(self.send_floor_probe());
                }
            }
        }
    }

    async fn send_floor_probe(&self) {
        let sent = Instant::now();
        let mode = self.mode();
        let kind = match mode {
            Mode::Starting => return,
            Mode::Local => ReadIndex::Anonymous,
            Mode::Authorizing => ReadIndex::Node,
        };
        let Ok(floors) = with_timeout(REQUEST_TIMEOUT, self.home().floors(kind)).await else {
            return;
        };
        self.probes.floors.answers.send_if_modified(|answers| {
            let last = answers.back();
            if last.is_some_and(|last| last.sent > sent) {
                return false;
            }
            // After a change of users or roles, no user gets a local read until the home has confirmed the
            // permissions and the token again.
            if !floors.prefixes.is_empty()
                && last.is_none_or(|last| last.floors.users_version != floors.users_version)
            {
                self.auth().note_probed_change();
            }
            if answers.len() == PROBES_MAX {
                answers.pop_front();
            }
            answers.push_back(Answer { sent, mode, floors });
            true
        });
    }
}
