//! Counts and times every client request, in the same two metrics for all protocols.
//!
//! The recorder of the `metrics` crate buffers each sample of a histogram, which is too expensive for
//! local reads. Here a request costs two clock readings and three atomic additions.

use std::{
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Instant,
};

use parking_lot::Mutex;

crate::declare_metrics! {
    /// Client requests that have ended, with the protocol's own status code. A stream counts once, when it opens.
    Counter REQUESTS = "meridian_client_requests_total" {
        protocol,
        method,
        code,
        outcome: "ok" | "client_error" | "server_error" | "canceled"
    };
    /// Latency of client requests, except streams, locks, blocking queries and maintenance.
    Histogram DURATION = "meridian_client_request_duration_seconds" {
        protocol,
        method
    };
}

/// All histograms have the same buckets, so that they can be summed over nodes.
pub(super) const BUCKETS_SECONDS: [f64; 17] = [
    0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5,
    1.0, 2.5, 5.0, 10.0,
];

/// The protocols have up to about 70 methods and 21 codes.
const METHODS_MAX: usize = 128;
const CODES_MAX: usize = 32;

/// The protocols that have had a request.
static PROTOCOLS: Mutex<Vec<&ProtocolStats>> = Mutex::new(Vec::new());

/// How a request ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestOutcome {
    /// It succeeded.
    Ok,
    /// The request itself caused the error, as with a missing key or permission.
    ClientError,
    /// The service was unavailable, overloaded or too slow.
    ServerError,
    /// The client gave up, or the connection closed, before the response.
    Canceled,
}

impl RequestOutcome {
    fn label(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::ClientError => "client_error",
            Self::ServerError => "server_error",
            Self::Canceled => "canceled",
        }
    }
}

