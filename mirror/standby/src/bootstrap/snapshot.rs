//! Inspects and edits an etcd snapshot file before it is restored as a standby. All functions block the thread.
//!
//! The main edit adds the *hold* to every lease: extra TTL, so that the lease does not expire on the standby while the mirror is
//! down. It also adds the *marker*, a reserved lease that records the hold. Both are written in one atomic edit, so the hold is
//! never added twice, even after a crash.

use std::{collections::BTreeMap, fs::File, io, os::unix::fs::FileExt, path::Path};

use aws_lc_rs::digest::{self, SHA256};
use meridian_keyspace::{LeaseId, Revision};
use prost::Message;

use super::{
    bolt::{Database, DatabaseError, Entry},
    error::{BootstrapError, Result, io_error},
};
use crate::{
    clusters::EMPTY_REVISION,
    hex_id,
    leases::hold::{Hold, MARKER, hold_of_marker, marker_ttl, standby_ttl},
};

/// The newest minor release of etcd 3 whose database and peer protocol the tests cover.
pub const ETCD_MINOR_MAX: u32 = 7;

/// A snapshot ends with the SHA-256 of the database.
pub(super) const CHECKSUM_BYTES: u64 = 32;
pub(super) const BUFFER_BYTES: usize = 1 << 20;
pub(super) const LEASE_BUCKET: &[u8] = b"lease";

/// The key of a revision: `main` u64, an underscore, and `sub` u64.
const REVISION_BYTES: usize = 17;

