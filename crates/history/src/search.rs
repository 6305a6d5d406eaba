//! Finds keys by a part of their names or values.

use std::collections::BTreeMap;

use meridian_runtime::escape;

use crate::{
    job::Job,
    protocol::Line,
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
    let mut found = BTreeMap::<Vec<u8>, Item>::new();
    let mut more = false;
    let mut add = |name: Vec<u8>, item: Item| {
        // A match reveals a part of the value, so only a request for values searches them.
        if has_text(&name) || (job.shows_values && has_text(&item.value)) {
            found.insert(name, item);
        }
        if found.len() > job.limit {
            found.pop_last();
            more = true;
        }
    };
    job.scan(&mut add).await?;
    for (name, item) in found {
        let line = Line::Key {
            key: escape(&name),
            count: 1,
            value: Some(job.value(&item)),
        };
        job.send(line).await?;
    }
    Ok(Line::End { more })
}
