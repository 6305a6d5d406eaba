//! Streams on the links as they are, and small questions over them.
//!
//! Invariant: an error of [`Caller::open`] says that no stream was opened, so that nothing was sent.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use async_trait::async_trait;
use meridian_home::{CallError, EtcdError, ResponseHeader, Outcome};
use meridian_runtime::Backoff;
use tokio::time::timeout_at;

use super::{LinkProvider, REGION_PROBE_INTERVAL, convert, index::Probe};
use crate::link::{
    StreamKind, Link, RecvStream, SendStream, StreamError,
    wire::{CallResponse, answer},
};

/// How long a call waits for a link where its client would wait longer: a fault of the link is over
/// within 2 s, and a client that waits no longer hears what it would hear of an etcd that is down.
const LINK_TIMEOUT: Duration = Duration::from_secs(5);

/// Pauses between attempts where a link is offered that turns out to be dead.
const OPEN_PAUSE: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(100));

/// How long a read index may take: its own bound at the hub is 3 s.
const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(4);

/// Sendings of a question, which leaves nothing behind.
const ATTEMPTS_MAX: u32 = 3;

/// Opens streams on the links as they are, and asks small questions.
pub(super) struct Caller {
    pub(super) links: Arc<dyn LinkProvider>,
}

impl Caller {
    /// A stream to the hub. An error says that none was opened, so nothing was sent.
    pub(super) async fn open(
        &self,
        kind: StreamKind,
        deadline: Option<Instant>,
    ) -> Result<(Link, SendStream, RecvStream), CallError> {
        let max_wait = Instant::now() + LINK_TIMEOUT;
        let by = deadline.map_or(max_wait, |deadline| deadline.min(max_wait));
        let mut backoff = Backoff::new(OPEN_PAUSE.0, OPEN_PAUSE.1);
        let opened = timeout_at(by.into(), async {
            loop {
                let link = self.links.hub(by).await?;
                match link.open(kind).await {
                    Ok((send, recv)) => return Ok((link, send, recv)),
                    Err(_) => backoff.pause().await,
                }
            }
        });
        let late = deadline.is_some_and(|deadline| deadline <= by);
        match opened.await {
            Ok(Ok(streams)) => Ok(streams),
            Ok(Err(_)) if late && deadline <= Some(Instant::now()) => {
                Err(CallError::deadline_exceeded(Outcome::NotSent))
            }
            Ok(Err(error)) => Err(CallError {
                outcome: Outcome::NotSent,
                ..error
            }),
            Err(_) if late => Err(CallError::deadline_exceeded(Outcome::NotSent)),
            Err(_) => Err(CallError::no_connection()),
        }
    }

    /// Whether a call is to be made once more, at the hub that is used by now: the one asked did not
    /// send it to any home.
    pub(super) fn has_moved(
        &self,
        asked: &Link,
        error: &CallError,
        deadline: Option<Instant>,
    ) -> bool {
        let has_time = deadline.is_none_or(|deadline| deadline > Instant::now());
        error.outcome == Outcome::NotSent && has_time && !self.links.is_current(asked)
    }

    pub(super) async fn read_index(&self) -> Result<ResponseHeader, CallError> {
        let deadline = Instant::now() + READ_INDEX_TIMEOUT;
        self.facts_of(self.ask(StreamKind::ReadIndex, deadline).await?)
    }

    pub(super) async fn own_read_index(&self) -> Result<ResponseHeader, CallError> {
        let deadline = Instant::now() + READ_INDEX_TIMEOUT;
        self.facts_of(self.ask(StreamKind::OwnReadIndex, deadline).await?)
    }

    /// Asks the hub what needs no words; the answer is never a failure.
    pub(super) async fn ask(
        &self,
        kind: StreamKind,
        deadline: Instant,
    ) -> Result<answer::Body, CallError> {
        for _ in 0..ATTEMPTS_MAX {
            let (link, send, recv) = self.open(kind, Some(deadline)).await?;
            match timeout_at(deadline.into(), question(send, recv)).await {
                Ok(Ok(Err(error))) if self.has_moved(&link, &error, Some(deadline)) => {}
                Ok(Ok(answer)) => return answer,
                Ok(Err(_)) => {}
                Err(_) => return Err(no_answer()),
            }
        }
        Err(CallError::connection_lost())
    }

    /// The region's read index; nothing if the delegate cannot be asked.
    pub(super) async fn ask_delegate(&self, delegate: &Link) -> Option<Result<ResponseHeader, CallError>> {
        let deadline = Instant::now() + READ_INDEX_TIMEOUT + REGION_PROBE_INTERVAL;
        let asked = async {
            let (send, recv) = delegate.open(StreamKind::RegionReadIndex).await?;
            question(send, recv).await
        };
        match timeout_at(deadline.into(), asked).await {
            Ok(Ok(answer)) => Some(answer.and_then(|body| self.facts_of(body))),
            Ok(Err(_)) => None,
            Err(_) => Some(Err(no_answer())),
        }
    }

    fn facts_of(&self, answer: answer::Body) -> Result<ResponseHeader, CallError> {
        match answer {
            answer::Body::ReadIndex(header) => {
                let header = convert::header(header);
                Ok(header)
            }
            answer::Body::Failure(_)
            | answer::Body::Success(_)
            | answer::Body::AuthStatus(_)
            | answer::Body::Description(_) => Err(CallError::connection_lost()),
        }
    }
}

#[async_trait]
impl Probe for Caller {
    async fn probe(&self) -> Result<ResponseHeader, CallError> {
        self.read_index().await
    }
}

/// Asks a question on a stream of its own; an error is the link's.
async fn question(
    mut send: SendStream,
    mut recv: RecvStream,
) -> Result<Result<answer::Body, CallError>, StreamError> {
    send.open_and_finish().await?;
    let CallResponse { body } = recv.message().await?;
    recv.consume_end();
    match body.ok_or(StreamError::Ended)? {
        answer::Body::Failure(failure) => Ok(Err(convert::call_error(failure))),
        body => Ok(Ok(body)),
    }
}

fn no_answer() -> CallError {
    let told = EtcdError::TIMEOUT;
    CallError::new(told.code(), told.message(), Outcome::Unknown)
}