/// etcd's `leasepb.Lease`. The remaining TTL is dropped, so that the lease starts with its full
/// TTL.
#[derive(Clone, PartialEq, prost::Message)]
struct StoredLease {
    #[prost(int64, tag = "1")]
    id: i64,
    #[prost(int64, tag = "2")]
    ttl: i64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Contents {
    pub(super) revision: Revision,
    /// The number of leases, not counting the marker.
    pub(super) leases: u64,
    pub(super) hold: Option<Hold>,
    /// The size of the database, without the checksum.
    pub(super) bytes: u64,
}

pub(super) fn inspect(path: &Path) -> Result<Contents> {
    Ok(read_contents(&File::open(path).map_err(io_error(path))?)?)
}

/// Returns the revision of the database file of a stopped member.
pub fn database_revision(path: &Path) -> Result<Revision, BootstrapError> {
    Ok(inspect(path)?.revision)
}

/// Removes the revisions from `base` on and the alarms, and adds the `revoked` leases with their TTLs.
pub(super) fn cut(path: &Path, base: Revision, revoked: &[(LeaseId, i64)]) -> Result<()> {
    let file = File::options().read(true).write(true).open(path);
    let file = file.map_err(io_error(path))?;
    check_version(&file)?;
    let limit = base.get().to_be_bytes();
    Database::open(&file)?.truncate_bucket(b"key", &limit)?;
    Database::open(&file)?.put_bucket(b"alarm", Vec::new())?;
    let database = Database::open(&file)?;
    let meta = database.bucket(b"meta")?;
    let compaction = meta.map(|meta| database.get(&meta, b"scheduledCompactRev"));
    let compaction = compaction.transpose()?.flatten();
    if read_revision(&database)? != base.previous()
        || compaction.is_some_and(|at| at.value[..] >= limit[..])
    {
        return Err(DatabaseError::Invalid("it has compacted the last common revision").into());
    }
    let mut leases = BTreeMap::new();
    for (id, ttl) in revoked {
        leases.insert(*id, standby_ttl(*ttl, Hold::EXTENDED));
    }
    for_each_lease(&database, |id, ttl| _ = leases.insert(id, ttl))?;
    leases.retain(|id, _| !id.is_hub_election());
    let entries = leases.into_iter().map(|(id, ttl)| lease_entry(id, ttl));
    Ok(database.put_bucket(LEASE_BUCKET, entries.collect())?)
}

/// Reads an etcd database file, for `fuzz/`.
#[doc(hidden)]
pub fn fuzz_database(file: File) {
    let _ = read_contents(&file);
}

/// Adds the hold, unless that was already done, and a new checksum. Returns the file's SHA-256.
pub(super) fn prepare(path: &Path, hold: Hold) -> Result<String> {
    let file = File::options().read(true).write(true).open(path);
    let file = file.map_err(io_error(path))?;
    check_version(&file)?;
    if read_contents(&file)?.hold.is_none() {
        add_hold(&file, hold)?;
    }
    append_checksum(&file, path)
}

/// Turns a database into a snapshot. Returns the file's SHA-256.
pub(super) fn append_checksum(file: &File, path: &Path) -> Result<String> {
    let bytes = Database::open(file)?.bytes();
    let write_checksum = || {
        file.set_len(bytes)?;
        let hasher = hash_prefix(file, bytes)?;
        file.write_all_at(hasher.clone().finish().as_ref(), bytes)?;
        file.sync_data()?;
        Ok(file_sha256(hasher))
    };
    write_checksum().map_err(io_error(path))
}

/// Checks a snapshot that was prepared on another machine. Returns the file's SHA-256.
pub(super) fn check_copy(path: &Path) -> Result<String> {
    let file = File::open(path).map_err(io_error(path))?;
    let Contents { hold, bytes, .. } = read_contents(&file)?;
    hold.ok_or(BootstrapError::NoHold)?;
    let hasher = hash_prefix(&file, bytes).map_err(io_error(path))?;
    if !has_checksum(&file, bytes, &hasher).map_err(io_error(path))? {
        return Err(BootstrapError::BadCopy(path.to_owned()));
    }
    Ok(file_sha256(hasher))
}

pub(super) fn hash_prefix(file: &File, bytes: u64) -> io::Result<digest::Context> {
    let mut hasher = digest::Context::new(&SHA256);
    let mut buffer = vec![0; BUFFER_BYTES];
    for offset in (0..bytes).step_by(BUFFER_BYTES) {
        let block = &mut buffer[..(bytes - offset).min(BUFFER_BYTES as u64) as usize];
        file.read_exact_at(block, offset)?;
        hasher.update(block);
    }
    Ok(hasher)
}

/// Returns whether the file ends at `offset` with the hash of the database.
pub(super) fn has_checksum(
    file: &File,
    offset: u64,
    database: &digest::Context,
) -> io::Result<bool> {
    if file.metadata()?.len() != offset + CHECKSUM_BYTES {
        return Ok(false);
    }
    let mut stored = [0; CHECKSUM_BYTES as usize];
    file.read_exact_at(&mut stored, offset)?;
    Ok(stored == database.clone().finish().as_ref())
}

fn file_sha256(mut database: digest::Context) -> String {
    database.update(database.clone().finish().as_ref());
    hex_id::encode(database.finish().as_ref())
}

fn read_contents(file: &File) -> Result<Contents, DatabaseError> {
    let database = Database::open(file)?;
    let mut contents = Contents {
        revision: read_revision(&database)?,
        leases: 0,
        hold: None,
        bytes: database.bytes(),
    };
    for_each_lease(&database, |id, ttl| match id {
        MARKER => contents.hold = Some(hold_of_marker(ttl)),
        _ => contents.leases += 1,
    })?;
    Ok(contents)
}

/// Fails if the database is from an unknown version of etcd. A later etcd may store revisions or leases in further places, which an
/// edit would leave inconsistent.
fn check_version(file: &File) -> Result<(), DatabaseError> {
    let database = Database::open(file)?;
    let meta = database.bucket(b"meta")?;
    let entry = meta.map(|meta| database.get(&meta, b"storageVersion"));
    // etcd stores its version since 3.6, so a database without it is older.
    let Some(Entry { value, .. }) = entry.transpose()?.flatten() else {
        return Ok(());
    };
    if (0..=ETCD_MINOR_MAX).any(|minor| value.starts_with(format!("3.{minor}.").as_bytes())) {
        Ok(())
    } else {
        Err(DatabaseError::UnknownVersion(
            value.escape_ascii().take(32).map(char::from).collect(),
        ))
    }
}

fn add_hold(file: &File, hold: Hold) -> Result<(), DatabaseError> {
    let database = Database::open(file)?;
    let mut leases = vec![lease_entry(MARKER, marker_ttl(hold))];
    for_each_lease(&database, |id, ttl| {
        leases.push(lease_entry(id, standby_ttl(ttl, hold)))
    })?;
    database.put_bucket(LEASE_BUCKET, leases)
}

pub(super) fn for_each_lease(
    database: &Database<'_>,
    mut visit: impl FnMut(LeaseId, i64),
) -> Result<(), DatabaseError> {
    let Some(bucket) = database.bucket(LEASE_BUCKET)? else {
        return Ok(());
    };
    database.for_each(&bucket, |entry| {
        let (id, ttl) = match decode_lease(&entry.key, &entry.value) {
            Some(lease) if !entry.is_bucket => lease,
            Some(_) | None => return Err(DatabaseError::Invalid("a lease is malformed")),
        };
        visit(id, ttl);
        Ok(())
    })
}

/// The inverse of [`lease_entry`]. Returns `None` for any other entry.
pub(super) fn decode_lease(key: &[u8], value: &[u8]) -> Option<(LeaseId, i64)> {
    let id = i64::from_be_bytes(key.try_into().ok()?);
    let lease = StoredLease::decode(value).ok()?;
    if lease.id != id {
        return None;
    }
    Some((LeaseId::new(id), lease.ttl))
}

pub(super) fn lease_entry(id: LeaseId, ttl: i64) -> Entry {
    Entry {
        is_bucket: false,
        key: id.get().to_be_bytes().to_vec(),
        value: StoredLease { id: id.get(), ttl }.encode_to_vec(),
    }
}

/// Returns the database's revision: that of its last key, or the compacted revision. The latter is
/// higher if the last revisions were deletions that a compaction has removed.
fn read_revision(database: &Database<'_>) -> Result<Revision, DatabaseError> {
    let keys = database.bucket(b"key")?;
    let keys = keys.ok_or(DatabaseError::Invalid("it has no bucket \"key\""))?;
    let mut candidates = Vec::from_iter(database.last_key(&keys)?);
    if let Some(meta) = database.bucket(b"meta")? {
        candidates.extend(database.get(&meta, b"finishedCompactRev")?.map(|e| e.value));
    }
    candidates.iter().try_fold(EMPTY_REVISION, |newest, key| {
        let main = match key.first_chunk::<8>() {
            Some(main) if key.len() >= REVISION_BYTES => main,
            Some(_) | None => return Err(DatabaseError::Invalid("a revision is too short")),
        };
        Ok(newest.max(Revision::new(i64::from_be_bytes(*main))))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::leases::hold::LOGICAL_MARKER;

    #[test]
    fn hold_is_added_to_every_lease_along_with_the_marker() {
        let hold = Hold::of_seconds(3600);
        // The marker of logical mirrors is an ordinary lease here.
        let ids = [1, MARKER.get() - 1, MARKER.get() + 1, LOGICAL_MARKER.get()].map(LeaseId::new);
        let file = Database::temporary(0);
        let entries = ids.map(|id| lease_entry(id, 5)).to_vec();
        Database::open(&file)
            .unwrap()
            .put_bucket(LEASE_BUCKET, entries)
            .unwrap();
        assert_eq!(read_contents(&file).unwrap().hold, None);
        add_hold(&file, hold).unwrap();
        let mut actual = Vec::new();
        let mut expected = ids.map(|id| (id, 3605)).to_vec();
        expected.insert(2, (MARKER, marker_ttl(hold)));
        for_each_lease(&Database::open(&file).unwrap(), |id, ttl| {
            actual.push((id, ttl))
        })
        .unwrap();
        assert_eq!(actual, expected);
    }

    #[test]
    fn database_of_an_unknown_etcd_is_not_edited() {
        for (version, is_known) in [
            ("3.7.0", true),
            ("3.8.0", false),
            ("3.70.0", false),
            ("4.0.0", false),
        ] {
            let file = Database::temporary(0);
            let entry = Entry {
                is_bucket: false,
                key: "storageVersion".into(),
                value: version.into(),
            };
            Database::open(&file)
                .unwrap()
                .put_bucket(b"meta", vec![entry])
                .unwrap();
            let mut before = vec![0; file.metadata().unwrap().len() as usize];
            file.read_exact_at(&mut before, 0).unwrap();
            let path = &tempfile::NamedTempFile::new().unwrap().into_temp_path();
            std::fs::write(path, &before).unwrap();
            for result in [
                cut(path, EMPTY_REVISION.next(), &[]),
                prepare(path, Hold::EXTENDED).map(drop),
            ] {
                assert_eq!(result.is_ok(), is_known, "{version}: {result:?}");
            }
            assert_eq!(std::fs::read(path).unwrap() != before, is_known);
        }
    }

    #[test]
    fn database_without_a_lease_bucket_gets_the_marker() {
        let file = Database::temporary(0);
        let hold = Hold::of_seconds(5);
        add_hold(&file, hold).unwrap();
        let contents = read_contents(&file).unwrap();
        assert_eq!((contents.leases, contents.hold), (0, Some(hold)));
    }
}
