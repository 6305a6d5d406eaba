//! Visits the keys that a request selects, as they are now.

use std::ops::ControlFlow;

use meridian_history::{Error, Item, Job, PastError, Tree, TreeEntry};
use meridian_keyspace::{KeySpan, Record};
use tokio::task::yield_now;

/// The entries that are taken from a [`Tree`] at once.
const TREE_BATCH: usize = 256;

type Visit<'a> = &'a mut (dyn FnMut(Vec<u8>, Item) -> ControlFlow<()> + Send);

/// Visits the items whose names are greater than `after`. They come in runs that are ordered by name, and a `Break` skips the
/// rest of a run.
pub(crate) async fn run(job: &Job<'_>, after: &[u8], visit: Visit<'_>) -> Result<(), Error> {
    let mut visit_selected = |name: Vec<u8>, item: Item| {
        if &name[..] > after && job.selects(&name) {
            visit(name, item)
        } else {
            ControlFlow::Continue(())
        }
    };
    if let Some(tree) = job.space.tree() {
        let _ = of_tree(job, tree, after, &mut visit_selected).await;
        return Ok(());
    }
    let mut ranges = job.space.shown_ranges(&job.selection);
    while let Some(range) = ranges.pop() {
        // An error ends the read.
        let mut visit_record = |record: Record| {
            let Some((name, item)) = job.space.item(&record) else {
                return Ok(());
            };
            if &name[..] <= after {
                let root = &record.key()[..record.key().len() - name.len()];
                let start = [root, after, &[0]].concat();
                let rest = KeySpan {
                    start: &start,
                    ..range.span()
                };
                ranges.extend(range.contains(&start).then(|| rest.to_owned()));
                return Err(PastError::TooLarge);
            }
            match visit_selected(name, item) {
                ControlFlow::Break(()) => Err(PastError::TooLarge),
                ControlFlow::Continue(()) => Ok(()),
            }
        };
        match job.sources[0]
            .keys_at(&range, job.now, &mut visit_record)
            .await
        {
            Err(PastError::TooLarge) => {}
            result => result?,
        }
    }
    Ok(())
}

async fn of_tree(
    job: &Job<'_>,
    tree: &dyn Tree,
    after: &[u8],
    visit: Visit<'_>,
) -> ControlFlow<()> {
    let name = &job.selection.name;
    let top = name.strip_suffix(b"/").unwrap_or(name);
    let own = if top.is_empty() { b"/" } else { top };
    if let Some(item) = tree.get(own) {
        visit(own.to_vec(), item)?;
    }
    if !job.selection.is_prefix {
        return ControlFlow::Continue(());
    }
    // The open folders, each with the last name that was taken from it, and the entries that are left of those.
    let open =
        |folder: &[u8], last: &[u8]| (folder.to_vec(), last.to_vec(), Vec::new().into_iter());
    let mut folder = &[top, b"/"].concat()[..];
    let mut folders = Vec::new();
    while let Some(rest) = after.strip_prefix(folder)
        && let Some(slash) = rest.iter().position(|byte| *byte == b'/')
    {
        let inner = &after[..=folder.len() + slash];
        folders.push(open(folder, inner));
        folder = inner;
    }
    folders.push(open(folder, after));
    while let Some((folder, last, left)) = folders.last_mut() {
        match left.next() {
            Some((name, TreeEntry::Item(item))) => visit(name, item)?,
            Some((name, TreeEntry::Folder)) => folders.push(open(&name, b"")),
            None => {
                let entries = tree.entries(folder, last, TREE_BATCH);
                match entries.last() {
                    Some((name, _)) => (*last, *left) = (name.clone(), entries.into_iter()),
                    None => _ = folders.pop(),
                }
                yield_now().await;
            }
        }
    }
    ControlFlow::Continue(())
}
