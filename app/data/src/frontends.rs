//! Answers the commands whose data a running frontend has: the titles of folders, and the listeners of a key.

use meridian_frontend::Frontend;
use meridian_history::{Error, Job, protocol::Line};
use meridian_runtime::escape;

/// Sends the titles of the folders under the prefix that the caller may list.
pub(crate) async fn titles(job: &Job<'_>, frontend: &dyn Frontend) -> Result<Line, Error> {
    let mut titles = frontend.titles();
    titles.retain(|(folder, _)| job.selects(folder.as_bytes()));
    let more = titles.len() > job.limit;
    titles.truncate(job.limit);
    for (folder, title) in titles {
        let line = Line::Title {
            key: escape(folder.as_bytes()),
            title: escape(title.as_bytes()),
        };
        job.send(line).await?;
    }
    Ok(Line::End { more })
}

pub(crate) async fn listeners(job: &Job<'_>, frontend: &dyn Frontend) -> Result<Line, Error> {
    let mut listeners = frontend.listeners(&job.selection.name, job.limit + 1);
    let more = listeners.len() > job.limit;
    listeners.truncate(job.limit);
    for (peer, details) in listeners {
        let line = Line::Listener {
            peer: peer.to_string(),
            details: escape(details.as_bytes()),
        };
        job.send(line).await?;
    }
    Ok(Line::End { more })
}
