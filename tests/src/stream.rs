//! The client side of a bidirectional gRPC stream.
//!
//! A background task opens the stream, because a server may delay its response headers until its first
//! message. Requests are queued until then.

use std::time::Duration;

use anyhow::{Result, bail};
use futures_util::StreamExt;
use http::uri::PathAndQuery;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{
    Code, Request, Status, client::Grpc, codec::Codec, metadata::MetadataMap, transport::Channel,
};

pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// When this many responses are unread, flow control blocks the server.
const RESPONSE_BUFFER: usize = 16;

/// An open stream. Dropping it cancels the call.
#[derive(Debug)]
pub struct GrpcStream<Q, A> {
    requests: Option<mpsc::UnboundedSender<Q>>,
    responses: mpsc::Receiver<Result<A, Status>>,
    task: tokio::task::JoinHandle<()>,
}

impl<Q: Send + Sync + 'static, A: Send + Sync + 'static> GrpcStream<Q, A> {
    pub(crate) fn open<C>(
        mut grpc: Grpc<Channel>,
        metadata: impl Future<Output = Result<MetadataMap, Status>> + Send + 'static,
        path: &'static str,
        codec: C,
    ) -> Self
    where
        C: Codec<Encode = Q, Decode = A> + Send + Sync + 'static,
    {
        let (requests, outgoing) = mpsc::unbounded_channel();
        let (incoming, responses) = mpsc::channel(RESPONSE_BUFFER);
        let mut request = Request::new(UnboundedReceiverStream::new(outgoing));
        let task = tokio::spawn(async move {
            match metadata.await {
                Ok(metadata) => *request.metadata_mut() = metadata,
                Err(status) => return drop(incoming.send(Err(status)).await),
            }
            let path = PathAndQuery::from_static(path);
            let started = match grpc.ready().await {
                Ok(()) => grpc.streaming(request, path, codec).await,
                Err(error) => Err(Status::unavailable(format!("connect: {error}"))),
            };
            let mut stream = match started {
                Ok(response) => response.into_inner(),
                Err(status) => return drop(incoming.send(Err(status)).await),
            };
            while let Some(response) = stream.next().await {
                if incoming.send(response).await.is_err() {
                    return;
                }
            }
        });
        Self {
            requests: Some(requests),
            responses,
            task,
        }
    }

    /// Sends a message. It is discarded if the stream has ended.
    pub fn send(&mut self, message: Q) {
        if let Some(requests) = &self.requests {
            drop(requests.send(message));
        }
    }

    /// Closes the sending side. The server can continue to respond.
    pub fn half_close(&mut self) {
        self.requests = None;
    }

    /// Returns the next response. Fails if the stream ends or [`RESPONSE_TIMEOUT`] passes.
    pub async fn next(&mut self) -> Result<A> {
        self.next_within(RESPONSE_TIMEOUT).await
    }

    pub async fn next_within(&mut self, timeout: Duration) -> Result<A> {
        match tokio::time::timeout(timeout, self.responses.recv()).await {
            Ok(Some(Ok(response))) => Ok(response),
            Ok(Some(Err(status))) => {
                bail!("the stream ended: {:?} {}", status.code(), status.message())
            }
            Ok(None) => bail!("the stream ended: Ok"),
            Err(_) => bail!("no response on the stream within {timeout:?}"),
        }
    }

    /// Waits for the end of the stream and returns its status. Fails if a response arrives first.
    pub async fn wait_for_end(&mut self, timeout: Duration) -> Result<(Code, String)> {
        match tokio::time::timeout(timeout, self.responses.recv()).await {
            Ok(None) => Ok((Code::Ok, String::new())),
            Ok(Some(Err(status))) => Ok((status.code(), status.message().to_owned())),
            Ok(Some(Ok(_))) => bail!("expected the end of the stream, got a response"),
            Err(_) => bail!("the stream is still open after {timeout:?}"),
        }
    }
}

impl<Q, A> Drop for GrpcStream<Q, A> {
    fn drop(&mut self) {
        self.task.abort();
    }
}
