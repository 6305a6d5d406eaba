//! Splits the bytes of a QUIC stream into frames, and encodes frames. A frame is a varint length, followed by that many bytes.
//!
//! This module does no I/O. `stream.rs` connects it to the streams of a link.

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;
use smallvec::SmallVec;

/// The number of bits in the longest accepted length prefix: five varint bytes of seven bits each.
const LENGTH_BITS_MAX: u32 = 35;

/// Why a stream cannot be split into frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum FrameError {
    #[error("a frame of {bytes} bytes exceeds the limit of {bytes_max}")]
    TooLarge { bytes: u64, bytes_max: usize },
    #[error("a frame's length prefix is longer than five bytes")]
    Length,
    #[error("the stream ended in the middle of a frame")]
    Truncated,
}

/// Splits a byte stream into frames. A frame within one chunk is not copied. Memory grows with the bytes
/// received, never with the announced length.
#[derive(Debug, Default)]
pub struct FrameDecoder {
    /// Input that has not been parsed.
    chunk: Bytes,
    /// The start of a frame that spans several chunks.
    partial: BytesMut,
    frame_len: Option<usize>,
    length: u64,
    length_bits: u32,
}

impl FrameDecoder {
    /// Adds input. [`Self::next`] must have consumed all earlier input.
    pub fn push(&mut self, chunk: Bytes) {
        debug_assert!(self.chunk.is_empty());
        self.chunk = chunk;
    }

    /// Returns the next frame, or `None` if more input is needed. Errors are final.
    pub fn next(&mut self, bytes_max: usize) -> Result<Option<Bytes>, FrameError> {
        let frame_len = match self.frame_len {
            Some(frame_len) => frame_len,
            None => match self.read_length()? {
                Some(bytes) if bytes > bytes_max as u64 => {
                    return Err(FrameError::TooLarge { bytes, bytes_max });
                }
                Some(bytes) => *self.frame_len.insert(bytes as usize),
                None => return Ok(None),
            },
        };
        if self.partial.is_empty() && self.chunk.len() >= frame_len {
            self.frame_len = None;
            return Ok(Some(self.chunk.split_to(frame_len)));
        }
        let missing = frame_len - self.partial.len();
        let piece = self.chunk.split_to(missing.min(self.chunk.len()));
        self.partial.extend_from_slice(&piece);
        if self.partial.len() < frame_len {
            return Ok(None);
        }
        self.frame_len = None;
        Ok(Some(std::mem::take(&mut self.partial).freeze()))
    }

    /// Takes the input after the last frame, for streams that continue without framing.
    pub fn take_rest(&mut self) -> Option<Bytes> {
        let rest = std::mem::take(&mut self.chunk);
        if rest.is_empty() { None } else { Some(rest) }
    }

    /// The number of bytes of the incomplete frame that have been received.
    pub fn buffered(&self) -> usize {
        self.partial.len()
    }

    /// Checks that the stream ended between frames.
    pub fn end(&self) -> Result<(), FrameError> {
        if self.frame_len.is_none() && self.length_bits == 0 {
            Ok(())
        } else {
            Err(FrameError::Truncated)
        }
    }

    fn read_length(&mut self) -> Result<Option<u64>, FrameError> {
        for (at, byte) in self.chunk.iter().enumerate() {
            if self.length_bits >= LENGTH_BITS_MAX {
                return Err(FrameError::Length);
            }
            self.length |= u64::from(byte & 0x7f) << self.length_bits;
            self.length_bits += 7;
            if byte & 0x80 == 0 {
                let length = std::mem::take(&mut self.length);
                self.length_bits = 0;
                self.chunk = self.chunk.slice(at + 1..);
                return Ok(Some(length));
            }
        }
        self.chunk = Bytes::new();
        Ok(None)
    }
}

/// Collects frames for a single write, without copying large payloads.
#[derive(Clone, Debug, Default)]
pub struct FrameBuffer {
    chunks: SmallVec<Bytes, 4>,
    small: BytesMut,
}

/// Up to this size, copying is cheaper than a separate chunk.
const COPIED_BYTES_MAX: usize = 512;

impl FrameBuffer {
    /// Returns an empty buffer.
    pub fn new() -> Self {
        Self::default()
    }

    /// Appends a message as a frame.
    #[must_use]
    pub fn message(mut self, message: &impl Message) -> Self {
        self.small.reserve(message.encoded_len() + 5);
        message
            .encode_length_delimited(&mut self.small)
            .expect("BytesMut grows as needed");
        self
    }

    /// Appends bytes as a frame.
    #[must_use]
    pub fn frame(mut self, bytes: Bytes) -> Self {
        self.put_length(bytes.len());
        self.bytes(bytes)
    }

    /// Appends a frame that consists of `tag` and `bytes`.
    #[must_use]
    pub fn tagged(mut self, tag: u8, bytes: Bytes) -> Self {
        self.put_length(bytes.len() + 1);
        self.small.put_u8(tag);
        self.bytes(bytes)
    }

    pub(crate) fn byte(mut self, byte: u8) -> Self {
        self.small.put_u8(byte);
        self
    }

