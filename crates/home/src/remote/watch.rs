//! One watch stream on the home: opening it, reading it, and why it ended.
//!
//! A member without leader cancels it, because it asks for that. Reopens nothing.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use meridian_etcd_api::{
    EtcdError, Method,
    etcdserverpb::{
        WatchCreateRequest, WatchProgressRequest, WatchRequest, watch_request::RequestUnion,
    },
};
use meridian_keyspace::Revision;
use prost::Message;
use tokio::time::timeout;
use tonic::Code;

use super::{
    bounds::WATCH_OPEN_TIMEOUT,
    fault,
    own::NodeClient,
    probe::malformed,
    streams::{self, Pace},
    wire::{self, WatchBatch},
};
use crate::{CallError, Outcome, WatchError, Replies, StreamCall};

/// An open watch.
pub(super) struct HomeWatch {
    replies: Replies,
    /// What came before the home had confirmed the watch is nothing, so this is its confirmation;
    /// it may carry events already.
    first: Option<WatchBatch>,
}

/// How the home is asked for its progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    /// Not at all.
    Never,
    /// Again and again, with this pause.
    Every(Duration),
}

impl HomeWatch {
    /// Opens a watch; returns when the home has confirmed it.
    pub(super) async fn open(
        client: &NodeClient,
        create: WatchCreateRequest,
        progress: Progress,
        pace: Pace,
    ) -> Result<Self, WatchError> {
        Self::open_as(client, create, (progress, usize::MAX, pace)).await
    }

    /// One that ends at an answer of more bytes than this, and does not read it ([`is_too_large`]).
    pub(super) async fn open_within(
        client: &NodeClient,
        create: WatchCreateRequest,
        response_bytes_max: usize,
    ) -> Result<Self, WatchError> {
        Self::open_as(
            client,
            create,
            (Progress::Never, response_bytes_max, Pace::Node),
        )
        .await
    }

    async fn open_as(
        client: &NodeClient,
        create: WatchCreateRequest,
        how: (Progress, usize, Pace),
    ) -> Result<Self, WatchError> {
        match Self::open_once(client, create.clone(), how).await {
            Err(error) if client.may_follow_again(&error) => Self::open_once(client, create, how).await,
            opened => opened,
        }
    }

    async fn open_once(
        client: &NodeClient,
        create: WatchCreateRequest,
        (progress, response_bytes_max, pace): (Progress, usize, Pace),
    ) -> Result<Self, WatchError> {
        let create = stream::once(std::future::ready(request(RequestUnion::CreateRequest(
            create,
        ))));
        let requests = match progress {
            Progress::Never => create.chain(stream::pending()).boxed(),
            Progress::Every(delay) => create.chain(progress_requests(delay)).boxed(),
        };
        let opening = async {
            let call = StreamCall {
                method: Method::Watch,
                metadata: client.metadata().await?,
                requests,
            };
            let opened =
                streams::open_within(&client.pool, call, client.call_timeout, response_bytes_max, pace);
            let replies = opened.await?;
            let mut watch = Self {
                replies,
                first: None,
            };
            watch.first = Some(watch.next().await?);
            Ok(watch)
        };
        let opened = timeout(WATCH_OPEN_TIMEOUT + client.call_timeout, opening).await;
        opened.unwrap_or_else(|_| Err(fault::timed_out().into()))
    }

    /// The home's revision when it confirmed the watch; zero once that has been read.
    pub(super) fn head(&self) -> Revision {
        let first = self.first.as_ref();
        first.map_or(Revision::ZERO, |first| first.header.revision)
    }

    /// The next answer. Cancel-safe.
    pub(super) async fn next(&mut self) -> Result<WatchBatch, WatchError> {
        if let Some(first) = self.first.take() {
            return Ok(first);
        }
        let message = self
            .replies
            .messages
            .next()
            .await
            .unwrap_or_else(|| Err(ended()))?;
        let batch = wire::watch_batch(&message).map_err(malformed)?;
        if batch.canceled {
            Err(canceled(&batch))
        } else {
            Ok(batch)
        }
    }
}

/// Whether a watch ended at an answer larger than it may read.
pub(super) fn is_too_large(error: &WatchError) -> bool {
    matches!(error, WatchError::Call(error) if error.code == Code::OutOfRange)
}

fn progress_requests(delay: Duration) -> impl Stream<Item = Bytes> {
    stream::unfold((), move |()| async move {
        tokio::time::sleep(delay).await;
        Some((
            request(RequestUnion::ProgressRequest(WatchProgressRequest {})),
            (),
        ))
    })
}

fn request(union: RequestUnion) -> Bytes {
    Bytes::from(
        WatchRequest {
            request_union: Some(union),
        }
        .encode_to_vec(),
    )
}

fn canceled(batch: &WatchBatch) -> WatchError {
    if batch.compacted > Revision::ZERO {
        return WatchError::Compacted {
            compacted: batch.compacted,
        };
    }
    let reason = match &*batch.cancel_reason {
        "" => "the home canceled the watch without a reason",
        reason => without_status(reason),
    };
    let known = EtcdError::from_message(reason);
    let code = known.map_or(Code::Cancelled, EtcdError::code);
    CallError::new(code, reason, Outcome::Rejected).into()
}

/// What etcd says of who may not watch it says as Go prints a status: the text is behind the code.
fn without_status(reason: &str) -> &str {
    let status = reason.strip_prefix("rpc error: code = ");
    let text = status.and_then(|status| status.split_once(" desc = "));
    text.map_or(reason, |(_, text)| text)
}

fn ended() -> CallError {
    CallError::new(Code::Unavailable, "the home ended the watch", Outcome::Rejected)
}

#[cfg(test)]
mod tests;
