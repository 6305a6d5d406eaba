//! The embedded home's redb file: a base state, the log of commits after it, and the leases.
//!
//! Compaction at revision C moves the commits before C into the base. C stays in the log for watches.
//!
//! A log row stores one commit: for each record, its length (4 bytes, little-endian) and then its `KeyValue`.
//! A base row stores one record: its index within its revision (4 bytes, little-endian) and its `KeyValue`.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use meridian_home::ResponseHeader;
use meridian_keyspace::{Change, Commit, LeaseId, Record, Revision};
use redb::{
    Builder, Database, DatabaseError, ReadableDatabase, ReadableTable, TableDefinition,
    WriteTransaction,
};

/// Revision to encoded commit.
const LOG: TableDefinition<'_, i64, &[u8]> = TableDefinition::new("log");
/// The live keys at the base revision.
const BASE: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("base");
/// Lease id to TTL in seconds.
const LEASES: TableDefinition<'_, i64, i64> = TableDefinition::new("leases");
const META: TableDefinition<'_, &str, i64> = TableDefinition::new("meta");

const META_FORMAT: &str = "format";
const META_CLUSTER: &str = "cluster_id";
const META_MEMBER: &str = "member_id";
const META_TERM: &str = "raft_term";
const META_INDEX: &str = "raft_index";
const META_COMPACTED: &str = "compacted_revision";
const META_BASE: &str = "base_revision";

const FORMAT: i64 = 1;

/// The file's name in the home's directory.
pub(super) const FILE: &str = "meridian.redb";

/// redb's page cache. The keyspace is in memory anyway; this serves writes and compaction.
const CACHE_BYTES: usize = 64 << 20;

/// The revision of an empty keyspace, as in a new etcd.
pub(super) const FIRST_REVISION: i64 = 1;

/// etcd's compacted revision before the first compaction.
pub(super) const NEVER_COMPACTED: i64 = -1;

/// Limits of one compaction step, so that writes wait only milliseconds.
const COMPACTION_STEP_COMMITS: usize = 512;
const COMPACTION_STEP_BYTES: u64 = 4 << 20;

/// An error from opening or copying a data directory.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The directory is not writable.
    #[error("cannot write in {0}: {1}; choose another directory")]
    Directory(PathBuf, std::io::Error),
    /// Another process has locked the file.
    #[error("{0} is in use by another process; stop it or choose another directory")]
    Locked(PathBuf),
    /// Another release wrote the file.
    #[error(
        "{0} has the unsupported format {1}; use the release that wrote it or choose another directory"
    )]
    Format(PathBuf, i64),
    /// The file is damaged.
    #[error("{0} cannot be read: {1}; restore it from a copy or choose another directory")]
    Storage(PathBuf, Box<redb::Error>),
}

pub(super) struct Disk {
    database: Database,
    path: PathBuf,
    /// The revision of the base table.
    pub(super) base: i64,
    /// The highest requested compaction.
    pub(super) compacted: i64,
    /// The size of all keys and values.
    pub(super) stored_bytes: u64,
}

#[derive(Clone, Debug)]
pub(super) enum Mutation {
    Commit(Arc<Change>),
    Grant { id: LeaseId, ttl_secs: i64 },
    Revoke(LeaseId),
    Compact(i64),
}

impl Disk {
    /// Writes the mutations atomically with one sync. `index` counts all mutations and serves as the raft
    /// index.
    pub(super) fn commit(&mut self, mutations: &[Mutation], index: u64) -> Result<(), redb::Error> {
        let transaction = self.begin()?;
        let written = write_mutations(&transaction, mutations, index)?;
        transaction.commit()?;
        self.stored_bytes += written;
        for mutation in mutations {
            if let Mutation::Compact(revision) = mutation {
                self.compacted = *revision;
            }
        }
        Ok(())
    }

    pub(super) fn defragment(&mut self) -> Result<(), redb::Error> {
        while self.database.compact()? {}
        Ok(())
    }

    pub(super) fn file_bytes(&self) -> u64 {
        std::fs::metadata(&self.path).map_or(0, |file| file.len())
    }

