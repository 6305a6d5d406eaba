//! Appends to the chain, for as long as the log is not interrupted and no other archiver appends.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    convert::Infallible,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use meridian_history::{NOW, Stamp};
use meridian_home::{Follower, Watchdog};
use meridian_keyspace::{Commit, Record, Revision};
use meridian_revlog::{Epoch, LogError};
use meridian_runtime::Backoff;
use meridian_standby::{user_records, users::UserStore};
use object_store::ObjectMeta;
use parking_lot::Mutex;
use serde::de::IgnoredAny;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, sleep_until, timeout},
};

use crate::{
    catalog::{Archive, Catalog, Link},
    clock::{Clock, TOLERANCE_MS},
    format::{
        Body, HEADER_KEY_BYTES, Header, InstallationObject, OBJECT_BYTES, Probe, Snapshot, Ttls,
        UsersObject, data_name, digest_of, log_name, parse_log_name,
    },
    source::{HOME_TIMEOUT, Source, leases},
    status::{STORE_DATA, STORE_LOG, Tracker},
    store::{ArchiveError, Result},
};

/// The time between two objects while there are writes.
pub(crate) const FLUSH_INTERVAL: Duration = Duration::from_millis(500);
/// The same while there are none. Such objects show other archivers, and a restore, that nothing is missing.
pub(crate) const HEARTBEAT: Duration = Duration::from_secs(10);
/// The log is closed if this much has waited for the bucket for [`FULL_TIMEOUT`], so that the home buffers nothing.
pub(crate) const QUEUE_BYTES_MAX: usize = 8 * OBJECT_BYTES;
const FULL_TIMEOUT: Duration = Duration::from_secs(2);
/// A client can use a lease's id again, with another TTL.
const TTL_CACHE_TIME: Duration = Duration::from_secs(2);
/// An author and a time are known at most this long after the log has delivered the revision, unless the node is overloaded.
const AUTHOR_DELAY: Duration = Duration::from_millis(250);
/// After this time, a listing leaves the remaining objects for the next one to check.
const CHECK_TIME: Duration = Duration::from_secs(2);
/// An archive that lags by more than this is not complete up to the time of its newest object.
const DELAY_MAX: Duration = Duration::from_secs(2);
/// The size of an entry of [`Body::listed`].
pub(crate) const LISTED_BYTES: usize = 24;

/// What all sessions of an archiver share.
pub(crate) struct Context {
    pub(crate) archive: Arc<Archive>,
    pub(crate) source: Source,
    pub(crate) users: UserStore,
    pub(crate) retention: Duration,
    pub(crate) tracker: Mutex<Tracker>,
    /// The objects whose bodies were found damaged. A listing shows only damaged headers.
    pub(crate) damage: Mutex<BTreeMap<String, &'static str>>,
    pub(crate) clock: Mutex<Clock>,
    /// The objects as they were when they were last checked. Locked while objects are listed, or expire.
    pub(crate) checked: tokio::sync::Mutex<BTreeMap<String, ObjectMeta>>,
    /// Since when the chain has not referred to each object under `data/`.
    pub(crate) unused: Mutex<BTreeMap<String, Instant>>,
}

/// Why a session has ended.
pub(crate) enum End {
    /// Another archiver has appended.
    Displaced,
    /// The log after this revision cannot be archived: the home has compacted it, or it does not fit into the bucket.
    Gap(i64),
    Failed(ArchiveError),
}

struct Received {
    commit: Commit,
    epoch: Epoch,
    at: Instant,
    /// Whether it was made just before `at`.
    is_new: bool,
    ttls: Vec<(i64, i64)>,
}

/// What waits for the next object.
#[derive(Default)]
pub(crate) struct Queue {
    commits: VecDeque<Received>,
    bytes: usize,
    pub(crate) users: Option<UsersObject>,
    /// When the users were last read.
    pub(crate) users_read: Option<Instant>,
    /// Each entry of [`Body::listed`], after the revision that the chain must have first.
    pub(crate) listed: VecDeque<(i64, (i64, i64, i64))>,
    /// The number of the last object that has taken such entries.
    pub(crate) listed_in: Option<u64>,
    pub(crate) installation: Option<InstallationObject>,
    snapshot: Option<Snapshot>,
    end: Option<End>,
}

