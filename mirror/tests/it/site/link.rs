//! A connection to a cluster that can be cut, which also fails the calls and streams in progress.

use std::sync::Arc;

use async_trait::async_trait;
use futures_util::{StreamExt, future, stream, stream::BoxStream};
use meridian_home::{
    Call, CallError, Home, HomeStatus, RangeChanges, ReadIndex, Replies, Reply, ResponseHeader,
    StreamCall, WatchError,
};
use meridian_keyspace::{KeyRange, Revision};
use tokio::sync::watch;

/// A home behind a link.
pub(super) struct Link {
    pub(super) home: Arc<dyn Home>,
    pub(super) is_open: watch::Receiver<bool>,
}

impl Link {
    async fn over<T>(
        &self,
        call: impl Future<Output = Result<T, CallError>> + Send,
    ) -> Result<T, CallError> {
        if !*self.is_open.borrow() {
            return Err(CallError::no_connection());
        }
        let mut is_open = self.is_open.clone();
        tokio::select! {
            answer = call => answer,
            _ = is_open.wait_for(|is_open| !is_open) => Err(CallError::connection_lost()),
        }
    }

    fn until_cut<T: Send + 'static>(
        &self,
        items: BoxStream<'static, Result<T, WatchError>>,
    ) -> BoxStream<'static, Result<T, WatchError>> {
        let mut is_open = self.is_open.clone();
        let cut = async move {
            let _ = is_open.wait_for(|is_open| !is_open).await;
        };
        let lost = future::ready(Err(CallError::connection_lost().into()));
        items
            .take_until(Box::pin(cut))
            .chain(stream::once(lost))
            .boxed()
    }
}

#[async_trait]
impl Home for Link {
    fn describe(&self) -> HomeStatus {
        self.home.describe()
    }

    async fn unary(&self, call: Call) -> Result<Reply, CallError> {
        self.over(self.home.unary(call)).await
    }

    async fn stream(&self, call: StreamCall) -> Result<Replies, CallError> {
        self.over(self.home.stream(call)).await
    }

    async fn read_index(&self, kind: ReadIndex) -> Result<ResponseHeader, CallError> {
        self.over(self.home.read_index(kind)).await
    }

    async fn watch_range(
        &self,
        range: KeyRange,
        from: Revision,
    ) -> Result<RangeChanges, WatchError> {
        if !*self.is_open.borrow() {
            return Err(CallError::no_connection().into());
        }
        Ok(self.until_cut(self.home.watch_range(range, from).await?))
    }

    async fn auth_enabled(&self) -> Result<bool, CallError> {
        self.over(self.home.auth_enabled()).await
    }
}
