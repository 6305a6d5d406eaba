//! A socket whose incoming bytes pass the machine for as long as it looks at them.
//!
//! Afterwards reading costs one comparison more than the socket's own; writing never costs more.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::Rewriter;

/// Bytes read at a time while the machine looks: the opening of a connection is some hundred.
const READ_BYTES: usize = 4 << 10;

/// The socket.
pub(crate) struct Socket<S> {
    stream: S,
    /// None once it looks no more.
    rewriter: Option<Box<Rewriter>>,
}

impl<S> Socket<S> {
    pub(crate) fn new(stream: S) -> Self {
        Self {
            stream,
            rewriter: Some(Box::new(Rewriter::new())),
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Socket<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { stream, rewriter } = self.get_mut();
        if let Some(looking) = rewriter {
            ready!(read(Pin::new(&mut *stream), looking, cx, buf))?;
            if looking.is_done() {
                *rewriter = None;
            }
            return Poll::Ready(Ok(()));
        }
        Pin::new(stream).poll_read(cx, buf)
    }
}

/// Reads until the machine has something ready, or the end.
fn read<S: AsyncRead>(
    mut stream: Pin<&mut S>,
    rewriter: &mut Rewriter,
    cx: &mut Context<'_>,
    buf: &mut ReadBuf<'_>,
) -> Poll<io::Result<()>> {
    while rewriter.ready().is_empty() {
        let mut room = [0; READ_BYTES];
        let mut room = ReadBuf::new(&mut room);
        ready!(stream.as_mut().poll_read(cx, &mut room))?;
        if room.filled().is_empty() {
            rewriter.finish();
            break;
        }
        rewriter.push(room.filled());
    }
    let len = rewriter.ready().len().min(buf.remaining());
    buf.put_slice(&rewriter.ready()[..len]);
    rewriter.consume(len);
    Poll::Ready(Ok(()))
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Socket<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write(cx, buf)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}
