//! An answer that goes on: lines as they come, for as long as somebody reads them.
//!
//! Invariant: while lines are to come the connection's deadline does not count; once they have
//! ended, or were dropped, it does.

use std::{
    convert::Infallible,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
};

use bytes::Bytes;
use hyper::body::{Body, Frame};
use tokio::sync::{OwnedSemaphorePermit, mpsc};

/// Lines with their ends, being made; whoever makes them sees by its sender that nobody reads any
/// more.
pub type Lines = mpsc::Receiver<String>;

/// Whether a connection's answer is under way.
#[derive(Clone, Debug, Default)]
pub(super) struct Streaming(Arc<AtomicBool>);

impl Streaming {
    pub(super) fn get(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// The body of such an answer.
pub(super) struct LineBody {
    lines: Lines,
    streaming: Streaming,
    _permit: OwnedSemaphorePermit,
}

impl LineBody {
    pub(super) fn new(lines: Lines, streaming: Streaming, permit: OwnedSemaphorePermit) -> Self {
        streaming.0.store(true, Ordering::Relaxed);
        Self {
            lines,
            streaming,
            _permit: permit,
        }
    }
}

impl Body for LineBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let line = self.lines.poll_recv(context);
        line.map(|line| line.map(|line| Ok(Frame::data(Bytes::from(line)))))
    }
}

impl Drop for LineBody {
    fn drop(&mut self) {
        self.streaming.0.store(false, Ordering::Relaxed);
    }
}
