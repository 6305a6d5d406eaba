//! Watches the bucket, takes snapshots, tests restores and merges small objects.

use std::{collections::BTreeSet, convert::Infallible, time::Duration};

use aws_lc_rs::digest::{Context as Hasher, SHA256};
use futures_util::{StreamExt, TryStreamExt, stream};
use meridian_keyspace::{KeyRange, Record, Revision};
use meridian_runtime::Backoff;
use meridian_standby::reserved;
use tokio::time::{sleep, timeout};

use crate::{
    catalog::{Catalog, Link, Run},
    format::{
        Body, HEADER_KEY_BYTES, Header, OBJECT_BYTES, Snapshot, TestRestore, Ttls, data_name,
        log_name,
    },
    session::{End, FLUSH_INTERVAL, Session, size},
    source::{leases, within},
    status::{AUDIT_INTERVAL, STORE_DATA, STORE_LOG, TIDY},
    store::{ArchiveError, CONCURRENT_REQUESTS, MISSING, Result},
};

/// A snapshot is due when the log after the last one exceeds that snapshot's size and this. That bounds the time of a
/// restore, and snapshots take at most half of the archive.
const LOG_BYTES_MIN: usize = 256 << 20;
/// The time until a failed test is repeated.
const HOUR: Duration = Duration::from_hours(1);
const PAGE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a test waits for the home's users and leases to reach the chain.
const POLL_TIMEOUT: Duration = Duration::from_secs(30);

/// Hashes records in key order. The keys of mirrors differ between sites.
struct Summary(Hasher, u64);

impl Summary {
    fn new() -> Self {
        Self(Hasher::new(&SHA256), 0)
    }

    fn add(&mut self, record: &Record) {
        if !record.key().starts_with(reserved::PREFIX) {
            self.0.update(&record.encoded().len().to_be_bytes());
            self.0.update(record.encoded());
            self.1 += 1;
        }
    }
}

