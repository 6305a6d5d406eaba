//! Turns a revision of the archive into the contents of a new cluster.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    ops::RangeInclusive,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use meridian_home::cluster::Users;
use meridian_keyspace::{KeyRange, LeaseId, Record, Revision};
use meridian_standby::{bootstrap::Image, reserved::GUARD};
use serde::Serialize;
use tokio::time::{Instant, sleep};

use crate::{
    catalog::{Archive, Catalog, Window, windows},
    clock::{TOLERANCE_MS, wall_ms},
    format::{BUMP, Header, Snapshot, data_name, log_name},
    replay::{ATTEMPTS, find},
    session::{FLUSH_INTERVAL, HEARTBEAT},
    status::{describe, format_time},
    store::{ArchiveError, Result},
    timeline::Timeline,
};

/// For a lease that had ended before the archiver could ask for its TTL.
const ENDED_TTL_S: i64 = 60;

/// Added to the auth revision, so that etcd rejects the JWTs that it issued after the restored revision.
pub const AUTH_BUMP: u64 = 1_000_000;

/// Added for the age of the archive's end, so that a second restore passes the cluster that the first has started.
const BUMP_PER_MS: i64 = 100;

/// A restore warns of users that may be older than this.
const USERS_AGE_MAX_MS: u64 = 3_000;

/// The listing describes this many branches, and only names the older ones.
const BRANCHES_DESCRIBED: usize = 8;

/// What to restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// The newest revision.
    Latest,
    /// This revision.
    Revision(i64),
    /// The last revision that was made at or before this time, in Unix milliseconds.
    Time(u64),
    /// The last revision that is at least this old. It takes a running archiver to confirm what time it is.
    Ago(Duration),
}

/// The result of a restore.
#[derive(Default, Serialize)]
pub struct Plan {
    /// The restored revision.
    pub revision: i64,
    /// When it was made, with the zone, or "an unknown time".
    pub time: String,
    /// The installation that owns the archive.
    #[serde(skip)]
    pub owner: Option<u64>,
    /// The id of the archive's newest object, for [`Owner::restored_from`](crate::Owner::restored_from).
    #[serde(skip)]
    pub end: u64,
    /// The installation's newest state. It contains secrets.
    #[serde(skip)]
    pub installation: Option<String>,
    /// The archive's newest auth revision and users, unless they are the image's.
    #[serde(skip)]
    pub newest_users: Option<(u64, Users)>,
    /// The number of objects at the archive's end that cannot be read.
    #[serde(skip)]
    pub unreadable_end: u64,
    /// The archive's last revision. Damage can keep it from being restored.
    #[serde(skip)]
    pub last_revision: i64,
    /// Whether no copy of the newest users is left.
    #[serde(skip)]
    pub has_lost_newest_users: bool,
    /// Whether [`Plan::installation`] is an earlier state than the newest.
    #[serde(skip)]
    pub has_lost_newest_installation: bool,
    /// The revision at which the new cluster starts.
    pub new_revision: i64,
    /// The number of keys.
    pub keys: usize,
    /// The number of leases.
    pub leases: usize,
    /// The number of users.
    pub users: usize,
    /// Whether the home had authentication enabled, but could not report its users.
    pub lacks_users: bool,
    /// What the archive can restore.
    pub windows: Vec<Window>,
    /// The same in words, with the branches that the home has lost.
    #[serde(skip)]
    pub contents: String,
    /// What the operator should know.
    pub warnings: Vec<String>,
}

impl fmt::Debug for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&serde_json::to_string(self).map_err(|_| fmt::Error)?)
    }
}

