//! Reads keys by their names, and writes the changes that a person has reviewed.

use std::collections::BTreeSet;

use bytes::Bytes;
use meridian_history::{
    CHANGED_MEANWHILE, Edit, Error, Item, Items, Job, Selection, format_revisions,
    protocol::{Content, Line, SHOWN_BYTES_MAX, Write},
};
use meridian_runtime::{escape, unescape};

/// The most keys that one request can name.
const NAMES_MAX: usize = 1000;

const UNREADABLE: &str = "this login has no permission to read it";

/// What becomes of a write.
enum Decision {
    Make(Box<Edit>),
    /// The key is as the write wants it. A request that is sent again after a lost response finds that.
    Done,
    Skip(String),
}

pub(crate) async fn get(job: &Job<'_>) -> Result<Line, Error> {
    let name = single_name(job)?;
    if let Some(item) = current(job, &[name.to_vec()]).await?.remove(name) {
        let deletion = Edit {
            name: name.to_vec(),
            before: Some(item.clone()),
            after: None,
        };
        let line = Line::Current {
            version: version(&item),
            value: job.value(&item),
            content: content(job, &item),
            read_only: if item.value.len() > SHOWN_BYTES_MAX {
                Some(too_large())
            } else {
                why_unwritable(job, name, Some(item))
            },
            is_deletable: job.refusal(&deletion).is_none(),
        };
        job.send(line).await?;
    }
    Ok(Line::End { more: false })
}

/// Sends those of `keys` that exist, and lists as skipped those that an import could not write.
pub(crate) async fn read(job: &Job<'_>, keys: &[String]) -> Result<Line, Error> {
    let names = names_of(keys.iter())?;
    let mut present = current(job, &names).await?;
    for name in names {
        let item = present.remove(&name);
        if let Some(item) = &item {
            job.send(entry_line(job, &name, item)).await?;
        }
        if let Some(reason) = why_unwritable(job, &name, item) {
            let key = escape(&name);
            job.send(Line::Skipped { key, reason }).await?;
        }
    }
    Ok(Line::End { more: false })
}

pub(crate) fn entry_line(job: &Job<'_>, name: &[u8], item: &Item) -> Line {
    Line::Entry {
        key: escape(name),
        version: version(item),
        content: content(job, item),
        attribute: job.space.file_attribute(item),
        descriptions: job.space.descriptions(item),
    }
}

pub(crate) async fn write(job: &Job<'_>, request: &Write) -> Result<Line, Error> {
    let name = single_name(job)?;
    let before = current(job, &[name.to_vec()]).await?.remove(name);
    let decision = decide(job, name, before, request)?;
    carry_out(job, vec![(name.to_vec(), decision)]).await
}

/// Makes several writes, which share transactions.
pub(crate) async fn import(job: &Job<'_>, writes: &[(String, Write)]) -> Result<Line, Error> {
    let names = names_of(writes.iter().map(|(key, _)| key))?;
    let mut present = current(job, &names).await?;
    let decisions = names.into_iter().zip(writes).map(|(name, (_, request))| {
        // `present` lacks such a key even if it exists.
        let decision = if job.selects(&name) {
            decide(job, &name, present.remove(&name), request)
                .unwrap_or_else(|error| Decision::Skip(error.to_string()))
        } else {
            Decision::Skip(UNREADABLE.to_owned())
        };
        (name, decision)
    });
    let decisions = decisions.collect();
    carry_out(job, decisions).await
}

/// Fails if the protocol does not allow the name or the value.
fn decide(
    job: &Job<'_>,
    name: &[u8],
    before: Option<Item>,
    request: &Write,
) -> Result<Decision, Error> {
    let value = request.content.as_ref().map(Content::to_bytes);
    if value
        .as_ref()
        .is_some_and(|value| value.len() > SHOWN_BYTES_MAX)
    {
        return Err(Error::Other(too_large()));
    }
    let mut after = value
        .map(|value| job.space.with_value(name, before.as_ref(), value.into()))
        .transpose()?;
    if let Some(attribute) = &request.attribute
        && let Some(item) = after.take()
    {
        after = Some(job.space.with_file_attribute(item, attribute)?);
    }
    if let Some(item) = after.take_if(|_| !request.descriptions.is_empty()) {
        after = Some(job.space.with_descriptions(item, &request.descriptions)?);
    }
    let edit = Edit {
        name: name.to_vec(),
        before,
        after,
    };
    Ok(if let Some(reason) = job.refusal(&edit) {
        Decision::Skip(reason.to_owned())
    } else if edit.before.as_ref().map(version) != request.version {
        if edit.changes_content() {
            Decision::Skip(CHANGED_MEANWHILE.to_owned())
        } else {
            Decision::Done
        }
    } else if edit.before.is_none() && edit.after.is_none() {
        Decision::Skip("does not exist".to_owned())
    } else {
        Decision::Make(Box::new(edit))
    })
}

