//! Spans for OpenTelemetry traces, and their W3C `traceparent` header.
//!
//! Until [`enable`] is called, a span costs one atomic load. Spans must not contain keys, values,
//! credentials or any other text from a client.

use std::{
    fmt::Display,
    future::poll_fn,
    pin::Pin,
    sync::OnceLock,
    time::{Duration, Instant, SystemTime},
};

use aws_lc_rs::digest::{SHA256, digest};
use http::{HeaderMap, HeaderValue};
use tokio::sync::mpsc;

const TRACEPARENT: &str = "traceparent";

/// The maximum number of finished spans queued for the exporter. They take about 1 MiB.
pub const QUEUED_SPANS_MAX: usize = 2048;

crate::declare_metrics! {
    /// Sampled spans that were dropped because the export queue was full.
    Counter DROPPED = "meridian_trace_spans_dropped_total";
}

static TRACER: OnceLock<Tracer> = OnceLock::new();

tokio::task_local! {
    static CURRENT: SpanContext;
}

struct Tracer {
    node: String,
    samples_per_million: u32,
    finished: mpsc::Sender<Box<SpanData>>,
}

/// Starts recording, and returns the queue of finished spans. `node` is `region/name`. Returns `None`
/// if recording is already enabled.
pub fn enable(node: String, samples_per_million: u32) -> Option<mpsc::Receiver<Box<SpanData>>> {
    let (finished, queue) = mpsc::channel(QUEUED_SPANS_MAX);
    TRACER
        .set(Tracer {
            node,
            samples_per_million,
            finished,
        })
        .ok()?;
    Some(queue)
}

/// Identifies a span.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpanContext {
    /// The id of the trace.
    pub trace: u128,
    /// The id of the span.
    pub span: u64,
}

/// The role of a span, numbered as in OTLP.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs, reason = "the names are OpenTelemetry's own")]
pub enum SpanKind {
    Internal = 1,
    Server = 2,
    Client = 3,
    Producer = 4,
    Consumer = 5,
}

/// A recorded span.
#[derive(Debug)]
#[allow(missing_docs, reason = "documented only where the name is not enough")]
pub struct SpanData {
    pub name: &'static str,
    pub kind: SpanKind,
    pub context: SpanContext,
    /// The id of the parent span.
    pub parent: Option<u64>,
    pub start: SystemTime,
    pub duration: Duration,
    pub attributes: Vec<(&'static str, String)>,
    /// The status code, if the operation failed.
    pub error: Option<String>,
    started: Instant,
}

/// The node from which a relayed message came.
#[derive(Clone, Copy)]
pub struct Sender<'a> {
    /// Its `region/name`.
    pub node: &'a dyn Display,
    /// The number of links between the message's producer and this sender.
    pub hops: u8,
}

/// A span that ends when it is dropped. It does nothing unless its trace is sampled.
#[must_use]
pub struct Span(Option<Box<SpanData>>);

impl Span {
    /// Starts a new trace, if it is sampled.
    #[inline]
    pub fn root(name: &'static str, kind: SpanKind) -> Self {
        Self(TRACER.get().and_then(|tracer| {
            if tracer.samples(fastrand::u32(..)) {
                tracer.start(name, kind, fastrand::u128(1..), None)
            } else {
                None
            }
        }))
    }

    /// Starts the span of a client's request. A valid `traceparent` decides whether it is sampled.
    #[inline]
    pub fn of_request(name: &'static str, headers: &HeaderMap) -> Self {
        match TRACER.get().and_then(|_| parse(headers)) {
            Some(_) => Self::continued(name, headers),
            None => Self::root(name, SpanKind::Server),
        }
    }

    /// Continues the trace in `headers`, if there is a sampled one.
    #[inline]
    pub fn continued(name: &'static str, headers: &HeaderMap) -> Self {
        Self(TRACER.get().and_then(|tracer| {
            let (parent, _) = parse(headers).filter(|(_, is_sampled)| *is_sampled)?;
            tracer.start(name, SpanKind::Server, parent.trace, Some(parent.span))
        }))
    }

