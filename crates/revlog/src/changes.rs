//! Encodes the events of a range watch for the link. The lists are short, so they are not compressed.
//!
//! The frame's body has two varints: the revision up to which the list is complete, and the number of
//! changes. Each change has its revision delta and event count as varints. Each event has a byte that is 1 if
//! it includes the previous record, then its length-prefixed records.

use bytes::Bytes;
use meridian_keyspace::{Change, Event, Revision, varint};

use crate::{
    DecodeError::{self, Malformed},
    frame::{self, Kind, Reader},
    payload::{self, EVENT_BYTES_MIN},
};

/// The smallest encoded change: a revision delta, an event count, and one event with its flag.
const CHANGE_BYTES_MIN: usize = 3 + EVENT_BYTES_MIN;

/// Encodes the next changes of a watched key range. The list is complete up to revision `complete_to`.
/// Panics unless the revisions increase and are at most `complete_to`.
pub fn encode_changes(changes: &[Change], complete_to: Revision) -> Bytes {
    let mut body = Vec::with_capacity(changes.iter().map(|c| 16 + c.bytes()).sum::<usize>() + 20);
    varint::put(&mut body, complete_to.get().max(0) as u64);
    varint::put(&mut body, changes.len() as u64);
    let mut before = Revision::ZERO;
    for change in changes {
        assert!(change.revision > before, "revisions must increase");
        varint::put(&mut body, (change.revision.get() - before.get()) as u64);
        varint::put(&mut body, change.events.len() as u64);
        for event in &change.events {
            body.push(event.previous.is_some().into());
            payload::put_record(&mut body, &event.record);
            event
                .previous
                .iter()
                .for_each(|previous| payload::put_record(&mut body, previous));
        }
        before = change.revision;
    }
    assert!(
        before <= complete_to.max(Revision::ZERO),
        "a change is after complete_to"
    );
    frame::build(Kind::CHANGES, 0, &body, &[])
}

/// Decodes the result of [`encode_changes`].
pub fn decode_changes(frame: &[u8]) -> Result<(Vec<Change>, Revision), DecodeError> {
    let reader = &mut frame::parse(Kind::CHANGES, frame)?.without_flags()?;
    let complete_to = revision_after(reader, Revision::ZERO)?;
    let count = reader.count(CHANGE_BYTES_MIN)?;
    let mut changes = Vec::with_capacity(count);
    let mut before = Revision::ZERO;
    for _ in 0..count {
        let revision = revision_after(reader, before)?;
        if revision <= before || revision > complete_to {
            return Err(Malformed("revision out of order"));
        }
        before = revision;
        let events = payload::parse_events(reader, |reader| parse_event(reader, revision))?;
        changes.push(Change {
            revision,
            events: events.into(),
        });
    }
    reader.finish()?;
    Ok((changes, complete_to))
}

fn parse_event(reader: &mut Reader<'_>, revision: Revision) -> Result<Event, DecodeError> {
    let has_previous = reader.varint()?;
    let record = payload::parse_record_at(reader, revision)?;
    let previous = match has_previous {
        0 => None,
        1 => Some(payload::parse_record(reader)?),
        _ => return Err(Malformed("unknown event type")),
    };
    Ok(Event { record, previous })
}

fn revision_after(reader: &mut Reader<'_>, before: Revision) -> Result<Revision, DecodeError> {
    before
        .get()
        .checked_add_unsigned(reader.varint()?)
        .map(Revision::new)
        .ok_or(Malformed("revision out of range"))
}

#[cfg(test)]
mod tests {
    use meridian_keyspace::Record;
    use proptest::prelude::*;

    use super::*;
    use crate::sample::{any_commits, put, rev};

    fn body(numbers: &[u64]) -> Result<(Vec<Change>, Revision), DecodeError> {
        let mut body = Vec::new();
        for number in numbers {
            varint::put(&mut body, *number);
        }
        decode_changes(&frame::build(Kind::CHANGES, 0, &body, &[]))
    }

    #[test]
    fn empty_list_carries_its_revision() {
        let frame = encode_changes(&[], rev(7));
        assert_eq!(decode_changes(&frame), Ok((Vec::new(), rev(7))));
        assert_eq!(
            decode_changes(&encode_changes(&[], rev(0))),
            Ok((Vec::new(), rev(0)))
        );
    }

    #[test]
    fn hostile_counts_and_revisions_are_refused() {
        let hostile: [&[u64]; 5] = [
            &[],
            &[u64::MAX, 0],
            &[7, u64::MAX],
            &[7, 1, 8, 1, 0, 0, 0, 0, 0, 0, 0],
            &[7, 1, 2, u64::MAX, 0, 0, 0, 0, 0, 0],
        ];
        for numbers in hostile {
            body(numbers).unwrap_err();
        }
    }

    proptest! {
        #[test]
        fn changes_round_trip(log in any_commits(20), steps in 1..50_i64, has_previous_bits: u64) {
            let first = log[0].revision.get();
            let change = |(index, commit): (usize, &meridian_keyspace::Commit)| {
                // A range watch skips revisions.
                let revision = rev(first + index as i64 * steps);
                let event = |record: &Record| Event {
                    record: put(record.key(), b"now", revision),
                    previous: (has_previous_bits >> (index % 64) & 1 == 1).then(|| record.clone()),
                };
                Change { revision, events: commit.records.iter().map(event).collect() }
            };
            let changes: Vec<Change> = log.iter().enumerate().map(change).collect();
            let complete_to = changes[changes.len() - 1].revision.next();
            let frame = encode_changes(&changes, complete_to);
            prop_assert_eq!(decode_changes(&frame), Ok((changes, complete_to)));
        }
    }
}
