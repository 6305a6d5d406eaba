//! Reads: Consul's consistency modes on the engine's levels, and blocking queries.
//!
//! Invariants: the engine alone admits; an index that is told is never zero; a read that blocks is
//! answered when its index has passed the one the client knows, or when its time is up; one that finds
//! nothing, as before, goes on waiting: others moved the index.

use std::time::{Duration, Instant};

use meridian_engine::{AdmitError, Admission, Level, Reader, View};
use meridian_keyspace::Revision;

use super::{Response, Request, ApiError};
use crate::{
    catalog::{Index, Topic},
    door::Store,
    model::duration,
};

/// How long a blocking query waits when it does not say, and at most.
const WAIT_DEFAULT: Duration = Duration::from_secs(5 * 60);
const WAIT_MAX: Duration = Duration::from_secs(10 * 60);

/// The part of a wait that is added at random, so that clients do not come back all at once.
const JITTER: u32 = 16;

/// What Consul calls the mode that an answer was read in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effective {
    Leader,
    Consistent,
    Stale,
}

impl Effective {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Consistent => "consistent",
            Self::Stale => "stale",
        }
    }
}

/// How a read is to be done.
pub(crate) struct Mode {
    pub(crate) level: Level,
    pub(crate) effective: Effective,
    /// The index its client knows; zero for one that does not wait.
    pub(crate) index: u64,
    pub(crate) wait: Duration,
    /// Whether its client would take an answer out of an agent's cache. The replica is none, and is
    /// never older than one.
    cached: bool,
}

/// One who blocks, from look to look.
struct Blocked {
    /// The index that its client knows.
    known: u64,
    /// Whether the look before this one found nothing.
    missing: bool,
    /// The index of the previous evaluation.
    previous: Option<u64>,
}

impl Blocked {
    /// Whether to answer now. A deletion counts; a record that is still missing does not. A change
    /// during the wait counts even if the client's index is higher: that index may come from before
    /// a failover, or from a gateway that was cut off.
    fn is_news(&mut self, index: u64, found: bool) -> bool {
        let changed = self
            .previous
            .replace(index)
            .is_some_and(|previous| previous != index);
        let still_missing = std::mem::replace(&mut self.missing, !found) && !found;
        !still_missing && (changed || index > self.known)
    }
}

/// What was found, and at which index.
pub(crate) struct Shown<T> {
    pub(crate) index: u64,
    /// Whether what was asked for is there: a client that waits for it is not woken by others.
    pub(crate) found: bool,
    pub(crate) what: T,
}

impl<T> Shown<T> {
    /// Something that is there.
    pub(crate) fn at(index: u64, what: T) -> Self {
        Self {
            index,
            found: true,
            what,
        }
    }
}

/// Reads as the request asks, waiting where it blocks: `look` looks at the index and takes handles
/// away, `render` writes what it took.
pub(crate) async fn read<T>(
    store: &Store,
    ask: &Request,
    mut topic: Topic,
    look: impl Fn(&Index, &View) -> Result<Shown<T>, ApiError>,
    render: impl FnOnce(T) -> Result<Response, ApiError>,
) -> Result<Response, ApiError> {
    let mode = Mode::of(store, ask)?;
    let mut view = admitted(store, mode.level).await?;
    let until = Instant::now() + mode.wait;
    let mut blocked = Blocked {
        known: mode.index,
        missing: false,
        previous: None,
    };
    let shown = loop {
        let waiter = store.catalog.waiter(topic.clone());
        let shown = store.catalog.read(|index| look(index, &view))?;
        // An empty KV listing has the index of the whole store, so every KV write changes it.
        let empty_listing = !shown.found && matches!(topic, Topic::Prefix(_));
        if mode.index == 0
            || blocked.is_news(shown.index, shown.found || empty_listing)
            || store
                .catalog
                .read(|index| index.is_lost(mode.index, shown.index.max(1)))
            || Instant::now() >= until
            || store.draining.is_cancelled()
        {
            break shown;
        }
        if empty_listing && topic != Topic::Prefix(Vec::new()) {
            topic = Topic::Prefix(Vec::new());
            continue;
        }
        // A waiting query must not hold a copy of its result.
        drop(shown);
        tokio::select! {
            () = waiter.changed() => {}
            () = tokio::time::sleep_until(until.into()) => {}
            () = store.draining.cancelled() => {}
        }
        // The replica may have been replaced during the wait.
        view = admitted(store, Level::Serializable).await?;
    };
    let index = shown.index.max(1).to_string();
    let answer = render(shown.what)?;
    Ok(headed(store, answer, &view, &mode).with_header("X-Consul-Index", index))
}

