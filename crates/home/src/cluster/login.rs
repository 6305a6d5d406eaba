//! A user's login and the token it yields.
//!
//! Invariant: one login is under way at a time; all calls share its token. The password is kept in
//! memory and never logged.

use std::fmt;

use bytes::Bytes;
use meridian_etcd_api::{
    EtcdError, Method,
    etcdserverpb::{AuthenticateRequest, AuthenticateResponse},
};
use prost::Message;
use tokio::sync::Mutex;
use tonic::{
    Code,
    metadata::{MetadataMap, MetadataValue},
};

use super::decode;
use crate::{Call, CallError, Outcome, Reply};

/// The metadata key by which etcd takes a token (clientv3 sends it as `token`).
const TOKEN: &str = "token";

/// Who the calls are made as.
#[derive(Clone)]
pub struct Credentials {
    /// The user's name.
    pub user: String,
    /// The user's password.
    pub password: String,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Credentials({})", self.user)
    }
}

/// The login of one cluster.
pub(crate) struct Login {
    credentials: Credentials,
    token: Mutex<Option<MetadataValue<tonic::metadata::Ascii>>>,
    /// Set when a token was refused.
    is_stale: std::sync::atomic::AtomicBool,
}

impl Login {
    pub(crate) fn new(credentials: Credentials) -> Self {
        Self {
            credentials,
            token: Mutex::new(None),
            is_stale: std::sync::atomic::AtomicBool::new(false),
        }
    }

    /// Who logs in, and how.
    pub(super) fn credentials(&self) -> &Credentials {
        &self.credentials
    }

    /// Who logs in.
    pub(super) fn user(&self) -> &str {
        &self.credentials.user
    }

    /// The next call logs in again.
    pub(crate) fn invalidate(&self) {
        self.is_stale
            .store(true, std::sync::atomic::Ordering::Release);
    }

    /// Adds the token to a call's metadata, after a login by `unary` if none is held. A cluster
    /// without authentication gives none, and needs none.
    pub(crate) async fn add_to(
        &self,
        metadata: &mut MetadataMap,
        unary: impl AsyncFnOnce(Call) -> Result<Reply, CallError>,
    ) -> Result<(), CallError> {
        let mut token = self.token.lock().await;
        if self
            .is_stale
            .swap(false, std::sync::atomic::Ordering::AcqRel)
        {
            *token = None;
        }
        if token.is_none() {
            *token = self.log_in(unary).await?;
        }
        if let Some(token) = &*token {
            metadata.insert(TOKEN, token.clone());
        }
        Ok(())
    }

    async fn log_in(
        &self,
        unary: impl AsyncFnOnce(Call) -> Result<Reply, CallError>,
    ) -> Result<Option<MetadataValue<tonic::metadata::Ascii>>, CallError> {
        let request = AuthenticateRequest {
            name: self.credentials.user.clone(),
            password: self.credentials.password.clone(),
        };
        let message = Bytes::from(request.encode_to_vec());
        let reply = match unary(Call::new(Method::AuthAuthenticate, message)).await {
            Ok(reply) => reply,
            Err(error) if error.message == EtcdError::AUTH_NOT_ENABLED.message() => {
                return Ok(None);
            }
            Err(error) => return Err(error),
        };
        let response: AuthenticateResponse = decode(reply.message)?;
        let token = response.token.parse().map_err(|_| {
            let told = "the cluster's token is no header value";
            CallError::new(Code::Internal, told, Outcome::Rejected)
        })?;
        Ok(Some(token))
    }
}

/// Whether a call was refused because its token is none (any more): it expired, the member was
/// restarted, or authentication was enabled after the login.
pub(crate) fn is_token_rejected(error: &CallError) -> bool {
    error.outcome == Outcome::Rejected
        && (error.code == Code::Unauthenticated
            || error.message == EtcdError::INVALID_AUTH_TOKEN.message()
            || error.message == EtcdError::AUTH_OLD_REVISION.message()
            || error.message == EtcdError::USER_EMPTY.message())
}
