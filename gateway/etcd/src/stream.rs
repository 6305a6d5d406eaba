//! Streaming calls: where each goes, and what ends it from our side.
//!
//! Invariant: every stream ends when the door drains, opened or not yet, and one that asked for a
//! leader ends when the home has none; both as `UNAVAILABLE`, so that clients take them up again
//! elsewhere.

use std::{
    future::Future,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures_core::{Stream, stream::BoxStream};
use futures_util::{StreamExt, stream};
use http_body::Body;
use meridian_etcd_api::{EtcdError, Method};
use meridian_runtime::limits::Resource;
use tonic::Code;

use crate::{
    body::Frames,
    call::{Call, Connection, ServedBy},
    failure::Failure,
    forward,
    frame::Messages,
    keepalive, limits, metadata,
    metadata::LeaderWanted,
    read, reserved, watch,
};

/// A client's messages, without prefix; an error is the last item.
pub(crate) type Requests = BoxStream<'static, Result<Bytes, Failure>>;

/// A streaming call under way.
pub(crate) struct ReplyStream {
    pub(crate) frames: Frames,
    pub(crate) served_by: ServedBy,
}

/// Why a stream ends from our side; never, as long as all is well.
pub(crate) type Ending = Pin<Box<dyn Future<Output = Failure> + Send>>;

/// Opens a streaming call.
///
/// # Errors
/// What the client is told, before any message.
pub(crate) async fn open(call: &Call<'_>, requests: Requests) -> Result<ReplyStream, Failure> {
    let frontend = &call.connection.frontend;
    let metrics = &frontend.metrics;
    let result = match call.check_options() {
        Ok(()) => frontend.unless_draining(route(call, requests)).await,
        Err(failure) => Err(failure),
    };
    match &result {
        Ok(opened) => metrics.succeeded(call.method, &opened.served_by),
        Err(failure) => metrics.failed(call.method, failure.code),
    }
    result
}

async fn route(call: &Call<'_>, requests: Requests) -> Result<ReplyStream, Failure> {
    let requests = limits::read_ahead(call.connection, Resource::RequestBytes, requests);
    if call.method == Method::Watch {
        watch::open(call, requests).await
    } else if call.method == Method::LeaseKeepAlive {
        keepalive::open(call, requests).await
    } else if call.method == Method::KvRangeStream {
        read::open(call, requests).await
    } else if call.method == Method::ElectionObserve {
        let message = reserved::check_names(call, only(requests).await?).await?;
        tunnel(call, once(message)).await
    } else {
        tunnel(call, requests).await
    }
}

/// Forwards a stream to the home.
///
/// # Errors
/// The home's, or a fault on the way.
pub(crate) async fn tunnel(call: &Call<'_>, requests: Requests) -> Result<ReplyStream, Failure> {
    // A download can be larger than memory, so its client sets the pace.
    let download = matches!(
        call.method,
        Method::MaintenanceSnapshot | Method::KvRangeStream
    );
    let resource = if download {
        Resource::Downloads
    } else {
        Resource::HomeStreams
    };
    let charge = call.connection.account.charge(resource, 1)?;
    let replies = forward::stream(call, requests).await?;
    let connection = Arc::clone(call.connection);
    let present = if call.method == Method::KvRangeStream {
        forward::present_piece
    } else {
        forward::present
    };
    let frames = replies.messages.map(move |message| {
        let _held_until_the_stream_ends = &charge;
        let message = message.map_err(Failure::from)?;
        Ok(present(&connection, &message))
    });
    let frames = match download {
        true => frames.boxed(),
        false => limits::read_ahead(call.connection, Resource::EventBytes, frames.boxed()),
    };
    let ending = ending(call.connection, call.options.leader);
    Ok(ReplyStream {
        frames: Box::pin(Until {
            frames: Some(frames),
            ending,
        }),
        served_by: ServedBy::Home {
            metadata: metadata::from_home(replies.metadata),
        },
    })
}

/// The messages of a request body.
pub(crate) fn requests_of<B>(messages: Messages<B>) -> Requests
where
    B: Body<Data = Bytes> + Send + Unpin + 'static,
{
    stream::unfold(messages, async |mut messages| {
        let next = messages.next().await;
        next.transpose().map(|message| (message, messages))
    })
    .boxed()
}

/// The first message of a call that has only one.
///
/// # Errors
/// There is none, or it is broken.
pub(crate) async fn only(mut requests: Requests) -> Result<Bytes, Failure> {
    requests
        .next()
        .await
        .unwrap_or_else(|| Err(Failure::new(Code::Unknown, "EOF")))
}

/// A call with this one message.
pub(crate) fn once(message: Bytes) -> Requests {
    stream::iter([Ok(message)]).boxed()
}

/// What ends a stream that the home serves.
pub(crate) fn ending(connection: &Arc<Connection>, leader: LeaderWanted) -> Ending {
    let draining = connection.frontend.draining.clone();
    let engine = Arc::clone(connection.engine());
    Box::pin(async move {
        let leader_lost = async {
            match leader {
                LeaderWanted::Yes => engine.leader_lost().await,
                LeaderWanted::No => std::future::pending().await,
            }
        };
        tokio::select! {
            () = draining.cancelled() => EtcdError::STOPPED.into(),
            () = leader_lost => EtcdError::NO_LEADER.into(),
        }
    })
}

/// Frames until their end or ours.
pub(crate) struct Until {
    /// None once the stream has ended.
    pub(crate) frames: Option<Frames>,
    pub(crate) ending: Ending,
}

impl Stream for Until {
    type Item = Result<Bytes, Failure>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Some(mut frames) = self.frames.take() else {
            return Poll::Ready(None);
        };
        if let Poll::Ready(failure) = self.ending.as_mut().poll(cx) {
            return Poll::Ready(Some(Err(failure)));
        }
        let polled = frames.as_mut().poll_next(cx);
        if !matches!(polled, Poll::Ready(None)) {
            self.frames = Some(frames);
        }
        polled
    }
}
