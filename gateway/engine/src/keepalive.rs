//! Sends the lease renewals of all clients to the home over a few shared streams.
//!
//! A stream per client would cost the home a stream for each of thousands of clients. Instead, a renewal joins the
//! stream that its lease id selects. etcd responds in the order of the requests, which matches each response to its
//! client. If a stream fails, and during an automatic failover, the renewal is sent again, which is harmless.
//!
//! The gateway never answers a renewal itself, because only the home can extend a lease. And it sends a renewal only
//! while the client is waiting for the response, so a lease never lives longer than its client intends.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use futures_util::StreamExt;
use meridian_home::{
    CallError, EtcdError, Home, Method, Outcome, StreamCall,
    keepalive::{self, Renewal},
};
use meridian_keyspace::LeaseId;
use meridian_runtime::{
    TaskGroup,
    limits::{FairQueue, Origin, Turn},
};
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, sleep_until},
};
use tokio_stream::wrappers::ReceiverStream;

use tonic::metadata::MetadataMap;

use crate::{
    error::{REQUEST_TIMEOUT, no_response, with_timeout},
    health::HomeHealth,
    metrics::HANDLES,
};

/// The number of shared streams. etcd handles the requests of a stream one at a time, so with several streams a slow
/// renewal delays fewer other renewals.
const STREAMS: usize = 4;

/// Maximum number of renewals in flight. All of them may be on the same stream.
const IN_FLIGHT_MAX: usize = 1024;
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

type Responder = oneshot::Sender<Result<Renewal, CallError>>;
type PendingRenewal = (LeaseId, Responder);

/// Keepalive streams to the home.
pub struct KeepAlives {
    streams: Vec<mpsc::Sender<PendingRenewal>>,
    /// Shares the streams fairly between clients. A stream is first in, first out, so one client could otherwise fill
    /// it. This is `None` for a stream that belongs to one client.
    turns: Option<Arc<FairQueue>>,
    home: Arc<dyn Home>,
    health: Arc<HomeHealth>,
    tasks: TaskGroup,
}

impl KeepAlives {
    /// Starts the streams that all clients share. They carry no credentials.
    pub(crate) fn shared(
        home: &Arc<dyn Home>,
        health: &Arc<HomeHealth>,
        tasks: &TaskGroup,
    ) -> Self {
        Self {
            streams: (0..STREAMS)
                .map(|_| start(home, MetadataMap::new(), tasks))
                .collect::<Vec<_>>(),
            turns: Some(FairQueue::new("renewals", IN_FLIGHT_MAX as u64)),
            home: home.clone(),
            health: health.clone(),
            tasks: tasks.clone(),
        }
    }

    /// Starts a stream with one client's credentials. It ends when the result is dropped.
    pub fn with_metadata(&self, metadata: MetadataMap) -> Self {
        Self {
            streams: vec![start(&self.home, metadata, &self.tasks)],
            turns: None,
            home: self.home.clone(),
            health: self.health.clone(),
            tasks: self.tasks.clone(),
        }
    }

    /// Renews a lease once. The TTL is zero if the lease does not exist. After an error, the lease
    /// may still have been renewed.
    pub async fn renew(&self, lease: LeaseId, origin: Origin) -> Result<Renewal, CallError> {
        HANDLES.keepalives.increment(1);
        let turn = match &self.turns {
            Some(turns) => Some(turns.acquire(origin, 1, 1, None).await?),
            None => None,
        };
        let queue = &self.streams[lease.get().rem_euclid(self.streams.len() as i64) as usize];
        let renewal = || async move {
            let (responder, response) = oneshot::channel();
            // A failed send drops the responder.
            let _ = queue.send((lease, responder)).await;
            response
                .await
                .map_err(|_| no_response(EtcdError::STOPPED))?
        };
        let renewed = self.repeat(renewal).await?;
        turn.inspect(Turn::note_served);
        Ok(renewed)
    }

    /// Runs `renew`, and repeats it after a transient error: once if the connection was lost, and then for as long as
    /// an automatic failover can still replace the home.
    pub(crate) async fn repeat<T, F: Future<Output = Result<T, CallError>>>(
        &self,
        renew: impl Fn() -> F,
    ) -> Result<T, CallError> {
        let started = Instant::now();
        let mut is_first = true;
        loop {
            let error = match with_timeout(REQUEST_TIMEOUT, renew()).await {
                Err(error) if error.is_transient() => error,
                result => return result,
            };
            let was_lost = std::mem::take(&mut is_first)
                && error.outcome == Outcome::Unknown
                && started.elapsed() < REQUEST_TIMEOUT;
            if !was_lost
                && !self
                    .health
                    .pause_for_failover(&*self.home, started, None)
                    .await
            {
                return Err(error);
            }
        }
    }
}

/// Starts a task that sends the queued renewals, and opens a stream whenever it needs one.
fn start(
    home: &Arc<dyn Home>,
    metadata: MetadataMap,
    tasks: &TaskGroup,
) -> mpsc::Sender<PendingRenewal> {
    let (sender, mut queue) = mpsc::channel::<PendingRenewal>(IN_FLIGHT_MAX);
    let home = Arc::clone(home);
    let stop = tasks.token();
    let run = async move {
        while let Some(first) = queue.recv().await {
            run_stream(&*home, metadata.clone(), first, &mut queue).await;
        }
    };
    tasks.spawn("keepalive", async move {
        stop.run_until_cancelled(run).await;
    });
    sender
}

/// Sends renewals on a new stream until it fails, stalls or is idle.
async fn run_stream(
    home: &dyn Home,
    metadata: MetadataMap,
    first: PendingRenewal,
    queue: &mut mpsc::Receiver<PendingRenewal>,
) {
    let (sender, receiver) = mpsc::channel(IN_FLIGHT_MAX);
    // etcd responds in the order of the requests.
    let mut pending = VecDeque::new();
    let send = |pending: &mut VecDeque<_>, (lease, responder): PendingRenewal| {
        if !responder.is_closed() && sender.try_send(keepalive::encode_request(lease)).is_ok() {
            pending.push_back((Instant::now() + REQUEST_TIMEOUT, responder));
        }
    };
    // The first request is queued before the stream is opened, because the home might not accept the stream until then.
    send(&mut pending, first);
    if pending.is_empty() {
        return;
    }
    let opening = home.stream(StreamCall {
        method: Method::LeaseKeepAlive,
        metadata,
        requests: ReceiverStream::new(receiver).boxed(),
    });
    let error = match with_timeout(REQUEST_TIMEOUT, opening).await {
        Err(error) => error,
        Ok(mut replies) => loop {
            let deadline = pending.front().map(|(deadline, _)| *deadline);
            tokio::select! {
                request = queue.recv(), if pending.len() < IN_FLIGHT_MAX => match request {
                    Some(request) => send(&mut pending, request),
                    None => return,
                },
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
