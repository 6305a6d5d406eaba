//! The home's keys for somebody who follows no log: read page by page.

use async_trait::async_trait;
use futures_util::{
    StreamExt,
    stream::{self, BoxStream},
};
use meridian_home::{CallError, cluster::Cluster};
use meridian_keyspace::{Commit, KeySpan, Revision};
use meridian_revlog::{Log, LogError, LogSnapshot};

/// A feed that has a snapshot and nothing after it.
pub(super) struct Pages(pub(super) Cluster);

#[async_trait]
impl Log for Pages {
    async fn snapshot(&self) -> Result<LogSnapshot, LogError> {
        let revision = self.0.read_index().await.map_err(failed)?.revision;
        let all = KeySpan::ALL.to_owned();
        let keys = self.0.count(&all, Some(revision)).await.map_err(failed)?;
        let pages = stream::try_unfold(self.0.scan(&all, revision), |mut scan| async {
            let page = scan.next_page().await.map_err(failed)?;
            Ok(page.map(|page| (page, scan)))
        });
        Ok(LogSnapshot {
            revision,
            keys_total: keys.unsigned_abs(),
            pages: pages.boxed(),
        })
    }

    async fn follow(
        &self,
        _from: Revision,
    ) -> Result<BoxStream<'static, Result<Vec<Commit>, LogError>>, LogError> {
        Err(LogError::Unavailable(
            "nothing is followed here".to_owned(),
        ))
    }
}

fn failed(error: CallError) -> LogError {
    LogError::Unavailable(error.to_string())
}
