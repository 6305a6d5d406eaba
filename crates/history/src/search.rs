//! Finds keys by a part of their names or values, and exports keys.

use std::ops::ControlFlow;

use meridian_runtime::escape;

use crate::{
    edit::version,
    job::{Items, Job},
    protocol::{Content, Line, SHOWN_BYTES_MAX},
    space::{Error, Item},
};

/// Sends the first keys that contain `text`, ordered by name.
pub(crate) async fn run(job: &Job<'_>, text: &str) -> Result<Line, Error> {
    let text = text.to_lowercase();
    let has_text = |bytes: &[u8]| {
        String::from_utf8_lossy(bytes)
            .to_lowercase()
            .contains(text.as_str())
    };
    // A match reveals a part of the value, so only a request for values searches them.
    let is_wanted =
        |name: &[u8], item: &Item| has_text(name) || (job.shows_values && has_text(&item.value));
    let (found, more) = first_items(job, &is_wanted).await?;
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

/// Sends the first keys, ordered by name.
pub(crate) async fn export(job: &Job<'_>) -> Result<Line, Error> {
    let is_wanted = |_: &[u8], _: &Item| true;
    let (found, more) = first_items(job, &is_wanted).await?;
    for (name, item) in found {
        let has_content = job.shows_values && item.value.len() <= SHOWN_BYTES_MAX;
        let line = Line::Entry {
            key: escape(&name),
            version: version(&item),
            content: has_content.then(|| Content::of(&item.value)),
            attribute: job.space.file_attribute(&item),
            descriptions: job.space.descriptions(&item),
        };
        job.send(line).await?;
    }
    Ok(Line::End { more })
}

/// Returns the wanted items up to the job's limit, and whether there are more.
async fn first_items(
    job: &Job<'_>,
    is_wanted: &(dyn Fn(&[u8], &Item) -> bool + Sync),
) -> Result<(Items, bool), Error> {
    let mut found = Items::new();
    let mut more = false;
    let mut add = |name: Vec<u8>, item: Item| {
        if more && found.last_key_value().is_none_or(|(last, _)| name > *last) {
            return ControlFlow::Break(());
        }
        if is_wanted(&name, &item) {
            found.insert(name, item);
        }
        if found.len() > job.limit {
            found.pop_last();
            more = true;
        }
        ControlFlow::Continue(())
    };
    job.scan(&mut add).await?;
    Ok((found, more))
}
