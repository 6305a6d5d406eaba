//! The revision log: positions and epochs, the batch codec, the in-memory [`Window`] and the [`Log`] trait.
//!
//! This crate has no I/O, clock or randomness. Decoders accept untrusted input: they never panic, and
//! allocate as data arrives instead of trusting a declared length.

mod batch;
mod changes;
mod chunk;
mod codec;
mod epoch;
mod frame;
mod log;
mod payload;
mod reader;
#[cfg(test)]
mod sample;
pub mod topology;
mod window;
mod zstandard;

pub use batch::{Batch, Codec, GroupId, RAW_BYTES_MAX};
pub use changes::{decode_changes, encode_changes};
pub use chunk::{CHUNK_RAW_BYTES, ChunkDecoder, ChunkEncoder, next_chunk_len};
pub use codec::{BATCH_RAW_BYTES, Decoder, Encoder, EncoderConfig, next_batch_len};
pub use epoch::{EPOCHS_MAX, Epoch, EpochStart, Epochs, Position};
pub use frame::{CHUNK_BYTES_MAX, DecodeError, FRAME_BYTES_MAX};
pub use log::{
    Commits, Continuity, Gap, Log, LogError, LogSnapshot, NearbyHistory, Provenance, RevisionOrder,
    SnapshotPages,
};
pub use reader::{BatchReader, ChunkReader};
pub use window::{Cursor, CursorEvicted, PushError, PushOutcome, SeekError, Window};
