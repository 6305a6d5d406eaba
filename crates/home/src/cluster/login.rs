//! Logs in to etcd and caches the token.

use std::sync::atomic::{AtomicBool, Ordering};

use meridian_etcd_api::EtcdError;
use tokio::sync::Mutex;
use tonic::{
    Code,
    metadata::{AsciiMetadataValue, MetadataMap},
};

use super::credentials::Credentials;
use crate::{Call, CallError, Outcome, Reply};

/// A user's credentials and its current token.
pub struct Login {
    pub(super) credentials: Credentials,
    /// The token and the home's [`generation`](crate::Home::generation) when it was issued. Locked during a
    /// login, so that concurrent calls share one login.
    token: Mutex<Option<(AsciiMetadataValue, u64)>>,
    is_stale: AtomicBool,
}

impl Login {
    /// Creates a login without a token.
    pub fn new(credentials: Credentials) -> Self {
        Self {
            credentials,
            token: Mutex::new(None),
            is_stale: AtomicBool::new(false),
        }
    }

    /// Returns true, and makes the next call log in again, if `error` rejects the token. That happens when it
    /// expires, when the member restarts, or when authentication is enabled after the login.
    pub fn discard_rejected_token(&self, error: &CallError) -> bool {
        let token_errors = [
            EtcdError::INVALID_AUTH_TOKEN,
            EtcdError::AUTH_OLD_REVISION,
            EtcdError::USER_EMPTY,
        ];
        let is_rejected = (error.outcome, error.code) == (Outcome::Rejected, Code::Unauthenticated)
            || token_errors.into_iter().any(|known| error.is(known));
        self.is_stale.fetch_or(is_rejected, Ordering::Release);
        is_rejected
    }

    /// Adds the token to `metadata`, and logs in through `unary` if necessary. Adds nothing if authentication
    /// is disabled.
    ///
    /// A token is used for one [`generation`](crate::Home::generation) only. A rebuilt cluster would not reject
    /// an old token, but block the call until the cluster reaches the raft index in that token.
    pub async fn add_to<F: Future<Output = Result<Reply, CallError>>>(
        &self,
        metadata: &mut MetadataMap,
        generation: impl Fn() -> u64,
        unary: impl Fn(Call) -> F,
    ) -> Result<(), CallError> {
        let mut token = self.token.lock().await;
        if self.is_stale.swap(false, Ordering::AcqRel) {
            *token = None;
        }
        token.take_if(|(_, issued_in)| *issued_in != generation());
        if token.is_none() {
            // "Disabled" is not cached: once authentication is enabled, etcd may run a call without a token as the
            // user in the client certificate, and no error would trigger a login.
            let Some(issued) = self.credentials.log_in(unary).await? else {
                return Ok(());
            };
            let invalid = |_| {
                CallError::new(
                    Code::Internal,
                    "etcd returned an invalid token",
                    Outcome::Rejected,
                )
            };
            *token = Some((issued.parse().map_err(invalid)?, generation()));
        }
        if let Some((token, _)) = &*token {
            metadata.insert("token", token.clone());
        }
        Ok(())
    }
}
