//! Asking a hub for the home's database.

use std::time::Duration;

use bytes::Bytes;
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, stream};
use tokio::time::timeout;
use tonic::metadata::MetadataMap;

use crate::{
    calls,
    link::{
        StreamKind, Link, RecvStream, SendStream, StreamError,
        wire::{SpoolHead, SpoolRejection, SpoolReply, SpoolRequest, spool_reply::Body},
    },
};

/// For the hub's answer: it may ask its home for three things, one after the other.
const ANSWER_DEADLINE: Duration = Duration::from_secs(45);

/// Between bytes; the hub has waits of its own for its home that are shorter.
const BYTES_DEADLINE: Duration = Duration::from_secs(45);

/// What was begun of one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpoolOffset {
    /// Which.
    pub id: u64,
    /// Bytes of it that are here.
    pub offset: u64,
}

/// The home's database on its way here.
pub struct SpoolDownload {
    /// By which the hub knows it, for an hour after the last reader.
    pub id: u64,
    /// Where the bytes begin: as asked, or zero if it is another than that.
    pub offset: u64,
    /// Bytes of the whole: the database and its SHA-256.
    pub size: u64,
    /// The bytes; early ends are errors.
    pub bytes: BoxStream<'static, Result<Bytes, SpoolError>>,
}

/// Why it cannot be had (further).
#[derive(Clone, Debug, thiserror::Error)]
pub enum SpoolError {
    /// The link or the hub's home failed; asking again may help.
    #[error("{0}")]
    Interrupted(String),
    /// The hub or the home refuses; asking again does not help.
    #[error("{0}")]
    Rejected(String),
}

impl From<StreamError> for SpoolError {
    fn from(error: StreamError) -> Self {
        Self::Interrupted(error.to_string())
    }
}

/// Asks over `link`.
pub(crate) async fn ask(
    link: Link,
    rest: Option<SpoolOffset>,
    metadata: &MetadataMap,
) -> Result<SpoolDownload, SpoolError> {
    let request = SpoolRequest {
        id: rest.map_or(0, |rest| rest.id),
        offset: rest.map_or(0, |rest| rest.offset),
        metadata: calls::entries(metadata),
    };
    let opening = async {
        let opened = link.open(StreamKind::Spool).await;
        let (mut send, mut recv) = opened.map_err(StreamError::from)?;
        send.message(&request).await?;
        let reply: SpoolReply = recv.message().await?;
        Ok::<_, SpoolError>((reply, send, recv))
    };
    let answered = timeout(ANSWER_DEADLINE, opening).await;
    let answered = answered.map_err(|_| SpoolError::Interrupted("the hub does not answer".to_owned()))?;
    let (reply, send, recv) = answered?;
    match reply.body {
        Some(Body::Head(SpoolHead { id, offset, size })) => Ok(SpoolDownload {
            id,
            offset,
            size,
            bytes: arriving(recv, send, link, size.saturating_sub(offset)),
        }),
        Some(Body::Refused(SpoolRejection { reason, retryable: true })) => Err(SpoolError::Interrupted(reason)),
        Some(Body::Refused(SpoolRejection { reason, retryable: false })) => Err(SpoolError::Rejected(reason)),
        None => Err(SpoolError::Rejected(
            "the hub's answer is of another release; run releases that meet".to_owned(),
        )),
    }
}

/// The bytes that follow; link and sending half live as long.
fn arriving(
    recv: RecvStream,
    send: SendStream,
    link: Link,
    bytes: u64,
) -> BoxStream<'static, Result<Bytes, SpoolError>> {
    let state = (recv, (send, link), bytes);
    let next = async |(mut recv, held, left): (RecvStream, (SendStream, Link), u64)| {
        if left == 0 {
            return None;
        }
        let chunk = match timeout(BYTES_DEADLINE, recv.chunk()).await {
            Ok(Ok(Some(chunk))) => chunk,
            Ok(Ok(None)) => return Some((Err(StreamError::Ended.into()), (recv, held, 0))),
            Ok(Err(error)) => return Some((Err(error.into()), (recv, held, 0))),
            Err(_) => {
                let late = StreamError::Timeout(BYTES_DEADLINE).into();
                return Some((Err(late), (recv, held, 0)));
            }
        };
        let left = left.saturating_sub(chunk.len() as u64);
        Some((Ok(chunk), (recv, held, left)))
    };
    stream::unfold(state, next).boxed()
}
