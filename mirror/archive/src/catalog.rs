//! Reads the headers of the chain, and derives which revisions can be restored.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use futures_util::{StreamExt, stream};
use object_store::ObjectMeta;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::{
    format::{Header, Snapshot, UsersObject, data_name, log_name, parse_log_name},
    store::{ALTERED, ArchiveError, CONCURRENT_REQUESTS, FOREIGN, MISSING, Result, Store},
};

/// An interval in which every revision can be restored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Window {
    /// The oldest revision.
    pub first: i64,
    /// The newest revision.
    pub last: i64,
    /// A time at which the home had `first`, in Unix milliseconds.
    pub from_ms: u64,
    /// The time up to which it has every write.
    pub until_ms: u64,
}

/// An object of the chain. A merged one has several numbers.
#[derive(Clone)]
pub(crate) struct Link {
    pub(crate) first: u64,
    pub(crate) last: u64,
    pub(crate) header: Arc<Header>,
}

impl Link {
    pub(crate) fn name(&self) -> String {
        log_name(self.first, self.last)
    }

    pub(crate) fn follows(&self, other: &Self) -> bool {
        self.first == other.last + 1 && self.header.previous == other.header.id
    }
}

/// Objects with consecutive revisions of one history.
pub(crate) struct Run {
    /// Never empty. Each has the last of its revisions that has survived.
    pub(crate) links: Vec<(Link, i64)>,
    /// Oldest first.
    pub(crate) snapshots: Vec<Snapshot>,
    /// The digests of the users of which the archive has no copy left.
    lost_users: BTreeSet<u64>,
}

impl Run {
    pub(crate) fn start(&self) -> &Header {
        &self.links[0].0.header
    }

    pub(crate) fn end(&self) -> &(Link, i64) {
        &self.links[self.links.len() - 1]
    }

    /// The last object at whose time the run had every write. Later objects may only mark the start of a session.
    pub(crate) fn complete(&self) -> &Link {
        let cut = self.cut_end().map_or(u64::MAX, |link| link.first);
        let mut links = self.links.iter().map(|(link, _)| link);
        let complete = links.rfind(|link| link.first < cut && link.header.is_complete());
        complete.unwrap_or(&self.links[0].0)
    }

    /// The object with the run's last revision, if a restore has left its later revisions behind.
    pub(crate) fn cut_end(&self) -> Option<&Link> {
        let (_, end) = self.end();
        let mut links = self.links.iter();
        let (link, _) = links.rfind(|(link, last)| last == end && *last < link.header.last)?;
        Some(link)
    }

    /// Each object with users, and the first link that refers to it.
    pub(crate) fn users(&self) -> Vec<(&Link, &UsersObject)> {
        let mut all: Vec<_> = self
            .links
            .iter()
            .filter_map(|(link, _)| Some((link, link.header.users.as_ref()?)))
            .collect();
        all.dedup_by_key(|(_, users)| users.id);
        all
    }

    /// Leaves out what precedes a failed test, or lost users.
    pub(crate) fn window(&self) -> Option<Window> {
        let failed = self.snapshots.iter().rfind(|snapshot| snapshot.differs);
        let base = failed.or(self.snapshots.first())?;
        let (_, last) = self.end();
        let mut window = Window {
            first: base.revision,
            last: *last,
            from_ms: base.time_ms,
            until_ms: self.complete().header.time_ms.max(base.time_ms),
        };
        let users = self.users();
        if let Some(lost) = users
            .iter()
            .rposition(|(_, users)| self.lost_users.contains(&users.digest))
        {
            let (_, next) = users.get(lost + 1)?;
            window.first = window.first.max(next.after);
            window.from_ms = window.from_ms.max(next.time_ms);
        }
        let has_revisions = window.first <= window.last;
        has_revisions.then_some(window)
    }

    /// The objects that lead from the keys and leases at `after` to those at `until`, each with its last such revision.
    pub(crate) fn between(&self, after: i64, until: i64) -> Vec<(Link, i64)> {
        let links = (self.links.iter()).map(|(link, last)| (link, until.min(*last)));
        let needed = links.filter(|(Link { header, .. }, last)| {
            *last > after.max(header.after)
                || (*last >= after && header.listed_from.is_some_and(|first| first <= *last))
        });
        needed.map(|(link, last)| (link.clone(), last)).collect()
    }

    /// The snapshot from which `revision` is restored.
    pub(crate) fn base(&self, revision: i64) -> Option<&Snapshot> {
        let mut all = self.snapshots.iter();
        let index = all.rposition(|base| (base.revision..=self.end().1).contains(&revision))?;
        let is_wrong = self
            .snapshots
            .get(index + 1)
            .is_some_and(|next| next.differs);
        Some(&self.snapshots[index]).filter(|base| !is_wrong || base.revision == revision)
    }
}

