//! Instances that end with their client's connection or heartbeats (decision 0048).
//!
//! Such an instance's record names its *owner*, the gateway of its last registration. The owner removes it when the
//! client has gone, and writes it again if it is lost before that. A removal has the stamp of a result, so it never
//! undoes a registration that another gateway has made meanwhile.

use std::{
    cell::LazyCell,
    collections::{HashMap, HashSet},
    sync::Arc,
    time::{Duration, Instant},
};

use meridian_engine::View;
use meridian_keyspace::fnv1a;
use meridian_runtime::limits::{Account, Charge, LimitExceeded, Resource};
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    task::yield_now,
    time::{sleep, timeout_at},
};

use crate::{
    catalog::{CatalogIndex, RegionIndex},
    draft::Draft,
    error::Result,
    isolation::{Isolation, Unconfirmed},
    keys::Lowercase,
    model::{Announcement, NodeRecord, Service, ServiceRecord, Vacancy, to_json},
    presence::Gateways,
    stamp::{Stamp, WriteKind},
    store::{Caller, Internal, Staged, Store},
};

/// The changes of one node reach the home one batch at a time, so the instances are spread over several.
const NODES: u64 = 16;
const NODE_PREFIX: &str = "instances-";

/// The most instances that a background task changes while it blocks registrations.
const BATCH_MAX: usize = 256;

/// How long an instance outlives its owner. Clients notice that within about 10 s, and register again within 3 s.
const ORPHAN_DELAY: Duration = Duration::from_secs(30);

/// How much longer the other gateways wait than the preferred one.
const FALLBACK_DELAY: Duration = Duration::from_secs(5);

/// The name of the check that has an operator's values for an instance.
pub const OVERRIDES: &str = "overrides";

/// How long an operator's values outlive their instance.
const OVERRIDES_DELAY: Duration = Duration::from_secs(60);

/// After a longer time without a sweep, heartbeats may still be queued, so all timers start again.
const FREEZE_THRESHOLD: Duration = Duration::from_secs(5);

const SWEEP_PAUSE_MIN: Duration = Duration::from_millis(250);

/// The pause after a sweep is this many times as long as the sweep's reads.
const SWEEP_PAUSE_FACTOR: u32 = 100;
const SWEEP_PAUSE_MAX: Duration = Duration::from_secs(3);

/// Returns the catalog node of an instance that has no agent. Such nodes stand for no machine, and are never removed.
pub fn node_of(id: &str) -> String {
    node_name(fnv1a(id.as_bytes()) % NODES)
}

/// Whether a node has the instances without an agent, which can belong to any service.
pub fn is_shared_node(name: &str) -> bool {
    let name = name.to_lowercase();
    name.starts_with(NODE_PREFIX) && (0..NODES).any(|number| name == node_name(number))
}

/// Whether an instance without an agent has ever been registered, in any region.
pub fn has_shared_nodes(index: &CatalogIndex) -> bool {
    let has_one = |region: &RegionIndex| {
        (0..NODES).any(|number| region.node(&node_name(number)).node.is_some())
    };
    index.regions.values().any(has_one)
}

fn node_name(number: u64) -> String {
    format!("{NODE_PREFIX}{number:x}")
}

/// The instances that this gateway owns.
pub struct Owners {
    store: Arc<Store>,
    state: Mutex<State>,
    dropped: Mutex<Vec<Release>>,
    wake: Notify,
    /// Whether this gateway has lost the others.
    pub isolation: Isolation,
}

#[derive(Default)]
struct State {
    /// The registrations of open connections, by the id of their instance.
    held: HashMap<Arc<str>, Holders>,
    last_number: u64,
    /// The records that are removed unless something happens, by id.
    timers: HashMap<String, Timer>,
    /// The amount and the charge of each instance that outlives the connection of its request, by id.
    charges: HashMap<String, (usize, Arc<Charge>)>,
}

#[derive(Default)]
struct Holders {
    /// The number and the encoded record of each hold. The last one is in the catalog.
    records: Vec<(u64, Box<[u8]>)>,
    /// The last sweep that has found the instance in order.
    found_in: u64,
    /// The gateway whose connection had the instance before, and may still have it.
    previous_owner: Option<Box<str>>,
}

/// The end of a hold.
#[derive(Clone)]
struct Release {
    id: Arc<str>,
    number: u64,
}

