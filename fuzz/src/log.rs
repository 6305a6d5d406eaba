//! The revision log's decoders. Whatever they accept must survive another encoding.
//!
//! Random bytes never match a checksum, so each input is also wrapped in a valid frame.

use bytes::Bytes;
use meridian_keyspace::{Record, varint};
use meridian_revlog::{
    Batch, BatchReader, ChunkDecoder, ChunkEncoder, ChunkReader, Codec, Decoder, Encoder,
    EncoderConfig, Epoch, GroupId, decode_changes, encode_changes,
};

pub(crate) fn all(data: &[u8]) {
    batch(data);
    frames(data);
    chunk(data);
    changes(data);
}

/// Wraps a flags byte and a body in a frame with a valid checksum.
fn with_checksum(magic: [u8; 2], data: &[u8]) -> Option<Bytes> {
    let (flags, body) = data.split_first()?;
    let mut frame = vec![magic[0], magic[1], 1, *flags];
    varint::put(&mut frame, body.len() as u64 + 4);
    frame.extend_from_slice(body);
    let checksum = crc32c::crc32c(&frame);
    frame.extend_from_slice(&checksum.to_le_bytes());
    Some(frame.into())
}

/// Parses and decodes one batch.
fn batch(data: &[u8]) {
    let frames = [
        Some(Bytes::copy_from_slice(data)),
        with_checksum(*b"mB", data),
    ];
    for frame in frames.into_iter().flatten() {
        if let Ok(batch) = Batch::parse(frame) {
            decode(&mut Decoder::new(), &batch);
        }
    }
}

fn decode(decoder: &mut Decoder, batch: &Batch) {
    let Ok(commits) = decoder.decode(batch) else {
        return;
    };
    let last = commits.last().map(|commit| commit.revision);
    assert_eq!(commits[0].revision, batch.first());
    assert_eq!(last, Some(batch.last()));
    let config = EncoderConfig {
        codec: Codec::None,
        ..EncoderConfig::new(Epoch::ZERO)
    };
    let again = Encoder::new(config, GroupId::new(0)).encode(&commits);
    assert_eq!(again.events(), batch.events());
    assert_eq!(Decoder::new().decode(&again), Ok(commits));
}

/// Decodes a stream twice: as it is, and as length-prefixed bodies that get valid frames. The first byte is
/// the size of the parts in which the stream arrives.
fn frames(data: &[u8]) {
    let Some((size, mut rest)) = data.split_first() else {
        return;
    };
    stream(usize::from(*size).max(1), rest);
    let mut frames = Vec::new();
    while let Some((length, after)) = rest.split_first_chunk() {
        let length = usize::from(u16::from_le_bytes(*length)).min(after.len());
        frames.extend(with_checksum(*b"mB", &after[..length]).unwrap_or_default());
        rest = &after[length..];
    }
    stream(usize::from(*size).max(1), &frames);
}

fn stream(size: usize, stream: &[u8]) {
    let mut reader = BatchReader::default();
    let mut decoder = Decoder::new();
    for part in stream.chunks(size) {
        reader.push(Bytes::copy_from_slice(part));
        while let Ok(Some(batch)) = reader.next() {
            decode(&mut decoder, &batch);
        }
        assert!(reader.buffered() <= stream.len());
    }
}

/// Extracts and decodes one snapshot chunk.
fn chunk(data: &[u8]) {
    let frames = [
        Some(Bytes::copy_from_slice(data)),
        with_checksum(*b"mC", data),
    ];
    for frame in frames.into_iter().flatten() {
        let mut reader = ChunkReader::default();
        reader.push(frame.clone());
        let framed = reader.next();
        let Ok(records) = ChunkDecoder::new().decode(&frame) else {
            continue;
        };
        assert_eq!(framed, Ok(Some(frame)));
        assert_round_trip(&records);
    }
}

fn assert_round_trip(records: &[Record]) {
    let again = ChunkEncoder::new().encode(records);
    assert_eq!(ChunkDecoder::new().decode(&again).as_deref(), Ok(records));
}

/// Decodes one list of changes.
fn changes(data: &[u8]) {
    let frames = [
        Some(Bytes::copy_from_slice(data)),
        with_checksum(*b"mH", data),
    ];
    for frame in frames.into_iter().flatten() {
        if let Ok((changes, complete_to)) = decode_changes(&frame) {
            let again = encode_changes(&changes, complete_to);
            assert_eq!(decode_changes(&again), Ok((changes, complete_to)));
        }
    }
}
