//! Decides when this node writes the archive, and where it continues.

use std::{panic::AssertUnwindSafe, sync::Arc, time::Duration};

use futures_util::FutureExt;
use meridian_runtime::{Backoff, TaskGroup};
use meridian_standby::users::UserStore;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::{
    catalog::{Archive, Catalog, Link},
    clock::Clock,
    format::{Header, RESTORED, log_name},
    owner::{Claim, claim},
    session::{Context, End, FLUSH_INTERVAL, HEARTBEAT, Session},
    source::{Comparison, Source},
    status::{AUDIT_INTERVAL, ArchiveStatus, STORE_LOG},
    store::{ArchiveError, MISSING, Result, Store},
};

/// A node takes over if the archive has not advanced for this long while it lacked revisions. The time doubles while
/// nodes displace each other, as they do if the bucket is slow.
const TAKEOVER_MIN: Duration = Duration::from_millis(1500);
const TAKEOVER_MAX: Duration = Duration::from_secs(24);

const CUTS_MAX: usize = 8;

/// Keeps an archive current, or waits while another node does.
pub struct Archiver(Context);

/// What one attempt passes on to the next.
#[derive(Default)]
struct Turn {
    /// Whether the node that wrote last has stopped.
    takes_over: bool,
    /// Whether another process wrote last, even if it has this node's name.
    was_displaced: bool,
    /// How often that has happened in quick succession, and when it last did.
    displacements: Option<(u32, Instant)>,
    /// The log after this revision cannot be archived.
    gap: Option<i64>,
    /// Whether another owner was seen to write. The loss of its newest objects must not make it look dead.
    was_refused: bool,
}

impl Turn {
    fn recent_displacements(&self) -> Option<u32> {
        let (count, at) = self.displacements?;
        let is_recent = at.elapsed() < TAKEOVER_MAX * 2;
        is_recent.then_some(count)
    }
}

impl Archiver {
    /// Starts archiving. `retention` is how far back a restore must be able to go.
    pub fn start(
        store: Store,
        source: Source,
        retention: Duration,
        tasks: &TaskGroup,
    ) -> Arc<Self> {
        let this = Arc::new(Self(Context {
            archive: Arc::new(Archive::new(store)),
            users: UserStore::new(source.home.clone()),
            source,
            retention,
            tracker: Mutex::default(),
            damage: Mutex::default(),
            clock: Mutex::new(Clock::new()),
            checked: Default::default(),
            unused: Mutex::default(),
        }));
        let writer = this.clone();
        let observer = this.clone();
        tasks.spawn_until_stopped("archive", async move { writer.run().await });
        tasks.spawn_until_stopped("archive-lag", async move {
            loop {
                let Context {
                    tracker, source, ..
                } = &observer.0;
                tracker.lock().observe_replica((source.position)());
                sleep(FLUSH_INTERVAL).await;
            }
        });
        this
    }

    /// The archive, for reading.
    pub fn archive(&self) -> Arc<Archive> {
        self.0.archive.clone()
    }

    /// Returns the current status.
    pub fn status(&self) -> ArchiveStatus {
        self.0.tracker.lock().status(&self.0.archive.store.url)
    }

    async fn run(&self) {
        let mut turn = Turn::default();
        let mut backoff = Backoff::new(FLUSH_INTERVAL / 4, FLUSH_INTERVAL * 2);
        loop {
            let started = Instant::now();
            let attempt = AssertUnwindSafe(self.attempt(&mut turn)).catch_unwind();
            let result = attempt.await.map_err(ArchiveError::from_panic).flatten();
            self.0.tracker.lock().record(STORE_LOG, &result);
            if started.elapsed() > HEARTBEAT {
                backoff.reset();
            }
            match result {
                Ok(()) => {}
                Err(ArchiveError::Owned(_)) => {
                    turn.was_refused = true;
                    sleep(AUDIT_INTERVAL).await;
                }
                Err(ArchiveError::Invalid(_) | ArchiveError::OwnerMayBeAlive(_)) => {
                    sleep(HEARTBEAT / 4).await
                }
                Err(_) => backoff.pause().await,
            }
        }
    }

    async fn attempt(&self, turn: &mut Turn) -> Result {
        let cx = &self.0;
        let takes_over = std::mem::take(&mut turn.takes_over);
        let catalog = cx.catalog().await?;
        let head = catalog.chain.last();
        let mut found = cx.source.compare(head.map(|head| &*head.header)).await?;
        let mut inherits = false;
        if let Some(head) = head
            && claim(&head.header, cx.source.owner.as_ref(), &found)? == Claim::Inherited
        {
            let store = &cx.archive.store;
            let mut age_ms = 0;
            if cx.source.owner.is_some() && !turn.was_refused {
                age_ms = store
                    .now_ms()
                    .await?
                    .saturating_sub(store.written_ms(&head.name()).await?);
            }
            cx.archive.check_silence(&head.header, age_ms)?;
            inherits = true;
            found.continues = false;
            found.kept = head.header.last.min(found.position.revision.get());
        }
        let is_others = |head: &&Link| turn.was_displaced || head.header.writer != cx.source.node;
        // After a restore, the last writer has had another cluster.
        let is_restored =
            head.is_some_and(|head| found.position.revision.get() > head.header.highest + RESTORED);
        if let Some(head) = head.filter(is_others)
            && !takes_over
            && !inherits
            && !is_restored
        {
            cx.tracker.lock().clear_errors();
            let grace = TAKEOVER_MIN * (1 << turn.recent_displacements().unwrap_or(0));
            turn.takes_over = self.stand_by(head.clone(), grace.min(TAKEOVER_MAX)).await?;
            return Ok(());
        }
        let gap = turn.gap.take();
        let opened =
            async { Session::open(cx, self.first_link(&catalog, &found, gap).await?).await };
        let opened = opened.await;
        if matches!(opened, Err(ArchiveError::Unavailable(_))) && !inherits {
            cx.make_room(&catalog).await;
        }
        let end = match opened? {
            None => End::Displaced,
            Some(session) => tokio::select! {
                biased;
                end = session.run(found.position.revision) => end,
                end = session.audit() => end,
                never = session.follow_installation() => match never {},
                never = session.follow_users() => match never {},
                never = session.follow_leases() => match never {},
                never = session.upkeep() => match never {},
            },
        };
        turn.was_displaced = matches!(end, End::Displaced);
        match end {
            End::Displaced => {
                let count = turn.recent_displacements().map_or(0, |count| count + 1);
                turn.displacements = Some((count.min(8), Instant::now()));
            }
            End::Gap(after) => turn.gap = Some(after),
            End::Failed(error) => return Err(error),
        }
        Ok(())
    }