    /// Visits the base records in key order, each with its index within its revision.
    pub(super) fn base_records(
        &self,
        visit: &mut dyn FnMut(u32, Record),
    ) -> Result<(), redb::Error> {
        let transaction = self.database.begin_read()?;
        for row in transaction.open_table(BASE)?.iter()? {
            let (_, value) = row?;
            let (sub_revision, record) = decode_base(value.value())?;
            visit(sub_revision, record);
        }
        Ok(())
    }

    pub(super) fn log_commits(&self, visit: &mut dyn FnMut(Commit)) -> Result<(), redb::Error> {
        let transaction = self.database.begin_read()?;
        for row in transaction.open_table(LOG)?.iter()? {
            let (revision, bytes) = row?;
            let commit = decode_commit(revision.value(), bytes.value());
            visit(commit?);
        }
        Ok(())
    }

    /// A checksum over every table, for `Maintenance.Hash`.
    pub(super) fn checksum(&self) -> Result<u32, redb::Error> {
        let transaction = self.database.begin_read()?;
        let mut sum = crc32c::crc32c(b"base");
        for row in transaction.open_table(BASE)?.iter()? {
            let (key, value) = row?;
            sum = crc32c::crc32c_append(sum, key.value());
            sum = crc32c::crc32c_append(sum, value.value());
        }
        sum = crc32c::crc32c_append(sum, b"log");
        for row in transaction.open_table(LOG)?.iter()? {
            let (revision, value) = row?;
            sum = crc32c::crc32c_append(sum, &revision.value().to_be_bytes());
            sum = crc32c::crc32c_append(sum, value.value());
        }
        sum = crc32c::crc32c_append(sum, b"leases");
        for row in transaction.open_table(LEASES)?.iter()? {
            let (id, ttl) = row?;
            sum = crc32c::crc32c_append(sum, &id.value().to_be_bytes());
            sum = crc32c::crc32c_append(sum, &ttl.value().to_be_bytes());
        }
        Ok(sum)
    }

    fn begin(&self) -> Result<WriteTransaction, redb::Error> {
        let mut transaction = self.database.begin_write()?;
        transaction.set_durability(redb::Durability::Immediate)?;
        Ok(transaction)
    }

    pub(super) fn is_compacting(&self) -> bool {
        self.base < self.compacted - 1
    }

    pub(super) fn is_compacted_to(&self, revision: i64) -> bool {
        self.base >= revision - 1
    }

    /// Moves some commits from the log into the base, in one transaction.
    pub(super) fn compact_step(&mut self) -> Result<(), redb::Error> {
        let transaction = self.begin()?;
        let (mut revision, mut added, mut removed) = (self.base, 0, 0);
        let last = (self.compacted - 1).min(self.base + COMPACTION_STEP_COMMITS as i64);
        let (mut log, mut base) = (transaction.open_table(LOG)?, transaction.open_table(BASE)?);
        while revision < last && removed < COMPACTION_STEP_BYTES {
            revision += 1;
            let row = log
                .remove(revision)?
                .ok_or_else(|| corrupted("gap in the log"))?;
            removed += log_bytes(row.value().len());
            for (sub_revision, record) in (0..).zip(decode_commit(revision, row.value())?.records) {
                let key = record.key();
                let replaced = if record.is_tombstone() {
                    base.remove(key)?
                } else {
                    let bytes = encode_base(sub_revision, &record);
                    added += (key.len() + bytes.len()) as u64;
                    base.insert(key, bytes.as_slice())?
                };
                removed += replaced.map_or(0, |row| key.len() + row.value().len()) as u64;
            }
        }
        drop((log, base));
        transaction.open_table(META)?.insert(META_BASE, revision)?;
        transaction.commit()?;
        self.base = revision;
        self.stored_bytes = self.stored_bytes + added - removed;
        Ok(())
    }

