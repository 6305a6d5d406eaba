//! Reads one key for an operator, and writes the operator's change of it.

use meridian_runtime::{escape, escape_lines, unescape};

use crate::{
    etcd::CHANGED_MEANWHILE,
    job::Job,
    past::STATE_BYTES_MAX,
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
            content: is_editable.then(|| encode(&item.value)),
        };
        job.send(line).await?;
    }
    Ok(Line::End { more: false })
}

pub(crate) async fn write(job: &Job<'_>, request: &Write) -> Result<Line, Error> {
    let name = job.selection.name.clone();
    let value = request.content.as_ref().map(decode);
    if value
        .as_ref()
        .is_some_and(|value| value.len() > SHOWN_BYTES_MAX)
    {
        let limit = SHOWN_BYTES_MAX >> 10;
        return Err(Error::Other(format!(
            "the value is larger than {limit} KiB. Write it with a client"
        )));
    }
    let before = current(job).await?;
    if before.as_ref().map(version) != request.version {
        return skip(job, CHANGED_MEANWHILE).await;
    }
    let after = value
        .map(|value| job.space.with_value(&name, before.as_ref(), value.into()))
        .transpose()?;
    if before.is_none() && after.is_none() {
        return skip(job, "does not exist").await;
    }
    let edit = Edit {
        name,
        before,
        after,
    };
    if let Some(reason) = job.space.refusal(&edit) {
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
    let ranges = job.space.ranges(&job.selection);
    let mut items = job
        .items(&ranges, job.now, &mut { STATE_BYTES_MAX })
        .await?;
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
fn version(item: &Item) -> String {
    item.version.to_string()
}

fn encode(value: &[u8]) -> Content {
    let is_visible = |part: &str| escape_lines(part.as_bytes()) == part;
    match str::from_utf8(value) {
        Ok(text) if text.split('\t').all(is_visible) => Content {
            text: text.to_owned(),
            escaped: false,
        },
        Ok(_) | Err(_) => {
            let lines: Vec<_> = value.split(|byte| *byte == b'\n').map(escape).collect();
            Content {
                text: lines.join("\n"),
                escaped: true,
            }
        }
    }
}

fn decode(Content { text, escaped }: &Content) -> Vec<u8> {
    if *escaped {
        unescape(text)
    } else {
        text.clone().into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_value_survives_an_editor_and_plain_text_stays_plain() {
        for (value, is_escaped) in [
            (&b""[..], false),
            (b"{\n\t\"path\": \"C:\\\\x41\\n\"\n}", false),
            (b"line\r\n\\x41", true),
            (b"\xff\x00\\\n\\", true),
            ("\u{202e}txt.exe".as_bytes(), true),
        ] {
            let content = encode(value);
            assert_eq!((&*decode(&content), content.escaped), (value, is_escaped));
            assert!(!content.text.contains(['\r', '\0', '\u{202e}']));
        }
    }
}
