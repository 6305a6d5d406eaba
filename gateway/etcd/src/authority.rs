//! Accepts HTTP/2 requests whose `:authority` is a URL.
//!
//! clientv3 3.4 sends the whole endpoint URL (`http://10.0.0.1:2379`) as `:authority`, and 3.5.0 sends
//! `#initially=[ENDPOINTS]`. Go ignores the value, but the `h2` crate resets the stream. This module replaces
//! such a value in the incoming bytes with a valid one of the same length, so frame sizes and HPACK tables do not change.
//!
//! All other bytes pass through, including malformed ones. A gRPC connection has one authority, so
//! inspection stops if the first one is valid.

mod hpack;

use std::{
    io::{self, IoSlice},
    ops::Range,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// A larger header block passes through. This is two frames of the maximum size.
const BUFFER_BYTES_MAX: usize = 32 << 10;

/// A header block with more frames passes through, because it is scanned again after each frame.
const FRAMES_MAX: usize = 128;

const FRAME_HEADER_BYTES: usize = 9;
const PRIORITY_BYTES: usize = 5;

// Frame types and flags.
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const END_HEADERS: u8 = 0x04;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;

/// A socket that rewrites invalid authorities in its input.
pub(crate) struct Socket<S> {
    stream: S,
    rewriter: Option<Rewriter>,
}

impl<S> Socket<S> {
    pub(crate) fn new(stream: S) -> Self {
        let rewriter = Some(Rewriter::default());
        Self { stream, rewriter }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Socket<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let mut stream = Pin::new(&mut this.stream);
        let Some(rewriter) = &mut this.rewriter else {
            return stream.poll_read(cx, buf);
        };
        while rewriter.ready().is_empty() && !rewriter.is_done() {
            let mut input = [0; 4096];
            let mut input = ReadBuf::new(&mut input);
            ready!(stream.as_mut().poll_read(cx, &mut input))?;
            match input.filled() {
                [] => rewriter.finish(),
                input => rewriter.push(input),
            }
        }
        let len = rewriter.ready().len().min(buf.remaining());
        buf.put_slice(&rewriter.ready()[..len]);
        rewriter.consume(len);
        this.rewriter.take_if(|rewriter| rewriter.is_done());
        Poll::Ready(Ok(()))
    }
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

#[derive(Default)]
struct Rewriter {
    state: State,
    bytes: BytesMut,
    /// Where the next frame starts in `bytes`; it can be beyond the end. Earlier bytes are final.
    next_frame: usize,
    /// How many bytes of the next frame must arrive before it is scanned again.
    needed: usize,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum State {
    #[default]
    Preface,
    FirstHeaders,
    /// The authority is a URL, which the client sends again whenever its HPACK table evicts it.
    AllHeaders,
    Done,
}

impl Rewriter {
    fn push(&mut self, input: &[u8]) {
        self.bytes.extend_from_slice(input);
        if self.state == State::Preface {
            if self.bytes.starts_with(PREFACE) {
                (self.state, self.next_frame) = (State::FirstHeaders, PREFACE.len());
            } else if !PREFACE.starts_with(&self.bytes) {
                self.finish();
            }
        }
        while matches!(self.state, State::FirstHeaders | State::AllHeaders)
            && self.bytes.len() >= self.next_frame + self.needed
        {
            let pending = &mut self.bytes[self.next_frame..];
            self.needed = 0;
            match scan(pending) {
                Some(ScanResult::OtherFrame { len }) => self.next_frame += len,
                Some(ScanResult::Incomplete { len }) if len <= BUFFER_BYTES_MAX => {
                    self.needed = len
                }
                Some(ScanResult::HeaderBlock { len, fragments }) => {
                    self.next_frame += len;
                    if rewrite(pending, fragments).is_some() {
                        self.state = State::AllHeaders;
                    } else if self.state == State::FirstHeaders {
                        self.finish();
                    }
                }
                Some(ScanResult::Incomplete { .. }) | None => self.finish(),
            }
        }
    }

    /// Stops inspecting, and releases all buffered bytes.
    fn finish(&mut self) {
        (self.state, self.next_frame) = (State::Done, usize::MAX);
    }

    fn ready(&self) -> &[u8] {
        &self.bytes[..self.next_frame.min(self.bytes.len())]
    }

    fn consume(&mut self, len: usize) {
        self.bytes.advance(len);
        self.next_frame -= len;
    }

    fn is_done(&self) -> bool {
        self.state == State::Done && self.bytes.is_empty()
    }
}

enum ScanResult {
    OtherFrame {
        len: usize,
    },
    /// The scan needs at least `len` bytes.
    Incomplete {
        len: usize,
    },
    HeaderBlock {
        len: usize,
        fragments: Vec<Range<usize>>,
    },
}

/// Scans the frame or header block at the start of `bytes`. Returns `None` if it is invalid.
fn scan(bytes: &[u8]) -> Option<ScanResult> {
    let mut fragments = Vec::new();
    let mut len = 0;
    loop {
        let start = len + FRAME_HEADER_BYTES;
        let Some(&[a, b, c, kind, flags, ..]) = bytes.get(len..start) else {
            return Some(ScanResult::Incomplete { len: start });
        };
        len = start + u32::from_be_bytes([0, a, b, c]) as usize;
        match (fragments.len(), kind) {
            (0, HEADERS) | (1..FRAMES_MAX, CONTINUATION) => {}
            (0, _) => return Some(ScanResult::OtherFrame { len }),
            _ => return None,
        }
        let mut fragment = start..len;
        let Some(payload) = bytes.get(start..len) else {
            return Some(ScanResult::Incomplete { len });
        };
        if kind == HEADERS && flags & PADDED != 0 {
            fragment = start + 1..len.checked_sub(usize::from(*payload.first()?))?;
        }
        if kind == HEADERS && flags & PRIORITY != 0 {
            fragment.start += PRIORITY_BYTES;
        }
        if fragment.start > fragment.end {
            return None;
        }
        fragments.push(fragment);
        if flags & END_HEADERS != 0 {
            return Some(ScanResult::HeaderBlock { len, fragments });
        }
    }
}

/// Returns `None` if the header block is unchanged.
fn rewrite(bytes: &mut [u8], fragments: Vec<Range<usize>>) -> Option<()> {
    let offsets = fragments.into_iter().flatten();
    let mut block: Vec<u8> = offsets.clone().map(|offset| bytes[offset]).collect();
    hpack::replace_authority(&mut block)?;
    for (offset, byte) in offsets.zip(block) {
        bytes[offset] = byte;
    }
    Some(())
}

#[cfg(test)]
mod tests;
