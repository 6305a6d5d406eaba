//! Snapshot chunks. Each is compressed separately, so that an interrupted transfer can resume after any
//! chunk.
//!
//! The frame's body has the record count and the uncompressed length as varints, then a zstd frame of
//! length-prefixed `KeyValue` messages.

use bytes::Bytes;
use meridian_keyspace::{Record, varint};

use crate::{
    DecodeError::{self, Malformed},
    frame::{self, CHUNK_BYTES_MAX, Kind, Reader},
    payload::{self, EVENT_BYTES_MIN},
    zstandard::{Compressor, Decompressor, End},
};

/// Target size of an uncompressed chunk.
pub const CHUNK_RAW_BYTES: usize = 256 << 10;

/// A fast level, because each joining node gets its own snapshot (decision 0006).
const LEVEL: i32 = 1;

/// Buffers shrink back to this size after a large chunk.
const SCRATCH_BYTES_MAX: usize = 2 * CHUNK_RAW_BYTES;

/// Returns how many of `records` fit into [`CHUNK_RAW_BYTES`], but at least one.
pub fn next_chunk_len(records: &[Record]) -> usize {
    let mut bytes = 0;
    let fits = records.iter().take_while(|record| {
        bytes += payload::record_bytes(record);
        bytes <= CHUNK_RAW_BYTES
    });
    fits.count().max(1).min(records.len())
}

/// Encodes records into chunks.
pub struct ChunkEncoder {
    compressor: Compressor,
    raw: Vec<u8>,
    compressed: Vec<u8>,
}

impl ChunkEncoder {
    /// Creates an encoder.
    pub fn new() -> Self {
        Self {
            compressor: Compressor::new(LEVEL, 0),
            raw: Vec::new(),
            compressed: Vec::new(),
        }
    }

    /// Encodes one chunk, which may be empty. See [`next_chunk_len`].
    pub fn encode(&mut self, records: &[Record]) -> Bytes {
        self.raw.clear();
        self.raw.reserve(payload::records_bytes(records));
        for record in records {
            payload::put_record(&mut self.raw, record);
        }
        self.compressor.reset();
        self.compressor
            .compress(&self.raw, End::Frame, &mut self.compressed);
        let mut head = Vec::new();
        varint::put(&mut head, records.len() as u64);
        varint::put(&mut head, self.raw.len() as u64);
        let frame = frame::build(Kind::CHUNK, 0, &head, &self.compressed);
        for buffer in [&mut self.raw, &mut self.compressed] {
            buffer.clear();
            buffer.shrink_to(SCRATCH_BYTES_MAX);
        }
        frame
    }
}

impl Default for ChunkEncoder {
    fn default() -> Self {
        Self::new()
    }
}

/// Decodes chunks to records.
pub struct ChunkDecoder {
    decompressor: Decompressor,
    raw: Vec<u8>,
}

impl ChunkDecoder {
    /// Creates a decoder.
    pub fn new() -> Self {
        Self {
            decompressor: Decompressor::new(),
            raw: Vec::new(),
        }
    }

    /// Decodes a complete frame. The decoder remains usable after an error.
    pub fn decode(&mut self, frame: &[u8]) -> Result<Vec<Record>, DecodeError> {
        let mut body = frame::parse(Kind::CHUNK, frame)?.without_flags()?;
        let count = body.varint()?;
        let raw_len = body.varint()?;
        if raw_len > CHUNK_BYTES_MAX as u64 {
            return Err(Malformed("payload too large"));
        }
        if count > raw_len / EVENT_BYTES_MIN as u64 {
            return Err(Malformed("count exceeds the payload"));
        }
        self.decompressor.reset();
        self.decompressor.decompress(
            body.bytes(body.remaining())?,
            raw_len as usize,
            &mut self.raw,
        )?;
        let mut reader = Reader::new(&self.raw);
        let mut records = Vec::with_capacity(count as usize);
        for _ in 0..count {
            records.push(payload::parse_record(&mut reader)?);
        }
        reader.finish()?;
        self.raw.clear();
        self.raw.shrink_to(SCRATCH_BYTES_MAX);
        Ok(records)
    }
}

impl Default for ChunkDecoder {
    fn default() -> Self {
        Self::new()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{
        ChunkReader,
        sample::{any_commits, put, rev},
        zstandard,
    };

    fn chunk_frame(count: u64, raw_len: u64, compressed: &[u8]) -> Bytes {
        let mut head = Vec::new();
        varint::put(&mut head, count);
        varint::put(&mut head, raw_len);
        frame::build(Kind::CHUNK, 0, &head, compressed)
    }

    #[test]
    fn a_claimed_count_or_length_allocates_nothing() {
        let mut decoder = ChunkDecoder::new();
        for (count, raw_len) in [(u64::MAX, 600), (101, 600), (1, u64::MAX), (0, 64 << 20)] {
            decoder
                .decode(&chunk_frame(count, raw_len, b"what"))
                .unwrap_err();
            assert!(decoder.raw.capacity() <= 128 << 10);
        }
    }

    #[test]
    fn decoder_recovers_after_a_corrupt_chunk() {
        let mut encoder = ChunkEncoder::new();
        let mut decoder = ChunkDecoder::new();
        let records = [put(b"k", b"v", rev(3))];
        let good = encoder.encode(&records);
        let mut cut = Vec::new();
        zstandard::Compressor::new(1, 0).compress(b"abc", End::Flush, &mut cut);
        let wrong = chunk_frame(1, 7, &cut);
        std::assert_matches!(decoder.decode(&wrong), Err(DecodeError::Compression(_)));
        assert_eq!(decoder.decode(&good).unwrap(), records);
    }

    #[test]
    fn chunks_end_at_record_boundaries() {
        let big = put(b"big", &vec![1; CHUNK_RAW_BYTES], rev(2));
        let small = put(b"small", b"v", rev(2));
        assert_eq!(
            next_chunk_len(&[small.clone(), small.clone(), big.clone()]),
            2
        );
        assert_eq!(next_chunk_len(&[big.clone(), small]), 1);
        let frame = ChunkEncoder::new().encode(std::slice::from_ref(&big));
        assert_eq!(ChunkDecoder::new().decode(&frame).unwrap(), [big]);
    }

    proptest! {
        #[test]
        fn records_round_trip_through_a_fragmented_stream(log in any_commits(30), cut in 1..50_usize) {
            let mut encoder = ChunkEncoder::new();
            let mut decoder = ChunkDecoder::new();
            let mut reader = ChunkReader::default();
            let mut back = Vec::new();
            let stream: Vec<u8> = log.iter().flat_map(|c| encoder.encode(&c.records)).collect();
            for part in stream.chunks(cut) {
                reader.push(Bytes::copy_from_slice(part));
                while let Some(frame) = reader.next().unwrap() {
                    back.push(decoder.decode(&frame).unwrap());
                }
            }
            let records: Vec<_> = log.into_iter().map(|c| c.records).collect();
            prop_assert_eq!(back, records);
        }
    }
}
