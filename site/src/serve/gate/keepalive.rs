//! Keeps a client's keepalive stream for etcd leases open across moves of the home.
//!
//! The gate proxies the stream, either to this hub's own cluster or to the hub that serves, and remembers the renewals that have no
//! response yet. When the home moves, the proxy opens a stream to the new home and sends those renewals again, in order. That is
//! safe because renewals are idempotent. If the new home rejects the client's token, the stream fails, so that the client logs in
//! again before its leases expire.

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;
use futures_util::{
    FutureExt, StreamExt, TryFutureExt,
    stream::{BoxStream, Fuse},
};
use meridian_home::{Call, CallClass, CallError, Method, Replies, StreamCall};

use meridian_revlog::Epoch;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataMap;

use super::{AdmissionRequest, Gate, Route};

/// The most unanswered renewals per stream. Each takes about 100 bytes.
const IN_FLIGHT_MAX: usize = 2048;
const RESPONSES_MAX: usize = 64;

struct KeepAliveProxy {
    gate: Arc<Gate>,
    metadata: MetadataMap,
    requests: Fuse<BoxStream<'static, Bytes>>,
    in_flight: VecDeque<Bytes>,
    responses: mpsc::Sender<Result<Bytes, CallError>>,
}

enum StreamEnd {
    HomeMoved,
    Finished,
}

/// Serves `call` until the home ends it or the replies are dropped.
pub(super) fn start(gate: Arc<Gate>, call: StreamCall) -> Replies {
    let (responses, receiver) = mpsc::channel(RESPONSES_MAX);
    let tasks = gate.tasks.clone();
    let proxy = KeepAliveProxy {
        gate,
        metadata: call.metadata,
        requests: call.requests.fuse(),
        in_flight: VecDeque::new(),
        responses,
    };
    tasks.spawn(
        "keepalive",
        tasks
            .token()
            .run_until_cancelled_owned(proxy.run())
            .map(drop),
    );
    Replies::new(ReceiverStream::new(receiver))
}

impl KeepAliveProxy {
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

    /// Forwards the stream to the current home, until the stream ends or the home moves.
    async fn forward(&mut self) -> Result<StreamEnd, CallError> {
        let gate = self.gate.clone();
        // Renewals create no revisions, so they continue while writes are paused.
        let permit = match gate
            .admit(AdmissionRequest::query(CallClass::Reads, None))
            .await?
        {
            Route::Local(permit, _) => Some(permit),
            Route::Forward => None,
        };
        let login = Call {
            metadata: self.metadata.clone(),
            ..Call::new(Method::LeaseKeepAlive, Bytes::new())
        };
        if let Some(epoch) = permit.as_ref().map(|permit| permit.cluster.epoch)
            && epoch > Epoch::FIRST
            && gate.tokens.may_block(epoch, &login)
        {
            gate.tokens.check(epoch, &login, CallClass::Reads).await?;
        }
        let moved = async {
            match &permit {
                Some(permit) => permit.revoked().await,
                None => drop(
                    gate.authority
                        .subscribe()
                        .wait_for(|state| state.authority.epoch().is_some())
                        .await,
                ),
            }
        };
        let (sender, requests) = mpsc::channel(IN_FLIGHT_MAX);
        for request in &self.in_flight {
            let _ = sender.try_send(request.clone());
        }
        let call = StreamCall {
            method: Method::LeaseKeepAlive,
            metadata: login.metadata,
            requests: ReceiverStream::new(requests).boxed(),
        };
        let opening = match permit.clone() {
            Some(permit) => gate.open_stream(permit, call).boxed(),
            None => gate.uplink.home.stream(call),
        };
        // etcd may send its headers only with the first response, so requests must flow while the stream opens.
        let mut replies = opening
            .map_ok(|replies| replies.messages)
            .try_flatten_stream()
            .boxed();
        let mut sender = Some(sender);
        let mut moved = moved.boxed();
        loop {
            tokio::select! {
                biased;
                () = &mut moved => return Ok(StreamEnd::HomeMoved),
                reply = replies.next() => {
                    // A move also makes the stream to this hub's own cluster fail. That error must not reach the client.
                    if (&mut moved).now_or_never().is_some() {
                        return Ok(StreamEnd::HomeMoved);
                    }
                    let Some(reply) = reply.transpose()? else { return Ok(StreamEnd::Finished) };
                    self.in_flight.pop_front();
                    let _ = self.responses.send(Ok(reply)).await;
                }
                request = self.requests.next(), if sender.is_some() && self.in_flight.len() < IN_FLIGHT_MAX => {
                    if let (Some(request), Some(sender)) = (request, &sender) {
                        self.in_flight.push_back(request.clone());
                        // If the send fails, the stream has ended, and `replies` reports why.
                        let _ = sender.try_send(request);
                    } else {
                        sender = None;
                    }
                }
            }
        }
    }
}