async fn carry_out(job: &Job<'_>, decisions: Vec<(Vec<u8>, Decision)>) -> Result<Line, Error> {
    let mut edits = Vec::new();
    let mut skipped = Vec::new();
    for (name, decision) in decisions {
        match decision {
            Decision::Make(edit) => edits.push(*edit),
            Decision::Done => {}
            Decision::Skip(reason) => skipped.push((escape(&name), reason)),
        }
    }
    let mut changed = 0;
    let mut revisions = None;
    if !edits.is_empty() {
        let written = job.space.write(&job.cluster, &edits).await?;
        if let Some(error) = written.failure {
            return Err(error.into());
        }
        changed = edits.len() - written.skipped.len();
        revisions = Some(format_revisions(written.revisions)).filter(|text| !text.is_empty());
        let with_key = |(index, reason): (usize, _)| (escape(&edits[index].name), reason);
        skipped.extend(written.skipped.into_iter().map(with_key));
    }
    let done = Line::Done {
        changed,
        skipped: skipped.len(),
        revisions,
    };
    for (key, reason) in skipped {
        job.send(Line::Skipped { key, reason }).await?;
    }
    Ok(done)
}

/// Returns why a write of any value would be refused, so that nobody prepares one in vain.
fn why_unwritable(job: &Job<'_>, name: &[u8], before: Option<Item>) -> Option<String> {
    if !job.selects(name) {
        return Some(UNREADABLE.to_owned());
    }
    let any_value = Bytes::from_static(b"value");
    let after = match job.space.with_value(name, before.as_ref(), any_value) {
        Ok(after) => Some(after),
        Err(error) => return Some(error.to_string()),
    };
    let name = name.to_vec();
    job.refusal(&Edit {
        name,
        before,
        after,
    })
    .map(str::to_owned)
}

fn too_large() -> String {
    let limit = SHOWN_BYTES_MAX >> 10;
    format!("the value is larger than {limit} KiB. Write it with a client")
}

fn single_name<'a>(job: &'a Job<'_>) -> Result<&'a [u8], Error> {
    if job.selection.is_prefix {
        return Err(Error::Other(
            "prefix: this command takes one key".to_owned(),
        ));
    }
    Ok(&job.selection.name)
}

fn names_of<'a>(keys: impl ExactSizeIterator<Item = &'a String>) -> Result<Vec<Vec<u8>>, Error> {
    let count = keys.len();
    let names: Vec<_> = keys.take(NAMES_MAX).map(|key| unescape(key)).collect();
    let distinct: BTreeSet<_> = names.iter().filter(|name| !name.is_empty()).collect();
    if distinct.len() < count {
        return Err(Error::Other(format!(
            "command: give at most {NAMES_MAX} keys, which differ and are not empty"
        )));
    }
    Ok(names)
}

/// Returns those of `names` that exist, and that the job selects.
async fn current(job: &Job<'_>, names: &[Vec<u8>]) -> Result<Items, Error> {
    let names: Vec<_> = names
        .iter()
        .map(Vec::as_slice)
        .filter(|name| job.selects(name))
        .collect();
    if let Some(tree) = job.space.tree() {
        let load = |name: &[u8]| Some((name.to_vec(), tree.get(name)?));
        return Ok(names.into_iter().filter_map(load).collect());
    }
    let ranges_of = |name: &[u8]| {
        job.space.ranges(&Selection {
            name: name.to_vec(),
            is_prefix: false,
        })
    };
    let ranges: Vec<_> = names.into_iter().flat_map(ranges_of).collect();
    job.items(&ranges, job.now, &mut job.budget.room()).await
}

fn content(job: &Job<'_>, item: &Item) -> Option<Content> {
    (job.shows_values && item.value.len() <= SHOWN_BYTES_MAX).then(|| Content::of(&item.value))
}

/// It is text, because JavaScript rounds large numbers.
fn version(item: &Item) -> String {
    item.version.to_string()
}
