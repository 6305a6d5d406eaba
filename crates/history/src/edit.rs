//! Reads one key for an operator, and writes the operator's change of it.

use bytes::Bytes;
use meridian_runtime::escape;

use crate::{
    etcd::CHANGED_MEANWHILE,
    job::Job,
    point::format_revisions,
    protocol::{Content, Line, SHOWN_BYTES_MAX, Write},
    space::{Edit, Error, Item},
};

pub(crate) async fn get(job: &Job<'_>) -> Result<Line, Error> {
    if let Some(item) = current(job).await? {
        let is_editable = job.shows_values && item.value.len() <= SHOWN_BYTES_MAX;
        let line = Line::Current {
            version: version(&item),
            value: job.value(&item),
            content: is_editable.then(|| Content::of(&item.value)),
            read_only: why_read_only(job, item),
        };
        job.send(line).await?;
    }
    Ok(Line::End { more: false })
}

/// Returns why a write of a new value would be refused, so that nobody edits the key in vain.
fn why_read_only(job: &Job<'_>, item: Item) -> Option<String> {
    if item.value.len() > SHOWN_BYTES_MAX {
        return Some(too_large());
    }
    let name = job.selection.name.clone();
    let any_value = Bytes::from_static(b"value");
    let after = match job.space.with_value(&name, Some(&item), any_value) {
        Ok(after) => after,
        Err(error) => return Some(error.to_string()),
    };
    let edit = Edit {
        name,
        before: Some(item),
        after: Some(after),
    };
    job.refusal(&edit).map(str::to_owned)
}

fn too_large() -> String {
    let limit = SHOWN_BYTES_MAX >> 10;
    format!("the value is larger than {limit} KiB. Write it with a client")
}

pub(crate) async fn write(job: &Job<'_>, request: &Write) -> Result<Line, Error> {
    let name = job.selection.name.clone();
    let value = request.content.as_ref().map(Content::to_bytes);
    if value
        .as_ref()
        .is_some_and(|value| value.len() > SHOWN_BYTES_MAX)
    {
        return Err(Error::Other(too_large()));
    }
    let before = current(job).await?;
    if before.as_ref().map(version) != request.version {
        return skip(job, CHANGED_MEANWHILE).await;
    }
    let mut after = value
        .map(|value| job.space.with_value(&name, before.as_ref(), value.into()))
        .transpose()?;
    if let Some(attribute) = &request.attribute
        && let Some(item) = after.take()
    {
        after = Some(job.space.with_file_attribute(item, attribute)?);
    }
    if let Some(item) = after.take_if(|_| !request.descriptions.is_empty()) {
        after = Some(job.space.with_descriptions(item, &request.descriptions)?);
    }
    if before.is_none() && after.is_none() {
        return skip(job, "does not exist").await;
    }
    let edit = Edit {
        name,
        before,
        after,
    };
    if let Some(reason) = job.refusal(&edit) {
        return skip(job, reason).await;
    }
    let written = job.space.write(&job.cluster, &[edit]).await?;
    if let Some(error) = written.failure {
        return Err(error.into());
    }
    if let Some((_, reason)) = written.skipped.first() {
        return skip(job, reason).await;
    }
    Ok(Line::Done {
        changed: 1,
        skipped: 0,
        revisions: Some(format_revisions(written.revisions)).filter(|text| !text.is_empty()),
    })
}

async fn current(job: &Job<'_>) -> Result<Option<Item>, Error> {
    if job.selection.is_prefix {
        return Err(Error::Other(
            "prefix: this command takes one key".to_owned(),
        ));
    }
    if let Some(tree) = job.space.tree() {
        let name = &job.selection.name;
        return Ok(tree.get(name).filter(|_item| job.selects(name)));
    }
    let ranges = job.space.ranges(&job.selection);
    let mut items = job.items(&ranges, job.now, &mut job.budget.room()).await?;
    Ok(items.remove(&job.selection.name))
}

async fn skip(job: &Job<'_>, reason: &str) -> Result<Line, Error> {
    let key = escape(&job.selection.name);
    job.send(Line::Skipped {
        key,
        reason: reason.to_owned(),
    })
    .await?;
    Ok(Line::Done {
        changed: 0,
        skipped: 1,
        revisions: None,
    })
}

/// It is text, because JavaScript rounds large numbers.
pub(crate) fn version(item: &Item) -> String {
    item.version.to_string()
}
