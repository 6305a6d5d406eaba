//! Batches: consecutive revisions in one frame. The hub encodes a batch once, and relays forward its bytes.
//!
//! A *group* is a run of consecutive batches that share a compression context.
//!
//! The frame's flags hold the codec (two bits) and whether the batch starts a group (one bit). The body has:
//!
//! - varints: epoch, first revision, last minus first revision, number of events
//! - the group id: 8 bytes if the batch starts the group, otherwise the lower 4
//! - the uncompressed length as a varint, then the payload

use bytes::Bytes;
use meridian_keyspace::{Revision, varint};

use crate::{
    DecodeError::{self, Malformed},
    Epoch,
    frame::{self, FRAME_BYTES_MAX, Kind, Reader},
    payload::EVENT_BYTES_MIN,
};

/// Maximum size of an uncompressed payload. If one revision exceeds it, readers must load a snapshot.
pub const RAW_BYTES_MAX: usize = FRAME_BYTES_MAX - HEADER_BYTES_MAX;

/// The frame prefix (14 bytes), five varints (10 each), the group id (8) and the checksum (4), rounded up.
const HEADER_BYTES_MAX: usize = 128;

const FLAG_START: u8 = 0b100;
const FLAG_CODEC: u8 = 0b011;

/// A frame with a valid checksum and header. A [`Decoder`](crate::Decoder) validates the payload. Cheap to
/// clone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    head: BatchHeader,
    frame: Bytes,
    payload_at: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GroupMembership {
    Start(GroupId),
    /// The batch continues the group with this [`GroupId::tag`].
    Continues(u32),
}