    /// Starts a child of the current span, which [`Span::scope`] sets.
    #[inline]
    pub fn child(name: &'static str, kind: SpanKind) -> Self {
        Self(TRACER.get().and_then(|tracer| {
            let parent = CURRENT.try_with(|parent| *parent).ok()?;
            tracer.start(name, kind, parent.trace, Some(parent.span))
        }))
    }

    /// Starts this node's span for a message that nodes relay unchanged. Its producer has no `sender`.
    ///
    /// The message carries no context. All nodes derive the same ids and sampling decision from its `key`.
    #[inline]
    pub fn relayed(
        name: &'static str,
        sender: Option<Sender<'_>>,
        key: impl FnOnce() -> String,
    ) -> Self {
        Self(TRACER.get().and_then(|tracer| {
            let trace = Some(hash(&key())).filter(|trace| tracer.samples(*trace as u32))?;
            tracer.start_relayed(name, trace, sender)
        }))
    }

    /// Adds an attribute.
    #[inline]
    pub fn with(mut self, key: &'static str, value: impl Display) -> Self {
        self.set(key, value);
        self
    }

    /// Adds an attribute to a span in progress.
    #[inline]
    pub fn set(&mut self, key: &'static str, value: impl Display) {
        if let Some(data) = &mut self.0 {
            data.attributes.push((key, value.to_string()));
        }
    }

    /// Marks the operation as failed.
    pub fn fail(&mut self, code: impl Display) {
        if let Some(data) = &mut self.0 {
            data.error = Some(code.to_string());
        }
    }

    /// Makes this span the parent of an outgoing request.
    #[inline]
    pub fn inject(&self, headers: &mut HeaderMap) {
        if let Some(data) = &self.0 {
            let SpanContext { trace, span } = data.context;
            let value = HeaderValue::try_from(format!("00-{trace:032x}-{span:016x}-01"));
            // The map can be full if a peer sent too many headers.
            let _ = headers.try_insert(TRACEPARENT, value.expect("the text is ASCII"));
        }
    }

    /// Runs `work` with this span as the parent of new spans. Marks the span as failed if `work` is dropped early.
    ///
    /// The caller pins `work`, so that the returned future holds only a reference and stays small.
    pub fn scope<F: Future>(&mut self, mut work: Pin<&mut F>) -> impl Future<Output = F::Output> {
        self.fail("canceled");
        poll_fn(move |cx| {
            let Some(data) = &mut self.0 else {
                return work.as_mut().poll(cx);
            };
            let result = CURRENT.sync_scope(data.context, || work.as_mut().poll(cx));
            if result.is_ready() {
                data.error = None;
            }
            result
        })
    }
}

impl Drop for Span {
    #[inline]
    fn drop(&mut self) {
        if let Some(data) = self.0.take()
            && let Some(tracer) = TRACER.get()
        {
            tracer.finish(data);
        }
    }
}

impl Tracer {
    fn samples(&self, random: u32) -> bool {
        random % 1_000_000 < self.samples_per_million
    }

    fn start(
        &self,
        name: &'static str,
        kind: SpanKind,
        trace: u128,
        parent: Option<u64>,
    ) -> Option<Box<SpanData>> {
        if self.finished.capacity() == 0 {
            metrics::counter!(DROPPED).increment(1);
            return None;
        }
        Some(Box::new(SpanData {
            name,
            kind,
            context: SpanContext {
                trace,
                span: fastrand::u64(1..),
            },
            parent,
            start: SystemTime::now(),
            duration: Duration::ZERO,
            attributes: Vec::new(),
            error: None,
            started: Instant::now(),
        }))
    }

    fn start_relayed(
        &self,
        name: &'static str,
        trace: u128,
        sender: Option<Sender<'_>>,
    ) -> Option<Box<SpanData>> {
        // A node that restarts can receive a message back from a node to which it has relayed it. Without the hops,
        // each of their spans would be the parent of the other.
        let id = |node: &dyn Display, hops: u16| hash(&format!("{trace} {node} {hops}")) as u64;
        let parent = sender.map(|sender| id(sender.node, sender.hops.into()));
        let hops = sender.map_or(0, |sender| u16::from(sender.hops) + 1);
        let kind = sender.map_or(SpanKind::Producer, |_| SpanKind::Consumer);
        let mut data = self.start(name, kind, trace, parent)?;
        data.context.span = id(&self.node, hops);
        Some(data)
    }