    /// Opens or creates the file in `dir`. A file that cannot be used is left unchanged.
    pub(super) fn open(dir: &Path) -> Result<Recovered, OpenError> {
        let path = file_in(dir);
        let unwritable = |error| OpenError::Directory(dir.to_owned(), error);
        let damaged = |error| OpenError::Storage(path.clone(), Box::new(error));
        fs::create_dir_all(dir).map_err(unwritable)?;
        let database = Builder::new()
            .set_cache_size(CACHE_BYTES)
            .create(&path)
            .map_err(|error| match error {
                DatabaseError::DatabaseAlreadyOpen => OpenError::Locked(path.clone()),
                DatabaseError::Storage(redb::StorageError::Io(error))
                    if error.kind() != std::io::ErrorKind::InvalidData =>
                {
                    unwritable(error)
                }
                other => damaged(other.into()),
            })?;
        // The directory entry must survive a power failure too.
        fs::File::open(dir)
            .and_then(|dir| dir.sync_all())
            .map_err(unwritable)?;
        recover(database, path.clone()).map_err(damaged)?
    }
}

/// Returns the number of bytes added to the log.
fn write_mutations(
    transaction: &WriteTransaction,
    mutations: &[Mutation],
    index: u64,
) -> Result<u64, redb::Error> {
    let mut log = transaction.open_table(LOG)?;
    let mut leases = transaction.open_table(LEASES)?;
    let mut meta = transaction.open_table(META)?;
    let mut written = 0;
    for mutation in mutations {
        match mutation {
            Mutation::Commit(change) => {
                let bytes = encode_commit(change);
                log.insert(change.revision.get(), bytes.as_slice())?;
                written += log_bytes(bytes.len());
            }
            Mutation::Grant { id, ttl_secs } => {
                leases.insert(id.get(), ttl_secs)?;
            }
            Mutation::Revoke(id) => {
                leases.remove(id.get())?;
            }
            Mutation::Compact(revision) => {
                meta.insert(META_COMPACTED, revision)?;
            }
        }
    }
    meta.insert(META_INDEX, index as i64)?;
    Ok(written)
}

/// The size of a log row, including its key.
fn log_bytes(encoded: usize) -> u64 {
    8 + encoded as u64
}

pub(super) fn file_in(dir: &Path) -> PathBuf {
    dir.join(FILE)
}

pub(super) struct Recovered {
    pub(super) disk: Disk,
    /// The ids and the raft term, which increases with each start.
    pub(super) identity: ResponseHeader,
    pub(super) index: u64,
    /// Lease ids with their TTLs in seconds.
    pub(super) leases: Vec<(i64, i64)>,
}

/// Initializes a new file, increments the raft term and reads the metadata.
fn recover(database: Database, path: PathBuf) -> Result<Result<Recovered, OpenError>, redb::Error> {
    let transaction = database.begin_write()?;
    let mut table = transaction.open_table(META)?;
    let mut number = |name: &str, initial: i64| -> Result<i64, redb::Error> {
        if let Some(found) = table.get(name)? {
            return Ok(found.value());
        }
        table.insert(name, initial)?;
        Ok(initial)
    };
    let format = number(META_FORMAT, FORMAT)?;
    if format != FORMAT {
        return Ok(Err(OpenError::Format(path, format)));
    }
    // A new etcd's first leader has term 2.
    let term = number(META_TERM, 1)? + 1;
    let identity = ResponseHeader {
        cluster_id: number(META_CLUSTER, fastrand::i64(1..))? as u64,
        member_id: number(META_MEMBER, fastrand::i64(1..))? as u64,
        raft_term: term as u64,
        revision: Revision::ZERO,
    };
    let index = number(META_INDEX, 0)? as u64;
    let base = number(META_BASE, FIRST_REVISION)?;
    let compacted = number(META_COMPACTED, NEVER_COMPACTED)?;
    table.insert(META_TERM, term)?;
    drop(table);
    let mut bytes = 0;
    for row in transaction.open_table(LOG)?.iter()? {
        bytes += log_bytes(row?.1.value().len());
    }
    for row in transaction.open_table(BASE)?.iter()? {
        let (key, value) = row?;
        bytes += (key.value().len() + value.value().len()) as u64;
    }
    let mut leases = Vec::new();
    for row in transaction.open_table(LEASES)?.iter()? {
        let (id, ttl) = row?;
        leases.push((id.value(), ttl.value()));
    }
    transaction.commit()?;
    let disk = Disk {
        database,
        path,
        base,
        compacted,
        stored_bytes: bytes,
    };
    Ok(Ok(Recovered {
        disk,
        identity,
        index,
        leases,
    }))
}