pub(crate) struct Session<'a> {
    pub(crate) cx: &'a Context,
    /// The last object written.
    pub(crate) head: watch::Sender<Link>,
    /// The home's leases, as last listed. Locked while they are listed.
    pub(crate) leases: tokio::sync::Mutex<Ttls>,
    pub(crate) queue: Mutex<Queue>,
    wake: Notify,
    /// Starts the next round of upkeep early.
    pub(crate) repair: Notify,
}

impl<'a> Session<'a> {
    /// Writes `first`, which has no revisions. Returns `None` if another archiver was faster.
    pub(crate) async fn open(cx: &'a Context, first: Link) -> Result<Option<Self>> {
        let store = &cx.archive.store;
        let name = first.name();
        let sealed = store.seal(&name, &*first.header, Body::default()).await;
        if !store.create(&name, &sealed).await? {
            return Ok(None);
        }
        let mut tracker = cx.tracker.lock();
        if first.header.is_break {
            tracker.observe_break();
        }
        tracker.observe_head(&first);
        tracker.clear_errors();
        Ok(Some(Self {
            cx,
            head: watch::Sender::new(first),
            leases: Default::default(),
            queue: Mutex::new(Queue {
                users_read: Some(Instant::now()),
                ..Queue::default()
            }),
            wake: Notify::new(),
            repair: Notify::new(),
        }))
    }

    /// Archives the log. The revisions up to `old` were made before the session.
    pub(crate) async fn run(&self, old: Revision) -> End {
        let read = async {
            let Err(end) = self.read_log(old).await;
            self.enqueue(|queue| queue.end = Some(end));
            std::future::pending().await
        };
        tokio::select! {
            biased;
            end = self.write_log(old) => end,
            end = read => end,
        }
    }

    /// Adds a complete snapshot to the chain.
    pub(crate) async fn commit(&self, snapshot: Snapshot) {
        let mut heads = self.head.subscribe();
        let _ = heads.wait_for(|head| head.header.users.is_some()).await;
        self.enqueue(|queue| queue.snapshot = Some(snapshot));
        while self.queue.lock().snapshot.is_some() {
            let _ = heads.changed().await;
        }
    }

    /// Stores an object under `data/`, and repeats that until it succeeds.
    pub(crate) async fn put_data(&self, name: &str, sealed: &Bytes) {
        let mut backoff = Backoff::new(FLUSH_INTERVAL / 4, HEARTBEAT / 4);
        loop {
            let result = self.cx.archive.store.create(name, sealed).await;
            self.cx.tracker.lock().record(STORE_DATA, &result);
            match result {
                Ok(_) => return,
                Err(_) => backoff.pause().await,
            }
        }
    }

    pub(crate) fn enqueue(&self, change: impl FnOnce(&mut Queue)) {
        change(&mut self.queue.lock());
        self.wake.notify_one();
    }

    async fn read_log(&self, old: Revision) -> Result<Infallible, End> {
        let source = &self.cx.source;
        let start = self.head.borrow().header.position();
        let mut epoch = start.epoch;
        let mut last = start.revision;
        let end = |error, last: Revision| match error {
            LogError::Compacted { .. } => End::Gap(last.get()),
            error => End::Failed(ArchiveError::Home(error.to_string())),
        };
        let follower = Follower::open(&*source.log, last.next(), Some(epoch), HOME_TIMEOUT).await;
        let mut follower = follower.map_err(|error| end(error, last))?;
        let mut watchdog = Watchdog::new(HOME_TIMEOUT / 2, HOME_TIMEOUT * 50);
        let mut ttls = Ttls::new();
        let mut cleared = Instant::now();
        loop {
            let next = watchdog.next(&mut follower, || async {
                Some((source.position)().revision)
            });
            let commits = next.await.map_err(|error| end(error, last))?;
            let at = Instant::now();
            if cleared.elapsed() > TTL_CACHE_TIME {
                (ttls, cleared) = (Ttls::new(), Instant::now());
            }
            let used = commits.iter().flat_map(|commit| leases(&commit.records));
            source
                .add_ttls(used.collect(), &mut ttls)
                .await
                .map_err(End::Failed)?;
            self.enqueue(|queue| {
                for commit in commits {
                    let records = commit
                        .records
                        .iter()
                        .filter_map(|record| source.topology(record));
                    (epoch, last) = (
                        records.fold(epoch, |epoch, record| epoch.max(record.epoch)),
                        commit.revision,
                    );
                    queue.bytes += size(&commit.records);
                    let ttls = leases(&commit.records)
                        .map(|id| (id, ttls[&id]))
                        .filter(|(_, ttl)| *ttl > 0)
                        .collect();
                    queue.commits.push_back(Received {
                        commit,
                        epoch,
                        at,
                        is_new: last > old,
                        ttls,
                    });
                }
            });
            let mut heads = self.head.subscribe();
            while self.queue.lock().bytes > QUEUE_BYTES_MAX {
                let slow = |_| {
                    End::Failed(ArchiveError::Unavailable(
                        "uploads are slower than the writes".to_owned(),
                    ))
                };
                let _ = timeout(FULL_TIMEOUT, heads.changed()).await.map_err(slow)?;
            }
        }
    }

