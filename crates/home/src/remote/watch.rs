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
    own::Own,
    probe::broken,
    streams::{self, Pace},
    wire::{self, WatchBatch},
};
use crate::{CallError, Fate, FollowError, Replies, StreamCall};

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
    NotAsked,
    /// Again and again, with this pause.
    Every(Duration),
}

impl HomeWatch {
    /// Opens a watch; returns when the home has confirmed it.
    pub(super) async fn open(
        own: &Own,
        create: WatchCreateRequest,
        progress: Progress,
        pace: Pace,
    ) -> Result<Self, FollowError> {
        Self::open_as(own, create, (progress, usize::MAX, pace)).await
    }

    /// One that ends at an answer of more bytes than this, and does not read it ([`is_too_large`]).
    pub(super) async fn open_within(
        own: &Own,
        create: WatchCreateRequest,
        answer_bytes_max: usize,
    ) -> Result<Self, FollowError> {
        Self::open_as(
            own,
            create,
            (Progress::NotAsked, answer_bytes_max, Pace::Node),
        )
        .await
    }

    async fn open_as(
        own: &Own,
        create: WatchCreateRequest,
        how: (Progress, usize, Pace),
    ) -> Result<Self, FollowError> {
        match Self::open_once(own, create.clone(), how).await {
            Err(error) if own.may_follow_again(&error) => Self::open_once(own, create, how).await,
            opened => opened,
        }
    }

    async fn open_once(
        own: &Own,
        create: WatchCreateRequest,
        (progress, answer_bytes_max, pace): (Progress, usize, Pace),
    ) -> Result<Self, FollowError> {
        let create = stream::once(std::future::ready(request(RequestUnion::CreateRequest(
            create,
        ))));
        let requests = match progress {
            Progress::NotAsked => create.chain(stream::pending()).boxed(),
            Progress::Every(pause) => create.chain(progress_requests(pause)).boxed(),
        };
        let opening = async {
            let call = StreamCall {
                method: Method::Watch,
                metadata: own.metadata().await?,
                requests,
            };
            let opened =
                streams::open_within(&own.pool, call, own.call_timeout, answer_bytes_max, pace);
            let replies = opened.await?;
            let mut watch = Self {
                replies,
                first: None,
            };
            watch.first = Some(watch.next().await?);
            Ok(watch)
        };
        let opened = timeout(WATCH_OPEN_TIMEOUT + own.call_timeout, opening).await;
        opened.unwrap_or_else(|_| Err(fault::no_answer().into()))
    }

    /// The home's revision when it confirmed the watch; zero once that has been read.
    pub(super) fn head(&self) -> Revision {
        let first = self.first.as_ref();
        first.map_or(Revision::ZERO, |first| first.facts.revision)
    }

    /// The next answer. Cancel-safe.
    pub(super) async fn next(&mut self) -> Result<WatchBatch, FollowError> {
        if let Some(first) = self.first.take() {
            return Ok(first);
        }
        let message = self
            .replies
            .messages
            .next()
            .await
            .unwrap_or_else(|| Err(ended()))?;
        let batch = wire::watch_batch(&message).map_err(broken)?;
        if batch.canceled {
            Err(canceled(&batch))
        } else {
            Ok(batch)
        }
    }
}

/// Whether a watch ended at an answer larger than it may read.
pub(super) fn is_too_large(error: &FollowError) -> bool {
    matches!(error, FollowError::Call(error) if error.code == Code::OutOfRange)
}

fn progress_requests(pause: Duration) -> impl Stream<Item = Bytes> {
    stream::unfold((), move |()| async move {
        tokio::time::sleep(pause).await;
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

fn canceled(batch: &WatchBatch) -> FollowError {
    if batch.compacted > Revision::ZERO {
        return FollowError::Compacted {
            compacted: batch.compacted,
        };
    }
    let reason = match &*batch.cancel_reason {
        "" => "the home canceled the watch without a reason",
        reason => without_status(reason),
    };
    let known = EtcdError::from_message(reason);
    let code = known.map_or(Code::Cancelled, EtcdError::code);
    CallError::new(code, reason, Fate::Refused).into()
}

/// What etcd says of who may not watch it says as Go prints a status: the text is behind the code.
fn without_status(reason: &str) -> &str {
    let status = reason.strip_prefix("rpc error: code = ");
    let text = status.and_then(|status| status.split_once(" desc = "));
    text.map_or(reason, |(_, text)| text)
}

fn ended() -> CallError {
    CallError::new(Code::Unavailable, "the home ended the watch", Fate::Refused)
}

#[cfg(test)]
mod tests;