    /// Reads the bucket's clock and stores the installation's state, because the first object needs both.
    async fn first_link(
        &self,
        catalog: &Catalog,
        found: &Comparison,
        gap: Option<i64>,
    ) -> Result<Link> {
        let cx = &self.0;
        let compared = cx.clock.lock().compared;
        if compared.is_none() {
            let started = Instant::now();
            let bucket_ms = cx.archive.store.now_ms().await?;
            cx.clock.lock().compare(bucket_ms, started);
        }
        let mut header = first_header(catalog, found, gap, cx);
        let state = (cx.source.installation)();
        header.installation = cx
            .store_installation(state.as_deref(), header.installation)
            .await?;
        tracing::info!(
            after = header.after,
            needs_snapshot = header.is_break,
            "archiving the log"
        );
        Ok(Link {
            first: catalog.end + 1,
            last: catalog.end + 1,
            header: Arc::new(header),
        })
    }

    /// Follows the headers of another node. Returns true if that has stopped, and false if the catalog is outdated.
    async fn stand_by(&self, mut head: Link, grace: Duration) -> Result<bool> {
        let cx = &self.0;
        let started = Instant::now();
        let mut written = started;
        let mut current = started;
        let mut listed = started;
        loop {
            sleep(FLUSH_INTERVAL).await;
            if listed.elapsed() >= AUDIT_INTERVAL {
                listed = Instant::now();
                let catalog = cx.catalog().await?;
                let newest = catalog.chain.last().filter(|newest| {
                    newest.header.owner == head.header.owner && catalog.contains(&head)
                });
                let Some(newest) = newest else {
                    return Ok(false);
                };
                if newest.last > head.last {
                    written = Instant::now();
                    if newest.header.last > head.header.last {
                        current = written;
                    }
                    head = newest.clone();
                }
            }
            let position = (cx.source.position)();
            if position <= head.header.position() {
                current = Instant::now();
                if written.elapsed() < HEARTBEAT && cx.tracker.lock().is_restorable() {
                    continue;
                }
            }
            loop {
                let number = head.last + 1;
                let header: Header = match cx.archive.store.header(&log_name(number, number)).await
                {
                    Err(ArchiveError::Damaged(_, MISSING)) => break,
                    Err(ArchiveError::Damaged(..)) => return Ok(true),
                    result => result?,
                };
                if header.is_break
                    || header.owner != head.header.owner
                    || !header.snapshots.is_empty()
                    || header.cuts != head.header.cuts
                {
                    return Ok(false);
                }
                written = Instant::now();
                // A former home may still be writing.
                if header.last > head.header.last && header.epoch >= position.epoch {
                    current = written;
                }
                head = Link {
                    first: number,
                    last: number,
                    header: Arc::new(header),
                };
                cx.tracker.lock().observe_head(&head);
            }

            if current.elapsed() > grace || written.elapsed() > HEARTBEAT * 5 / 2 {
                return Ok(true);
            }
        }
    }
}

/// Returns the object with which a session starts. It says how the session's revisions relate to the earlier ones.
fn first_header(catalog: &Catalog, found: &Comparison, gap: Option<i64>, cx: &Context) -> Header {
    let head = catalog.chain.last();
    let number = catalog.end + 1;
    let new = Header {
        archive: fastrand::u64(..),
        ..Header::default()
    };
    let mut header = head
        .map_or(&new, |head| &*head.header)
        .successor(&cx.clock.lock());
    header.uptime_ms += cx.tracker.lock().head_age().as_millis() as u64;
    header.writer.clone_from(&cx.source.node);
    header.owner = cx.source.owner.as_ref().map(|owner| owner.id);
    header.cluster_id = found.cluster_id;
    if found.kept < header.last {
        header.cuts.push((number, found.kept));
        planted!(KeepsLostRevisions, header.cuts.clear());
        header
            .cuts
            .drain(..header.cuts.len().saturating_sub(CUTS_MAX));
        header.probes.retain(|probe| probe.revision <= found.kept);
        header.last = found.kept;
    }
    if !found.continues || gap == Some(header.last) {
        (header.epoch, header.last) = (found.position.epoch, found.position.revision.get());
        header.is_break = true;
        header.probes.clear();
        header.users = None;
    }
    header.after = header.last;
    header.highest = header.highest.max(header.last);
    header
}