    async fn write_log(&self, old: Revision) -> End {
        let store = &self.cx.archive.store;
        let mut written = Instant::now();
        loop {
            let (is_idle, is_full) = {
                let mut queue = self.queue.lock();
                let is_idle = queue.commits.is_empty()
                    && queue.users.is_none()
                    && queue.installation.is_none()
                    && queue.snapshot.is_none();
                if let Some(end) = queue.end.take_if(|_| is_idle) {
                    return end;
                }
                (
                    is_idle && queue.listed.is_empty(),
                    queue.bytes >= OBJECT_BYTES || queue.end.is_some(),
                )
            };
            let due = written + if is_idle { HEARTBEAT } else { FLUSH_INTERVAL };
            if !is_full && Instant::now() < due {
                tokio::select! {
                    biased;
                    () = sleep_until(due) => {}
                    () = self.wake.notified() => {}
                }
                continue;
            }
            let started = Instant::now();
            let number = self.head.borrow().last + 1;
            let name = log_name(number, number);
            let (mut header, body) = self.next_object(number).await;
            header.uptime_ms += (started - written).as_millis() as u64;
            planted!(
                AgesByTheWallClock,
                header.uptime_ms = crate::clock::wall_ms()
            );
            header.is_current = header.last >= old.get() && self.has_kept_up(started);
            let sealed = store.seal(&name, &header, body).await;
            let mut backoff = Backoff::new(FLUSH_INTERVAL / 4, HEARTBEAT / 4);
            loop {
                let result = self.append(number, &sealed, written).await;
                self.cx.tracker.lock().record(STORE_LOG, &result);
                match result {
                    Ok(true) => break,
                    Ok(false) => return End::Displaced,
                    Err(_) => backoff.pause().await,
                }
            }
            if !header.snapshots.is_empty() {
                self.queue.lock().snapshot = None;
            }
            let head = Link {
                first: number,
                last: number,
                header: Arc::new(header),
            };
            self.cx.tracker.lock().observe_head(&head);
            self.head.send_replace(head);
            written = started;
            let compared = self.cx.clock.lock().compared;
            if compared.is_none_or(|at| at.elapsed() > HEARTBEAT / 2)
                && started.elapsed() < Duration::from_millis(TOLERANCE_MS as u64)
            {
                match timeout(FLUSH_INTERVAL * 2, store.written_ms(&name)).await {
                    Ok(Ok(bucket_ms)) => self.cx.clock.lock().compare(bucket_ms, started),
                    // A slow bucket must not delay every object.
                    _ => self.cx.clock.lock().compared = Some(Instant::now()),
                }
            }
        }
    }

    /// Whether, at `now`, no revision has been waiting for long, and the home has recently shown that it can be reached.
    fn has_kept_up(&self, now: Instant) -> bool {
        let is_recent = |at: Instant| now - at < DELAY_MAX;
        let queue = self.queue.lock();
        queue.end.is_none()
            && queue.users_read.is_some_and(is_recent)
            && queue.commits.front().is_none_or(|next| is_recent(next.at))
    }

    /// Returns false if another archiver has used the number.
    async fn append(&self, number: u64, sealed: &Bytes, written: Instant) -> Result<bool> {
        let store = &self.cx.archive.store;
        // After a long pause, that archiver's object may have been merged, so that its name is free again.
        if written.elapsed() > HEARTBEAT * 2 || written.elapsed() > self.cx.retention / 4 {
            let listed = store.list("log").await?;
            let mut numbers = listed
                .iter()
                .filter_map(|meta| parse_log_name(meta.location.as_ref()));
            if numbers.any(|(_, last)| last > number) {
                return Ok(false);
            }
        }
        store.create(&log_name(number, number), sealed).await
    }