/// With the headers of a read.
pub(crate) fn headed(store: &Store, answer: Response, view: &View, mode: &Mode) -> Response {
    let contact = match mode.effective {
        Effective::Leader | Effective::Consistent => Duration::ZERO,
        // What it was when the read was admitted, or is after a wait: the older says less.
        Effective::Stale => store.engine.staleness().unwrap_or(view.staleness),
    };
    let contact = contact.as_millis().min(u128::from(u64::MAX));
    let answer = answer
        .with_header("X-Consul-LastContact", contact.to_string())
        .with_header("X-Consul-KnownLeader", store.engine.has_leader().to_string())
        .with_header("X-Consul-Effective-Consistency", mode.effective.as_str());
    match mode.cached {
        true => answer.with_header("X-Cache", "HIT").with_header("Age", "0"),
        false => answer,
    }
}

impl Mode {
    /// As the request says.
    pub(crate) fn of(store: &Store, ask: &Request) -> Result<Self, ApiError> {
        let index = match ask.non_empty("index") {
            None => 0,
            Some(text) => text.parse().map_err(|_| ApiError::bad_request("Invalid index"))?,
        };
        let wait = match ask.non_empty("wait") {
            None => WAIT_DEFAULT,
            Some(text) => duration::parse(text)
                .ok()
                .map(|nanos| Duration::from_nanos(nanos.max(0) as u64))
                .ok_or_else(|| ApiError::bad_request("Invalid wait time"))?,
        };
        let wait = if wait.is_zero() {
            WAIT_DEFAULT
        } else {
            wait.min(WAIT_MAX)
        };
        let jitter = wait.mul_f64(fastrand::f64() / f64::from(JITTER));
        let (level, effective) = level(store, ask)?;
        Ok(Self {
            level,
            effective,
            index,
            wait: wait + jitter,
            cached: ask.has("cached") && is_cached(&ask.path),
        })
    }
}

/// Whether Consul keeps answers to such a read, and says so.
fn is_cached(path: &str) -> bool {
    is_discovery(path) || path.starts_with("/v1/query/")
}

/// The engine's level for the mode that the request names.
fn level(store: &Store, ask: &Request) -> Result<(Level, Effective), ApiError> {
    let max_stale = match ask.non_empty("max_stale") {
        None => None,
        Some(text) => {
            let invalid = |_| ApiError::bad_request(format!("Invalid max_stale value {text:?}"));
            let nanos = duration::parse(text).map_err(invalid)?;
            (nanos > 0).then(|| Duration::from_nanos(nanos as u64))
        }
    };
    let (stale, consistent) = (
        ask.has("stale") || max_stale.is_some(),
        ask.has("consistent"),
    );
    if stale && consistent {
        let text = "Cannot specify ?stale with ?consistent, conflicting semantics.";
        return Err(ApiError::bad_request(text));
    }
    if ask.has("cached") && consistent {
        let text = "Cannot specify ?cached with ?consistent, conflicting semantics.";
        return Err(ApiError::bad_request(text));
    }
    let bound = store.config.discovery_max_stale;
    Ok(match max_stale {
        _ if consistent => (Level::Linearizable, Effective::Consistent),
        Some(age) => (Level::Bounded(age), Effective::Stale),
        None if stale || ask.has("cached") => (Level::Serializable, Effective::Stale),
        None if ask.has("leader") => (Level::Linearizable, Effective::Leader),
        None if is_discovery(&ask.path) && !bound.is_zero() => {
            (Level::Bounded(bound), Effective::Stale)
        }
        None => (Level::Linearizable, Effective::Leader),
    })
}

/// Whether a read is of what `discovery_max_stale` is about. Prepared queries are not: they are executed
/// on the replica as it is, however old.
fn is_discovery(path: &str) -> bool {
    path.starts_with("/v1/catalog/") || path.starts_with("/v1/health/")
}

/// A replica at this level.
pub(crate) async fn admitted(store: &Store, level: Level) -> Result<View, ApiError> {
    let engine = &store.engine;
    if let Some(view) = engine.admit_now_for(Reader::Node, &level, Revision::ZERO) {
        return Ok(view);
    }
    let admitted = engine.admit_for(Reader::Node, level, Revision::ZERO, None);
    match admitted.await {
        Ok(Admission::Local(view)) => Ok(view),
        Ok(Admission::Forward) => Err(unsynchronised()),
        Err(AdmitError::Incomplete) => Err(unsynchronised()),
        Err(
            error @ (AdmitError::TooStale { .. }
            | AdmitError::NotReached { .. }
            | AdmitError::EpochUnknown { .. }
            | AdmitError::Lost(_)),
        ) => Err(ApiError::internal(format!("No cluster leader ({error})"))),
        Err(AdmitError::Home(error)) => Err(ApiError::internal(format!(
            "No cluster leader ({})",
            error.message
        ))),
    }
}

/// What an incomplete replica answers: never an empty 200.
fn unsynchronised() -> ApiError {
    ApiError::unavailable(
        "meridian: this gateway's replica is not complete, not near enough to the home, or may not be shown; retry",
    )
}

#[cfg(test)]
mod tests;
