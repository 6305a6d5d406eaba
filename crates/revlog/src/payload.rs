//! The uncompressed payload of a batch: for each revision an event count, then length-prefixed `KeyValue`
//! messages.

use meridian_keyspace::{Commit, Record, Revision, varint};

use crate::{
    DecodeError::{self, Malformed},
    frame::Reader,
};

/// The smallest event, a tombstone: its length (1 byte), a one-byte key (3) and a small revision (2).
pub(crate) const EVENT_BYTES_MIN: usize = 6;

pub(crate) fn records_bytes(records: &[Record]) -> usize {
    records.iter().map(record_bytes).sum()
}

pub(crate) fn record_bytes(record: &Record) -> usize {
    let bytes = record.encoded().len();
    varint::len(bytes as u64) + bytes
}

pub(crate) fn commit_bytes(commit: &Commit) -> usize {
    varint::len(commit.records.len() as u64) + records_bytes(&commit.records)
}

pub(crate) fn put_commit(out: &mut Vec<u8>, commit: &Commit) {
    varint::put(out, commit.records.len() as u64);
    for record in &commit.records {
        put_record(out, record);
    }
}

pub(crate) fn put_record(out: &mut Vec<u8>, record: &Record) {
    varint::put(out, record.encoded().len() as u64);
    out.extend_from_slice(record.encoded());
}

/// Parses a payload and checks it against the numbers in its batch's header.
pub(crate) fn parse(
    raw: &[u8],
    first: Revision,
    last: Revision,
    events: u32,
) -> Result<Vec<Commit>, DecodeError> {
    let mut reader = Reader::new(raw);
    let mut commits = Vec::with_capacity(((last.get() - first.get() + 1) as usize).min(raw.len()));
    for revision in (first.get()..=last.get()).map(Revision::new) {
        let records = parse_events(&mut reader, |reader| parse_record_at(reader, revision))?;
        commits.push(Commit { revision, records });
    }
    reader.finish()?;
    if commits
        .iter()
        .map(|commit| commit.records.len())
        .sum::<usize>()
        != events as usize
    {
        return Err(Malformed("event count differs from the header"));
    }
    Ok(commits)
}

pub(crate) fn parse_events<T>(
    reader: &mut Reader<'_>,
    parse_event: impl Fn(&mut Reader<'_>) -> Result<T, DecodeError>,
) -> Result<Vec<T>, DecodeError> {
    let count = reader.count(EVENT_BYTES_MIN)?;
    if count == 0 {
        return Err(Malformed("revision without events"));
    }
    let mut events = Vec::with_capacity(count);
    for _ in 0..count {
        events.push(parse_event(reader)?);
    }
    Ok(events)
}

pub(crate) fn parse_record(reader: &mut Reader<'_>) -> Result<Record, DecodeError> {
    Record::from_encoded(reader.length_prefixed()?).map_err(|_| Malformed("invalid record"))
}

pub(crate) fn parse_record_at(
    reader: &mut Reader<'_>,
    revision: Revision,
) -> Result<Record, DecodeError> {
    let record = parse_record(reader)?;
    if record.mod_revision() == revision {
        Ok(record)
    } else {
        Err(Malformed("record has the wrong revision"))
    }
}