impl Archive {
    /// Reads and checks everything that `target` needs. `branch` selects a history that the home has lost.
    /// `progress` receives the number of objects read, and their total.
    ///
    /// An error names the objects that cannot be used, and says what can be restored without them.
    pub async fn restore(
        &self,
        target: Target,
        branch: Option<u64>,
        progress: &(dyn Fn(u64, u64) + Sync),
    ) -> Result<(Plan, Image)> {
        let time = match target {
            Target::Latest | Target::Revision(_) => 0..=u64::MAX,
            Target::Time(time_ms) => time_ms..=time_ms,
            Target::Ago(age) => self.time_before(age).await?,
        };
        let mut damage = BTreeMap::new();
        let mut attempts = 1;
        let mut newest = None;
        loop {
            // A new listing also finds what an archiver has merged meanwhile.
            let catalog = self.catalog(damage.clone()).await?;
            // An archiver continues after the newest header, even if that object's body is damaged.
            let end = *newest.get_or_insert(catalog.chain.last().map_or(0, |head| head.header.id));
            match self
                .restore_from(
                    &catalog,
                    target,
                    &time,
                    branch.unwrap_or(u64::MAX),
                    progress,
                )
                .await
            {
                Err(ArchiveError::Damaged(name, problem)) if attempts < ATTEMPTS => {
                    _ = damage.insert(name, problem)
                }
                result => return result.map(|(plan, image)| (Plan { end, ..plan }, image)),
            }
            attempts += 1;
        }
    }

    /// Returns what time it was `age` ago. This machine's clock may be wrong, so it waits for the archive's next object.
    async fn time_before(&self, age: Duration) -> Result<RangeInclusive<u64>> {
        let started = Instant::now();
        let before = |now_ms: u64| {
            Duration::from_millis(now_ms)
                .saturating_sub(age.saturating_add(started.elapsed()))
                .as_millis() as u64
        };
        let own = before(wall_ms());
        planted!(TrustsTheReadersClock, return Ok(own..=own));
        let catalog = self.catalog(BTreeMap::new()).await?;
        let mut number = catalog.end + 1;
        let mut was_missing = false;
        let deadline = Instant::now() + HEARTBEAT * 2;
        while !catalog.chain.is_empty() && Instant::now() < deadline {
            match self.store.header::<Header>(&log_name(number, number)).await {
                Ok(header) if was_missing => {
                    let writers = before(header.time_ms);
                    let buckets = writers.saturating_add_signed(header.clock.skew_ms);
                    if own.abs_diff(writers).min(own.abs_diff(buckets)) <= TOLERANCE_MS as u64 {
                        return Ok(own..=own);
                    }
                    // The object took a moment to appear.
                    return Ok(writers.min(buckets)..=writers.max(buckets) + TOLERANCE_MS as u64);
                }
                Ok(_) => number += 1,
                Err(ArchiveError::Damaged(..)) => {
                    was_missing = true;
                    sleep(FLUSH_INTERVAL / 2).await;
                }
                Err(error) => return Err(error),
            }
        }
        Err(ArchiveError::Invalid(format!(
            "nothing writes to {}, so nothing confirms this machine's clock. If it is right, use --to {}; {}",
            self.store.url,
            format_time(own),
            contents(&catalog, u64::MAX)
        )))
    }

    /// Adds the owner, and the newest state of the installation that is left.
    async fn add_installation(&self, catalog: &Catalog, plan: &mut Plan) -> Result {
        if let Some(head) = catalog.chain.last() {
            plan.owner = head.header.owner;
        }
        let name = catalog
            .chain
            .iter()
            .filter_map(|link| Some(data_name(link.header.installation?.id, 0)))
            .rfind(|name| !catalog.damage.contains_key(name));
        if let Some(name) = &name {
            plan.installation = self.store.get::<()>(name).await?.1.installation;
        }
        plan.has_lost_newest_installation = name != catalog.installation();
        if plan.has_lost_newest_installation {
            plan.warnings
                .push("the archive has lost the newest settings and CAs".to_owned());
        }
        Ok(())
    }

    /// Adds the newest users that are left, unless they are the `restored` ones.
    async fn add_newest_users(
        &self,
        catalog: &Catalog,
        restored: &Users,
        plan: &mut Plan,
    ) -> Result {
        let copies = catalog.users();
        let referenced = catalog
            .chain
            .iter()
            .rev()
            .filter_map(|link| link.header.users.as_ref());
        for users in referenced {
            if let Some(name) = copies.get(&users.digest) {
                let stored = self.store.get::<()>(name).await?.1.users;
                plan.newest_users = stored
                    .filter(|(_, newest)| newest != restored)
                    .map(|(auth_revision, newest)| (auth_revision + AUTH_BUMP, newest));
                break;
            }
            plan.has_lost_newest_users = true;
        }
        Ok(())
    }

