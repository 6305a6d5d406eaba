//! Sends read-index probes, each of which fetches the home's current revision for a batch of waiting reads.
//!
//! A linearizable read needs a revision that the home has reported after the read began (Raft thesis, section 6.4).
//! One call per read would overload the home, so reads share probes:
//!
//! 1. A read joins the batch of the *next* probe. It must never use a probe that is already in flight, because that
//!    probe may have missed a write that was acknowledged just before the read began.
//! 2. One task sends the probe as soon as the `Pacer` allows, and starts a new batch.
//! 3. All reads of the batch receive the probe's result.
//!
//! Several probes may be in flight. With only one, a read would wait for up to two round trips. The `Pacer` spreads
//! the probes over a round trip, so a read waits for little more than one (decision 0003).
//!
//! While no read is waiting, the task sends probes at a low rate, which measure the replica's staleness.

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use futures_util::{FutureExt, StreamExt, stream::FuturesUnordered};
use meridian_home::{CallError, EtcdError, ResponseHeader};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

use crate::error::{no_response, with_timeout};

/// This timeout is longer than the `Home`'s own (3 s), because the `Home`'s error is more specific.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);

/// The size of the token bucket, and how many tokens it gains per round trip.
const PROBES_PER_ROUND_TRIP: u32 = 15;

/// Limits the load on the home when it responds more slowly than the RTT estimate.
const IN_FLIGHT_MAX: usize = 32;

/// Limits the rate to 2,000 probes per second, however near the home is.
const MIN_REFILL_INTERVAL: Duration = Duration::from_micros(500);

/// While tokens are scarce, a probe waits for more reads to join: for 1/`LINGER_DIVISOR` of a round trip, and at most for
/// `MAX_LINGER_DELAY`.
const LINGER_DIVISOR: u32 = 160;
const MAX_LINGER_DELAY: Duration = Duration::from_micros(500);

/// Shorter delays are skipped, because switching to a blocking thread takes about as long.
const MIN_DELAY: Duration = Duration::from_micros(100);

/// Tokio's timer can be late by this much, so shorter delays use `thread::sleep` on a blocking thread.
const TIMER_PRECISION: Duration = Duration::from_millis(2);

/// For this long after a read with bounded staleness, probes are sent at `FREQUENT_INTERVAL`. The next such read then
/// finds the replica fresh enough, and need not wait for a probe.
const FREQUENT_PERIOD: Duration = Duration::from_secs(60);
const FREQUENT_INTERVAL: Duration = Duration::from_millis(100);

/// Shortens the time between probes while clients read with bounded staleness.
#[derive(Default)]
pub(crate) struct BoundedReads {
    /// Whether such a read has arrived since the last probe. Reads set only this flag, so that they take no lock.
    is_new: AtomicBool,
    last_seen: Mutex<Option<Instant>>,
}

impl BoundedReads {
    #[inline]
    pub(crate) fn note(&self) {
        if !self.is_new.load(Relaxed) {
            self.is_new.store(true, Relaxed);
        }
    }

    /// Returns the time until the next probe, which is `idle` unless a bounded read has arrived recently.
    pub(crate) fn next_interval(&self, idle: Duration) -> Duration {
        let mut last_seen = self.last_seen.lock();
        if self.is_new.swap(false, Relaxed) {
            *last_seen = Some(Instant::now());
        }
        match *last_seen {
            Some(at) if at.elapsed() < FREQUENT_PERIOD => FREQUENT_INTERVAL.min(idle),
            _ => idle,
        }
    }
}

/// A successful probe.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Probe {
    pub(crate) sent: Instant,
    pub(crate) header: ResponseHeader,
}

pub(crate) type ProbeResult = Result<Probe, CallError>;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProbePurpose {
    /// Reads are waiting for the probe.
    Read,
    /// The probe only measures staleness, so it may be delayed and combined with those of other nodes.
    Staleness,
}

#[derive(Default)]
pub(crate) struct Probes {
    /// Reads subscribe to the result of the next probe.
    /// The channel is closed while no read is waiting.
    next: Mutex<watch::Sender<Option<ProbeResult>>>,
    requested: Notify,
}

impl Probes {
    /// Waits for the result of a probe that is sent after this call.
    pub(crate) async fn join(&self) -> ProbeResult {
        let mut batch = self.next.lock().subscribe();
        self.requested.notify_one();
        let _ = batch.changed().await;
        let result = batch.borrow().clone();
        result.unwrap_or_else(|| Err(no_response(EtcdError::STOPPED)))
    }