    /// Returns the stamps of revisions, with their times on this archiver's clock.
    async fn stamps(&self, taken: &[Received]) -> Option<Vec<Stamp>> {
        let mut revisions: Vec<_> = taken.iter().map(|next| next.commit.revision).collect();
        if revisions.is_empty() {
            return None;
        }
        revisions.push(NOW);
        let asked_ms = self.cx.now_ms();
        let mut stamps = timeout(FLUSH_INTERVAL, self.cx.source.stamps.stamps(&revisions))
            .await
            .ok()?;
        let theirs = stamps.pop()?.time_ms?;
        let ours = theirs.max(asked_ms).min(self.cx.now_ms());
        for stamp in &mut stamps {
            stamp.time_ms = stamp
                .time_ms
                .map(|time_ms| time_ms.saturating_add(ours).saturating_sub(theirs));
        }
        Some(stamps)
    }

    async fn next_object(&self, number: u64) -> (Header, Body) {
        let mut header = self.head.borrow().header.successor(&self.cx.clock.lock());
        let started = Instant::now();
        let mut taken = Vec::new();
        let mut body = Body::default();
        {
            let mut queue = self.queue.lock();
            while header.bytes < OBJECT_BYTES
                && let Some(next) = queue.commits.pop_front()
            {
                header.bytes += size(&next.commit.records);
                taken.push(next);
            }
            queue.bytes -= header.bytes;
            let last = (taken.last()).map_or(header.last, |next| next.commit.revision.get());
            let due = queue.listed.iter().take_while(|(seen, _)| *seen <= last);
            let count = due.take(OBJECT_BYTES / LISTED_BYTES).count();
            body.listed = queue
                .listed
                .drain(..count)
                .map(|(_, entry)| entry)
                .collect();
            header.listed_from = body.listed.first().map(|(revision, ..)| *revision);
            if count > 0 {
                queue.listed_in = Some(number);
            }
            planted!(DropsLeases, body.listed.clear());
            header.installation = queue.installation.take().or(header.installation);
            header.bytes += count * LISTED_BYTES;
            header.users_age_ms =
                (queue.users_read).map_or(0, |at| at.elapsed().as_millis() as u64);
            header.users = queue.users.take().or(header.users);
            header.snapshots.extend(queue.snapshot.clone());
        }
        let mut stamps = self.stamps(&taken).await.unwrap_or_default();
        let mut pairs = taken.iter().zip(&stamps);
        if let Some((young, _)) =
            pairs.rfind(|(_, stamp)| stamp.author.is_none() || stamp.time_ms.is_none())
            && let Some(wait) = AUTHOR_DELAY.checked_sub(young.at.elapsed())
        {
            sleep(wait).await;
            stamps = self.stamps(&taken).await.unwrap_or(stamps);
        }
        let mut stamps = stamps.into_iter();
        let mut ttls = Ttls::new();
        let mut put = None;
        let mut deletion = None;
        for next in taken {
            let commit = next.commit;
            let received_ms = header
                .time_ms
                .saturating_sub((started - next.at).as_millis() as u64);
            let stamp = stamps.next();
            // The replica has no time for a revision that arrived late.
            let has_time = stamp
                .as_ref()
                .map_or(next.is_new, |stamp| stamp.time_ms.is_some());
            let stamp = stamp.unwrap_or_default();
            (header.epoch, header.last) = (next.epoch, commit.revision.get());
            let made_ms = received_ms.min(stamp.time_ms.unwrap_or(u64::MAX));
            header.made_ms = header.made_ms.max(made_ms);
            let is_exact = has_time && header.made_ms - made_ms < TOLERANCE_MS as u64;
            body.stamps.push((header.made_ms, is_exact, stamp.author));
            let new =
                (next.ttls.into_iter()).filter(|(id, ttl)| ttls.insert(*id, *ttl) != Some(*ttl));
            body.leases
                .extend(new.map(|(id, ttl)| (header.last, id, ttl)));
            for record in
                user_records(&commit).filter(|record| record.key().len() <= HEADER_KEY_BYTES)
            {
                if record.is_tombstone() {
                    deletion = Some(record.clone());
                } else {
                    (put, deletion) = (Some(record.clone()), None);
                }
            }
            body.records.extend(commit.records);
        }
        if put.is_some() || deletion.is_some() {
            header
                .probes
                .retain(|probe| put.is_none() && probe.digest.is_some());
        }
        header
            .probes
            .extend(put.iter().chain(&deletion).map(|record| Probe {
                revision: record.mod_revision().get(),
                key: record.key().to_vec(),
                digest: if record.is_tombstone() {
                    None
                } else {
                    Some(digest_of(record.encoded()))
                },
            }));
        header.highest = header.highest.max(header.last);
        (header, body)
    }
}

