//! The frontend's Prometheus metrics and status counters.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use http::HeaderMap;
use meridian_engine::RequestCounts;
use meridian_etcd_api::{Latency, Method, Shape};
use meridian_runtime::{
    telemetry::requests::{ProtocolStats, RequestOutcome, RequestTimer},
    trace::Span,
};
use metrics::{Counter, counter};
use tonic::Code;

use crate::{failure::Failure, metadata::ServedBy};

static REQUESTS: ProtocolStats = ProtocolStats::new("etcd");

meridian_runtime::declare_metrics! {
    /// Local watch streams opened.
    Counter STREAMS_OPENED = "meridian_etcd_watch_streams_opened_total";
    /// Local watch streams closed.
    Counter STREAMS_CLOSED = "meridian_etcd_watch_streams_closed_total";
    /// Watch events delivered.
    Counter EVENTS = "meridian_etcd_watch_events_total";
    /// Client connections opened.
    Counter CONNECTIONS_OPENED = "meridian_etcd_connections_opened_total";
    /// Client connections closed.
    Counter CONNECTIONS_CLOSED = "meridian_etcd_connections_closed_total";
}

/// The timer and the span of a call in progress.
pub(crate) struct CallTelemetry {
    method: Method,
    timer: RequestTimer,
    pub(crate) span: Span,
}

impl CallTelemetry {
    pub(crate) fn start(method: Method, headers: &HeaderMap) -> Self {
        let is_timed = method.shape() == Shape::Unary && method.latency() == Latency::Normal;
        Self {
            method,
            timer: REQUESTS.start(method.name(), is_timed.then(std::time::Instant::now)),
            span: Span::of_request(method.name(), headers),
        }
    }

    fn fail(&mut self, code: Code) {
        let outcome = match code {
            Code::DeadlineExceeded if self.method.latency() == Latency::Blocking => {
                RequestOutcome::ClientError
            }
            Code::Unavailable
            | Code::DeadlineExceeded
            | Code::ResourceExhausted
            | Code::Internal
            | Code::DataLoss
            | Code::Unknown => RequestOutcome::ServerError,
            _ => RequestOutcome::ClientError,
        };
        let code = format!("{code:?}");
        self.timer.finish(&code, outcome);
        self.span.fail(code);
    }
}

#[derive(Default)]
struct Totals {
    reads_local: AtomicU64,
    reads_home: AtomicU64,
    writes: AtomicU64,
    failures: AtomicU64,
    watch_streams: AtomicU64,
    watch_events: AtomicU64,
}

pub(crate) struct FrontendMetrics {
    totals: Totals,
    streams_opened: Counter,
    streams_closed: Counter,
    events: Counter,
    pub(crate) connections_opened: Counter,
    pub(crate) connections_closed: Counter,
}

impl FrontendMetrics {
    pub(crate) fn new() -> Self {
        Self {
            totals: Totals::default(),
            streams_opened: counter!(STREAMS_OPENED),
            streams_closed: counter!(STREAMS_CLOSED),
            events: counter!(EVENTS),
            connections_opened: counter!(CONNECTIONS_OPENED),
            connections_closed: counter!(CONNECTIONS_CLOSED),
        }
    }

    pub(crate) fn record_call(&self, mut call: CallTelemetry, result: Result<&ServedBy, &Failure>) {
        match result {
            Ok(source) => {
                call.timer.finish("Ok", RequestOutcome::Ok);
                call.span.set(
                    "meridian.served_by",
                    if source.is_local() { "local" } else { "home" },
                );
            }
            Err(failure) => call.fail(failure.code),
        }
        let total = match result {
            Ok(ServedBy::Local(..)) => &self.totals.reads_local,
            Ok(ServedBy::Home(_)) if call.method.is_repeatable() => &self.totals.reads_home,
            Ok(ServedBy::Home(_)) => &self.totals.writes,
            Err(_) => &self.totals.failures,
        };
        total.fetch_add(1, Relaxed);
    }

    pub(crate) fn watch_stream_opened(&self) {
        self.streams_opened.increment(1);
        self.totals.watch_streams.fetch_add(1, Relaxed);
    }

    pub(crate) fn watch_stream_closed(&self) {
        self.streams_closed.increment(1);
        self.totals.watch_streams.fetch_sub(1, Relaxed);
    }

    pub(crate) fn record_events(&self, count: usize) {
        self.events.increment(count as u64);
        self.totals.watch_events.fetch_add(count as u64, Relaxed);
    }

    pub(crate) fn requests(&self) -> RequestCounts {
        RequestCounts {
            reads_local: self.totals.reads_local.load(Relaxed),
            reads_home: self.totals.reads_home.load(Relaxed),
            writes: self.totals.writes.load(Relaxed),
        }
    }

    pub(crate) fn figures(&self) -> [(&'static str, u64); 3] {
        [
            ("failures", self.totals.failures.load(Relaxed)),
            ("watch_streams", self.totals.watch_streams.load(Relaxed)),
            ("watch_events", self.totals.watch_events.load(Relaxed)),
        ]
    }
}