    fn finish(&self, mut data: Box<SpanData>) {
        data.duration = data.started.elapsed();
        if self.finished.try_send(data).is_err() {
            metrics::counter!(DROPPED).increment(1);
        }
    }
}

fn hash(text: &str) -> u128 {
    let hash = digest(&SHA256, text.as_bytes());
    u128::from_be_bytes(*hash.as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
}

/// Returns the parent in a valid `traceparent`, and whether its trace is sampled.
fn parse(headers: &HeaderMap) -> Option<(SpanContext, bool)> {
    let mut fields = headers.get(TRACEPARENT)?.to_str().ok()?.split('-');
    let mut hex = |digits: usize| {
        let is_hex = |byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
        let field = fields
            .next()
            .filter(|field| field.len() == digits && field.bytes().all(is_hex))?;
        u128::from_str_radix(field, 16).ok()
    };
    let version = hex(2)?;
    let trace = hex(32)?;
    let span = hex(16)? as u64;
    let flags = hex(2)?;
    // Later versions may append fields.
    let is_valid =
        trace != 0 && span != 0 && version != 0xff && (version > 0 || fields.next().is_none());
    is_valid.then_some((SpanContext { trace, span }, flags & 1 == 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDS: &str = "000000000000000000000000000000ab-00000000000000cd";

    fn headers(traceparent: &str) -> HeaderMap {
        let value = traceparent.replace("IDS", IDS).parse().unwrap();
        HeaderMap::from_iter([(TRACEPARENT.parse().unwrap(), value)])
    }

    #[test]
    fn only_a_valid_traceparent_is_accepted() {
        let parent = SpanContext {
            trace: 0xab,
            span: 0xcd,
        };
        assert_eq!(parse(&headers("00-IDS-01")), Some((parent, true)));
        assert_eq!(parse(&headers("01-IDS-02-more")), Some((parent, false)));
        for text in [
            "",
            "00-IDS",
            "ff-IDS-01",
            "00-IDS-01-more",
            "00-IDS-+1",
            "00-0IDS-01",
        ] {
            assert_eq!(parse(&headers(text)), None, "{text}");
        }
        for (from, to) in [("ab", "00"), ("cd", "00"), ("ab", "AB")] {
            assert_eq!(
                parse(&headers(&format!("00-{}-01", IDS.replace(from, to)))),
                None
            );
        }
    }

    #[test]
    fn a_message_that_returns_to_a_node_makes_no_cycle_of_spans() {
        let (finished, _queue) = mpsc::channel(1);
        let span = |node: &str, sender| {
            let tracer = Tracer {
                node: node.to_owned(),
                samples_per_million: 1_000_000,
                finished: finished.clone(),
            };
            tracer.start_relayed("test", 1, sender).unwrap()
        };
        let from = |node, hops| Some(Sender { node, hops });
        let hub = span("us/hub", None);
        let delegate = span("eu/a", from(&"us/hub", 0));
        let neighbour = span("eu/b", from(&"eu/a", 1));
        let restarted = span("eu/a", from(&"eu/b", 1));
        assert_eq!(hub.parent, None);
        assert_eq!(delegate.parent, Some(hub.context.span));
        assert_eq!(neighbour.parent, Some(delegate.context.span));
        assert_ne!(neighbour.parent, Some(restarted.context.span));
    }

    #[test]
    fn spans_are_recorded_only_while_enabled_sampled_and_within_the_limit() {
        let is_recorded = |traceparent| Span::of_request("test", &headers(traceparent)).0.is_some();
        assert!(!is_recorded("00-IDS-01"));
        let _queue = enable("eu/gw-1".to_owned(), 1_000_000).unwrap();
        assert!(!is_recorded("00-IDS-00"));
        assert!(is_recorded("invalid"));
        let recorded = (0..2 * QUEUED_SPANS_MAX).map(|_| usize::from(is_recorded("00-IDS-01")));
        assert_eq!(recorded.sum::<usize>(), QUEUED_SPANS_MAX - 1);
    }
}