impl Context {
    /// Lists the archive, and updates the status.
    pub(crate) async fn catalog(&self) -> Result<Catalog> {
        let mut checked = self.checked.lock().await;
        let damage = self.damage.lock().clone();
        let mut catalog = self.archive.catalog(damage.clone()).await?;
        self.check_objects(&catalog, &mut checked).await?;
        let found = self.damage.lock().clone();
        if found != damage {
            catalog = self.archive.catalog(found).await?;
        }
        self.tracker
            .lock()
            .observe_catalog(&catalog, self.retention);
        Ok(catalog)
    }

    /// Reads the objects that were replaced since they were checked, and the headers of new ones under `data/`.
    async fn check_objects(
        &self,
        catalog: &Catalog,
        checked: &mut BTreeMap<String, ObjectMeta>,
    ) -> Result {
        let store = &self.archive.store;
        let used: BTreeSet<_> = catalog
            .chain
            .iter()
            .flat_map(|link| link.header.data_names())
            .collect();
        let data = catalog
            .data
            .iter()
            .filter(|meta| used.contains(meta.location.as_ref()));
        let changed: Vec<_> = data
            .chain(&catalog.log)
            .filter(|meta| checked.get(meta.location.as_ref()) != Some(meta))
            .collect();
        let started = Instant::now();
        for meta in changed {
            let name = meta.location.to_string();
            let result = match checked.contains_key(&name) {
                false if !used.contains(&name) => Ok(()),
                _ if started.elapsed() > CHECK_TIME => continue,
                false => store.header::<IgnoredAny>(&name).await.map(drop),
                true => store.get::<IgnoredAny>(&name).await.map(drop),
            };
            match result {
                Ok(()) => self.damage.lock().remove(&name),
                Err(ArchiveError::Damaged(name, problem)) => {
                    self.damage.lock().insert(name, problem)
                }
                Err(error) => return Err(error),
            };
            checked.insert(name, meta.clone());
        }
        checked.retain(|name, _| used.contains(name) || catalog.listed.contains_key(name));
        self.damage
            .lock()
            .retain(|name, _| checked.contains_key(name));
        Ok(())
    }

    /// Stores the installation's state, unless `stored` has it. Returns the object to refer to.
    pub(crate) async fn store_installation(
        &self,
        state: Option<&str>,
        stored: Option<InstallationObject>,
    ) -> Result<Option<InstallationObject>> {
        let store = &self.archive.store;
        if !store.has_key {
            return Ok(stored);
        }
        let Some(text) = state else {
            return Ok(stored);
        };
        let digest = digest_of(text.as_bytes());
        if stored.is_some_and(|stored| stored.digest == digest && !self.is_damaged(stored.id)) {
            return Ok(stored);
        }
        let id = fastrand::u64(..);
        let name = data_name(id, 0);
        let body = Body {
            installation: Some(text.to_owned()),
            ..Body::default()
        };
        store
            .create(&name, &store.seal(&name, &(), body).await)
            .await?;
        Ok(Some(InstallationObject { id, digest }))
    }

    /// Leaves a damaged object out of the next catalog, so that a new snapshot follows it.
    pub(crate) fn note_damage<T>(&self, result: Result<T>) -> Result<Option<T>> {
        match result {
            Err(ArchiveError::Damaged(name, problem)) => {
                self.damage.lock().insert(name, problem);
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    /// Whether the last listing found an object with users or with the installation's state unusable.
    pub(crate) fn is_damaged(&self, id: u64) -> bool {
        self.tracker.lock().is_damaged(&data_name(id, 0))
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.clock.lock().now_ms()
    }

    /// The longest time between two snapshots.
    pub(crate) fn snapshot_interval(&self) -> Duration {
        (self.retention / 4).min(Duration::from_hours(24))
    }

    /// The time between two rounds of upkeep, and the time that a merged object covers.
    pub(crate) fn upkeep_interval(&self) -> Duration {
        (self.retention / 8).min(Duration::from_mins(5))
    }
}

pub(crate) fn size(records: &[Record]) -> usize {
    records.iter().map(|record| record.encoded().len()).sum()
}
