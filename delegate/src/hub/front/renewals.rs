//! A keepalive stream that goes on when the home moves: the renewals that are not answered are asked of
//! the new home.
//!
//! Invariants: answers come in the order of the requests; a renewal that is asked twice renews twice,
//! which is once. What is under way is bounded. A stream whose token the new home does not know ends, so that its
//! client logs in while its leases live.

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;
use futures_core::stream::BoxStream;
use futures_util::StreamExt;
use meridian_home::{CallError, Home, CallClass, Replies, StreamCall};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataMap;

use super::{Route, RoutedHome, Permit, Admission, TokenChecker, metrics};

/// Renewals that are asked and not answered; then no more are read. 100 bytes each.
const IN_FLIGHT_MAX: usize = 2048;

/// Answers that wait for their reader.
const RESPONSES_MAX: usize = 64;

/// Opens the stream; it runs until its answers are dropped, or its home ends it.
pub(super) fn carry(front: &RoutedHome, call: StreamCall) -> Replies {
    let (responses, reader) = mpsc::channel(RESPONSES_MAX);
    let proxy = KeepAliveProxy {
        home: Arc::clone(&front.home),
        admission: Arc::clone(&front.admission),
        tokens: Arc::clone(&front.tokens),
        metadata: call.metadata,
        requests: Some(call.requests),
        method: call.method,
        in_flight: VecDeque::new(),
        responses,
    };
    let tasks = &front.tasks;
    tasks.spawn("renewals", crate::until(tasks.token(), proxy.run()));
    Replies {
        metadata: MetadataMap::new(),
        messages: Box::pin(ReceiverStream::new(reader)),
    }
}

struct KeepAliveProxy {
    home: Arc<dyn Home>,
    admission: Arc<Admission>,
    tokens: Arc<TokenChecker>,
    metadata: MetadataMap,
    method: meridian_home::Method,
    /// None once the client has no more.
    requests: Option<BoxStream<'static, Bytes>>,
    in_flight: VecDeque<Bytes>,
    responses: mpsc::Sender<Result<Bytes, CallError>>,
}

/// How one opening of the stream ended.
enum StreamEnd {
    /// The home has moved: open it there.
    Moved,
    /// All is said.
    Finished,
    Failed(CallError),
}

impl KeepAliveProxy {
    async fn run(mut self) {
        let responses = self.responses.clone();
        loop {
            let ended = tokio::select! {
                ended = self.connect() => ended,
                () = responses.closed() => return,
            };
            match ended {
                StreamEnd::Moved => {}
                StreamEnd::Finished => return,
                StreamEnd::Failed(error) => {
                    // Who has gone away needs no answer.
                    let _ = self.responses.send(Err(error)).await;
                    return;
                }
            }
        }
    }

    async fn connect(&mut self) -> StreamEnd {
        let (upstream, receiver) = mpsc::channel(IN_FLIGHT_MAX);
        for request in &self.in_flight {
            // There is room for all that can be under way.
            let _ = upstream.try_send(request.clone());
        }
        let call = StreamCall {
            method: self.method,
            metadata: self.metadata.clone(),
            requests: ReceiverStream::new(receiver).boxed(),
        };
        let mut upstream = Some(upstream).filter(|_| self.requests.is_some());
        // A renewal writes no revision: it goes on while writes wait.
        let (opened, mut permit) = match self.admission.admit(CallClass::Reads, 0, None).await {
            Ok(Route::Local(permit)) => {
                let home = Arc::clone(&self.home);
                if self.tokens.may_be_from_former_home(&self.metadata)
                    && let Err(error) = self.tokens.check(&*home, &self.metadata).await
                {
                    return StreamEnd::Failed(error);
                }
                (self.open_stream(&*home, call, &mut upstream).await, Some(permit))
            }
            Ok(Route::Forward(home)) => {
                metrics::call_passed_on();
                (self.open_stream(&*home, call, &mut upstream).await, None)
            }
            Err(error) => return StreamEnd::Failed(error),
        };
        match opened {
            Ok(replies) => self.relay(upstream, replies, &mut permit).await,
            Err(_) if permit.as_ref().is_some_and(Permit::is_revoked) => StreamEnd::Moved,
            Err(error) => StreamEnd::Failed(error),
        }
    }

    /// Opens the stream. A home may open it with its first answer only, so renewals are asked meanwhile.
    async fn open_stream(
        &mut self,
        home: &dyn Home,
        call: StreamCall,
        upstream: &mut Option<mpsc::Sender<Bytes>>,
    ) -> Result<Replies, CallError> {
        let mut opening = home.stream(call);
        loop {
            let has_capacity = self.in_flight.len() < IN_FLIGHT_MAX;
            tokio::select! {
                biased;
                opened = &mut opening => return opened,
                request = next(&mut self.requests), if has_capacity && upstream.is_some() => {
                    self.forward(request, upstream);
                }
            }
        }
    }

    fn forward(&mut self, request: Option<Bytes>, upstream: &mut Option<mpsc::Sender<Bytes>>) {
        match request {
            Some(request) => {
                self.in_flight.push_back(request.clone());
                if let Some(upstream) = upstream {
                    // The home has ended the stream: it says why.
                    let _ = upstream.try_send(request);
                }
            }
            None => {
                self.requests = None;
                *upstream = None;
            }
        }
    }

    async fn relay(
        &mut self,
        mut upstream: Option<mpsc::Sender<Bytes>>,
        mut replies: Replies,
        permit: &mut Option<Permit>,
    ) -> StreamEnd {
        loop {
            let has_capacity = self.in_flight.len() < IN_FLIGHT_MAX;
            tokio::select! {
                biased;
                () = home_moved(&self.admission, permit) => return StreamEnd::Moved,
                reply = replies.messages.next() => match reply {
                    Some(Ok(reply)) => {
                        self.in_flight.pop_front();
                        if self.responses.send(Ok(reply)).await.is_err() {
                            return StreamEnd::Finished;
                        }
                    }
                    Some(Err(error)) => return StreamEnd::Failed(error),
                    None => return StreamEnd::Finished,
                },
                request = next(&mut self.requests), if has_capacity && upstream.is_some() => {
                    self.forward(request, &mut upstream);
                }
            }
        }
    }
}

async fn next(requests: &mut Option<BoxStream<'static, Bytes>>) -> Option<Bytes> {
    requests.as_mut()?.next().await
}

/// Waits until the stream is at the wrong home: this hub's, which leads no more, or another's, where
/// this hub's leads by now.
async fn home_moved(admission: &Admission, permit: &mut Option<Permit>) {
    match permit {
        Some(permit) => permit.revoked().await,
        None => admission.serving().await,
    }
}
