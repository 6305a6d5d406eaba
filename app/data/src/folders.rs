//! Lists what is directly in a folder. All names that continue with the same text and a slash are one folder.
//!
//! The work follows the entries that are shown: the replica's index counts a folder's keys, and the listing skips them.

use std::collections::BTreeMap;

use meridian_history::{Error, Item, Job, Selection, Tree, TreeEntry, protocol::Line};
use meridian_keyspace::{KeyRange, KeySpan, RangeQuery, Record, prefix_end};
use meridian_runtime::{escape, unescape};
use tokio::task::yield_now;

/// The keys that are taken from the replica at once.
const BATCH_KEYS: usize = 32;

/// A developer's folder counts only the keys that it may list, which takes a look at each. The count stops here.
const COUNTED_KEYS_MAX: u64 = 1000;

enum Entry {
    Key(Item),
    Folder { count: u64, is_partial: bool },
}

type Entries = BTreeMap<Vec<u8>, Entry>;

/// Sends the first names after `after`.
pub(crate) async fn list(job: &Job<'_>, after: &str) -> Result<Line, Error> {
    let after = unescape(after);
    let mut entries = Entries::new();
    match job.space.tree() {
        Some(tree) => entries.extend(of_tree(job, tree, &after)),
        None => {
            for range in job.space.shown_ranges(&job.selection) {
                add_range(job, &range, &after, &mut entries).await;
            }
        }
    }
    let more = entries.len() > job.limit;
    for (name, entry) in entries.into_iter().take(job.limit) {
        let (count, is_partial, value) = match entry {
            Entry::Key(item) => (1, false, Some(job.value(&item))),
            Entry::Folder { count, is_partial } => (count, is_partial, None),
        };
        job.send(Line::Key {
            key: escape(&name),
            count,
            at_least: is_partial,
            value,
        })
        .await?;
    }
    Ok(Line::End { more })
}

fn of_tree(job: &Job<'_>, tree: &dyn Tree, after: &[u8]) -> Entries {
    let prefix = &job.selection.name;
    let mut found = Vec::from_iter(
        tree.get(prefix)
            .map(|item| (prefix.clone(), TreeEntry::Item(item))),
    );
    if prefix.ends_with(b"/") {
        found.extend(tree.entries(prefix, after, job.limit + 1));
    } else {
        found.push(([prefix, &b"/"[..]].concat(), TreeEntry::Folder));
    }
    found.retain(|(name, _)| &name[..] > after && job.selects(name));
    let describe = |(name, entry): (Vec<u8>, _)| match entry {
        TreeEntry::Item(item) => Some((name, Entry::Key(item))),
        TreeEntry::Folder => {
            let count = tree.count(&name);
            (count > 0).then_some((
                name,
                Entry::Folder {
                    count,
                    is_partial: false,
                },
            ))
        }
    };
    found.into_iter().filter_map(describe).collect()
}

/// Adds the entries of one range, until they are beyond the page.
async fn add_range(job: &Job<'_>, range: &KeyRange, after: &[u8], entries: &mut Entries) {
    let mut next = Some(range.span().start.to_vec());
    while let Some(start) = next.take() {
        let query = RangeQuery {
            limit: BATCH_KEYS,
            ..RangeQuery::of(KeySpan {
                start: &start,
                ..range.span()
            })
        };
        let mut records = Vec::new();
        let _ = (job.replica)
            .read(|keys| keys.range(&query, &mut |record| records.push(record.clone())));
        let last = records.last().filter(|_last| records.len() == BATCH_KEYS);
        next = last.map(|last| [last.key(), &[0]].concat());
        for record in &records {
            match add_record(job, record, after, entries) {
                Next::Continue => continue,
                Next::SkipTo(key) => next = key.filter(|key| range.contains(key)),
                Next::Stop => next = None,
            }
            break;
        }
        yield_now().await;
    }
}

enum Next {
    Continue,
    /// `None` is the end of the keyspace.
    SkipTo(Option<Vec<u8>>),
    Stop,
}

fn add_record(job: &Job<'_>, record: &Record, after: &[u8], entries: &mut Entries) -> Next {
    let prefix = &job.selection.name;
    let Some((mut name, item)) = job.space.item(record).filter(|(name, _)| job.selects(name))
    else {
        return Next::Continue;
    };
    let root = &record.key()[..record.key().len() - name.len()];
    let slash = name[prefix.len()..].iter().position(|byte| *byte == b'/');
    name.truncate(slash.map_or(usize::MAX, |slash| prefix.len() + slash + 1));
    let folder_end = |name: &[u8]| Next::SkipTo(prefix_end(&[root, name].concat()));
    if &name[..] <= after {
        return match slash {
            Some(_) if after.starts_with(&name) => folder_end(&name),
            Some(_) | None => Next::SkipTo(Some([root, after, &[0]].concat())),
        };
    }
    // One entry beyond the page shows that there are more.
    if entries.len() > job.limit
        && entries
            .last_key_value()
            .is_some_and(|(last, _)| name > *last)
    {
        return Next::Stop;
    }
    let (entry, next) = match (slash, job.permissions, entries.get(&name)) {
        (None, ..) => (Entry::Key(item), Next::Continue),
        (Some(_), None, _) => {
            let count = count_keys(job, &name);
            (
                Entry::Folder {
                    count,
                    is_partial: false,
                },
                folder_end(&name),
            )
        }
        (Some(_), Some(_), Some(&Entry::Folder { count, .. })) if count >= COUNTED_KEYS_MAX => (
            Entry::Folder {
                count,
                is_partial: true,
            },
            folder_end(&name),
        ),
        (Some(_), Some(_), Some(&Entry::Folder { count, .. })) => (
            Entry::Folder {
                count: count + 1,
                is_partial: false,
            },
            Next::Continue,
        ),
        (Some(_), Some(_), _) => (
            Entry::Folder {
                count: 1,
                is_partial: false,
            },
            Next::Continue,
        ),
    };
    entries.insert(name, entry);
    if entries.len() > job.limit + 1 {
        entries.pop_last();
    }
    next
}

fn count_keys(job: &Job<'_>, folder: &[u8]) -> u64 {
    let ranges = job.space.shown_ranges(&Selection {
        name: folder.to_vec(),
        is_prefix: true,
    });
    let count = |range: &KeyRange| {
        let query = RangeQuery {
            count_only: true,
            ..RangeQuery::of(range.span())
        };
        let summary = job.replica.read(|keys| keys.range(&query, &mut |_| {}));
        summary.map_or(0, |summary| summary.count.unsigned_abs())
    };
    ranges.iter().map(count).sum()
}
