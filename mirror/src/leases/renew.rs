//! Renewals: every lease in its turn, in batches, each batch over one stream.
//!
//! Invariant: a lease whose renewal failed keeps its turn. When the standby cannot take renewals as
//! fast as they fall due, all of them are late alike, and the time that leases outlive a stop is
//! short by as much; none expires, for the hold is on all of them.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::StreamExt;
use meridian_home::{CallError, Outcome, cluster::Cluster, keepalive::Renewal};
use meridian_keyspace::LeaseId;
use meridian_runtime::Backoff;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Code;

use super::{Hold, LeaseKeeper, original_ttl, table};

/// A stream's renewals: a follower passes each on to its leader, a millisecond each.
const BATCH: usize = 256;

/// Streams at one time.
const STREAMS: usize = 4;

/// For one batch: a thousand times what it takes of a leader, and less than any hold that helps.
const BATCH_DEADLINE: Duration = Duration::from_secs(8);

/// Between two looks at what is due, so that renewals come in batches.
const PACE: Duration = Duration::from_millis(250);

/// After a failure.
const PAUSE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));

/// Renews until `stop`, or until the standby is promoted.
pub(super) async fn run(keeper: Arc<LeaseKeeper>, stop: CancellationToken) {
    let mut backoff = Backoff::new(PAUSE.0, PAUSE.1);
    let renewing = async {
        while !keeper.was_promoted() {
            match renew_due(&keeper).await {
                Ok(renewed) if renewed == BATCH * STREAMS => backoff.reset(),
                Ok(_) => {
                    backoff.reset();
                    sleep(PACE).await;
                }
                Err(error) => {
                    tracing::debug!(%error, "lease renewals failed, trying again");
                    backoff.pause().await;
                }
            }
        }
    };
    stop.run_until_cancelled(renewing).await;
}

/// Renews what is due, up to a bound; how many.
async fn renew_due(keeper: &LeaseKeeper) -> Result<usize, CallError> {
    let Some(hold) = keeper.hold.get().copied() else {
        return Ok(0);
    };
    let due = keeper
        .table
        .lock()
        .take_due(Instant::now(), BATCH * STREAMS);
    let batches = due.chunks(BATCH).map(<[LeaseId]>::to_vec);
    let mut failed = None;
    let mut renewing = futures_util::stream::iter(batches)
        .map(|batch| async { (renew(&keeper.standby, &batch).await, batch) })
        .buffer_unordered(STREAMS);
    while let Some((answer, batch)) = renewing.next().await {
        match answer {
            Ok(renewals) => renewals.iter().for_each(|one| note(keeper, one, hold)),
            Err(error) => {
                let mut table = keeper.table.lock();
                let now = Instant::now();
                batch.iter().for_each(|id| table.renew_at(*id, now));
                failed = Some(error);
            }
        }
    }
    failed.map_or(Ok(due.len()), Err)
}

/// One batch over one stream.
pub(super) async fn renew(standby: &Cluster, batch: &[LeaseId]) -> Result<Vec<Renewal>, CallError> {
    let renewing = standby.lease_keep_alive(batch);
    let Ok(answered) = timeout(BATCH_DEADLINE, renewing).await else {
        let told = "lease renewals were not answered in time";
        return Err(CallError::new(Code::DeadlineExceeded, told, Outcome::Unknown));
    };
    answered
}

fn note(keeper: &LeaseKeeper, renewal: &Renewal, hold: Hold) {
    let id = renewal.lease;
    let mut table = keeper.table.lock();
    if renewal.ttl <= 0 {
        tracing::debug!(lease = %id, "a lease is no longer on the standby");
        table.forget(id);
        return;
    }
    if original_ttl(renewal.ttl, hold).is_none() {
        if keeper.is_shared() {
            // Somebody else's, taken over before that was known.
            table.forget(id);
            return;
        }
        keeper.warn_of_bare(id);
    }
    table.renew_at(id, next_due(renewal.ttl, hold));
}

/// When a lease that has `ttl` seconds from now is renewed next: early by up to a quarter, so that
/// leases granted together do not stay together.
pub(super) fn next_due(ttl: i64, hold: Hold) -> Instant {
    let early = 1.0 - fastrand::f64() / 4.0;
    Instant::now() + table::interval(ttl, hold).mul_f64(early)
}
