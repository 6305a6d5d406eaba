//! Multiplexes lease renewals over a few streams to the home.
//!
//! Each renewal is sent at most once, and only while its client waits, so a lease never lives longer than
//! its client intends. Every response comes from the home.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use futures_util::StreamExt;
use meridian_home::{
    CallError, EtcdError, Home, Method, Outcome, StreamCall,
    keepalive::{self, Renewal},
};
use meridian_keyspace::LeaseId;
use meridian_runtime::{
    TaskGroup,
    limits::{FairQueue, Origin},
};
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, sleep_until},
};
use tokio_stream::wrappers::ReceiverStream;

use crate::{
    error::{REQUEST_TIMEOUT, no_response, with_timeout},
    metrics::HANDLES,
};

/// etcd handles the requests of a stream one at a time. With several streams, a slow
/// renewal delays fewer others.
const STREAMS: usize = 4;

/// Renewals in flight. All of them may be on one stream.
const IN_FLIGHT_MAX: usize = 1024;
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

type Responder = oneshot::Sender<Result<Renewal, CallError>>;
type Request = (LeaseId, Responder);

/// The shared keepalive streams. They carry no credentials.
pub struct KeepAlives {
    streams: [mpsc::Sender<Request>; STREAMS],
    /// The streams are first in, first out, so renewals wait here.
    turns: Arc<FairQueue>,
}

impl KeepAlives {
    pub(crate) fn new(home: &Arc<dyn Home>, tasks: &TaskGroup) -> Self {
        let streams = std::array::from_fn(|n| {
            let (sender, mut queue) = mpsc::channel::<Request>(IN_FLIGHT_MAX);
            let home = Arc::clone(home);
            tasks.spawn_until_stopped(&format!("keepalive-{n}"), async move {
                while let Some(first) = queue.recv().await {
                    run_stream(&*home, first, &mut queue).await;
                }
            });
            sender
        });
        Self {
            streams,
            turns: FairQueue::new("renewals", IN_FLIGHT_MAX as u64),
        }
    }

    /// Renews a lease once. The TTL is zero if the lease does not exist. After an error, the lease
    /// may still have been renewed.
    pub async fn renew(&self, lease: LeaseId, origin: Origin) -> Result<Renewal, CallError> {
        HANDLES.keepalives.increment(1);
        let turn = self.turns.acquire(origin, 1, 1).await;
        let _turn =
            turn.map_err(|_| CallError::etcd(EtcdError::TOO_MANY_REQUESTS, Outcome::NotSent))?;
        let (responder, response) = oneshot::channel();
        let queue = &self.streams[lease.get().rem_euclid(STREAMS as i64) as usize];
        let renewal = async {
            // A failed send drops the responder.
            let _ = queue.send((lease, responder)).await;
            response
                .await
                .map_err(|_| no_response(EtcdError::STOPPED))?
        };
        with_timeout(REQUEST_TIMEOUT, renewal).await
    }
}

/// Sends renewals on a new stream until it fails, stalls or is idle.
async fn run_stream(home: &dyn Home, first: Request, queue: &mut mpsc::Receiver<Request>) {
    let (sender, receiver) = mpsc::channel(IN_FLIGHT_MAX);
    // etcd responds in the order of the requests.
    let mut pending = VecDeque::new();
    let send = |pending: &mut VecDeque<_>, (lease, responder): Request| {
        if !responder.is_closed() && sender.try_send(keepalive::encode_request(lease)).is_ok() {
            pending.push_back((Instant::now() + REQUEST_TIMEOUT, responder));
        }
    };
    // Queue a request first: the home might not respond to the call until it has one.
    send(&mut pending, first);
    if pending.is_empty() {
        return;
    }
    let opening = home.stream(StreamCall {
        method: Method::LeaseKeepAlive,
        metadata: Default::default(),
        requests: ReceiverStream::new(receiver).boxed(),
    });
    let error = match with_timeout(REQUEST_TIMEOUT, opening).await {
        Err(error) => error,
        Ok(mut replies) => loop {
            let deadline = pending.front().map(|(deadline, _)| *deadline);
            tokio::select! {
                Some(request) = queue.recv(), if pending.len() < IN_FLIGHT_MAX => send(&mut pending, request),
                reply = replies.messages.next() => match reply {
                    Some(Ok(message)) => {
                        if let Some((_, responder)) = pending.pop_front() {
                            let _ = responder.send(keepalive::decode_response(&message));
                        }
                    }
                    Some(Err(error)) => break error,
                    None => break CallError::connection_lost(),
                },
                () = sleep_until(deadline.unwrap_or_else(|| Instant::now() + IDLE_TIMEOUT)) => {
                    break no_response(EtcdError::TIMEOUT);
                }
            }
        },
    };
    for (_, responder) in pending {
        let _ = responder.send(Err(error.clone()));
    }
}