/// Keeps an instance registered until it is dropped. If the gateway stops first, the instance stays for a while, so
/// that its client can register it elsewhere.
pub struct Hold {
    owners: Arc<Owners>,
    release: Release,
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.owners.dropped.lock().push(self.release.clone());
        self.owners.wake.notify_one();
    }
}

impl Owners {
    pub(crate) fn new(store: Arc<Store>) -> Self {
        Self {
            store,
            state: Mutex::default(),
            dropped: Mutex::default(),
            wake: Notify::new(),
            isolation: Isolation::default(),
        }
    }

    /// Returns the key of the instance with this id.
    pub fn key(&self, id: &str) -> Vec<u8> {
        self.store.node(&node_of(id)).service_key(id)
    }

    /// Adds an instance with an announcement to a draft, and its node if necessary. Returns the record that it replaces.
    pub fn put(&self, draft: &mut Draft, record: &ServiceRecord) -> Option<ServiceRecord> {
        let stored = draft.get_json::<ServiceRecord>(&self.key(&record.id));
        // Somebody who may write another service has taken the id, and could have added checks.
        if stored
            .as_ref()
            .is_some_and(|stored| stored.service != record.service)
        {
            self.store
                .node(&record.node)
                .delete_service(draft, &record.id);
        }
        self.put_encoded(draft, &record.id, to_json(record));
        stored
    }

    fn put_encoded(&self, draft: &mut Draft, id: &str, record: Vec<u8>) {
        let node = node_of(id);
        let key = self.store.node(&node).key();
        if !draft.exists(&key) {
            draft.put_json(
                key,
                &NodeRecord {
                    node,
                    ..NodeRecord::default()
                },
            );
        }
        draft.put(self.key(id), record);
    }

    /// Registers instances that name this gateway as their owner, and returns a hold for each that has no timeouts.
    /// On return this gateway shows them. It does not wait for the home, because a lost one is registered again.
    pub async fn register<C: Caller>(
        self: &Arc<Self>,
        caller: &C,
        records: &[ServiceRecord],
    ) -> Result<Vec<Hold>, C::Error> {
        let view = self.store.admit_regional().await?;
        let plan = |draft: &mut Draft| {
            draft.is_outdated = true;
            let previous_owner = |record| {
                let Announcement {
                    owner, timeouts, ..
                } = *self.put(draft, record)?.announcement?;
                if timeouts.is_none() && owner != self.store.name {
                    Some(owner.into_boxed_str())
                } else {
                    None
                }
            };
            Ok(records.iter().map(previous_owner).collect::<Vec<_>>())
        };
        let mut holds = Vec::with_capacity(records.len());
        let staged = {
            let state = &mut *self.state.lock();
            let (previous_owners, staged) =
                self.store
                    .stage(&view, caller, WriteKind::Registration, plan)?;
            for (record, previous_owner) in records
                .iter()
                .zip(previous_owners)
                .filter(|(record, _)| self.is_for_connection(record))
            {
                state.last_number += 1;
                let release = Release {
                    id: record.id.as_str().into(),
                    number: state.last_number,
                };
                let holders = state.held.entry(release.id.clone()).or_default();
                holders.previous_owner = previous_owner.or(holders.previous_owner.take());
                holders.records.reserve_exact(1);
                holders
                    .records
                    .push((release.number, to_json(record).as_slice().into()));
                holds.push(Hold {
                    owners: Arc::clone(self),
                    release,
                });
            }
            staged
        };
        self.store.settle(staged, false).await;
        Ok(holds)
    }

    /// Drops holds, and waits until this gateway shows the result.
    pub async fn release(&self, holds: Vec<Hold>) -> Result<()> {
        if holds.is_empty() {
            return Ok(());
        }
        let view = self.store.admit_regional().await?;
        let releases: Vec<_> = holds.iter().map(|hold| hold.release.clone()).collect();
        let staged = self.stage_release(&view, &releases, false)?;
        self.store.settle(staged, false).await;
        Ok(())
    }

    /// Counts an instance towards a client's watches for as long as it exists, unless somebody is already charged as much
    /// for it. Keep the result until the instance is written.
    ///
    /// # Errors
    /// The limit that this would exceed.
    pub fn charge(
        &self,
        id: &str,
        account: &Arc<Account>,
        watches: usize,
    ) -> Result<Arc<Charge>, LimitExceeded> {
        let charges = &mut self.state.lock().charges;
        if let Some((amount, charge)) = charges.get(id)
            && *amount >= watches
        {
            return Ok(Arc::clone(charge));
        }
        let charge = Arc::new(account.charge(Resource::Watches, watches)?);
        charges.insert(id.to_owned(), (watches, Arc::clone(&charge)));
        Ok(charge)
    }