    async fn restore_from(
        &self,
        catalog: &Catalog,
        target: Target,
        time: &RangeInclusive<u64>,
        until: u64,
        progress: &(dyn Fn(u64, u64) + Sync),
    ) -> Result<(Plan, Image)> {
        let runs = catalog.runs(until);
        let url = &self.store.url;
        if until != u64::MAX && !catalog.branches().contains(&until) {
            let contents = contents(catalog, u64::MAX);
            return Err(ArchiveError::Invalid(format!(
                "--branch {until} is not in {url}; {contents}"
            )));
        }
        let newest = (runs.last())
            .ok_or_else(|| ArchiveError::Invalid(format!("{url} has no archive. Check the URL")))?;
        let (end, last) = newest.end();
        // An unusable object at the end may have any revision and any time.
        let unreadable_end = catalog.unreadable_end();
        let is_complete =
            end.last >= catalog.end.min(until) && (unreadable_end == 0 || until != u64::MAX);
        let timeline = Timeline::new(&self.store, &runs);
        let complete = newest.complete();
        let end_ms = *timeline.bounds(complete, complete.header.time_ms).start();
        let (what, revision) = match target {
            Target::Latest => (
                "the newest revision".to_owned(),
                is_complete.then_some(*last),
            ),
            Target::Revision(revision) => (format!("revision {revision}"), Some(revision)),
            Target::Time(_) | Target::Ago(_) => {
                let found = timeline.revision_at(time.clone()).await?;
                (
                    format_time(*time.start()),
                    if is_complete || *time.end() <= end_ms {
                        found
                    } else {
                        None
                    },
                )
            }
        };
        let highest = catalog.chain.iter().map(|link| link.header.highest);
        let age_ms = wall_ms().saturating_sub(end.header.time_ms);
        let mut plan = Plan {
            windows: windows(&runs),
            contents: contents(catalog, until),
            warnings: catalog.problems().collect(),
            unreadable_end,
            last_revision: catalog.chain.last().map_or(0, |head| head.header.last),
            new_revision: highest.max().unwrap_or(0) + BUMP + age_ms as i64 * BUMP_PER_MS,
            ..Plan::default()
        };
        let Some((revision, (run, base))) =
            revision.and_then(|revision| Some((revision, find(&runs, revision)?)))
        else {
            let damage: String = plan
                .warnings
                .iter()
                .map(|problem| format!("{problem}; "))
                .collect();
            let advice = if unreadable_end > 1 && self.store.has_key {
                "if the key is from before a theft, use the newest key; "
            } else {
                ""
            };
            return Err(ArchiveError::Invalid(format!(
                "cannot restore {what} from {url}: {damage}{advice}{}",
                plan.contents
            )));
        };

        plan.time = timeline.describe(revision).await?;
        self.add_installation(catalog, &mut plan).await?;

        let total = run.between(base.revision, revision).len() as u64 + u64::from(base.parts);
        let done = AtomicU64::new(0);
        let mut records = Vec::new();
        let mut leases = BTreeSet::new();
        let mut keep = |record: Record| {
            // The guard describes a standby's position.
            if record.key() != GUARD {
                leases.extend(Some(record.fields().lease).filter(|lease| !lease.is_none()));
                records.push(record);
            }
            Ok::<_, ArchiveError>(())
        };
        let report = || progress(done.fetch_add(1, Ordering::Relaxed) + 1, total);
        let store = &self.store;
        let all = KeyRange::all();
        let replay = store.replay((run, base), (&all, revision), &mut keep, &report);
        let (ttls, listed) = replay.await?;

        leases.extend(listed.keys().copied().map(LeaseId::new));

        let mut headers = run.links.iter().map(|(link, _)| &link.header);
        let header = headers.rfind(|header| header.after < revision || target == Target::Latest);
        if let Some(header) = header.filter(|header| header.users_age_ms > USERS_AGE_MAX_MS) {
            plan.warnings.push(format!(
                "the archiver could not read the users for {} s around that revision. Check recent changes of users and roles",
                header.users_age_ms / 1000
            ));
        }
        let known = run.users();
        let position = known.iter().rposition(|(link, users)| match target {
            Target::Latest => true,
            Target::Revision(_) => users.after < revision,
            Target::Time(_) | Target::Ago(_) => {
                users.after <= revision
                    && timeline.bounds(link, users.time_ms).start() <= time.end()
            }
        });
        let Some(((_, wanted), later)) = known[position.unwrap_or(0)..].split_first() else {
            return Err(ArchiveError::Invalid(format!(
                "{url} has no users for {what}"
            )));
        };
        // Any copy will do, and so will the users that the home had later at the same revision.
        let copies = catalog.users();
        let name = copies
            .get(&wanted.digest)
            .or_else(|| {
                later
                    .iter()
                    .filter(|(_, users)| users.after <= revision)
                    .find_map(|(_, users)| copies.get(&users.digest))
            })
            .map_or_else(|| data_name(wanted.id, 0), String::clone);
        let (auth_revision, users) = match self.store.get::<()>(&name).await {
            Ok(((), body)) => body.users.unwrap_or_else(|| {
                plan.lacks_users = true;
                Default::default()
            }),
            Err(error @ ArchiveError::Damaged(..)) if catalog.damage.contains_key(&name) => {
                return Err(ArchiveError::Invalid(format!(
                    "cannot restore {what} from {url}: {error}, and it has the users. Choose a time before they last \
                     changed, or after a later snapshot; {}",
                    plan.contents
                )));
            }
            Err(error) => return Err(error),
        };

        self.add_newest_users(catalog, &users, &mut plan).await?;
        if matches!(target, Target::Time(_) | Target::Ago(_))
            && *time.end() > end_ms
            && revision == *last
        {
            plan.warnings
                .push(format!("the archive ends at {}", format_time(end_ms)));
        }
        (plan.revision, plan.keys, plan.leases) = (revision, records.len(), leases.len());
        plan.users = users.inventory.users.len();
        let with_ttl = |id: LeaseId| {
            let ttl = ttls.get(&id.get()).or(listed.get(&id.get()));
            (id, ttl.copied().unwrap_or(ENDED_TTL_S))
        };
        let image = Image {
            revision: Revision::new(plan.new_revision),
            records,
            leases: leases.into_iter().map(with_ttl).collect(),
            auth_revision: if auth_revision > 1 {
                auth_revision + AUTH_BUMP
            } else {
                1
            },
            users,
        };
        Ok((plan, image))
    }
}

