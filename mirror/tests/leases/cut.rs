//! A cluster whose answers stop after so many calls, as for a process that is killed there; or one that is
//! slow with one of them.

use std::sync::{
    Arc,
    atomic::{AtomicU32, Ordering},
};

use async_trait::async_trait;
use meridian_home::{Call, CallError, Home, HomeStatus, Outcome, RangeChanges, ReadIndex, Replies, Reply, ResponseHeader, StreamCall, WatchError, cluster::Cluster};
use meridian_keyspace::{KeyRange, Revision};
use tokio::sync::watch;
use tonic::Code;

/// The last call that is let through takes effect, and its answer is lost.
pub(super) struct Cut {
    home: Arc<dyn Home>,
    left: Arc<AtomicU32>,
    /// What a call has in it that waits until this is true.
    held: Option<(&'static str, watch::Receiver<bool>)>,
}

/// Calls to `home`, of which those wait for `until` that have `text` in them.
pub(super) fn held(
    home: &Arc<dyn Home>,
    text: &'static str,
    until: watch::Receiver<bool>,
) -> Cluster {
    let cut = Cut {
        home: home.clone(),
        left: Arc::new(u32::MAX.into()),
        held: Some((text, until)),
    };
    Cluster::new(Arc::new(cut), None)
}

/// Calls to `home`, of which `calls` take effect.
pub(super) fn after(home: &Arc<dyn Home>, calls: u32) -> Cluster {
    away(home, Arc::new(calls.into()))
}

/// Calls to `home`, of which so many take effect as are `left`: that may be changed.
pub(super) fn away(home: &Arc<dyn Home>, left: Arc<AtomicU32>) -> Cluster {
    let cut = Cut {
        home: home.clone(),
        left,
        held: None,
    };
    Cluster::new(Arc::new(cut), None)
}

fn gone() -> CallError {
    // A refusal, so that nobody tries again.
    CallError::new(Code::Internal, "cut", Outcome::Rejected)
}

#[async_trait]
impl Home for Cut {
    fn describe(&self) -> HomeStatus {
        self.home.describe()
    }

    async fn unary(&self, call: Call) -> Result<Reply, CallError> {
        if let Some((text, until)) = &self.held
            && call
                .message
                .windows(text.len())
                .any(|part| part == text.as_bytes())
        {
            until.clone().wait_for(|is_over| *is_over).await.unwrap();
        }
        let take = |left: u32| left.checked_sub(1);
        match self
            .left
            .fetch_update(Ordering::SeqCst, Ordering::SeqCst, take)
        {
            Err(_) => Err(gone()),
            Ok(1) => {
                self.home.unary(call).await?;
                Err(gone())
            }
            Ok(_) => self.home.unary(call).await,
        }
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

    async fn auth_enabled(&self) -> Result<bool, CallError> {
        self.home.auth_enabled().await
    }
}
