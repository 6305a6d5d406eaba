//! Deletes the objects that the retention no longer needs. The newest snapshot that can be restored always stays, with the log after it.

use std::{collections::BTreeSet, time::Duration};

use tokio::time::Instant;

use crate::{
    catalog::Catalog,
    format::{data_name, log_name},
    session::Context,
    status::TIDY,
    store::{CONCURRENT_REQUESTS, FOREIGN, Result},
};

/// The time until an object that the chain has never referred to is deleted. Another archiver may be about to add it.
const UNUSED_TIME: Duration = Duration::from_hours(1);

impl Context {
    /// Deletes what has been merged, what has expired when the archive's uptime is `uptime_ms`, and what has long been unused.
    pub(crate) async fn delete(&self, catalog: &Catalog, uptime_ms: u64) -> Result {
        let used = self.expire(catalog, uptime_ms).await?;
        let age = if has_all_headers(catalog) {
            UNUSED_TIME.min(self.retention)
        } else {
            self.retention * 2
        };
        let mut old = Vec::new();
        {
            let mut unused = self.unused.lock();
            let before = std::mem::take(&mut *unused);
            let names = catalog.data.iter().map(|meta| meta.location.to_string());
            for name in names.filter(|name| is_data_name(name) && !used.contains(name)) {
                let since = before.get(&name).copied().unwrap_or_else(Instant::now);
                if since.elapsed() > age {
                    old.push(name.clone());
                }
                unused.insert(name, since);
            }
        }
        self.archive.store.delete(old).await
    }

    /// Lets objects expire while the bucket takes no new ones. It may be full, and then only this can end the failure.
    pub(crate) async fn make_room(&self, catalog: &Catalog) {
        planted!(AgesOnlyWithNewObjects, return);
        let Some(head) = catalog.chain.last() else {
            return;
        };
        let waited_ms = self.tracker.lock().head_age().as_millis() as u64;
        let result = async {
            let used = self
                .expire(catalog, head.header.uptime_ms + waited_ms)
                .await?;
            // Unlike data that no object refers to, this cannot belong to an upload that waits for space.
            let referenced = catalog
                .chain
                .iter()
                .flat_map(|link| link.header.data_names());
            let expired: BTreeSet<_> = referenced
                .filter(|name| !used.contains(name) && has_all_headers(catalog))
                .collect();
            self.archive
                .store
                .delete(expired.into_iter().collect())
                .await
        };
        let result = result.await;
        self.tracker.lock().record(TIDY, &result);
    }

    /// Deletes the log before the snapshot that the retention needs, and the parts of merged objects. Returns the names of the data
    /// that the rest refers to.
    async fn expire(&self, catalog: &Catalog, uptime_ms: u64) -> Result<BTreeSet<String>> {
        let store = &self.archive.store;
        let runs = catalog.runs(u64::MAX);
        let restorable = runs.iter().filter(|run| run.window().is_some());
        let base = (restorable.flat_map(|run| &run.snapshots)).rfind(|snapshot| {
            Duration::from_millis(uptime_ms.saturating_sub(snapshot.uptime_ms)) >= self.retention
        });
        let start = base.map_or(0, |base| base.sequence);
        let expired: Vec<_> = catalog
            .listed
            .iter()
            .filter(|(_, (_, last))| *last < start)
            .map(|(name, _)| name.clone())
            .collect();
        for names in expired.chunks(CONCURRENT_REQUESTS) {
            // A listing in between would show holes in the chain.
            let _listing = self.checked.lock().await;
            store.delete(names.to_vec()).await?;
        }

        let mut used = BTreeSet::new();
        for link in catalog.chain.iter().filter(|link| link.last >= start) {
            used.extend(link.header.data_names());
            let within = catalog
                .listed
                .range(log_name(link.first, 0)..=log_name(link.last, link.last));
            let within =
                within.filter(|(_, (first, last))| first == last && link.first < link.last);
            let parts: Vec<_> = within.map(|(name, _)| name.clone()).collect();
            if !parts.is_empty() && self.note_damage(store.body(link).await)?.is_some() {
                store.delete(parts).await?;
            }
        }
        Ok(used)
    }
}

/// An object that cannot be read may refer to data, so that nothing within the retention is certain to be unused.
fn has_all_headers(catalog: &Catalog) -> bool {
    catalog.damage.values().all(|problem| *problem == FOREIGN)
}

/// The directory may have other files too.
fn is_data_name(name: &str) -> bool {
    let parts = name
        .strip_prefix("data/")
        .and_then(|rest| rest.split_once('-'));
    let numbers =
        parts.and_then(|(id, part)| u64::from_str_radix(id, 16).ok().zip(part.parse().ok()));
    numbers.is_some_and(|(id, part)| data_name(id, part) == name)
}
