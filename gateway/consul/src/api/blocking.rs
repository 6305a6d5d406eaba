//! Consul's consistency modes and blocking queries.

use std::time::Duration;

use meridian_engine::{Level, Reader, View};
use meridian_home::Floors;
use meridian_keyspace::KeySpan;
use meridian_runtime::limits;
use tokio::time::Instant;

use super::{request::ApiRequest, response::Response};
use crate::{
    catalog::{CatalogIndex, Topic, Waiter},
    error::{Result, api_error, ensure},
    go, keys,
    records::Records,
    store::{Outage, Store},
    topics::SESSIONS,
};

const WAIT_DEFAULT: Duration = Duration::from_secs(5 * 60);
const WAIT_MAX: Duration = Duration::from_secs(10 * 60);

/// The largest random extension of a wait, so that clients do not all return at once.
const JITTER: f64 = 1.0 / 16.0;

/// A read of this many steps takes a millisecond or more.
const LONG_STEPS: usize = 2000;
/// The size of a typical term of a filter.
const TERM_BYTES: usize = 64;

/// The read parameters of a request.
pub(super) struct ReadOptions<'a> {
    store: &'a Store,
    region: String,
    level: Level,
    /// Whether the replica may answer if the home does not. The region's own catalog does not depend on it.
    is_regional: bool,
    /// Consul's name for the level.
    pub(super) consistency: &'static str,
    /// The index that the client has seen. Zero if the request does not block.
    pub(super) index: u64,
    deadline: Instant,
    /// Whether to send `X-Cache: HIT`. The replica takes the place of the Consul agent's cache.
    cached: bool,
}

impl<'a> ReadOptions<'a> {
    pub(super) fn new(request: &'a ApiRequest) -> Result<Self> {
        let max_stale = request.settings.table.discovery_max_stale;
        let is_bounded = request.is_discovery() && !max_stale.is_zero();
        Self::with_default(request, is_bounded.then_some(Level::Bounded(max_stale)))
    }

    /// Parses the read parameters. If the request specifies no consistency mode, the level is `stale_default`,
    /// or linearizable if that is `None`.
    pub(super) fn with_default(
        request: &'a ApiRequest,
        stale_default: Option<Level>,
    ) -> Result<Self> {
        let [index, wait, max_stale] =
            ["index", "wait", "max_stale"].map(|name| request.non_empty(name).unwrap_or("0"));
        let positive = |text| {
            go::parse_duration(text).map(|nanos| (nanos > 0).then(|| go::to_duration(nanos)))
        };
        let index = index
            .parse()
            .map_err(|_| api_error!(BAD_REQUEST, "Invalid index"))?;
        let wait = positive(wait).map_err(|_| api_error!(BAD_REQUEST, "Invalid wait time"))?;
        let wait = wait.unwrap_or(WAIT_DEFAULT).min(WAIT_MAX);
        let max_stale = positive(max_stale)
            .map_err(|_| api_error!(BAD_REQUEST, "Invalid max_stale value {max_stale:?}"))?;
        let stale = request.has("stale") || max_stale.is_some();
        let cached = request.has("cached");
        let (level, consistency) = if request.has("consistent") {
            ensure!(
                !stale,
                BAD_REQUEST,
                "Cannot specify ?stale with ?consistent, conflicting semantics."
            );
            ensure!(
                !cached,
                BAD_REQUEST,
                "Cannot specify ?cached with ?consistent, conflicting semantics."
            );
            (Level::Linearizable, "consistent")
        } else if stale || cached {
            // Consul ignores the header where its cache refreshes itself, which is so for the catalog.
            let max_age = match request.header("cache-control") {
                Some(header) if cached && request.path.starts_with("/v1/query/") => {
                    max_age(header)?
                }
                Some(_) | None => None,
            };
            (
                max_stale
                    .into_iter()
                    .chain(max_age)
                    .min()
                    .map_or(Level::Serializable, Level::Bounded),
                "stale",
            )
        } else if let Some(level) = stale_default
            && !request.has("leader")
        {
            (level, "stale")
        } else {
            (Level::Linearizable, "leader")
        };
        let region = request
            .region()
            .unwrap_or_else(|_| request.store.region.clone());
        Ok(Self {
            store: &request.store,
            is_regional: region == request.store.region && request.is_discovery(),
            region,
            level,
            consistency,
            index,
            deadline: Instant::now() + wait.mul_f64(1.0 + fastrand::f64() * JITTER),
            cached: cached && (request.is_discovery() || request.path.starts_with("/v1/query/")),
        })
    }

