//! Requests whose `:authority` is a URL, made acceptable before HTTP/2 sees them.
//!
//! clientv3 3.4 calls a member that is named by URL with the whole URL as `:authority`
//! (`http://10.0.0.1:2379`). Go's HTTP/2 does not look at it; ours resets the stream before anybody
//! is asked. So a connection's first header block is looked at on its way in, and an authority that
//! HTTP/2 would refuse is replaced by a stand-in of the same length, decoded and encoded: no frame
//! changes its size, and both sides' header tables stay equal.
//!
//! Owns a pure machine, bytes in and bytes out, and the socket around it. Invariants: every byte
//! leaves in order and unchanged but for those of such an authority; at most [`BUFFER_BYTES_MAX`] are
//! kept back; what is not understood passes untouched, for HTTP/2 to judge. A gRPC connection has
//! one authority: when the first is fine, nothing is looked at any more.

mod block;
mod frames;
mod huffman;
mod socket;

use std::ops::Range;

use bytes::{Buf, BytesMut};

use frames::{FRAME_HEAD_BYTES, First};
pub(crate) use socket::Socket;

/// What every HTTP/2 connection begins with.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Bytes of a header block that are kept back until it is whole: one frame of the largest size that
/// HTTP/2 takes here (16 KiB) and as much again in continuations. A larger one passes as it is.
const BUFFER_BYTES_MAX: usize = 32 << 10;

/// The machine for one connection's incoming bytes.
pub(crate) struct Rewriter {
    state: State,
    /// What arrived and was not taken.
    bytes: BytesMut,
    /// Of these, how many may leave. What follows begins with a frame.
    ready: usize,
    /// Bytes still to arrive that may leave unseen: the rest of a frame.
    skip: usize,
    /// Bytes that must be there before another look is of use.
    needed: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// At the preface, of which this much was seen.
    Preface(usize),
    /// At frames, the first header block still to come.
    FirstHeaders,
    /// At frames: this client's authority is a URL, and it says so again whenever its header table
    /// has forgotten.
    AllHeaders,
    /// No more.
    Done,
}

impl Rewriter {
    /// At the beginning of a connection.
    pub(crate) fn new() -> Self {
        Self {
            state: State::Preface(0),
            bytes: BytesMut::new(),
            ready: 0,
            skip: 0,
            needed: FRAME_HEAD_BYTES,
        }
    }

    /// Takes what has arrived.
    pub(crate) fn push(&mut self, input: &[u8]) {
        self.bytes.extend_from_slice(input);
        while self.step() {}
    }

    /// Looks no more: whatever is kept back may leave.
    pub(crate) fn finish(&mut self) {
        self.state = State::Done;
        self.ready = self.bytes.len();
    }

    /// What may leave now.
    pub(crate) fn ready(&self) -> &[u8] {
        &self.bytes[..self.ready]
    }

    /// So much of [`Self::ready`] has left.
    pub(crate) fn consume(&mut self, len: usize) {
        assert!(len <= self.ready, "only what is ready leaves");
        self.bytes.advance(len);
        self.ready -= len;
    }

    /// Whether everything has left and the rest of the connection need not come here.
    pub(crate) fn is_done(&self) -> bool {
        self.state == State::Done && self.bytes.is_empty()
    }

    /// Looks at what is not ready; whether another look may tell more.
    fn step(&mut self) -> bool {
        let skip = self.skip.min(self.bytes.len() - self.ready);
        self.ready += skip;
        self.skip -= skip;
        match self.state {
            State::Preface(seen) => self.preface(seen),
            State::FirstHeaders | State::AllHeaders => self.frame(),
            State::Done => {
                self.finish();
                false
            }
        }
    }

    fn preface(&mut self, seen: usize) -> bool {
        let pending = &self.bytes[self.ready..];
        let rest = &PREFACE[seen..];
        let len = rest.len().min(pending.len());
        if pending[..len] != rest[..len] {
            self.finish();
            return false;
        }
        self.ready += len;
        self.state = if len == rest.len() {
            State::FirstHeaders
        } else {
            State::Preface(seen + len)
        };
        self.state == State::FirstHeaders
    }

    fn frame(&mut self) -> bool {
        let pending = &mut self.bytes[self.ready..];
        if pending.len() < self.needed {
            return false;
        }
        match frames::first(pending) {
            First::Other(len) => self.skip = len,
            First::Part(needed) if needed <= BUFFER_BYTES_MAX => {
                self.needed = needed;
                return false;
            }
            First::Part(_) | First::Broken => {
                self.finish();
                return false;
            }
            First::Block(block) => {
                let rewritten = rewrite(pending, &block.chunks);
                self.skip = block.end;
                self.state = match (self.state, rewritten) {
                    (State::AllHeaders, _) | (_, Mended::Yes) => State::AllHeaders,
                    (State::Preface(_) | State::FirstHeaders | State::Done, Mended::No) => {
                        State::Done
                    }
                };
            }
        }
        self.needed = FRAME_HEAD_BYTES;
        true
    }
}

/// Whether a header block had an authority to replace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mended {
    Yes,
    No,
}

/// Replaces the authority in the header block that lies in these pieces, if it needs that and there
/// is a stand-in.
fn rewrite(bytes: &mut [u8], chunks: &[Range<usize>]) -> Mended {
    let mut joined: Vec<u8> = Vec::new();
    for chunk in chunks {
        joined.extend_from_slice(&bytes[chunk.clone()]);
    }
    let Some(literal) = block::authority(&joined) else {
        return Mended::No;
    };
    let Some(replacement) = literal.replacement(&joined) else {
        return Mended::No;
    };
    joined[literal.place].copy_from_slice(&replacement);
    let mut rest = joined.as_slice();
    for chunk in chunks {
        let (part, after) = rest.split_at(chunk.len());
        bytes[chunk.clone()].copy_from_slice(part);
        rest = after;
    }
    Mended::Yes
}

#[cfg(test)]
mod tests;
