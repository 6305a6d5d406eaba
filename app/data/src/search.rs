//! Finds keys by a part of their names or values, and exports keys.

use std::ops::ControlFlow;

use meridian_history::{Error, ITEM_BYTES, Item, Items, Job, PastError, Room, protocol::Line};
use meridian_runtime::{escape, unescape};

use crate::{edit::entry_line, scan};

/// The keys to find.
pub(crate) struct Query<'a> {
    pub(crate) text: &'a str,
    pub(crate) in_values: bool,
    /// The last name of the previous page.
    pub(crate) after: &'a str,
}

/// Sends the first keys that match, ordered by name.
pub(crate) async fn run(job: &Job<'_>, query: Query<'_>) -> Result<Line, Error> {
    let mut room = job.budget.room();
    let (found, more) = first_items(job, query, &mut room).await?;
    for (name, item) in found {
        let line = Line::Key {
            key: escape(&name),
            count: 1,
            at_least: false,
            value: Some(job.value(&item)),
        };
        job.send(line).await?;
    }
    Ok(Line::End { more })
}

/// Like [`run`], with all that a file needs.
pub(crate) async fn export(job: &Job<'_>, query: Query<'_>) -> Result<Line, Error> {
    let mut room = job.budget.room();
    let (found, more) = first_items(job, query, &mut room).await?;
    for (name, item) in found {
        job.send(entry_line(job, &name, &item)).await?;
    }
    Ok(Line::End { more })
}

/// Returns the matching items up to the job's limit, and whether there are more.
async fn first_items(
    job: &Job<'_>,
    query: Query<'_>,
    room: &mut Room<'_>,
) -> Result<(Items, bool), Error> {
    let text = query.text.to_lowercase();
    let has_text = |bytes: &[u8]| {
        text.is_empty()
            || String::from_utf8_lossy(bytes)
                .to_lowercase()
                .contains(&text)
    };
    // A match reveals a part of the value, so only a request for values searches them.
    let in_values = query.in_values && job.shows_values;
    let mut found = Items::new();
    let mut more = false;
    let mut taken = Ok(());
    let mut add = |name: Vec<u8>, item: Item| {
        if taken.is_err() || more && found.last_key_value().is_none_or(|(last, _)| name > *last) {
            return ControlFlow::Break(());
        }
        if has_text(&name) || (in_values && has_text(&item.value)) {
            // The value belongs to the replica.
            if found.len() < job.limit {
                taken = room.take(ITEM_BYTES + name.len());
            }
            found.insert(name, item);
        }
        if found.len() > job.limit {
            found.pop_last();
            more = true;
        }
        ControlFlow::Continue(())
    };
    scan::run(job, &unescape(query.after), &mut add).await?;
    taken.map_err(PastError::from)?;
    Ok((found, more))
}