    /// Waits until the replica satisfies the consistency mode.
    pub(super) async fn admit(&mut self) -> Result<View> {
        self.check_region()?;
        if self.is_regional && self.level != Level::Serializable {
            match self.store.try_catch_up(self.level).await {
                true => {}
                // As in Consul, this needs a majority in the datacenter, and not the WAN.
                false if self.consistency == "consistent" => {
                    self.store.catch_up_with_region().await?
                }
                false => self.accept_stale(),
            }
            return Ok(self.store.admit(Level::Serializable).await?);
        }
        Ok(self.store.admit(self.level).await?)
    }

    /// Like [`Self::admit`], for a read of `topics`. KV entries need no round trip if their prefix has local reads.
    /// So must the ACL records if they are enforced: a linearizable read also sees every revocation.
    async fn admit_topics(&mut self, topics: &[Topic], has_acls: bool) -> Result<View> {
        self.check_region()?;
        let floor = |floors: &Floors| {
            let each = topics.iter().map(|topic| match topic {
                Topic::Key(key) | Topic::Prefix(key) => floors.of(KeySpan::single(key)),
                _ => None,
            });
            let acls = has_acls.then(|| floors.of(KeySpan::single(keys::ACL_PREFIX.as_bytes())));
            each.chain(acls).reduce(|a, b| Some(a?.max(b?)))?
        };
        let store = self.store;
        let is_linearizable = self.level == Level::Linearizable;
        tokio::select! {
            biased;
            view = store.engine.local_view((Reader::Node, None), floor), if is_linearizable => Ok(view),
            view = self.admit() => view,
        }
    }

    /// Fails if the region is silent and the mode does not allow that. The default mode does, as a stale read.
    fn check_region(&mut self) -> Result<()> {
        match (self.store.regions.silence(&self.region), self.level) {
            (Some(silence), Level::Bounded(limit)) if silence > limit => {
                self.store.require_contact(&self.region)?
            }
            (Some(_), _) if self.consistency == "consistent" => {
                self.store.require_contact(&self.region)?
            }
            (Some(_), Level::Linearizable) => self.consistency = "stale",
            _ => {}
        }
        Ok(())
    }

    fn accept_stale(&mut self) {
        (self.level, self.consistency) = (Level::Serializable, "stale");
    }

    /// Whether the data can still change: this gateway has the home, and so has the region that was asked for.
    pub(super) fn has_leader(&self) -> bool {
        self.store.engine.has_leader() && self.store.regions.silence(&self.region).is_none()
    }

    /// Returns whether the query has timed out or the gateway is shutting down.
    pub(super) fn must_return(&self) -> bool {
        Instant::now() >= self.deadline || self.store.draining.is_cancelled()
    }

    /// Waits for a change, or until [`Self::must_return`]. Callers must drop their last result first, because
    /// that memory is not charged to the client.
    pub(super) async fn wait(&self, waiter: &Waiter<'_>) {
        let change = tokio::time::timeout_at(self.deadline, waiter.changed());
        self.store.draining.run_until_cancelled(change).await;
    }

    /// Returns the staleness to report to the client.
    pub(super) fn last_contact(&self, view: &View) -> Duration {
        let replica = if self.level == Level::Linearizable {
            Duration::ZERO
        } else {
            self.store.engine.staleness().unwrap_or(view.staleness)
        };
        replica.max(self.store.regions.silence(&self.region).unwrap_or_default())
    }

