//! The way to the home for the calls of clients: each waits for its turn before it leaves this gateway.

use std::sync::Arc;

use async_trait::async_trait;
use meridian_home::{
    Call, CallError, Home, HomeStatus, Method, Outcome, RangeChanges, ReadIndex, Replies, Reply,
    ResponseHeader, StreamCall, WatchError,
    cluster::{AuthPolicy, PolicyRequest, TokenCheck},
    load::{Destination, Load},
};
use meridian_keyspace::{KeyRange, Revision};

use crate::{
    auth::{Authorizer, Credential},
    mode::{Mode, ModeState},
    replica::Replica,
};

pub(crate) struct Forwarder {
    pub(crate) home: Arc<dyn Home>,
    pub(crate) destination: Destination,
    pub(crate) load: Load,
    pub(crate) replica: Arc<Replica>,
    pub(crate) mode: Arc<ModeState>,
    pub(crate) auth: Arc<Authorizer>,
}

/// Returns the token that etcd will use for a call.
pub(crate) fn token_of(call: &Call) -> Option<&[u8]> {
    let token = call
        .metadata
        .get("token")
        .or_else(|| call.metadata.get("authorization"));
    Some(
        token
            .filter(|_| call.method != Method::AuthAuthenticate)?
            .as_bytes(),
    )
}

#[async_trait]
impl Home for Forwarder {
    async fn unary(&self, call: Call) -> Result<Reply, CallError> {
        // etcd blocks on a forged token, which must not happen while the call has a turn. A hub checks for that itself.
        if let Some(token) = token_of(&call)
            && call.origin.connection != 0
            && self.mode.get() == Mode::Authorizing
            && !self.auth.is_issued_token(token)
        {
            // This starts verifying the token.
            self.auth.permissions(Credential::Token(token));
            if self.destination == Destination::Hub {
                return self.home.unary(call).await;
            }
            match (TokenCheck {
                home: &*self.home,
                token,
            })
            .read_index(&[])
            .await
            {
                Err(error) if !error.is_final() => {
                    return Err(CallError {
                        outcome: Outcome::NotSent,
                        ..error
                    });
                }
                Ok(_) | Err(_) => {}
            }
        }
        let admitted = self.load.admit(&call, self.replica.keyspace()).await?;
        admitted.send(&call, self.home.unary(call.clone())).await
    }

    fn describe(&self) -> HomeStatus {
        self.home.describe()
    }

    fn generation(&self) -> u64 {
        self.home.generation()
    }

    async fn stream(&self, call: StreamCall) -> Result<Replies, CallError> {
        self.home.stream(call).await
    }

    async fn read_index(&self, kind: ReadIndex) -> Result<ResponseHeader, CallError> {
        self.home.read_index(kind).await
    }

    async fn watch_range(
        &self,
        range: KeyRange,
        from: Revision,
    ) -> Result<RangeChanges, WatchError> {
        self.home.watch_range(range, from).await
    }

    async fn auth_policy(&self, request: PolicyRequest) -> Result<AuthPolicy, CallError> {
        self.home.auth_policy(request).await
    }

    async fn auth_enabled(&self) -> Result<bool, CallError> {
        self.home.auth_enabled().await
    }
}
