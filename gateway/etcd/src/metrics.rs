//! The frontend's Prometheus metrics and status counters.

use std::{
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use meridian_etcd_api::Method;
use metrics::{Counter, Histogram, Unit, counter, describe_counter, describe_histogram, histogram};
use serde::Serialize;
use tonic::Code;

use crate::{failure::Failure, metadata::ServedBy};

const CALLS: &str = "meridian_etcd_calls_total";
const SECONDS: &str = "meridian_etcd_call_seconds";
const STREAMS_OPENED: &str = "meridian_etcd_watch_streams_opened_total";
const STREAMS_CLOSED: &str = "meridian_etcd_watch_streams_closed_total";
const EVENTS: &str = "meridian_etcd_watch_events_total";
const CONNECTIONS_OPENED: &str = "meridian_etcd_connections_opened_total";
const CONNECTIONS_CLOSED: &str = "meridian_etcd_connections_closed_total";

/// Values of the `served_by` label, indexed by whether the call was local.
const SERVED_BY: [&str; 2] = ["home", "local"];

/// Registers the help texts of the frontend's metrics.
pub fn describe_metrics() {
    describe_counter!(CALLS, "Calls by method, source and gRPC code.");
    describe_histogram!(SECONDS, Unit::Seconds, "Latency of one in 64 calls.");
    describe_counter!(STREAMS_OPENED, "Local watch streams opened.");
    describe_counter!(STREAMS_CLOSED, "Local watch streams closed.");
    describe_counter!(EVENTS, "Watch events delivered.");
    describe_counter!(CONNECTIONS_OPENED, "Client connections opened.");
    describe_counter!(CONNECTIONS_CLOSED, "Client connections closed.");
}

/// The frontend's part of `/status.json`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct FrontendStatus {
    /// Open client connections.
    pub connections: u64,
    /// Connections rejected by a connection limit.
    pub connections_refused: u64,
    /// Reads served from the replica.
    pub reads_local: u64,
    /// Reads forwarded to the home.
    pub reads_home: u64,
    /// Successful writes.
    pub writes: u64,
    /// Failed calls.
    pub failures: u64,
    /// Open watch streams that the replica serves.
    pub watch_streams: u64,
    /// Watch events delivered.
    pub watch_events: u64,
}

/// Handles are registered on first use and cached, so that a call needs no lookup by name.
#[derive(Default)]
struct MethodMetrics {
    succeeded: [OnceLock<Counter>; 2],
    failed: [OnceLock<Counter>; Code::Unauthenticated as usize + 1],
    seconds: [OnceLock<Histogram>; 2],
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
    methods: Vec<MethodMetrics>,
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
            methods: Method::ALL.iter().map(|_| Default::default()).collect(),
            totals: Totals::default(),
            streams_opened: counter!(STREAMS_OPENED),
            streams_closed: counter!(STREAMS_CLOSED),
            events: counter!(EVENTS),
            connections_opened: counter!(CONNECTIONS_OPENED),
            connections_closed: counter!(CONNECTIONS_CLOSED),
        }
    }

    pub(crate) fn record_call(&self, method: Method, result: Result<&ServedBy, &Failure>) {
        let handles = &self.methods[method as usize];
        let (handle, label, code) = match result.map(|source| usize::from(source.is_local())) {
            Ok(source) => (&handles.succeeded[source], SERVED_BY[source], Code::Ok),
            Err(failure) => (&handles.failed[failure.code as usize], "none", failure.code),
        };
        let counter = handle.get_or_init(|| {
            let code = format!("{code:?}");
            counter!(CALLS, "method" => method.path(), "served_by" => label, "code" => code)
        });
        counter.increment(1);
        let total = match result {
            Ok(ServedBy::Local(_)) => &self.totals.reads_local,
            Ok(ServedBy::Home(_)) if method.is_repeatable() => &self.totals.reads_home,
            Ok(ServedBy::Home(_)) => &self.totals.writes,
            Err(_) => &self.totals.failures,
        };
        total.fetch_add(1, Relaxed);
    }

    pub(crate) fn record_latency(&self, method: Method, is_local: bool, latency: Duration) {
        let label = SERVED_BY[usize::from(is_local)];
        self.methods[method as usize].seconds[usize::from(is_local)]
            .get_or_init(|| histogram!(SECONDS, "method" => method.path(), "served_by" => label))
            .record(latency);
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

    pub(crate) fn status(&self, connections: u64, connections_refused: u64) -> FrontendStatus {
        FrontendStatus {
            connections,
            connections_refused,
            reads_local: self.totals.reads_local.load(Relaxed),
            reads_home: self.totals.reads_home.load(Relaxed),
            writes: self.totals.writes.load(Relaxed),
            failures: self.totals.failures.load(Relaxed),
            watch_streams: self.totals.watch_streams.load(Relaxed),
            watch_events: self.totals.watch_events.load(Relaxed),
        }
    }
}