    pub(super) fn add_headers(&self, mut response: Response, view: &View, index: u64) -> Response {
        let age = self.last_contact(view);
        if self.cached {
            response = response
                .with_header("x-cache", "HIT")
                .with_header("age", age.as_secs());
        }
        let last_contact = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        response
            .with_header("x-consul-lastcontact", last_contact)
            .with_header("x-consul-knownleader", self.has_leader().to_string())
            .with_header("x-consul-effective-consistency", self.consistency)
            .with_header("x-consul-index", index.max(1))
    }
}

/// Returns the greatest age that a `Cache-Control` header accepts.
fn max_age(header: &str) -> Result<Option<Duration>> {
    let mut limit = None;
    let mut on_error = Duration::ZERO;
    for directive in header.to_ascii_lowercase().split(',').map(str::trim) {
        let seconds = |text: &str| {
            let parsed = text.parse().map(Duration::from_secs);
            parsed.map_err(|_| api_error!(BAD_REQUEST, "Invalid Cache-Control header."))
        };
        match directive.split_once('=') {
            None if directive == "must-revalidate" => limit = Some(Duration::ZERO),
            Some(("max-age", text)) => limit = limit.or(Some(seconds(text)?)),
            Some(("stale-if-error", text)) => on_error = seconds(text)?,
            _ => {}
        }
    }
    // The replica is older than `limit` only while the home fails, so the two limits can be one.
    Ok(limit.map(|limit| limit.max(on_error)))
}

/// Runs a read that may block. `query` runs under the catalog's lock, and returns the data and its index.
/// `render` runs once, without the lock.
pub(super) async fn read<T>(
    request: &ApiRequest,
    topic: Topic,
    query: impl Fn(&CatalogIndex) -> (T, u64),
    render: impl FnOnce(T) -> Response,
) -> Result<Response> {
    let query = |catalog: &CatalogIndex, _: &View| {
        let (data, index) = query(catalog);
        (Some(data), index)
    };
    read_optional(request, topic, query, |data| {
        data.map_or_else(Response::not_found, render)
    })
    .await
}

/// Like [`read`], for data that may not exist. A query for data that is still missing keeps blocking.
pub(super) async fn read_optional<T>(
    request: &ApiRequest,
    topics: impl Into<Vec<Topic>>,
    query: impl Fn(&CatalogIndex, &View) -> (Option<T>, u64),
    render: impl FnOnce(Option<T>) -> Response,
) -> Result<Response> {
    let store = &request.store;
    let mut options = ReadOptions::new(request)?;
    let mut topics = topics.into();
    let steps = |topics: &[Topic], view: &View| {
        topics
            .iter()
            .map(|topic| estimate_steps(request, topic, view))
            .sum::<usize>()
    };
    let is_listing = matches!(topics[0], Topic::Prefix(_));
    let is_global = |topic: &Topic| matches!(topic, Topic::Key(key) | Topic::Prefix(key) if key.starts_with(request.settings.table.kv_prefix.as_bytes()));
    let is_regional = options.region == store.region && !topics.iter().any(is_global);
    // The holder of a lock relies on such a query to learn that it has lost the lock.
    let may_watch_lock = options.index > 0
        && options.level == Level::Linearizable
        && matches!(
            topics[0],
            Topic::Key(_) | Topic::Prefix(_) | Topic::Named(SESSIONS, _)
        );
    if let Topic::Key(key) = &topics[0]
        && may_watch_lock
        && is_regional
        && store.is_region_cut_off()
        && store
            .catalog
            .read(|catalog| Records::of(catalog).kv.is_locked(key))
    {
        options.accept_stale();
    }
    let has_acls = request.acl_settings().is_some();
    let mut view = options.admit_topics(&topics, has_acls).await?;
    let mut is_empty = false;
    topics.push(Topic::Outage);
    let mut detector = ChangeDetector {
        client_index: options.index,
        was_missing: false,
        previous_index: None,
    };
    loop {
        let waiter = store.catalog.waiter(match options.index {
            0 => Vec::new(),
            _ if is_empty => vec![Topic::Prefix(Vec::new()), Topic::Outage],
            _ => topics.clone(),
        });
        if options.index > 0 {
            options.check_region()?;
            let is_safe =
                |outage| outage == Outage::None || (outage == Outage::Region && is_regional);
            ensure!(
                !may_watch_lock || is_safe(store.outage()),
                "No cluster leader"
            );
            // The replica may have been replaced before the waiter was registered.
            view = store.admit(Level::Serializable).await?;
        }
        if steps(&topics, &view) >= LONG_STEPS {
            limits::expect_long_work().await;
            view = store.admit(Level::Serializable).await?;
        }
        let (data, index) = store.catalog.read(|catalog| query(catalog, &view));
        // An empty KV listing has the index of the whole store, so every KV write changes it.
        let empty_listing = data.is_none() && is_listing;
        if options.index == 0
            || detector.has_changed(index, data.is_some() || empty_listing)
            || store
                .catalog
                .read(|catalog| catalog.is_discarded(options.index, index.max(1)))
            || options.must_return()
        {
            return Ok(options.add_headers(render(data), &view, index));
        }
        if empty_listing && !std::mem::replace(&mut is_empty, true) {
            continue;
        }
        drop(data);
        options.wait(&waiter).await;
    }
}