fn encode_commit(change: &Change) -> Vec<u8> {
    let mut bytes = Vec::new();
    for event in &change.events {
        let record = event.record.encoded();
        let len = u32::try_from(record.len()).expect("a request is far below 4 GiB");
        bytes.extend_from_slice(&len.to_le_bytes());
        bytes.extend_from_slice(record);
    }
    bytes
}

fn decode_commit(revision: i64, mut bytes: &[u8]) -> Result<Commit, redb::Error> {
    let mut records = Vec::new();
    while !bytes.is_empty() {
        let (len, rest) = split_u32(bytes)?;
        let (record, rest) = rest
            .split_at_checked(len as usize)
            .ok_or_else(|| corrupted("truncated row"))?;
        records.push(Record::from_encoded(record).map_err(corrupted)?);
        bytes = rest;
    }
    Ok(Commit {
        revision: Revision::new(revision),
        records,
    })
}

fn encode_base(sub_revision: u32, record: &Record) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(4 + record.encoded().len());
    bytes.extend_from_slice(&sub_revision.to_le_bytes());
    bytes.extend_from_slice(record.encoded());
    bytes
}

fn decode_base(bytes: &[u8]) -> Result<(u32, Record), redb::Error> {
    let (sub_revision, record) = split_u32(bytes)?;
    Ok((
        sub_revision,
        Record::from_encoded(record).map_err(corrupted)?,
    ))
}

fn split_u32(bytes: &[u8]) -> Result<(u32, &[u8]), redb::Error> {
    let (number, rest) = bytes
        .split_first_chunk::<4>()
        .ok_or_else(|| corrupted("truncated row"))?;
    Ok((u32::from_le_bytes(*number), rest))
}

fn corrupted(error: impl ToString) -> redb::Error {
    redb::Error::Corrupted(error.to_string())
}

#[cfg(test)]
mod tests {
    use meridian_keyspace::{Event, record::Fields};

    use super::*;

    /// Two records: `a` = `1` created at 2 with lease 7, and the deletion of `b`.
    const COMMIT: &[u8] = &[
        14, 0, 0, 0, 0x0a, 1, b'a', 0x10, 2, 0x18, 2, 0x20, 1, 0x2a, 1, b'1', 0x30, 7, //
        5, 0, 0, 0, 0x0a, 1, b'b', 0x18, 2,
    ];

    fn records() -> Vec<Record> {
        let put = Record::new(Fields {
            key: b"a",
            value: b"1",
            create_revision: Revision::new(2),
            mod_revision: Revision::new(2),
            version: 1,
            lease: LeaseId::new(7),
        });
        vec![put, Record::tombstone(b"b", Revision::new(2))]
    }

    #[test]
    fn commits_of_format_1_stay_readable() {
        let events = records()
            .into_iter()
            .map(|record| Event {
                record,
                previous: None,
            })
            .collect();
        assert_eq!(
            encode_commit(&Change {
                revision: Revision::new(2),
                events
            }),
            COMMIT
        );
        let commit = decode_commit(2, COMMIT).unwrap();
        assert_eq!(
            (commit.revision, commit.records),
            (Revision::new(2), records())
        );
    }

    #[test]
    fn base_rows_of_format_1_stay_readable() {
        let record = records().swap_remove(0);
        let row = [&[5, 0, 0, 0], &COMMIT[4..18]].concat();
        assert_eq!(encode_base(5, &record), row);
        assert_eq!(decode_base(&row).unwrap(), (5, record));
    }

    #[test]
    fn every_truncation_is_an_error() {
        for end in (1..COMMIT.len()).filter(|end| *end != 18) {
            assert!(decode_commit(2, &COMMIT[..end]).is_err(), "cut at {end}");
        }
        assert!(decode_base(&COMMIT[..3]).is_err());
    }
}