    pub(crate) fn bytes(mut self, bytes: Bytes) -> Self {
        if bytes.len() <= COPIED_BYTES_MAX {
            self.small.extend_from_slice(&bytes);
        } else {
            self.flush_small();
            self.chunks.push(bytes);
        }
        self
    }

    /// Returns the encoded frames.
    pub fn into_chunks(mut self) -> SmallVec<Bytes, 4> {
        self.flush_small();
        self.chunks
    }

    fn flush_small(&mut self) {
        if !self.small.is_empty() {
            self.chunks.push(self.small.split().freeze());
        }
    }

    fn put_length(&mut self, len: usize) {
        self.small.reserve(6);
        prost::encoding::encode_varint(len as u64, &mut self.small);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{mutate, noise};

    const BYTES_MAX: usize = 1 << 20;

    fn stream(frames: &[Vec<u8>]) -> Vec<u8> {
        let parts = frames.iter().fold(FrameBuffer::new(), |parts, frame| {
            parts.frame(Bytes::from(frame.clone()))
        });
        parts.into_chunks().concat()
    }

    /// Decodes `bytes` in chunks whose sizes `cut` returns.
    fn split(bytes: &[u8], mut cut: impl FnMut() -> usize) -> Result<Vec<Bytes>, FrameError> {
        let mut frames = FrameDecoder::default();
        let mut found = Vec::new();
        let mut rest = bytes;
        while !rest.is_empty() {
            let (piece, after) = rest.split_at(cut().clamp(1, rest.len()));
            rest = after;
            frames.push(Bytes::copy_from_slice(piece));
            while let Some(frame) = frames.next(BYTES_MAX)? {
                found.push(frame);
            }
        }
        frames.end()?;
        Ok(found)
    }

    #[test]
    fn frames_decode_from_any_chunking() {
        let frames: Vec<Vec<u8>> = [0, 1, 127, 128, 511, 513, 20_000, 0, 3]
            .iter()
            .enumerate()
            .map(|(seed, len)| noise(seed as u64, *len))
            .collect();
        let bytes = stream(&frames);
        let mut random = fastrand::Rng::with_seed(1);
        for most in [1, 2, 7, 300, 100_000] {
            let found = split(&bytes, || random.usize(1..=most)).unwrap();
            assert_eq!(found, frames);
        }
    }

    #[test]
    fn a_frame_in_one_piece_is_not_copied() {
        let chunk = Bytes::from(stream(&[vec![7; 5_000]]));
        let mut frames = FrameDecoder::default();
        frames.push(chunk.clone());
        let frame = frames.next(BYTES_MAX).unwrap().unwrap();
        assert_eq!(frame.as_ptr(), chunk[2..].as_ptr());
    }

    #[test]
    fn an_end_inside_a_frame_is_an_error() {
        let bytes = stream(&[vec![1; 300]]);
        for cut in 1..bytes.len() {
            assert_eq!(
                split(&bytes[..cut], || 64),
                Err(FrameError::Truncated),
                "cut at {cut}"
            );
        }
        assert_eq!(split(&[0xff; 6], || 1), Err(FrameError::Length));
        let claims = split(&[0xff, 0xff, 0xff, 0xff, 0x7f], || 1).unwrap_err();
        std::assert_matches!(claims, FrameError::TooLarge { .. });
    }

    #[test]
    fn length_prefix_does_not_allocate() {
        let mut frames = FrameDecoder::default();
        // The prefix announces almost 1 MiB, but only three bytes follow.
        frames.push(Bytes::from_static(&[0xff, 0xff, 0x3f, 1, 2, 3]));
        assert_eq!(frames.next(BYTES_MAX), Ok(None));
        assert!(frames.partial.capacity() < 1_024);
    }

    #[test]
    fn bytes_after_frames_are_returned_unchanged() {
        let mut bytes = stream(&[b"head".to_vec()]);
        bytes.extend_from_slice(b"rest");
        let mut frames = FrameDecoder::default();
        frames.push(Bytes::from(bytes));
        assert_eq!(frames.next(BYTES_MAX).unwrap().unwrap(), "head");
        assert_eq!(frames.take_rest().unwrap(), "rest");
        assert_eq!(frames.take_rest(), None);
    }

    #[test]
    fn mutated_input_never_panics_or_decodes_to_more_bytes() {
        let seeds = [
            stream(&[vec![1; 10], vec![2; 300], vec![]]),
            stream(&[noise(4, 2_000)]),
            vec![0x80, 0x80, 0x80, 0x80, 0x01],
        ];
        let mut random = fastrand::Rng::with_seed(2);
        mutate(&seeds, 20_000, |bytes| {
            if let Ok(found) = split(bytes, || random.usize(1..400)) {
                assert!(found.iter().map(Bytes::len).sum::<usize>() <= bytes.len());
            }
        });
    }

    #[test]
    fn only_small_frames_are_copied() {
        let large = Bytes::from(vec![0; 10_000]);
        let parts = FrameBuffer::new()
            .message(&7_u32)
            .tagged(3, Bytes::from_static(b"small"))
            .frame(large.clone());
        let chunks = parts.into_chunks();
        assert_eq!(chunks.len(), 2);
        assert_eq!(chunks[1].as_ptr(), large.as_ptr());
    }
}