/// Estimates the work of a read as the records that it can visit, times the terms that it tests on each. Lists of
/// the catalog count only if the client adds such terms.
fn estimate_steps(request: &ApiRequest, topic: &Topic, view: &View) -> usize {
    let terms = request.uri.query().map_or(0, str::len) / TERM_BYTES;
    let count = |prefix: &[u8]| keys::count(&view.keyspace, prefix);
    match topic {
        Topic::Key(_) | Topic::Outage => 1,
        Topic::Prefix(prefix) => count(prefix),
        _ if terms > 2 || request.has("filter") => {
            (count(keys::PREFIX.as_bytes()) + count(keys::OWN_PREFIX.as_bytes())) * (1 + terms)
        }
        _ => 1,
    }
}

/// Decides when a blocking query returns.
struct ChangeDetector {
    /// The index that the client sent.
    client_index: u64,
    /// Whether the previous evaluation found nothing.
    was_missing: bool,
    /// The index of the previous evaluation.
    previous_index: Option<u64>,
}

impl ChangeDetector {
    /// Whether the result has changed. A deletion counts; a record that is still missing does not. A change
    /// during the wait counts even if the client's index is higher: that index may come from before
    /// a failover, or from a gateway that was cut off.
    fn has_changed(&mut self, index: u64, found: bool) -> bool {
        let changed = self
            .previous_index
            .replace(index)
            .is_some_and(|previous| previous != index);
        let still_missing = std::mem::replace(&mut self.was_missing, !found) && !found;
        !still_missing && (changed || index > self.client_index)
    }
}

#[cfg(test)]
mod tests {
    use super::ChangeDetector;

    fn detector(client_index: u64) -> ChangeDetector {
        ChangeDetector {
            client_index,
            was_missing: false,
            previous_index: None,
        }
    }

    #[test]
    fn deletion_is_a_change() {
        let mut query = detector(7);
        assert!(!query.has_changed(7, true));
        assert!(query.has_changed(9, false));
    }

    #[test]
    fn missing_record_blocks_until_it_is_created() {
        let mut query = detector(7);
        assert!(!query.has_changed(7, false));
        assert!(
            !query.has_changed(9, false),
            "writes to other records advanced the index"
        );
        assert!(query.has_changed(10, true));
    }

    #[test]
    fn deletion_before_the_request_returns_immediately() {
        assert!(detector(7).has_changed(9, false));
    }

    #[test]
    fn a_change_wakes_a_client_whose_index_is_ahead_of_the_home() {
        let mut query = detector(20);
        assert!(!query.has_changed(7, true));
        assert!(query.has_changed(8, true));
    }
}
