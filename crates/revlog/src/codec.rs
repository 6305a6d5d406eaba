//! Converts between commits and compressed batches (decision 0006).
//!
//! A *group* is a run of consecutive batches that share a compression context.

use meridian_keyspace::{Commit, Revision};

use crate::{
    Batch, Codec, DecodeError, Epoch, GroupId,
    batch::{BatchHeader, GroupMembership},
    payload,
    zstandard::{Compressor, Decompressor, End, WINDOW_LOG_MAX},
};

/// Target size of an uncompressed batch. Larger ones gain nothing, because zstd's blocks are 128 KiB.
pub const BATCH_RAW_BYTES: usize = 1 << 20;

/// 512 KiB, zstd's default at level 1.
const WINDOW_LOG_MIN: u32 = 19;

/// Buffers shrink back to this size after a large batch.
const SCRATCH_BYTES_MAX: usize = 2 * BATCH_RAW_BYTES;

/// Returns how many of `commits` fit into [`BATCH_RAW_BYTES`], but at least one.
pub fn next_batch_len(commits: &[Commit]) -> usize {
    let mut bytes = 0;
    let fits = commits.iter().take_while(|commit| {
        bytes += payload::commit_bytes(commit);
        bytes <= BATCH_RAW_BYTES
    });
    fits.count().max(1).min(commits.len())
}

/// Settings of an [`Encoder`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EncoderConfig {
    /// The epoch of all batches.
    pub epoch: Epoch,
    /// The compression.
    pub codec: Codec,
    /// The zstd compression level.
    pub level: i32,
    /// Uncompressed size after which a new group starts. Also the size of zstd's window, up to 16 MiB.
    pub group_raw_bytes: usize,
}

impl EncoderConfig {
    /// The defaults of decision 0006 for this epoch.
    pub const fn new(epoch: Epoch) -> Self {
        Self {
            epoch,
            codec: Codec::Continuous,
            level: 3,
            group_raw_bytes: 4 << 20,
        }
    }
}

impl Default for EncoderConfig {
    fn default() -> Self {
        Self::new(Epoch::ZERO)
    }
}

/// Encodes commits into batches.
pub struct Encoder {
    config: EncoderConfig,
    next_group: GroupId,
    /// The current group and its uncompressed size.
    group: Option<(GroupId, usize)>,
    compressor: Option<Compressor>,
    raw: Vec<u8>,
    compressed: Vec<u8>,
    head: Vec<u8>,
}

impl Encoder {
    /// Creates an encoder whose group ids count up from `first_group`.
    pub fn new(config: EncoderConfig, first_group: GroupId) -> Self {
        let compressor = match config.codec {
            Codec::None => None,
            Codec::Zstd => Some(Compressor::new(config.level, 0)),
            Codec::Continuous => Some(Compressor::new(
                config.level,
                window_log(config.group_raw_bytes),
            )),
        };
        Self {
            config,
            next_group: first_group,
            group: None,
            compressor,
            raw: Vec::new(),
            compressed: Vec::new(),
            head: Vec::new(),
        }
    }

    /// The encoder's settings.
    pub const fn config(&self) -> &EncoderConfig {
        &self.config
    }

    /// Starts a new group with the next batch.
    pub const fn restart(&mut self) {
        self.group = None;
    }

    /// Encodes one batch. See [`next_batch_len`]. Panics unless the commits are non-empty and consecutive.
    pub fn encode(&mut self, commits: &[Commit]) -> Batch {
        assert_consecutive(commits);
        self.raw.clear();
        self.raw
            .reserve(commits.iter().map(payload::commit_bytes).sum());
        for commit in commits {
            payload::put_commit(&mut self.raw, commit);
        }
        let membership = self.enter_group();
        let head = BatchHeader {
            epoch: self.config.epoch,
            first: commits[0].revision,
            last: commits[commits.len() - 1].revision,
            events: commits.iter().map(|c| c.records.len() as u32).sum(),
            codec: self.config.codec,
            membership,
            raw_len: self.raw.len() as u64,
        };
        self.compress(membership);
        let payload = match self.config.codec {
            Codec::None => &self.raw,
            Codec::Zstd | Codec::Continuous => &self.compressed,
        };
        let batch = Batch::build(head, payload, &mut self.head);
        for buffer in [&mut self.raw, &mut self.compressed] {
            buffer.clear();
            buffer.shrink_to(SCRATCH_BYTES_MAX);
        }
        batch
    }

    fn compress(&mut self, membership: GroupMembership) {
        let Some(compressor) = &mut self.compressor else {
            return;
        };
        match membership {
            GroupMembership::Start(_) => compressor.reset(),
            GroupMembership::Continues(_) => {}
        }
        let end = match self.config.codec {
            Codec::None | Codec::Zstd => End::Frame,
            Codec::Continuous => End::Flush,
        };
        compressor.compress(&self.raw, end, &mut self.compressed);
    }

