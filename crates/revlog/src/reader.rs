//! Splits a byte stream into frames.

use std::{collections::VecDeque, mem};

use bytes::{Buf, Bytes};

use crate::{
    Batch, DecodeError,
    frame::{self, Kind, PREALLOCATE_BYTES_MAX, PREFIX_BYTES_MAX},
};

/// Splits a log stream into batches.
pub type BatchReader = Splitter<Batch>;

/// Splits a snapshot stream into frames for a [`ChunkDecoder`](crate::ChunkDecoder).
pub type ChunkReader = Splitter<Bytes>;

/// Buffers received bytes and yields frames.
#[derive(Debug)]
pub struct Splitter<T> {
    kind: Kind,
    parse: fn(Bytes) -> Result<T, DecodeError>,
    chunks: VecDeque<Bytes>,
    /// The start of a frame that arrives in several pieces.
    partial: Vec<u8>,
    failed: Option<DecodeError>,
}

impl Default for BatchReader {
    fn default() -> Self {
        // A window keeps batches for long, and counts only their own bytes. A slice would keep the whole buffer that
        // it was received in.
        Self::new(Kind::BATCH, |frame| {
            Batch::parse(Bytes::copy_from_slice(&frame))
        })
    }
}

impl Default for ChunkReader {
    fn default() -> Self {
        Self::new(Kind::CHUNK, Ok)
    }
}

impl<T> Splitter<T> {
    fn new(kind: Kind, parse: fn(Bytes) -> Result<T, DecodeError>) -> Self {
        Self {
            kind,
            parse,
            chunks: VecDeque::new(),
            partial: Vec::new(),
            failed: None,
        }
    }

    /// Adds received bytes.
    pub fn push(&mut self, chunk: Bytes) {
        if !chunk.is_empty() && self.failed.is_none() {
            self.chunks.push_back(chunk);
        }
    }

    /// The number of bytes that have not been returned in a frame yet.
    pub fn buffered(&self) -> usize {
        self.partial.len() + self.chunks.iter().map(Bytes::len).sum::<usize>()
    }

    /// Returns the next frame if it is complete. Errors are permanent.
    #[allow(
        clippy::should_implement_trait,
        reason = "unlike an iterator, it continues after the next push"
    )]
    pub fn next(&mut self) -> Result<Option<T>, DecodeError> {
        if let Some(failed) = self.failed {
            return Err(failed);
        }
        self.split()
            .and_then(|frame| frame.map(self.parse).transpose())
            .inspect_err(|error| {
                self.failed = Some(*error);
                self.chunks.clear();
                self.partial = Vec::new();
            })
    }

    fn split(&mut self) -> Result<Option<Bytes>, DecodeError> {
        if self.partial.is_empty()
            && let Some(frame) = self.split_without_copy()?
        {
            return Ok(Some(frame));
        }
        let total = loop {
            if let Some(total) = frame::length(self.kind, &self.partial)? {
                break total;
            }
            // One byte at a time, because a frame can be shorter than the longest prefix.
            if !self.gather(1) {
                return Ok(None);
            }
            debug_assert!(self.partial.len() <= PREFIX_BYTES_MAX);
        };
        self.partial.reserve_exact(
            total
                .min(PREALLOCATE_BYTES_MAX)
                .saturating_sub(self.partial.len()),
        );
        while self.partial.len() < total {
            if !self.gather(total - self.partial.len()) {
                return Ok(None);
            }
        }
        Ok(Some(mem::take(&mut self.partial).into()))
    }

    fn split_without_copy(&mut self) -> Result<Option<Bytes>, DecodeError> {
        let Some(chunk) = self.chunks.front_mut() else {
            return Ok(None);
        };
        let total = match frame::length(self.kind, chunk)? {
            Some(total) if total <= chunk.len() => total,
            _ => return Ok(None),
        };
        let frame = chunk.split_to(total);
        self.drop_empty();
        Ok(Some(frame))
    }

    /// Moves up to `max` bytes to `partial`. Returns false if there are none.
    fn gather(&mut self, max: usize) -> bool {
        let Some(chunk) = self.chunks.front_mut() else {
            return false;
        };
        let count = max.min(chunk.len());
        self.partial.extend_from_slice(&chunk[..count]);
        chunk.advance(count);
        self.drop_empty();
        true
    }

    fn drop_empty(&mut self) {
        if self.chunks.front().is_some_and(Bytes::is_empty) {
            self.chunks.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use meridian_keyspace::varint;
    use proptest::prelude::*;

    use super::*;
    use crate::sample::{any_commits, codecs, encoder, group};

    #[test]
    fn batch_does_not_keep_the_buffer_that_it_was_received_in() {
        let batches = group(1, 1..=3, 1);
        let stream: Vec<u8> = batches.iter().flat_map(|b| b.frame().to_vec()).collect();
        let stream = Bytes::from(stream);
        let mut reader = BatchReader::default();
        reader.push(stream.clone());
        let read: Vec<_> = std::iter::from_fn(|| reader.next().unwrap()).collect();
        assert_eq!(read, batches);
        assert!(stream.is_unique());
        assert_eq!(reader.next(), Ok(None));
        assert_eq!(reader.buffered(), 0);
    }

    #[test]
    fn a_claimed_length_allocates_as_bytes_arrive() {
        let mut head = b"mB\x01\x00".to_vec();
        varint::put(&mut head, 200 << 20);
        let mut reader = BatchReader::default();
        reader.push(head.into());
        for _ in 0..4 {
            reader.push(Bytes::from_static(&[0; 1000]));
            assert_eq!(reader.next(), Ok(None));
        }
        assert!(reader.partial.capacity() <= PREALLOCATE_BYTES_MAX);
        assert_eq!(reader.buffered(), 4008);
    }

    #[test]
    fn errors_are_permanent() {
        let mut reader = BatchReader::default();
        reader.push(Bytes::from_static(b"mX\x01\x00\x05"));
        let error = reader.next().unwrap_err();
        assert_eq!(error, DecodeError::Malformed("wrong magic number"));
        reader.push(group(1, 1..=1, 1)[0].frame().clone());
        assert_eq!(reader.next(), Err(error));
        assert_eq!(reader.buffered(), 0);
    }

    proptest! {
        #[test]
        fn batches_survive_any_fragmentation(
            log in any_commits(12),
            codec in codecs(),
            cuts in proptest::collection::vec(1..90_usize, 1..40),
        ) {
            let mut encoder = encoder(codec, 3);
            let batches: Vec<Batch> = log.chunks(2).map(|c| encoder.encode(c)).collect();
            let stream: Vec<u8> = batches.iter().flat_map(|b| b.frame().to_vec()).collect();
            let mut reader = BatchReader::default();
            let mut read = Vec::new();
            let mut rest = &stream[..];
            for cut in cuts.iter().cycle() {
                let (now, later) = rest.split_at((*cut).min(rest.len()));
                reader.push(Bytes::copy_from_slice(now));
                while let Some(batch) = reader.next().unwrap() {
                    read.push(batch);
                }
                rest = later;
                if rest.is_empty() {
                    break;
                }
            }
            prop_assert_eq!(read, batches);
            prop_assert_eq!(reader.buffered(), 0);
        }
    }
}
