//! Injects errors into the calls to a cluster.

use std::sync::Arc;

use async_trait::async_trait;
use meridian_home::{
    Call, CallError, Home, HomeStatus, RangeChanges, ReadIndex, Replies, Reply, ResponseHeader,
    StreamCall, WatchError,
};
use meridian_keyspace::{KeyRange, Revision};

pub(super) trait Fault: Send + Sync + 'static {
    /// Returns an error to fail the call before it is sent.
    fn refuses(&self, _method: &str) -> Option<CallError> {
        None
    }

    /// Returns true to lose the response to a successful call.
    fn drops_response(&self, _method: &str) -> bool {
        false
    }
}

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
        if answer.is_ok() && self.1.drops_response(&method) {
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
