//! Keeps a lease keepalive stream open across moves of the home.
//!
//! Renewals are idempotent, so unanswered ones are sent again, in order, to the new home. If that home rejects
//! the token, the stream fails, so that the client logs in again before its leases expire.

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;
use futures_util::{
    FutureExt, StreamExt, TryFutureExt,
    stream::{BoxStream, Fuse},
};
use meridian_home::{CallClass, CallError, Home, Method, Replies, StreamCall};
use meridian_runtime::TaskGroup;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataMap;

use super::{
    admission::{Admission, Route},
    tokens::TokenChecker,
};
use crate::task;

/// Unanswered renewals per stream, about 100 bytes each.
const IN_FLIGHT_MAX: usize = 2048;
const RESPONSES_MAX: usize = 64;

pub(super) struct KeepAliveProxy {
    home: Arc<dyn Home>,
    admission: Arc<Admission>,
    tokens: Arc<TokenChecker>,
    metadata: MetadataMap,
    requests: Fuse<BoxStream<'static, Bytes>>,
    in_flight: VecDeque<Bytes>,
    responses: mpsc::Sender<Result<Bytes, CallError>>,
}

enum StreamEnd {
    HomeMoved,
    Finished,
}

impl KeepAliveProxy {
    /// Serves `call` until the home ends it or the replies are dropped.
    pub(super) fn start(
        home: Arc<dyn Home>,
        admission: Arc<Admission>,
        tokens: Arc<TokenChecker>,
        call: StreamCall,
        tasks: &TaskGroup,
    ) -> Replies {
        let (responses, receiver) = mpsc::channel(RESPONSES_MAX);
        let proxy = Self {
            home,
            admission,
            tokens,
            metadata: call.metadata,
            requests: call.requests.fuse(),
            in_flight: VecDeque::new(),
            responses,
        };
        task::spawn(tasks, "keepalive", proxy.run());
        Replies {
            metadata: MetadataMap::new(),
            messages: ReceiverStream::new(receiver).boxed(),
        }
    }

    async fn run(mut self) {
        let responses = self.responses.clone();
        loop {
            tokio::select! {
                end = self.forward() => match end {
                    Ok(StreamEnd::HomeMoved) => {}
                    Ok(StreamEnd::Finished) => return,
                    Err(error) => return drop(responses.send(Err(error)).await),
                },
                () = responses.closed() => return,
            }
        }
    }

    /// Forwards the stream to the current home.
    async fn forward(&mut self) -> Result<StreamEnd, CallError> {
        // Renewals create no revisions, so they continue while writes are paused.
        let (home, moved) = match self.admission.admit(CallClass::Reads, 0, None).await? {
            Route::Local(_) => {
                if self.tokens.may_be_from_former_home(&self.metadata) {
                    self.tokens.check(&*self.home, &self.metadata).await?;
                }
                (
                    self.home.clone(),
                    self.admission.wait_until_not_serving().boxed(),
                )
            }
            Route::Forward(home) => (home, self.admission.wait_until_serving().boxed()),
        };
        let (sender, requests) = mpsc::channel(IN_FLIGHT_MAX);
        for request in &self.in_flight {
            let _ = sender.try_send(request.clone());
        }
        let opening = home.stream(StreamCall {
            method: Method::LeaseKeepAlive,
            metadata: self.metadata.clone(),
            requests: ReceiverStream::new(requests).boxed(),
        });
        // etcd may send its headers only with the first response, so requests must flow while the stream opens.
        let mut replies = opening
            .map_ok(|replies| replies.messages)
            .try_flatten_stream()
            .boxed();
        let (mut sender, mut moved) = (Some(sender), moved);
        loop {
            tokio::select! {
                biased;
                () = &mut moved => return Ok(StreamEnd::HomeMoved),
                reply = replies.next() => {
                    let Some(reply) = reply.transpose()? else { return Ok(StreamEnd::Finished) };
                    self.in_flight.pop_front();
                    let _ = self.responses.send(Ok(reply)).await;
                }
                request = self.requests.next(), if sender.is_some() && self.in_flight.len() < IN_FLIGHT_MAX => {
                    if let (Some(request), Some(sender)) = (request, &sender) {
                        self.in_flight.push_back(request.clone());
                        // If this fails, `replies` reports why.
                        let _ = sender.try_send(request);
                    } else {
                        sender = None;
                    }
                }
            }
        }
    }
}