/// What an archive contained at one time.
#[derive(Default)]
pub(crate) struct Catalog {
    /// Oldest first.
    pub(crate) chain: Vec<Link>,
    /// The last number of the chain, or of the unusable objects that directly follow it.
    pub(crate) end: u64,
    /// The names and numbers of all objects under `log/`.
    pub(crate) listed: BTreeMap<String, (u64, u64)>,
    pub(crate) data: Vec<ObjectMeta>,
    pub(crate) log: Vec<ObjectMeta>,
    /// What is wrong with each object that cannot be used.
    pub(crate) damage: BTreeMap<String, &'static str>,
}

/// Reads an archive.
pub struct Archive {
    pub(crate) store: Store,
    /// The id of another owner's newest object, and since when it has been seen.
    pub(crate) watched: Mutex<Option<(u64, Instant)>>,
    headers: Mutex<HashMap<String, (ObjectMeta, Arc<Header>)>>,
}

impl Archive {
    /// Sends no request.
    pub fn new(store: Store) -> Self {
        Self {
            store,
            watched: Mutex::default(),
            headers: Mutex::default(),
        }
    }

    /// Lists the archive, and leaves out the objects in `damage`.
    pub(crate) async fn catalog(&self, damage: BTreeMap<String, &'static str>) -> Result<Catalog> {
        let mut catalog = Catalog {
            damage,
            ..Catalog::default()
        };
        let listed = self
            .store
            .list("log")
            .await?
            .into_iter()
            .filter_map(|meta| {
                let name = meta.location.to_string();
                Some((parse_log_name(&name)?, name, meta))
            });
        let read = |(numbers, name, meta): ((u64, u64), String, ObjectMeta)| async move {
            let known = self
                .headers
                .lock()
                .get(&name)
                .filter(|known| known.0 == meta)
                .cloned();
            let header = match known {
                Some((_, header)) => Ok(header),
                None => self.store.header(&name).await.map(Arc::new),
            };
            (numbers, name, meta, header)
        };
        let mut headers = stream::iter(listed.collect::<Vec<_>>())
            .map(read)
            .buffer_unordered(CONCURRENT_REQUESTS);
        let mut links = Vec::new();
        while let Some(((first, last), name, meta, header)) = headers.next().await {
            catalog.log.push(meta.clone());
            match header {
                // It was merged or has expired since the listing.
                Err(ArchiveError::Damaged(_, MISSING)) => continue,
                Err(ArchiveError::Damaged(name, problem)) => {
                    _ = catalog.damage.insert(name, problem)
                }
                Err(error) => return Err(error),
                Ok(header) => {
                    self.headers
                        .lock()
                        .insert(name.clone(), (meta, header.clone()));
                    links.push(Link {
                        first,
                        last,
                        header,
                    });
                }
            }
            catalog.listed.insert(name, (first, last));
        }
        self.headers
            .lock()
            .retain(|name, _| catalog.listed.contains_key(name));
        if let Some((name, problem)) = catalog.damage.first_key_value()
            && links.is_empty()
        {
            return Err(ArchiveError::Invalid(format!(
                "no object in {} can be read: {name} {problem}. {}",
                self.store.url,
                if self.store.is_key_wrapped() {
                    "The key has a space or a line break in it; remove that"
                } else {
                    "Check the key and the URL"
                }
            )));
        }
        catalog.data = self.store.list("data").await?;
        catalog.link(links)?;
        Ok(catalog)
    }
}

impl Catalog {
    /// Follows the chain backwards, through the largest objects. Fails if a second archive has a snapshot here.
    fn link(&mut self, mut links: Vec<Link>) -> Result<()> {
        let present: BTreeSet<_> = self
            .data
            .iter()
            .map(|meta| meta.location.as_ref())
            .collect();
        let snapshots = links.iter().flat_map(|link| &link.header.snapshots);
        let damaged = snapshots.filter_map(|snapshot| snapshot.damaged.clone());
        let damaged = damaged.filter(|name| self.listed.contains_key(name));
        self.damage.extend(damaged.map(|name| (name, ALTERED)));
        let mut counts = BTreeMap::<u64, u64>::new();
        for link in &links {
            *counts.entry(link.header.archive).or_default() += 1 + link.last - link.first;
        }
        let archive = counts
            .into_iter()
            .max_by_key(|(_, count)| *count)
            .map(|(id, _)| id);
        let foreign = links
            .iter()
            .filter(|link| Some(link.header.archive) != archive);
        // The majority need not be the operator's archive.
        let is_stored = |snapshot: &Snapshot| snapshot.names().any(|name| present.contains(&*name));
        if let Some(base) = foreign
            .clone()
            .find(|link| link.header.snapshots.iter().any(is_stored))
        {
            return Err(ArchiveError::Invalid(format!(
                "{} and its snapshot are from another archive than most objects. Give each installation its own \
                 archive.url, and remove the other's objects",
                base.name()
            )));
        }
        self.damage
            .extend(foreign.map(|link| (link.name(), FOREIGN)));
        links.retain(|link| !self.damage.contains_key(&link.name()));
        links.sort_by_key(|link| (std::cmp::Reverse(link.last), link.first));
        for link in links {
            if let Some(next) = self.chain.last() {
                let first = link.last + 1;
                let last = next.first - 1;
                if first > next.first {
                    continue;
                }
                if first <= last && !self.listed.values().any(|numbers| numbers.1 == last) {
                    self.damage.insert(log_name(first, last), MISSING);
                }
            }
            self.chain.push(link);
        }
        self.chain.reverse();
        self.end = self.chain.last().map_or(0, |head| head.last);
        while self
            .listed
            .contains_key(&log_name(self.end + 1, self.end + 1))
        {
            self.end += 1;
        }
        let snapshots = self.chain.iter().flat_map(|link| &link.header.snapshots);
        let damaged = snapshots
            .clone()
            .filter_map(|snapshot| snapshot.damaged.as_ref());
        let damaged = damaged.filter(|name| present.contains(name.as_str()));
        self.damage
            .extend(damaged.map(|name| (name.clone(), ALTERED)));
        let users = self
            .chain
            .iter()
            .filter_map(|link| link.header.users.as_ref());
        let users = users.map(|users| data_name(users.id, 0));
        let missing = snapshots
            .flat_map(Snapshot::names)
            .chain(users)
            .chain(self.installation())
            .filter(|name| !present.contains(&**name));
        self.damage.extend(missing.map(|name| (name, MISSING)));
        Ok(())
    }

