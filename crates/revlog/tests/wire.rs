//! Checks that this build reads the golden files of wire version 1.
//!
//! `MERIDIAN_WRITE_GOLDEN=1 cargo test` rewrites them, which requires a new version. zstd's output may change
//! between its releases, so compressed frames are only decoded.

#![allow(clippy::unwrap_used, reason = "test code")]

use std::{env, fs, path::PathBuf};

use bytes::Bytes;
use meridian_keyspace::{Change, Commit, Event, LeaseId, Record, Revision, record::Fields};
use meridian_revlog::{
    Batch, ChunkDecoder, ChunkEncoder, Codec, Decoder, Encoder, EncoderConfig, Epoch, GroupId,
    decode_changes, encode_changes,
};

fn golden(name: &str, current: &[u8]) -> Bytes {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR"))
        .join("golden")
        .join(name);
    if env::var_os("MERIDIAN_WRITE_GOLDEN").is_some() {
        fs::write(&path, current).unwrap();
    }
    fs::read(path).unwrap().into()
}

fn encoder(codec: Codec) -> Encoder {
    let config = EncoderConfig {
        codec,
        ..EncoderConfig::new(Epoch::new(3))
    };
    Encoder::new(config, GroupId::new(0x0123_4567_89ab_cdef))
}

#[test]
fn uncompressed_batch_is_byte_for_byte_the_same() {
    let current = encoder(Codec::None).encode(&commits());
    let stored = golden("batch-none-v1.bin", current.frame());
    assert_eq!(current.frame(), &stored);
    let batch = Batch::parse(stored).unwrap();
    assert_eq!(Decoder::new().decode(&batch), Ok(commits()));
}

#[test]
fn stored_compressed_batches_decode() {
    for (codec, name) in [(Codec::Zstd, "zstd"), (Codec::Continuous, "continuous")] {
        let mut encoder = encoder(codec);
        let mut decoder = Decoder::new();
        for (number, commits) in commits().chunks(2).enumerate() {
            let current = encoder.encode(commits);
            let name = format!("batch-{name}-{number}-v1.bin");
            let stored = Batch::parse(golden(&name, current.frame())).unwrap();
            assert_eq!(decoder.decode(&stored).as_deref(), Ok(commits));
            let head = |b: &Batch| {
                (
                    b.epoch(),
                    b.first(),
                    b.last(),
                    b.events(),
                    b.start(),
                    b.raw_len(),
                )
            };
            assert_eq!(head(&stored), head(&current));
        }
    }
}

#[test]
fn stored_chunk_decodes() {
    let records: Vec<_> = commits().into_iter().flat_map(|c| c.records).collect();
    let current = ChunkEncoder::new().encode(&records);
    let stored = golden("chunk-v1.bin", &current);
    assert_eq!(ChunkDecoder::new().decode(&stored), Ok(records));
}

#[test]
fn a_list_of_changes_is_byte_for_byte_the_same() {
    let complete_to = Revision::new(1009);
    let current = encode_changes(&changes(), complete_to);
    let stored = golden("changes-v1.bin", &current);
    assert_eq!(current, stored);
    assert_eq!(decode_changes(&stored), Ok((changes(), complete_to)));
}

fn record(key: &str, value: &str, revision: i64) -> Record {
    Record::new(Fields {
        key: key.as_bytes(),
        value: value.as_bytes(),
        create_revision: Revision::new(7),
        mod_revision: Revision::new(revision),
        version: revision - 6,
        lease: LeaseId::new(0x1234_5678),
    })
}

/// The content of the golden files.
fn commits() -> Vec<Commit> {
    let commit = |revision, records| Commit {
        revision: Revision::new(revision),
        records,
    };
    let value = |n: i64| format!("{{\"name\":\"a golden value\",\"generation\":{n}}}");
    let put = |key, revision| record(key, &value(revision), revision);
    vec![
        commit(1000, vec![put("/registry/pods/a", 1000)]),
        commit(1001, vec![put("/registry/pods/b", 1001)]),
        commit(
            1002,
            vec![put("/registry/pods/a", 1002), put("/registry/pods/b", 1002)],
        ),
        commit(
            1003,
            vec![Record::tombstone(b"/registry/pods/a", Revision::new(1003))],
        ),
        commit(1004, vec![put("/registry/pods/b", 1004)]),
    ]
}

/// Changes with and without previous values.
fn changes() -> Vec<Change> {
    let change = |commit: &Commit, previous: Option<Record>| Change {
        revision: commit.revision,
        events: commit
            .records
            .iter()
            .map(|record| Event {
                record: record.clone(),
                previous: previous.clone(),
            })
            .collect(),
    };
    let commits = commits();
    let previous = commits[1].records[0].clone();
    vec![
        change(&commits[0], None),
        change(&commits[4], Some(previous)),
    ]
}