    fn enter_group(&mut self) -> GroupMembership {
        let raw_len = self.raw.len();
        if let (Codec::Continuous, Some((group, bytes))) = (self.config.codec, &mut self.group)
            && *bytes < self.config.group_raw_bytes
        {
            *bytes += raw_len;
            return GroupMembership::Continues(group.tag());
        }
        let group = self.next_group;
        self.next_group = group.next();
        self.group = Some((group, raw_len));
        GroupMembership::Start(group)
    }
}

/// Returns a window size that covers a group, within the decoders' limit.
fn window_log(group_raw_bytes: usize) -> u32 {
    let total = group_raw_bytes.checked_next_power_of_two();
    total
        .map_or(WINDOW_LOG_MAX, usize::ilog2)
        .clamp(WINDOW_LOG_MIN, WINDOW_LOG_MAX)
}

fn assert_consecutive(commits: &[Commit]) {
    assert!(!commits.is_empty(), "empty batch");
    for commit in commits {
        assert!(!commit.records.is_empty(), "empty commit");
    }
    for pair in commits.windows(2) {
        let expected = pair[0].revision.next();
        assert_eq!(pair[1].revision, expected, "the log is contiguous");
    }
}

/// Decodes batches to commits.
#[derive(Default)]
pub struct Decoder {
    decompressor: Option<Decompressor>,
    /// The only batch that can continue the current context.
    next: Option<NextBatch>,
    raw: Vec<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct NextBatch {
    epoch: Epoch,
    tag: u32,
    first: Revision,
}

impl Decoder {
    /// Creates a decoder. Its first batch must start a group.
    pub fn new() -> Self {
        Self::default()
    }

