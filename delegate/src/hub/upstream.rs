//! What a hub's window is filled from, for readers that need more than it holds: the home itself.

use std::sync::Arc;

use async_trait::async_trait;
use meridian_keyspace::Revision;
use meridian_revlog::{Epoch, Log, LogError, LogSnapshot};

use crate::feed::{Commits, LogOrigin};

pub(super) struct HubOrigin(pub(super) Arc<dyn Log>);

#[async_trait]
impl LogOrigin for HubOrigin {
    async fn history(&self, from: Revision) -> Result<Commits, LogError> {
        self.0.follow(from, None).await
    }

    async fn snapshot(&self) -> Result<LogSnapshot, LogError> {
        self.0.snapshot().await
    }

    fn start_at(&self, _from: Revision, _epoch: Option<Epoch>) -> Result<(), LogError> {
        // The pump positions the window where the home is.
        Ok(())
    }
}
