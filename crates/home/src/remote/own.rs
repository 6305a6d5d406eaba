//! What Meridian's own calls to the home carry, apart from those of its clients.
//!
//! Invariant: the token goes with the log, with snapshots and with read indexes that were asked for as
//! [`NodeClient::read_index`], and with nothing that a client sent or that tells whether authentication is on.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use meridian_etcd_api::{Method, etcdserverpb::RangeRequest};
use meridian_keyspace::Fingerprint;
use prost::Message;
use tonic::metadata::MetadataMap;

use super::{
    bounds::READ_INDEX_TIMEOUT,
    exchange,
    pool::Pool,
    probe::{self, malformed, lowest_key_count, with_leader},
    wire,
};
use crate::{
    Call, CallError, ResponseHeader, WatchError,
    cluster::{Credentials, Login, is_compacted, is_future, is_token_rejected},
};

/// How long a revision must stay missing before it counts as lost. A member that was paused may
/// serve an old revision for up to an election timeout (etcd issue 20418).
const MISSING_REVISION_DELAY: Duration = Duration::from_secs(2);

/// The endpoints, and who Meridian is there. Cloning shares the login.
#[derive(Clone)]
pub(super) struct NodeClient {
    pub(super) pool: Arc<Pool>,
    pub(super) call_timeout: Duration,
    pub(super) login: Option<Arc<Login>>,
    requires_leader: bool,
}

impl NodeClient {
    pub(super) fn new(
        pool: Arc<Pool>,
        call_timeout: Duration,
        credentials: Option<Credentials>,
    ) -> Self {
        let login = credentials.map(|credentials| Arc::new(Login::new(credentials)));
        Self {
            pool,
            call_timeout,
            login,
            requires_leader: true,
        }
    }

    /// A copy whose calls are also served by a member that has no leader.
    pub(super) fn without_leader(&self) -> Self {
        Self {
            requires_leader: false,
            ..self.clone()
        }
    }

    /// What goes with an own call.
    pub(super) async fn metadata(&self) -> Result<MetadataMap, CallError> {
        let mut metadata = if self.requires_leader {
            with_leader()
        } else {
            MetadataMap::new()
        };
        if let Some(login) = &self.login {
            let log_in = async |call| exchange::unary(&self.pool, call, self.call_timeout).await;
            login.add_to(&mut metadata, log_in).await?;
        }
        Ok(metadata)
    }

    /// Whether it is worth asking again: a token was refused, and the next is another.
    pub(super) fn refresh_token(&self, error: &CallError) -> bool {
        let login = self.login.as_ref().filter(|_| is_token_rejected(error));
        login.inspect(|login| login.invalidate()).is_some()
    }

    /// The same of a watch.
    pub(super) fn may_follow_again(&self, error: &WatchError) -> bool {
        matches!(error, WatchError::Call(error) if self.refresh_token(error))
    }

    /// One own call; a token that is no longer taken is renewed once.
    pub(super) async fn unary(&self, call: Call) -> Result<Bytes, CallError> {
        match self.unary_once(call.clone()).await {
            Err(error) if self.refresh_token(&error) => self.unary_once(call).await,
            response => response,
        }
    }

    async fn unary_once(&self, call: Call) -> Result<Bytes, CallError> {
        let metadata = self.metadata().await?;
        let call = Call { metadata, ..call };
        let reply = exchange::unary(&self.pool, call, self.call_timeout).await?;
        Ok(reply.message)
    }

    /// See [`Home::has_lost`](crate::Home::has_lost).
    pub(super) async fn has_lost(&self, write: &Fingerprint) -> Result<bool, CallError> {
        let request = RangeRequest {
            key: write.key.clone().into(),
            revision: write.revision.get(),
            ..Default::default()
        };
        let read = || {
            let mut call = Call::new(Method::KvRange, request.encode_to_vec().into());
            call.deadline = Some(Instant::now() + READ_INDEX_TIMEOUT);
            self.unary(call)
        };
        let mut response = read().await;
        if response.as_ref().is_err_and(is_future) {
            tokio::time::sleep(MISSING_REVISION_DELAY).await;
            response = read().await;
        }
        match response {
            Ok(response) => {
                let page = wire::range_page(&response).map_err(malformed)?;
                Ok(!write.matches(page.records.first()))
            }
            Err(error) if is_future(&error) => Ok(true),
            Err(error) if is_compacted(&error) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// The home's linearizable revision, asked as Meridian's user where it has one.
    pub(super) async fn read_index(&self) -> Result<ResponseHeader, CallError> {
        if self.login.is_none() {
            return probe::read_index(&self.pool).await;
        }
        let message = Bytes::from(lowest_key_count().encode_to_vec());
        let mut call = Call::new(Method::KvRange, message);
        call.deadline = Some(Instant::now() + READ_INDEX_TIMEOUT);
        let response = self.unary(call).await?;
        wire::range_page(&response)
            .map(|page| page.header)
            .map_err(malformed)
    }
}