    /// Sends probes forever: whenever reads are waiting, and otherwise at the time that `next` returns.
    /// `observe` receives each result before the reads do.
    pub(crate) async fn run<F: Future<Output = Result<ResponseHeader, CallError>>>(
        &self,
        next: impl Fn() -> Instant,
        send: impl Fn(ProbePurpose) -> F,
        observe: impl Fn(&ProbeResult),
    ) {
        let mut pacer = Pacer::new(Instant::now());
        let mut idle_due = None;
        let mut in_flight = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                Some(done) = in_flight.next() => {
                    let (batch, purpose, result): (watch::Sender<_>, _, ProbeResult) = done;
                    if let (Ok(probe), ProbePurpose::Read) = (&result, purpose) {
                        pacer.record_round_trip(probe.sent.elapsed());
                    }
                    observe(&result);
                    batch.send_replace(Some(result));
                }
                () = self.wait_until_due(&mut pacer, idle_due), if in_flight.len() < IN_FLIGHT_MAX => {
                    let batch = std::mem::take(&mut *self.next.lock());
                    let purpose = if batch.is_closed() { ProbePurpose::Staleness } else { ProbePurpose::Read };
                    let sent = Instant::now();
                    pacer.record_sent(sent);
                    idle_due = Some(next());
                    in_flight.push(with_timeout(PROBE_TIMEOUT, send(purpose)).map(move |result| {
                        (batch, purpose, result.map(|header| Probe { sent, header }))
                    }));
                }
            }
        }
    }

    /// Waits until a probe is needed and the pacer allows it. The first probe is due at once. Cancel-safe.
    async fn wait_until_due(&self, pacer: &mut Pacer, idle_due: Option<Instant>) {
        // A notification can be left over from reads that an earlier probe has served.
        while self.next.lock().is_closed() {
            let Some(idle_due) = idle_due else { return };
            tokio::select! {
                // Yielding lets reads that arrived at the same time join.
                () = self.requested.notified() => tokio::task::yield_now().await,
                () = tokio::time::sleep_until(idle_due) => return,
            }
        }
        match pacer.delay(Instant::now()) {
            Duration::ZERO => tokio::task::yield_now().await,
            delay if delay > TIMER_PRECISION => tokio::time::sleep(delay).await,
            delay => _ = meridian_runtime::spawn_blocking(move || std::thread::sleep(delay)).await,
        }
    }
}

/// A token bucket that limits the rate of probes to `PROBES_PER_ROUND_TRIP` per round trip to the home.
struct Pacer {
    round_trip: Duration,
    tokens: f64,
    refilled: Instant,
    requested_at: Option<Instant>,
}

impl Pacer {
    fn new(now: Instant) -> Self {
        Self {
            round_trip: MIN_REFILL_INTERVAL * PROBES_PER_ROUND_TRIP,
            tokens: f64::from(PROBES_PER_ROUND_TRIP),
            refilled: now,
            requested_at: None,
        }
    }

    /// Smooths the estimate like TCP (RFC 6298).
    fn record_round_trip(&mut self, sample: Duration) {
        self.round_trip = (self.round_trip * 7 + sample) / 8;
    }

    /// Returns how much longer the next probe must wait. The linger time counts from the first call
    /// since the previous probe was sent.
    fn delay(&mut self, now: Instant) -> Duration {
        self.refill(now);
        let waited = now - *self.requested_at.get_or_insert(now);
        let mut delay = self.refill_interval().mul_f64((1.0 - self.tokens).max(0.0));
        if self.tokens < f64::from(PROBES_PER_ROUND_TRIP) / 2.0 {
            let linger = (self.round_trip / LINGER_DIVISOR).min(MAX_LINGER_DELAY);
            delay = delay.max(linger.saturating_sub(waited));
        }
        if delay < MIN_DELAY {
            Duration::ZERO
        } else {
            delay
        }
    }

    fn record_sent(&mut self, now: Instant) {
        self.refill(now);
        self.tokens = (self.tokens - 1.0).max(-1.0);
        self.requested_at = None;
    }

    fn refill_interval(&self) -> Duration {
        (self.round_trip / PROBES_PER_ROUND_TRIP).max(MIN_REFILL_INTERVAL)
    }

    fn refill(&mut self, now: Instant) {
        let gained = (now - self.refilled).div_duration_f64(self.refill_interval());
        self.tokens = (self.tokens + gained).min(f64::from(PROBES_PER_ROUND_TRIP));
        self.refilled = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates constant demand.
    fn probes_sent_in(seconds: u64, round_trip: Duration) -> usize {
        let start = Instant::now();
        let mut pacer = Pacer::new(start);
        for _ in 0..100 {
            pacer.record_round_trip(round_trip);
        }
        let mut now = start;
        let mut sent = 0;
        while now < start + Duration::from_secs(seconds) {
            let wait = pacer.delay(now);
            now += wait;
            if wait.is_zero() {
                pacer.record_sent(now);
                sent += 1;
                now += Duration::from_micros(50);
            }
        }
        sent
    }

    #[tokio::test(start_paused = true)]
    async fn probes_are_frequent_for_a_minute_however_many_other_reads_send() {
        let idle = Duration::from_secs(1);
        let reads = BoundedReads::default();
        assert_eq!(reads.next_interval(idle), idle);
        reads.note();
        for _ in 0..6000 {
            assert_eq!(reads.next_interval(idle), FREQUENT_INTERVAL);
            tokio::time::advance(Duration::from_millis(10)).await;
        }
        assert_eq!(reads.next_interval(idle), idle);
    }

    #[test]
    fn at_most_200_probes_per_second_at_80_ms_rtt() {
        let sent = probes_sent_in(10, Duration::from_millis(80));
        assert!(sent <= 2000, "{sent}");
        assert!(sent >= 1500, "{sent}");
    }

    #[test]
    fn single_reader_near_the_home_is_not_delayed() {
        let start = Instant::now();
        let mut pacer = Pacer::new(start);
        for _ in 0..100 {
            pacer.record_round_trip(Duration::from_micros(400));
        }
        for n in 0..50 {
            let now = start + Duration::from_millis(n);
            assert_eq!(pacer.delay(now), Duration::ZERO);
            pacer.record_sent(now);
        }
    }
}
