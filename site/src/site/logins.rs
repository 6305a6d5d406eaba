//! Copies the recorded logins of clients from the site's elected hub to its other hubs.
//!
//! A hub needs these records to keep clients' tokens valid after a move of the home (see `users::logins`). With a copy on every
//! hub, tokens survive even if the home and this site's elected hub fail together.

use std::{sync::Arc, time::Duration};

use futures_util::StreamExt;
use meridian_runtime::tick;
use tokio::time::timeout;

use super::Site;
use crate::users::logins::{Batch, Cursor};

/// The prefix of the request, which a [`Cursor`] follows. The response is a [`Batch`], or `null` while authentication is off.
pub(super) const REQUEST: &str = "logins?";

const INTERVAL: Duration = Duration::from_secs(1);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

impl Site {
    /// Polls the elected hub for new logins, while that is another hub. Never returns.
    pub(super) async fn copy_logins(self: Arc<Self>) {
        let logins = &self.parts.users.logins;
        let mut cursor = Cursor::default();
        loop {
            match timeout(RESPONSE_TIMEOUT, self.request_logins(cursor)).await {
                Ok(Some(Some(batch))) => {
                    cursor = batch.end;
                    logins.merge(batch, true);
                }
                Ok(Some(None)) => {
                    cursor = Cursor::default();
                    logins.clear();
                }
                Ok(None) | Err(_) => {}
            }
            tick(INTERVAL).await;
        }
    }

    /// Responds to a [`REQUEST`]. Returns `None` until this hub has seen whether authentication is enabled.
    pub(super) fn logins_after(&self, cursor: &str) -> Option<String> {
        let cursor = serde_json::from_str(cursor).ok()?;
        let (version, _) = self.parts.users.of_home()?;
        let batch = if version.enabled {
            Some(self.parts.users.logins.changes(cursor))
        } else {
            None
        };
        serde_json::to_string(&batch).ok()
    }

    async fn request_logins(&self, cursor: Cursor) -> Option<Option<Batch>> {
        let request = format!("{REQUEST}{}", serde_json::to_string(&cursor).ok()?);
        serde_json::from_str(&self.relay_command(&request)?.next().await?).ok()
    }
}
