//! A home that fails its callers as a test wants it.

use std::sync::Arc;

use async_trait::async_trait;
use meridian_home::{Call, CallError, Home, HomeStatus, RangeChanges, ReadIndex, Replies, Reply, ResponseHeader, StreamCall, WatchError};
use meridian_keyspace::{KeyRange, Revision};

/// What becomes of calls, by the names of their methods.
pub(super) trait Fault: Send + Sync + 'static {
    /// Why this one is not made, if so. Asked for each.
    fn refuses(&self, _method: &str) -> Option<CallError> {
        None
    }

    /// Whether the answer to this one, which was taken, gets lost.
    fn loses(&self, _method: &str) -> bool {
        false
    }
}

/// The home, and its fault.
pub(super) struct Faulty<F>(pub(super) Arc<dyn Home>, pub(super) Arc<F>);

#[async_trait]
impl<F: Fault> Home for Faulty<F> {
    fn describe(&self) -> HomeStatus {
        self.0.describe()
    }

    async fn unary(&self, call: Call) -> Result<Reply, CallError> {
        let method = format!("{:?}", call.method);
        if let Some(why) = self.1.refuses(&method) {
            return Err(why);
        }
        let answer = self.0.unary(call).await;
        if answer.is_ok() && self.1.loses(&method) {
            return Err(CallError::connection_lost());
        }
        answer
    }

    async fn stream(&self, call: StreamCall) -> Result<Replies, CallError> {
        match self.1.refuses(&format!("{:?}", call.method)) {
            Some(why) => Err(why),
            None => self.0.stream(call).await,
        }
    }

    async fn read_index(&self, kind: ReadIndex) -> Result<ResponseHeader, CallError> {
        self.0.read_index(kind).await
    }

    async fn watch_range(
        &self,
        range: KeyRange,
        from: Revision,
    ) -> Result<RangeChanges, WatchError> {
        self.0.watch_range(range, from).await
    }

    async fn auth_enabled(&self) -> Result<bool, CallError> {
        self.0.auth_enabled().await
    }
}