    /// The number of objects that cannot be read and directly follow the chain, so that they may have later revisions. A merged
    /// object counts with all its numbers. An object after a gap does not count, because a stray one must not stop a restore.
    pub(crate) fn unreadable_end(&self) -> u64 {
        let head = self.chain.last().map_or(0, |head| head.last);
        let mut end = head;
        // The names sort by their first number.
        for (first, last) in self.listed.values() {
            if *first <= end.saturating_add(1) {
                end = end.max(*last);
            }
        }
        end - head
    }

    /// The name of the installation's newest state.
    pub(crate) fn installation(&self) -> Option<String> {
        Some(data_name(self.chain.last()?.header.installation?.id, 0))
    }

    /// The name of a usable object with users, for each digest that has one.
    pub(crate) fn users(&self) -> BTreeMap<u64, String> {
        let all = self
            .chain
            .iter()
            .filter_map(|link| link.header.users.as_ref());
        all.map(|users| (users.digest, data_name(users.id, 0)))
            .filter(|(_, name)| !self.damage.contains_key(name))
            .collect()
    }

    /// Whether the chain has `link`, by itself or merged.
    pub(crate) fn contains(&self, link: &Link) -> bool {
        self.chain.iter().any(|chained| {
            chained.header.id == link.header.id
                || (chained.first..chained.last).contains(&link.last)
        })
    }

    /// The history that had survived when object number `until` was written, oldest first.
    pub(crate) fn runs(&self, until: u64) -> Vec<Run> {
        let mut runs = Vec::<Run>::new();
        let mut before = None::<&Link>;
        let usable = self.users();
        for link in self.chain.iter().take_while(|link| link.first <= until) {
            let header = &link.header;
            let seen = before.map_or(0, |before| before.last);
            let count = runs.len();
            for (_, kept) in header.cuts.iter().filter(|(number, _)| *number > seen) {
                for run in &mut runs {
                    run.snapshots.retain(|snapshot| snapshot.revision <= *kept);
                    run.links.retain(|(link, _)| link.header.after <= *kept);
                    run.links
                        .iter_mut()
                        .for_each(|(_, last)| *last = (*last).min(*kept));
                }
                runs.retain(|run| !run.links.is_empty());
            }
            let continues = !header.is_break
                && before.is_some_and(|before| link.follows(before))
                && runs.len() == count
                && runs.last().is_some_and(|run| run.end().1 == header.after);
            if !continues {
                runs.push(Run {
                    links: Vec::new(),
                    snapshots: Vec::new(),
                    lost_users: BTreeSet::new(),
                });
            }
            let run = runs.last_mut().expect("one was continued or added");
            run.links.push((link.clone(), header.last));
            let digest = header.users.as_ref().map(|users| users.digest);
            run.lost_users
                .extend(digest.filter(|digest| !usable.contains_key(digest)));
            let start = run.start().after;
            let is_usable = |snapshot: &&Snapshot| {
                snapshot.revision >= start
                    && snapshot
                        .names()
                        .all(|name| !self.damage.contains_key(&name))
            };
            run.snapshots
                .extend(header.snapshots.iter().filter(is_usable).cloned());
            before = Some(link);
        }
        runs
    }

    /// The numbers of the objects after which the home lost revisions.
    pub(crate) fn branches(&self) -> BTreeSet<u64> {
        let cuts = self.chain.iter().flat_map(|link| &link.header.cuts);
        cuts.map(|(number, _)| number.saturating_sub(1)).collect()
    }

    pub(crate) fn problems(&self) -> impl Iterator<Item = String> {
        let first = self.damage.iter().take(8);
        first.map(|(name, problem)| ArchiveError::Damaged(name.clone(), problem).to_string())
    }
}

pub(crate) fn windows(runs: &[Run]) -> Vec<Window> {
    runs.iter().filter_map(Run::window).collect()
}