/// The request statistics of one protocol. Slots are filled in the order of first use.
pub struct ProtocolStats {
    name: &'static str,
    methods: [OnceLock<(&'static str, Box<MethodStats>)>; METHODS_MAX],
}

#[derive(Default)]
struct MethodStats {
    codes: [OnceLock<(String, RequestOutcome, AtomicU64)>; CODES_MAX],
    buckets: [AtomicU64; BUCKETS_SECONDS.len() + 1],
    micros: AtomicU64,
}

/// A request in progress. It counts as canceled if it is dropped before [`RequestTimer::finish`].
pub struct RequestTimer {
    stats: Option<&'static MethodStats>,
    started: Option<Instant>,
}

impl ProtocolStats {
    /// `name` is the value of the label `protocol`.
    pub const fn new(name: &'static str) -> Self {
        Self {
            name,
            methods: [const { OnceLock::new() }; METHODS_MAX],
        }
    }

    /// Starts a request. `started` is `None` if the request waits by design, as for a lock. Such a
    /// request is not timed, and canceling it is not a failure.
    pub fn start(&'static self, method: &'static str, started: Option<Instant>) -> RequestTimer {
        let mut slots = self.methods.iter().map(|slot| {
            slot.get_or_init(|| {
                self.register();
                (method, Box::default())
            })
        });
        let stats = slots
            .find(|(name, _)| *name == method)
            .map(|(_, stats)| &**stats);
        RequestTimer { stats, started }
    }

    fn register(&'static self) {
        let mut all = PROTOCOLS.lock();
        if !all.iter().any(|known| std::ptr::eq(*known, self)) {
            all.push(self);
        }
    }

    fn render(&self, labels: &str, counts: &mut String, durations: &mut String) {
        for (method, stats) in self.methods.iter().map_while(OnceLock::get) {
            let labels = format!("{labels},protocol=\"{}\",method=\"{method}\"", self.name);
            for (code, outcome, count) in stats.codes.iter().map_while(OnceLock::get) {
                let outcome = outcome.label();
                let count = count.load(Relaxed);
                *counts += &format!(
                    "{REQUESTS}{{{labels},code=\"{code}\",outcome=\"{outcome}\"}} {count}\n"
                );
            }
            if stats.buckets.iter().all(|bucket| bucket.load(Relaxed) == 0) {
                continue;
            }
            let bounds = BUCKETS_SECONDS
                .iter()
                .map(f64::to_string)
                .chain(["+Inf".to_owned()]);
            let mut count = 0;
            for (bucket, bound) in stats.buckets.iter().zip(bounds) {
                count += bucket.load(Relaxed);
                *durations += &format!("{DURATION}_bucket{{{labels},le=\"{bound}\"}} {count}\n");
            }
            let sum = stats.micros.load(Relaxed) as f64 / 1e6;
            *durations += &format!(
                "{DURATION}_sum{{{labels}}} {sum}\n{DURATION}_count{{{labels}}} {count}\n"
            );
        }
    }
}

impl RequestTimer {
    /// Records the result, unless one is recorded already. `code` must not come from the client.
    pub fn finish(&mut self, code: &str, outcome: RequestOutcome) {
        let Some(stats) = self.stats.take() else {
            return;
        };
        let new = || (code.to_owned(), outcome, AtomicU64::new(0));
        let mut slots = stats.codes.iter().map(|slot| slot.get_or_init(new));
        if let Some((.., count)) = slots.find(|slot| slot.1 == outcome && slot.0 == code) {
            count.fetch_add(1, Relaxed);
        }
        if let Some(started) = self.started {
            let seconds = started.elapsed().as_secs_f64();
            stats.buckets[BUCKETS_SECONDS.partition_point(|bound| *bound < seconds)]
                .fetch_add(1, Relaxed);
            stats
                .micros
                .fetch_add((seconds * 1e6 + 0.5) as u64, Relaxed);
        }
    }
}

impl Drop for RequestTimer {
    fn drop(&mut self) {
        self.finish(
            "none",
            self.started
                .map_or(RequestOutcome::Ok, |_| RequestOutcome::Canceled),
        );
    }
}

/// The requests of all protocols that have ended in this process.
#[derive(Clone, Copy, Debug, Default)]
pub struct RequestTotals {
    /// Those that the service has failed, or that their clients have given up.
    pub failures: u64,
    buckets: [u64; BUCKETS_SECONDS.len() + 1],
}

impl RequestTotals {
    /// Reads the counters.
    pub fn now() -> Self {
        let mut totals = Self::default();
        for protocol in PROTOCOLS.lock().iter() {
            for (_, stats) in protocol.methods.iter().map_while(OnceLock::get) {
                totals.add(stats);
            }
        }
        totals
    }

    fn add(&mut self, stats: &MethodStats) {
        for (_, outcome, count) in stats.codes.iter().map_while(OnceLock::get) {
            if matches!(
                outcome,
                RequestOutcome::ServerError | RequestOutcome::Canceled
            ) {
                self.failures += count.load(Relaxed);
            }
        }
        for (total, bucket) in self.buckets.iter_mut().zip(&stats.buckets) {
            *total += bucket.load(Relaxed);
        }
    }

    /// Returns the 99th percentile of the latency since `earlier`, in seconds, unless there was no request. It is rounded up
    /// to a bucket of the histogram, and is at most 10.
    pub fn p99_seconds_since(&self, earlier: &Self) -> Option<f64> {
        let pairs = self.buckets.iter().zip(earlier.buckets);
        let mut counts = pairs.map(|(now, before)| now.saturating_sub(before));
        let all: u64 = counts.clone().sum();
        let mut faster = 0;
        let index = counts.position(|count| {
            faster += count;
            count > 0 && faster * 100 >= all * 99
        })?;
        BUCKETS_SECONDS
            .get(index)
            .or(BUCKETS_SECONDS.last())
            .copied()
    }
}

/// Returns both metrics as Prometheus text, with `labels` on every sample.
pub(super) fn render(labels: &str) -> String {
    let mut counts = METRICS[0].header();
    let mut durations = METRICS[1].header();
    for protocol in PROTOCOLS.lock().iter() {
        protocol.render(labels, &mut counts, &mut durations);
    }
    format!("{counts}\n{durations}\n")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn percentile_counts_only_the_requests_of_the_interval() {
        let mut earlier = RequestTotals::default();
        earlier.buckets[17] = 500;
        let mut now = earlier;
        assert_eq!(now.p99_seconds_since(&earlier), None);
        now.buckets[4] += 99;
        now.buckets[17] += 1;
        assert_eq!(now.p99_seconds_since(&earlier), Some(0.001));
        now.buckets[17] += 1;
        assert_eq!(now.p99_seconds_since(&earlier), Some(10.0));
    }

    #[test]
    fn abandoned_request_is_canceled_unless_it_waits_by_design() {
        static ETCD: ProtocolStats = ProtocolStats::new("etcd");
        let earlier = Instant::now() - Duration::from_secs(11);
        ETCD.start("Put", Some(earlier))
            .finish("Ok", RequestOutcome::Ok);
        drop(ETCD.start("Put", Some(earlier)));
        drop(ETCD.start("Lock", None));
        let text = render("node=\"a\"").replace('"', "");
        for expected in [
            "total{node=a,protocol=etcd,method=Put,code=Ok,outcome=ok} 1\n",
            "method=Put,code=none,outcome=canceled} 1\n",
            "method=Lock,code=none,outcome=ok} 1\n",
            "method=Put,le=10} 0\n",
            "method=Put,le=+Inf} 2\n",
        ] {
            assert!(text.contains(expected), "{expected} is not in\n{text}");
        }
        assert!(!text.contains("method=Lock,le="));
    }
}