    /// Decodes a batch.
    ///
    /// # Errors
    /// [`DecodeError::MissingContext`] leaves the decoder unchanged. After any other error, the next batch
    /// must start a group.
    pub fn decode(&mut self, batch: &Batch) -> Result<Vec<Commit>, DecodeError> {
        let tag = batch.membership().tag();
        if batch.start().is_none()
            && self.next
                != Some(NextBatch {
                    epoch: batch.epoch(),
                    tag,
                    first: batch.first(),
                })
        {
            return Err(DecodeError::MissingContext);
        }
        self.next = None;
        let mut raw = batch.payload();
        if batch.codec() != Codec::None {
            let decompressor = self.decompressor.get_or_insert_with(Decompressor::new);
            if batch.start().is_some() {
                decompressor.reset();
            }
            decompressor.decompress(raw, batch.raw_len() as usize, &mut self.raw)?;
            raw = &self.raw;
        }
        let commits = payload::parse(raw, batch.first(), batch.last(), batch.events());
        self.raw.clear();
        self.raw.shrink_to(SCRATCH_BYTES_MAX);
        if commits.is_ok() && batch.codec() == Codec::Continuous {
            self.next = Some(NextBatch {
                epoch: batch.epoch(),
                tag,
                first: batch.last().next(),
            });
        }
        commits
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::sample::{any_commits, codecs, commit, commits, config, encoder, group};

    #[test]
    fn a_group_ends_after_its_bytes_or_on_restart() {
        let config = EncoderConfig {
            group_raw_bytes: 250,
            ..config(Codec::Continuous)
        };
        let mut encoder = Encoder::new(config, GroupId::new(u64::MAX));
        let mut starts = Vec::new();
        for revision in 1..=7 {
            if revision == 7 {
                encoder.restart();
            }
            let batch = encoder.encode(&[commit(revision)]);
            starts.extend(batch.start().map(|group| (revision, group.get())));
        }
        // A commit has about 80 bytes, so the fourth exceeds the limit. Group ids wrap around.
        assert_eq!(starts, [(1, u64::MAX), (5, 0), (7, 1)]);
    }

    #[test]
    fn without_a_context_each_batch_is_a_group() {
        for codec in [Codec::None, Codec::Zstd] {
            let mut encoder = encoder(codec, 4);
            for group in 4..7 {
                let batch = encoder.encode(&[commit(group)]);
                assert_eq!(batch.start(), Some(GroupId::new(group as u64)));
            }
        }
    }

    #[test]
    fn batches_respect_the_target_size_and_are_never_empty() {
        let mut log = commits(1..=3);
        assert_eq!(next_batch_len(&log), 3);
        let big = vec![0; BATCH_RAW_BYTES];
        log[1].records[0] = crate::sample::put(b"k", &big, log[1].revision);
        assert_eq!(next_batch_len(&log), 1);
        assert_eq!(next_batch_len(&log[1..]), 1);
        assert_eq!(next_batch_len(&[]), 0);
    }

    #[test]
    #[should_panic(expected = "the log is contiguous")]
    fn encoding_a_gap_panics() {
        encoder(Codec::None, 0).encode(&[commit(1), commit(3)]);
    }

    #[test]
    fn buffers_shrink_after_a_large_batch() {
        let mut encoder = encoder(Codec::Continuous, 0);
        let mut big = commit(1);
        big.records[0] = crate::sample::put(b"k", &vec![7; 3 * SCRATCH_BYTES_MAX], big.revision);
        let batch = encoder.encode(&[big]);
        assert!(batch.frame().len() < 10_000);
        assert!(encoder.raw.capacity() <= SCRATCH_BYTES_MAX);
        assert!(encoder.compressed.capacity() <= SCRATCH_BYTES_MAX);
    }

    fn hostile(raw_len: u64, codec: Codec, payload: &[u8]) -> Batch {
        let head = BatchHeader {
            epoch: Epoch::ZERO,
            first: Revision::new(1),
            last: Revision::new(1),
            events: 1,
            codec,
            membership: GroupMembership::Start(GroupId::new(1)),
            raw_len,
        };
        let batch = Batch::build(head, payload, &mut Vec::new());
        Batch::parse(batch.frame().clone()).unwrap()
    }

    #[test]
    fn out_of_sequence_batch_leaves_the_decoder_unchanged() {
        let batches = group(1, 1..=4, 1);
        let other = group(2, 1..=4, 1);
        let mut decoder = Decoder::new();
        assert_eq!(
            decoder.decode(&batches[1]),
            Err(DecodeError::MissingContext)
        );
        for batch in &batches[..2] {
            decoder.decode(batch).unwrap();
        }
        // A gap, a duplicate, and the expected revision from another group.
        for wrong in [&batches[3], &batches[1], &other[2]] {
            assert_eq!(decoder.decode(wrong), Err(DecodeError::MissingContext));
        }
        assert_eq!(decoder.decode(&batches[2]), Ok(commits(3..=3)));
        assert_eq!(decoder.decode(&batches[3]), Ok(commits(4..=4)));
    }

    #[test]
    fn corrupt_payload_requires_a_new_group() {
        let batches = group(1, 1..=3, 1);
        let mut decoder = Decoder::new();
        decoder.decode(&batches[0]).unwrap();
        let wrong = hostile(100, Codec::Continuous, b"no zstd at all");
        std::assert_matches!(decoder.decode(&wrong), Err(DecodeError::Compression(_)));
        assert_eq!(
            decoder.decode(&batches[1]),
            Err(DecodeError::MissingContext)
        );
        assert_eq!(decoder.decode(&batches[0]), Ok(commits(1..=1)));
        assert_eq!(decoder.decode(&batches[1]), Ok(commits(2..=2)));
    }

    #[test]
    fn a_claimed_length_allocates_nothing() {
        let max = crate::RAW_BYTES_MAX as u64;
        let compressed = encoder(Codec::Zstd, 1).encode(&commits(1..=1));
        let mut decoder = Decoder::new();
        for raw_len in [max, compressed.raw_len() + 1, compressed.raw_len() - 1] {
            let error = decoder.decode(&hostile(raw_len, Codec::Zstd, compressed.payload()));
            std::assert_matches!(error, Err(DecodeError::Compression(_)));
            assert!(decoder.raw.capacity() <= 128 << 10);
        }
    }

    #[test]
    fn decompression_bomb_stops_at_the_declared_length() {
        let mut decoder = Decoder::new();
        let mut compressor = crate::zstandard::Compressor::new(3, 0);
        let mut bomb = Vec::new();
        compressor.compress(&vec![0; 32 << 20], crate::zstandard::End::Flush, &mut bomb);
        let error = decoder.decode(&hostile(1000, Codec::Continuous, &bomb));
        std::assert_matches!(error, Err(DecodeError::Compression(_)));
        assert!(decoder.raw.capacity() <= 128 << 10);
    }

    #[test]
    fn oversized_zstd_window_is_rejected() {
        // A zstd frame header with a window of 64 MiB (exponent 16 over 2^10), then one raw block.
        let payload = [0x28, 0xb5, 0x2f, 0xfd, 0x00, 16 << 3, 0x01, 0x00, 0x00];
        let error = Decoder::new().decode(&hostile(10, Codec::Continuous, &payload));
        let reason = "invalid zstd data";
        assert_eq!(error, Err(DecodeError::Compression(reason)));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(128))]
        #[test]
        fn commits_round_trip(
            log in any_commits(60),
            codec in codecs(),
            cuts in proptest::collection::vec(1..7_usize, 60),
            group_raw_bytes in 0..2000_usize,
            level in 1..5,
            epoch: u64,
        ) {
            let config = EncoderConfig {
                epoch: Epoch::new(epoch),
                level,
                group_raw_bytes,
                ..config(codec)
            };
            let mut encoder = Encoder::new(config, GroupId::new(9));
            let mut decoder = Decoder::new();
            let mut rest = &log[..];
            let mut back = Vec::new();
            for cut in cuts {
                if rest.is_empty() {
                    break;
                }
                let (now, later) = rest.split_at(cut.min(rest.len()));
                let batch = Batch::parse(encoder.encode(now).frame().clone()).unwrap();
                prop_assert_eq!(batch.epoch(), config.epoch);
                back.extend(decoder.decode(&batch).unwrap());
                rest = later;
            }
            prop_assert_eq!(back, log);
        }
    }
}
