//! The log taken over one link until that ends, and what the driver is told of it.
//!
//! Invariant: nothing is asked for before it is known where to go on from; what is gone everywhere
//! empties the window. Which link, and under which assignment, the driver says.

use std::sync::Arc;

use super::{
    published::Published,
    session::Reporter,
    stream::{self, Answered},
    upstream::NodeOrigin,
};
use crate::{
    link::{Link, wire::Why},
    machine::{Term, source::Refusal},
    relay::Relay,
};

/// What a log stream says.
#[derive(Debug)]
pub(super) enum StreamSays {
    Up,
    Refused(Refusal),
    Down(String),
}

/// Under which assignment the log is asked for.
#[derive(Clone, Copy, Debug)]
pub(super) struct Wish {
    pub(super) term: Option<Term>,
    /// Past a delegate that there is.
    pub(super) bypass: bool,
}

/// Takes the log over one link until that ends.
pub(super) async fn take_log(
    link: Link,
    relay: Arc<Relay>,
    upstream: Arc<NodeOrigin>,
    published: Arc<Published>,
    wish: Wish,
    report: Reporter<StreamSays>,
) {
    let mut told_up = false;
    if relay.at().is_none() {
        // Nothing to go on from yet: this link is good to begin with, and the snapshot that a reader
        // takes over it says where.
        report.tell(StreamSays::Up).await;
        told_up = true;
        let mut changes = relay.changes();
        while relay.at().is_none() {
            if changes.changed().await.is_err() {
                return;
            }
        }
    }
    let Some(at) = relay.at() else {
        return;
    };
    let due = at.revision.next();
    let write = upstream.replica.last_write(at.epoch);
    let is_compared = write.is_some();
    let ended = match stream::subscribe(&link, &relay, due, wish.term, wish.bypass, write).await {
        Ok((Answered::Accepted(epoch), stream)) => {
            upstream.enter_epoch(epoch);
            if !told_up {
                report.tell(StreamSays::Up).await;
            }
            stream.run(&relay, &published.received).await
        }
        Ok((Answered::Compacted(compacted), _)) => {
            upstream.mark_compacted(due);
            format!("revision {due} is gone: history up to {compacted} is compacted")
        }
        Ok((Answered::OtherEpoch(epoch), _)) if epoch > relay.epoch() => {
            upstream.enter_epoch(epoch);
            format!("the log goes on in epoch {epoch}")
        }
        Ok((Answered::Refused(Why::OtherCluster), _)) if is_compared => {
            upstream.replica.discard();
            upstream.discard_log();
            "the source has another history than this node".to_owned()
        }
        Ok((Answered::Refused(Why::OtherCluster) | Answered::OtherEpoch(_), _)) => {
            upstream.discard_log();
            "the log here is of another home".to_owned()
        }
        Ok((Answered::Refused(reason), _)) if told_up => format!("refused: {reason:?}"),
        Ok((Answered::Refused(reason), _)) => {
            let reason = match reason {
                Why::NotServing => Refusal::NotServing,
                Why::Behind
                | Why::Compacted
                | Why::OtherCluster
                | Why::OtherEpoch
                | Why::Unknown => Refusal::Behind,
            };
            return report.tell(StreamSays::Refused(reason)).await;
        }
        Err(error) => error.to_string(),
    };
    report.tell(StreamSays::Down(ended)).await;
}