    /// Ends the charges of the instances that have gone.
    fn end_charges(&self) {
        let charges = &mut self.state.lock().charges;
        self.store.catalog.read(|index| {
            let region = index.region(&self.store.region);
            charges.retain(|id, (_, charge)| {
                let node = region.node(&node_of(id));
                Arc::strong_count(charge) > 1
                    || node.service(id).is_some()
                    || node.check(&format!("{OVERRIDES}:{id}")).is_some()
                    || index.pending.is_hidden(&self.key(id))
            });
        });
    }

    /// Restarts the timeouts of an instance that this gateway owns.
    pub fn renew(&self, id: &str) {
        if let Some(timer) = self.state.lock().timers.get_mut(id) {
            timer.started = Instant::now();
        }
    }

    /// Whether a connection to this gateway has registered the instance last.
    fn is_for_connection(&self, record: &ServiceRecord) -> bool {
        let announcement = record.announcement.as_ref();
        announcement.is_some_and(|announcement| {
            announcement.owner == self.store.name && announcement.timeouts.is_none()
        })
    }

    /// The instances of a client that `is_moving` stay for a while.
    fn stage_release(&self, view: &View, releases: &[Release], is_moving: bool) -> Result<Staged> {
        let gateways = LazyCell::new(|| self.store.gateways());
        let held = &mut self.state.lock().held;
        let plan = |draft: &mut Draft| {
            for Release { id, number } in releases {
                let Some(Holders {
                    records,
                    previous_owner,
                    ..
                }) = held.get_mut(id)
                else {
                    continue;
                };
                records.retain(|(other, _)| other != number);
                let remaining = records.last().map(|(_, record)| record.to_vec());
                let previous_owner = previous_owner
                    .as_deref()
                    .filter(|owner| gateways.live.contains(*owner))
                    .map(str::to_owned);
                if remaining.is_none() {
                    held.remove(id);
                }
                let key = self.key(id);
                let Some(mut stored) = draft
                    .get_json(&key)
                    .filter(|record| self.is_for_connection(record))
                else {
                    continue;
                };
                match (remaining, previous_owner) {
                    (Some(record), _) => draft.put(key, record),
                    (None, _) if is_moving => {}
                    (None, Some(owner)) => {
                        let announcement = stored.announcement.get_or_insert_default();
                        announcement.owner = owner;
                        announcement.vacancy = Some(Vacancy::Returned);
                        draft.put_json(key, &stored);
                    }
                    (None, None) => _ = draft.delete(&key),
                }
            }
            Ok(())
        };
        Ok(self
            .store
            .stage(view, &Internal, WriteKind::Result, plan)?
            .1)
    }

    /// Removes and restores instances until shutdown.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut sweeper = Sweeper::default();
        let mut due = Instant::now();
        let work = async {
            loop {
                let _ = timeout_at(due.into(), self.wake.notified()).await;
                if let Err(error) = self.run_once(&mut sweeper, &mut due).await {
                    tracing::debug!(%error, "update of owned instances failed");
                    sleep(SWEEP_PAUSE_MIN).await;
                }
            }
        };
        self.store.run_while_active(work).await;
    }

    async fn run_once(&self, sweeper: &mut Sweeper, due: &mut Instant) -> Result<()> {
        let view = self.store.admit_regional().await?;
        let dropped = std::mem::take(&mut *self.dropped.lock());
        // The gateway closes its connections only after this is cancelled.
        if self.store.draining.is_cancelled() {
            return Ok(());
        }
        let is_moving = self.isolation.expects_moves();
        if is_moving {
            // Their timers must start although the catalog does not change.
            sweeper.inputs = Default::default();
        }
        for batch in dropped.chunks(BATCH_MAX) {
            self.stage_release(&view, batch, is_moving)?;
            yield_now().await;
        }
        if Instant::now() >= *due {
            let cost = sweeper.sweep(self, &view).await?;
            *due = Instant::now()
                + (cost * SWEEP_PAUSE_FACTOR).clamp(SWEEP_PAUSE_MIN, SWEEP_PAUSE_MAX);
        }
        Ok(())
    }
}

struct Timer {
    started: Instant,
    /// A new registration restarts it.
    registered: u64,
    /// The last sweep that has needed it.
    used_in: u64,
}

/// What a sweep does to a record, unless its stamp has changed.
struct Expiry {
    key: Vec<u8>,
    stamp: Stamp,
    /// `None` removes it.
    replacement: Option<ServiceRecord>,
}