impl GroupMembership {
    pub(crate) const fn tag(self) -> u32 {
        match self {
            Self::Start(group) => group.tag(),
            Self::Continues(tag) => tag,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BatchHeader {
    pub(crate) epoch: Epoch,
    pub(crate) first: Revision,
    pub(crate) last: Revision,
    pub(crate) events: u32,
    pub(crate) codec: Codec,
    pub(crate) membership: GroupMembership,
    pub(crate) raw_len: u64,
}

impl Batch {
    /// Parses a complete frame.
    pub fn parse(frame: Bytes) -> Result<Self, DecodeError> {
        let parts = frame::parse(Kind::BATCH, &frame)?;
        let (head, head_bytes) = BatchHeader::parse(parts.flags, parts.body)?;
        let payload_at = parts.body_at + head_bytes;
        Ok(Self {
            head,
            payload_at,
            frame,
        })
    }

    pub(crate) fn build(head: BatchHeader, payload: &[u8], scratch: &mut Vec<u8>) -> Self {
        scratch.clear();
        head.put(scratch);
        let frame = frame::build(Kind::BATCH, head.flags(), scratch, payload);
        let payload_at = frame.len() - frame::CHECKSUM_BYTES - payload.len();
        Self {
            head,
            payload_at,
            frame,
        }
    }

    /// The epoch of all revisions in the batch.
    pub const fn epoch(&self) -> Epoch {
        self.head.epoch
    }

    /// The first revision.
    pub const fn first(&self) -> Revision {
        self.head.first
    }

    /// The last revision.
    pub const fn last(&self) -> Revision {
        self.head.last
    }

    /// The total number of events.
    pub const fn events(&self) -> u32 {
        self.head.events
    }

    /// The payload's compression.
    pub const fn codec(&self) -> Codec {
        self.head.codec
    }

    /// The group that this batch starts, or `None` if it continues one.
    pub const fn start(&self) -> Option<GroupId> {
        match self.head.membership {
            GroupMembership::Start(group) => Some(group),
            GroupMembership::Continues(_) => None,
        }
    }

    /// The size of the uncompressed payload.
    pub const fn raw_len(&self) -> u64 {
        self.head.raw_len
    }

    /// The encoded frame.
    pub const fn frame(&self) -> &Bytes {
        &self.frame
    }

    pub(crate) const fn membership(&self) -> GroupMembership {
        self.head.membership
    }

    pub(crate) fn payload(&self) -> &[u8] {
        &self.frame[self.payload_at..self.frame.len() - frame::CHECKSUM_BYTES]
    }
}

impl BatchHeader {
    const fn flags(&self) -> u8 {
        match self.membership {
            GroupMembership::Start(_) => self.codec as u8 | FLAG_START,
            GroupMembership::Continues(_) => self.codec as u8,
        }
    }

    fn put(&self, out: &mut Vec<u8>) {
        varint::put(out, self.epoch.get());
        varint::put(out, self.first.get() as u64);
        varint::put(out, (self.last.get() - self.first.get()) as u64);
        varint::put(out, self.events.into());
        match self.membership {
            GroupMembership::Start(group) => out.extend_from_slice(&group.get().to_le_bytes()),
            GroupMembership::Continues(tag) => out.extend_from_slice(&tag.to_le_bytes()),
        }
        varint::put(out, self.raw_len);
    }

    /// Returns the header and its length.
    fn parse(flags: u8, body: &[u8]) -> Result<(Self, usize), DecodeError> {
        if flags & !(FLAG_START | FLAG_CODEC) != 0 {
            return Err(Malformed("unknown flags"));
        }
        let codec = Codec::from_wire(flags & FLAG_CODEC).ok_or(Malformed("unknown codec"))?;
        let mut reader = Reader::new(body);
        let epoch = Epoch::new(reader.varint()?);
        let first = reader.varint()?;
        let span = reader.varint()?;
        let events = u32::try_from(reader.varint()?).map_err(|_| Malformed("too many events"))?;
        let membership = if flags & FLAG_START != 0 {
            GroupMembership::Start(GroupId::new(u64::from_le_bytes(reader.array()?)))
        } else {
            GroupMembership::Continues(u32::from_le_bytes(reader.array()?))
        };
        let raw_len = reader.varint()?;
        let head = Self {
            epoch,
            first: revision(Some(first))?,
            last: revision(first.checked_add(span))?,
            events,
            codec,
            membership,
            raw_len,
        };
        head.check(reader.remaining())?;
        Ok((head, reader.offset()))
    }

    fn check(&self, payload_len: usize) -> Result<(), DecodeError> {
        let revisions = (self.last.get() - self.first.get()) as u64 + 1;
        // Each revision has an event count and at least one event.
        let min_bytes = u64::from(self.events) * EVENT_BYTES_MIN as u64;
        if u64::from(self.events) < revisions {
            return Err(Malformed("fewer events than revisions"));
        }
        if self.raw_len > RAW_BYTES_MAX as u64 {
            return Err(Malformed("payload too large"));
        }
        if min_bytes.saturating_add(revisions) > self.raw_len {
            return Err(Malformed("count exceeds the payload"));
        }
        match (self.codec, self.membership) {
            (Codec::None, GroupMembership::Start(_)) if self.raw_len != payload_len as u64 => {
                Err(Malformed("length differs from the header"))
            }
            (Codec::None | Codec::Zstd, GroupMembership::Continues(_)) => {
                Err(Malformed("this codec cannot continue a group"))
            }
            (Codec::None | Codec::Zstd | Codec::Continuous, GroupMembership::Start(_))
            | (Codec::Continuous, GroupMembership::Continues(_)) => Ok(()),
        }
    }
}

fn revision(number: Option<u64>) -> Result<Revision, DecodeError> {
    let number = number.and_then(|number| i64::try_from(number).ok());
    let number = number.filter(|number| (1..i64::MAX).contains(number));
    Ok(Revision::new(
        number.ok_or(Malformed("revision out of range"))?,
    ))
}

/// The compression of a batch. The discriminants are part of the wire format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Codec {
    /// No compression.
    None = 0,
    /// Each batch is a separate zstd frame.
    Zstd = 1,
    /// One zstd context per group, flushed after each batch. A group must be decoded in order.
    Continuous = 2,
}

impl Codec {
    fn from_wire(number: u8) -> Option<Self> {
        [Self::None, Self::Zstd, Self::Continuous]
            .into_iter()
            .find(|codec| *codec as u8 == number)
    }
}

/// Identifies a group: consecutive batches that share a compression context.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupId(u64);

impl GroupId {
    /// Wraps a number. Encoders count up from a random one, so that their ids do not collide.
    pub const fn new(number: u64) -> Self {
        Self(number)
    }

    /// Returns the number.
    pub const fn get(self) -> u64 {
        self.0
    }

    /// Returns the following id.
    pub const fn next(self) -> Self {
        Self(self.0.wrapping_add(1))
    }

    /// The short form of the id, which all batches but the group's first carry.
    pub(crate) const fn tag(self) -> u32 {
        self.0 as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sample::group;

    /// Parses a frame built from a raw header and a payload.
    fn parse_error(
        flags: u8,
        numbers: [u64; 4],
        member: &[u8],
        raw_len: u64,
        payload: &[u8],
    ) -> DecodeError {
        let mut head = Vec::new();
        for number in numbers {
            varint::put(&mut head, number);
        }
        head.extend_from_slice(member);
        varint::put(&mut head, raw_len);
        Batch::parse(frame::build(Kind::BATCH, flags, &head, payload)).unwrap_err()
    }

    const START: [u8; 8] = [7; 8];
    const MAX: u64 = i64::MAX as u64;

    #[test]
    fn inconsistent_headers_are_rejected() {
        let start = FLAG_START | 2;
        let wrong = [
            (start | 0x80, [0, 5, 0, 1], 9, "unknown flags"),
            (FLAG_START | 3, [0, 5, 0, 1], 9, "unknown codec"),
            (start, [0, 0, 0, 1], 9, "revision out of range"),
            (start, [0, MAX, 0, 1], 9, "revision out of range"),
            (start, [0, 5, MAX, 1], 9, "revision out of range"),
            (start, [0, 5, u64::MAX, 1], 9, "revision out of range"),
            (start, [0, 5, 1, 1], 99, "fewer events than revisions"),
            (start, [0, 5, 0, 0], 99, "fewer events than revisions"),
            (start, [0, 5, 0, u64::MAX], 99, "too many events"),
            (start, [0, 5, 0, 2], 12, "count exceeds the payload"),
            (start, [0, 5, 0, 1], u64::MAX, "payload too large"),
            (
                FLAG_START,
                [0, 5, 0, 1],
                12,
                "length differs from the header",
            ),
        ];
        for (flags, numbers, raw_len, reason) in wrong {
            let error = parse_error(flags, numbers, &START, raw_len, b"payload");
            assert_eq!(error, Malformed(reason));
        }
        for flags in [0, 1] {
            let error = parse_error(flags, [0, 5, 0, 1], &START[..4], 7, b"payload");
            let reason = "this codec cannot continue a group";
            assert_eq!(error, Malformed(reason));
        }
    }

    #[test]
    fn continuing_batch_has_at_most_21_bytes_of_overhead() {
        let batches = group(1 << 60, 1_000_000..=1_000_001, 1);
        let continuing = &batches[1];
        assert_eq!(continuing.start(), None);
        let around = continuing.frame().len() - continuing.payload().len();
        assert_eq!(around, 21 - usize::from(continuing.frame().len() < 132));
    }
}