impl Session<'_> {
    /// Lists the bucket, and has what is missing replaced. Ends if the chain no longer ends with this session.
    pub(crate) async fn audit(&self) -> End {
        loop {
            sleep(AUDIT_INTERVAL).await;
            planted!(NeverAudits, continue);
            let head = self.head.borrow().clone();
            let result = self.catalog().await;
            self.cx.tracker.lock().record("list its objects", &result);
            let Ok(catalog) = result else { continue };
            if catalog.end > self.head.borrow().last + 1 {
                return End::Displaced;
            }
            if !catalog.contains(&head) {
                return End::Failed(ArchiveError::Damaged(head.name(), "is missing or altered"));
            }
            if catalog
                .runs(u64::MAX)
                .last()
                .is_some_and(|run| run.snapshots.is_empty())
            {
                self.repair.notify_one();
            }
            let [log, data] = [STORE_LOG, STORE_DATA]
                .map(|activity| self.cx.tracker.lock().failing_for(activity));
            if log.or(data).is_some() {
                self.cx.make_room(&catalog).await;
            }
            // Only the last snapshot and its log are left then, and they expire only after a newer snapshot. The revisions that
            // wait are past the retention themselves, so the space that is left goes to the present state.
            if log.is_some_and(|time| time >= self.cx.retention) {
                return End::Gap(head.header.last);
            }
        }
    }

    pub(crate) async fn upkeep(&self) -> Infallible {
        let interval = self.cx.upkeep_interval();
        let mut backoff = Backoff::new(Duration::from_millis(500), interval);
        loop {
            let result = self.upkeep_once().await;
            self.cx.tracker.lock().record("renew its snapshot", &result);
            match result {
                Ok(()) => {
                    backoff.reset();
                    let _ = timeout(interval, self.repair.notified()).await;
                }
                Err(_) => backoff.pause().await,
            }
        }
    }

    async fn upkeep_once(&self) -> Result {
        let head = self.head.borrow().clone();
        let mut catalog = self.catalog().await?;
        let runs = catalog.runs(u64::MAX);
        if let Some(run) = runs.last().filter(|run| self.needs_snapshot(run)) {
            let snapshot = if run.snapshots.is_empty() {
                self.snapshot(&head, run, None).await?
            } else {
                self.next_snapshot().await?
            };
            tracing::info!(
                revision = snapshot.revision,
                keys = snapshot.test.keys,
                "snapshot archived"
            );
            self.commit(snapshot).await;
            catalog = self.catalog().await?;
        }
        // A bucket with an object lock refuses deletions for a while. That must not cause more snapshots.
        let tidied = async {
            let merged = self.merge(&catalog).await;
            let uptime_ms = self.head.borrow().header.uptime_ms;
            self.cx.delete(&catalog, uptime_ms).await.and(merged)
        };
        let result = tidied.await;
        self.cx.tracker.lock().record(TIDY, &result);
        Ok(())
    }

    async fn catalog(&self) -> Result<Catalog> {
        let head = self.head.borrow().clone();
        let catalog = self.cx.catalog().await?;
        if catalog.contains(&head) {
            self.cx.tracker.lock().observe_head(&self.head.borrow());
        }
        Ok(catalog)
    }

    fn needs_snapshot(&self, run: &Run) -> bool {
        run.snapshots.last().is_none_or(|last| {
            let later = run
                .links
                .iter()
                .filter(|(link, _)| link.last > last.sequence);
            let interval = self.cx.snapshot_interval();
            let interval = if last.test.failure.is_some() {
                interval.min(HOUR)
            } else {
                interval
            };
            self.age(last) >= interval
                || later.map(|(link, _)| link.header.bytes).sum::<usize>()
                    > last.bytes.max(LOG_BYTES_MIN)
        })
    }

    fn age(&self, snapshot: &Snapshot) -> Duration {
        Duration::from_millis(
            self.head
                .borrow()
                .header
                .uptime_ms
                .saturating_sub(snapshot.uptime_ms),
        )
    }

    /// Takes a snapshot at an object up to which the chain has exactly the leases that the home has last listed.
    async fn next_snapshot(&self) -> Result<Snapshot> {
        let settle = async {
            let mut heads = self.head.subscribe();
            while self.queue.lock().listed_in.is_none() {
                let _ = heads.changed().await;
            }
            let list = self.leases.lock().await;
            loop {
                let head = heads.borrow_and_update().clone();
                let is_written = {
                    let queue = self.queue.lock();
                    queue.listed.is_empty() && queue.listed_in <= Some(head.last)
                };
                if is_written {
                    return (head, Some(list.clone()));
                }
                let _ = heads.changed().await;
            }
        };
        // The poll reports its own failure, which must not hold up snapshots.
        let (head, list) = timeout(POLL_TIMEOUT, settle)
            .await
            .unwrap_or_else(|_| (self.head.borrow().clone(), None));
        let run = self
            .catalog()
            .await?
            .runs(head.last)
            .pop()
            .filter(|run| run.end().0.header.id == head.header.id)
            .ok_or_else(|| ArchiveError::Damaged(head.name(), MISSING))?;
        self.snapshot(&head, &run, list.as_ref()).await
    }

    /// Copies the home's keys at the end of `head`, and compares them with two restores of that revision: from the
    /// copy, and from the previous snapshot and the log. `settled` has the home's leases then, if they are known.
    async fn snapshot(&self, head: &Link, run: &Run, settled: Option<&Ttls>) -> Result<Snapshot> {
        let source = &self.cx.source;
        let revision = head.header.last;
        let mut snapshot = Snapshot {
            id: fastrand::u64(..),
            parts: 0,
            bytes: 0,
            sequence: head.last,
            revision,
            time_ms: head.header.time_ms,
            uptime_ms: head.header.uptime_ms,
            damaged: None,
            differs: false,
            test: TestRestore {
                revision,
                ..TestRestore::default()
            },
        };
        let list = match settled {
            Some(list) => list.clone(),
            None => self.leases.lock().await.clone(),
        };
        let mut listed: Vec<_> = list
            .into_iter()
            .map(|(id, ttl)| (revision, id, ttl))
            .collect();
        // The parts wait in memory, because a slow upload must not keep the scan open until a compaction ends it.
        let mut parts = Vec::new();
        let mut scan = source.home.scan(&KeyRange::all(), Revision::new(revision));
        let mut home = Summary::new();
        let mut ttls = Ttls::new();
        let mut records = Vec::new();
        let mut bytes = 0;
        loop {
            let page = timeout(PAGE_TIMEOUT, scan.next_page()).await;
            let page = page.map_err(|_| ArchiveError::Home("it does not respond".to_owned()))??;
            let is_last = page.is_none();
            let page = page.unwrap_or_default();
            source.add_ttls(leases(&page).collect(), &mut ttls).await?;
            page.iter().for_each(|record| home.add(record));
            bytes += size(&page);
            records.extend(page);
            if bytes >= OBJECT_BYTES || (is_last && bytes + listed.len() > 0) {
                let name = data_name(snapshot.id, snapshot.parts);
                let start = |record: Option<&Record>| {
                    let key = record.map_or(&[][..], Record::key);
                    key[..key.len().min(HEADER_KEY_BYTES)].to_vec()
                };
                let bounds = (start(records.first()), start(records.last()));
                let used = leases(&records)
                    .collect::<BTreeSet<_>>()
                    .into_iter()
                    .map(|id| (revision, id, ttls[&id]));
                let leases = used.filter(|(_, _, ttl)| *ttl > 0).collect();
                let body = Body {
                    leases,
                    listed: std::mem::take(&mut listed),
                    records: std::mem::take(&mut records),
                    ..Body::default()
                };
                parts.push(self.cx.archive.store.seal(&name, &bounds, body).await);
                snapshot.parts += 1;
                snapshot.bytes += std::mem::take(&mut bytes);
            }
            if is_last {
                break;
            }
        }
        let found = source.compare(Some(&head.header)).await?;
        if !found.may_continue || found.kept != revision {
            return Err(ArchiveError::Home(format!(
                "it has lost revision {revision}"
            )));
        }
        for (name, sealed) in snapshot.names().zip(parts) {
            self.put_data(&name, &sealed).await;
        }
        self.test(run, &snapshot, revision, &home, None).await?;
        if let Some(base) = run.base(revision) {
            let tested = async {
                self.test(run, base, revision, &home, settled).await?;
                self.test_users_and_installation().await
            };
            match tested.await {
                Err(error @ ArchiveError::Unavailable(_)) => return Err(error),
                Err(error) => {
                    snapshot.test.failure = Some(error.to_string());
                    match error {
                        ArchiveError::Damaged(name, _) => snapshot.damaged = Some(name),
                        _ => snapshot.differs = true,
                    }
                }
                Ok(failure) => snapshot.test.failure = failure,
            }
        }
        snapshot.test.time_ms = self.cx.now_ms();
        snapshot.test.keys = home.1;
        Ok(snapshot)
    }

    async fn test(
        &self,
        run: &Run,
        base: &Snapshot,
        revision: i64,
        home: &Summary,
        leases: Option<&Ttls>,
    ) -> Result {
        let store = &self.cx.archive.store;
        let mut restored = Summary::new();
        let mut add = |record: Record| {
            restored.add(&record);
            Ok::<_, ArchiveError>(())
        };
        let (_, listed) = store
            .replay((run, base), (&KeyRange::all(), revision), &mut add, &|| ())
            .await?;
        if let Some(leases) = leases.filter(|leases| **leases != listed) {
            return Err(ArchiveError::Invalid(format!(
                "its {} leases differ from the home's {}",
                listed.len(),
                leases.len()
            )));
        }
        if restored.0.finish().as_ref() == home.0.clone().finish().as_ref() {
            Ok(())
        } else {
            Err(ArchiveError::Invalid(format!(
                "its {} keys differ from the home's {}",
                restored.1, home.1
            )))
        }
    }

    /// Reads both back, and says so if the users are not the home's. A recent change gets time to reach the chain.
    async fn test_users_and_installation(&self) -> Result<Option<String>> {
        let store = &self.cx.archive.store;
        let installation = self.head.borrow().header.installation;
        if let Some(object) = installation {
            store.get::<()>(&data_name(object.id, 0)).await?;
        }
        let mut first_seen = None;
        for _ in 0..POLL_TIMEOUT.as_millis() / FLUSH_INTERVAL.as_millis() {
            let object = self.head.borrow().header.users.clone();
            let name = data_name(object.map_or(0, |object| object.id), 0);
            let stored = store.get::<()>(&name).await?.1.users;
            // The poll reports users that cannot be read.
            let (Some((revision, users)), Ok(Ok(home))) =
                (stored, within(self.cx.users.observe()).await)
            else {
                return Ok(None);
            };
            let wanted = *first_seen.get_or_insert(home.version.revision);
            let keeps_changing = (wanted..home.version.revision).contains(&revision);
            if keeps_changing || home.users.is_none_or(|home| *home == users) {
                return Ok(None);
            }
            sleep(FLUSH_INTERVAL).await;
        }
        Ok(Some("its users differ from the home's".to_owned()))
    }

    /// Writes one object for each complete group of small ones. All archivers form the same groups.
    async fn merge(&self, catalog: &Catalog) -> Result {
        let span = self.cx.upkeep_interval().as_millis() as u64;
        let mut group = &catalog.chain[..0];
        let mut bytes = 0;
        for (index, link) in catalog.chain.iter().enumerate() {
            let header = &link.header;
            let joins = group
                .first()
                .zip(group.last())
                .is_some_and(|(first, last)| {
                    link.follows(last)
                        && (link.first, first.first) == (link.last, first.last)
                        && !header.is_break
                        && header.clock == last.header.clock
                        && (&header.cuts, &header.users) == (&last.header.cuts, &last.header.users)
                        && header.time_ms < first.header.time_ms + span
                        && bytes + header.bytes <= OBJECT_BYTES
                });
            if !joins {
                if group.len() > 1 {
                    self.cx.note_damage(self.merge_group(group).await)?;
                }
                (group, bytes) = (&[], 0);
            }
            (group, bytes) = (
                &catalog.chain[index - group.len()..=index],
                bytes + header.bytes,
            );
        }
        Ok(())
    }

    async fn merge_group(&self, group: &[Link]) -> Result {
        let store = &self.cx.archive.store;
        let first = &group[0];
        let last = &group[group.len() - 1];
        let read = |link: Link| async move { store.body(&link).await };
        let mut bodies = stream::iter(group.to_vec())
            .map(read)
            .buffered(CONCURRENT_REQUESTS);
        let mut merged = Body::default();
        let mut ttls = Ttls::new();
        while let Some(body) = bodies.try_next().await? {
            merged.stamps.extend(body.stamps);
            merged.leases.extend(
                body.leases
                    .into_iter()
                    .filter(|(_, id, ttl)| ttls.insert(*id, *ttl) != Some(*ttl)),
            );
            merged.listed.extend(body.listed);
            merged.records.extend(body.records);
        }
        let header = Header {
            previous: first.header.previous,
            since_ms: first.header.since_ms,
            after: first.header.after,
            is_break: first.header.is_break,
            bytes: group.iter().map(|link| link.header.bytes).sum(),
            listed_from: group.iter().find_map(|link| link.header.listed_from),
            snapshots: group
                .iter()
                .flat_map(|link| link.header.snapshots.clone())
                .collect(),
            ..Header::clone(&last.header)
        };
        let name = log_name(first.first, last.last);
        store
            .create(&name, &store.seal(&name, &header, merged).await)
            .await
            .map(drop)
    }
}