fn contents(catalog: &Catalog, until: u64) -> String {
    let mut text = format!(
        "the archive can restore {}",
        describe(&windows(&catalog.runs(until)))
    );
    if let Some(oldest) = catalog.chain.first().filter(|oldest| oldest.first > 1) {
        let name = log_name(oldest.first - 1, oldest.first - 1);
        text += &format!("\nobjects up to {name} have expired or are missing");
    }
    let snapshots = catalog.chain.iter().flat_map(|link| &link.header.snapshots);
    for Snapshot { revision, .. } in snapshots.filter(|snapshot| snapshot.differs) {
        text += &format!(
            "\nbut not the log before the snapshot of revision {revision}, which has failed its test"
        );
    }
    let mut shown = windows(&catalog.runs(until));
    for (index, branch) in catalog.branches().range(..until).rev().enumerate() {
        text += &format!("\nbefore a restore or failover (--branch {branch})");
        if index >= BRANCHES_DESCRIBED {
            continue;
        }
        let mut own = windows(&catalog.runs(*branch));
        let newest = own.pop();
        // A restore cuts all runs after its revision, and not only the newest.
        own.retain(|window| !shown.contains(window));
        own.extend(newest);
        text += &format!(": {}", describe(&own));
        shown.extend(own);
    }
    text
}