/// Compares the catalog with the holds and the timers.
#[derive(Default)]
struct Sweeper {
    round: u64,
    last_at: Option<Instant>,
    gateways: Gateways,
    /// The indexes and the live gateways that the last sweep has seen.
    inputs: ([u64; 2], Option<HashSet<String>>),
    /// Changes when the replica is loaded again, as after a failover with loss.
    snapshot_revision: u64,
}

impl Sweeper {
    /// Returns how long it has read.
    async fn sweep(&mut self, owners: &Owners, view: &View) -> Result<Duration> {
        let store = &owners.store;
        self.gateways = store.gateways();
        owners.isolation.set_active(self.is_isolated());
        let started = Instant::now();
        owners.end_charges();
        let mut cost = started.elapsed();
        let indexes = store
            .read_local_region(|region| [region.services_index.get(), region.checks_index.get()]);
        let inputs = (
            indexes,
            self.gateways.settled.then(|| self.gateways.live.clone()),
        );
        let snapshot_revision = store.catalog.read(|index| index.snapshot_revision);
        let is_reloaded = snapshot_revision != self.snapshot_revision;
        let previous = self.last_at.replace(Instant::now());
        if inputs == self.inputs
            && !is_reloaded
            && !self.is_isolated()
            && owners.state.lock().timers.is_empty()
        {
            return Ok(cost);
        } else if previous.is_some_and(|at| at.elapsed() > FREEZE_THRESHOLD) {
            owners.state.lock().timers.clear();
        }
        self.round += 1;
        let mut unconfirmed = Unconfirmed::new();
        for node in (0..NODES).map(node_name) {
            cost += self.sweep_node(owners, view, &node, &mut unconfirmed)?;
            yield_now().await;
        }
        owners.isolation.set_unconfirmed(store, unconfirmed);
        let lost: Vec<_> = {
            let state = &mut *owners.state.lock();
            state.timers.retain(|_, timer| timer.used_in == self.round);
            let lost = state
                .held
                .iter()
                .filter(|(_, held)| is_reloaded || held.found_in != self.round);
            lost.map(|(id, _)| id.clone()).collect()
        };
        for batch in lost.chunks(BATCH_MAX) {
            self.restore(owners, view, batch, is_reloaded)?;
            yield_now().await;
        }
        self.inputs = inputs;
        self.snapshot_revision = snapshot_revision;
        Ok(cost)
    }

    fn sweep_node(
        &self,
        owners: &Owners,
        view: &View,
        name: &str,
        unconfirmed: &mut Unconfirmed,
    ) -> Result<Duration> {
        let node = owners.store.node(name);
        let state = &mut *owners.state.lock();
        let started = Instant::now();
        let mut expired = Vec::new();
        owners.store.read_local_region(|region| {
            let entry = region.node(name);
            for service in entry.services() {
                let holders = state.held.get_mut(service.record.id.as_str());
                let is_held = holders.is_some();
                if let Some(holders) = holders
                    && entry.node.is_some()
                    && !self.needs_owner(&service.record)
                {
                    holders.found_in = self.round;
                }
                let expiry = self.expiry(owners, state, service, is_held);
                if expiry.is_some() && self.is_isolated() && !self.knows_of_client(&service.record)
                {
                    let name = Lowercase::new(&service.record.service);
                    unconfirmed.insert(service.record.id.clone(), (service.stamp, name));
                } else {
                    expired.extend(expiry);
                }
            }
            for check in entry
                .checks()
                .filter(|check| check.record.overrides.is_some())
            {
                let id = &check.record.check_id;
                if entry.service(&check.record.service_id).is_none()
                    && self.age(state, id, check.stamp) > OVERRIDES_DELAY
                {
                    expired.push(Expiry {
                        key: node.check_key(id),
                        stamp: check.stamp,
                        replacement: None,
                    });
                }
            }
        });
        let cost = started.elapsed();
        if expired.is_empty() {
            return Ok(cost);
        }
        let plan = |draft: &mut Draft| {
            for Expiry {
                key,
                stamp,
                replacement,
            } in expired.into_iter().take(4 * BATCH_MAX)
            {
                if draft.get(&key).is_some_and(|stored| stored.stamp == stamp) {
                    match replacement {
                        Some(record) => draft.put_json(key, &record),
                        None => _ = draft.delete(&key),
                    }
                }
            }
            Ok(())
        };
        owners
            .store
            .stage(view, &Internal, WriteKind::Result, plan)?;
        Ok(cost)
    }

    fn expiry(
        &self,
        owners: &Owners,
        state: &mut State,
        Service { record, stamp, .. }: &Service,
        is_held: bool,
    ) -> Option<Expiry> {
        let announcement = record.announcement.as_deref()?;
        let millis = |ms: u32| Duration::from_millis(ms.into());
        let is_own = announcement.owner == owners.store.name;
        let lifetime = match announcement.timeouts {
            Some(timeouts) if is_own => millis(timeouts.removal_ms),
            _ if is_held => return None,
            None if is_own && announcement.vacancy == Some(Vacancy::Returned) => Duration::ZERO,
            // An earlier process with this name has registered it, or its client is moving.
            None if is_own => ORPHAN_DELAY,
            _ if !self.is_orphan(announcement)
                && !self.gateways.unheard.contains(&announcement.owner) =>
            {
                return None;
            }
            timeouts => {
                let delay = millis(timeouts.unwrap_or_default().removal_ms).max(ORPHAN_DELAY);
                delay + FALLBACK_DELAY * u32::from(!self.gateways.is_preferred(&record.node))
            }
        };
        let age = self.age(state, &record.id, *stamp);
        let mut replacement = None;
        if age < lifetime {
            let is_due = match announcement.timeouts {
                Some(timeouts) => age > millis(timeouts.unhealthy_ms) && !announcement.is_unhealthy,
                None => {
                    age > ORPHAN_DELAY / 2 && announcement.vacancy.is_none() && !self.is_isolated()
                }
            };
            if !is_own || !is_due {
                return None;
            }
            let changed = replacement.insert(record.clone()).announcement.as_mut()?;
            match changed.timeouts {
                Some(_) => changed.is_unhealthy = true,
                None => changed.vacancy = Some(Vacancy::Open),
            }
        }
        Some(Expiry {
            key: owners.key(&record.id),
            stamp: *stamp,
            replacement,
        })
    }

    /// Returns for how long a record's timer has run, and starts it if necessary.
    fn age(&self, state: &mut State, id: &str, Stamp { registered, .. }: Stamp) -> Duration {
        if let Some(timer) = state.timers.get_mut(id)
            && timer.registered == registered
        {
            timer.used_in = self.round;
            return timer.started.elapsed();
        }
        let timer = Timer {
            started: Instant::now(),
            registered,
            used_in: self.round,
        };
        state.timers.insert(id.to_owned(), timer);
        Duration::ZERO
    }

    fn is_isolated(&self) -> bool {
        !self.gateways.unheard.is_empty()
    }

    /// Whether this gateway needs no other to tell that an instance has ended.
    fn knows_of_client(&self, record: &ServiceRecord) -> bool {
        let announcement = record.announcement.as_ref();
        announcement.is_some_and(|announcement| {
            announcement.owner == self.gateways.own_name
                && (announcement.timeouts.is_some()
                    || announcement.vacancy == Some(Vacancy::Returned))
        })
    }

    fn is_orphan(&self, Announcement { owner, .. }: &Announcement) -> bool {
        let gateways = &self.gateways;
        *owner != gateways.own_name
            && !owner.is_empty()
            && gateways.settled
            && !gateways.live.contains(owner)
    }

    /// Whether a gateway that holds this instance must replace its record.
    fn needs_owner(&self, record: &ServiceRecord) -> bool {
        record.announcement.as_ref().is_none_or(|announcement| {
            announcement.vacancy.is_some() || self.is_orphan(announcement)
        })
    }

    /// Writes held instances again. After a reload, the catalog may have older versions of them.
    fn restore(
        &self,
        owners: &Owners,
        view: &View,
        ids: &[Arc<str>],
        is_reloaded: bool,
    ) -> Result<()> {
        let state = owners.state.lock();
        let plan = |draft: &mut Draft| {
            for id in ids {
                let stored = draft.get_json::<ServiceRecord>(&owners.key(id));
                let is_wanted = is_reloaded
                    || stored.is_none_or(|stored| {
                        owners.is_for_connection(&stored) || self.needs_owner(&stored)
                    });
                if is_wanted
                    && let Some((_, record)) =
                        state.held.get(id).and_then(|held| held.records.last())
                {
                    owners.put_encoded(draft, id, record.to_vec());
                }
            }
            Ok(())
        };
        owners
            .store
            .stage(view, &Internal, WriteKind::Registration, plan)
            .map(drop)
    }
}
