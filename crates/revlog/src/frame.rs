//! The frame around batches, chunks and change lists, and the varints inside it.
//!
//! A frame has two magic bytes, a version, flags, the remaining length as a varint, the body and a CRC32C.

use bytes::Bytes;
use meridian_keyspace::varint;

/// Maximum size of a batch frame. A revision is never split, and a short request can delete or rewrite a whole
/// database, so this is the largest database that etcd recommends.
pub const FRAME_BYTES_MAX: usize = 8 << 30;

/// Maximum size of a snapshot chunk. A record is never split, and etcd advises against requests above 10 MiB.
pub const CHUNK_BYTES_MAX: usize = 64 << 20;

/// Maximum memory reserved for a frame before its bytes arrive, whatever length it declares.
pub(crate) const PREALLOCATE_BYTES_MAX: usize = 64 << 10;

/// Magic, version, flags.
const FIXED_BYTES: usize = 4;
pub(crate) const CHECKSUM_BYTES: usize = 4;
/// The number of bytes that always suffices to determine a frame's length.
pub(crate) const PREFIX_BYTES_MAX: usize = FIXED_BYTES + VARINT_BYTES_MAX;

pub(crate) const VARINT_BYTES_MAX: usize = 10;

const INVALID_VARINT: DecodeError = DecodeError::Malformed("invalid varint");

#[derive(Clone, Copy, Debug)]
pub(crate) struct Kind {
    magic: [u8; 2],
    version: u8,
    pub(crate) bytes_max: usize,
}

impl Kind {
    pub(crate) const BATCH: Self = Self::of(*b"mB", FRAME_BYTES_MAX);
    pub(crate) const CHUNK: Self = Self::of(*b"mC", CHUNK_BYTES_MAX);
    pub(crate) const CHANGES: Self = Self::of(*b"mH", FRAME_BYTES_MAX);

    const fn of(magic: [u8; 2], bytes_max: usize) -> Self {
        Self {
            magic,
            version: 1,
            bytes_max,
        }
    }
}

/// An error from decoding a frame. The reader should reopen the stream at its current position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The input ends early.
    #[error("truncated frame")]
    Truncated,
    /// The frame comes from a newer release.
    #[error("frame version {0} is not supported. Upgrade this node")]
    Version(u8),
    /// The batch continues a group whose earlier batches were not decoded.
    #[error("the earlier batches of the compression group are missing")]
    MissingContext,
    /// The payload does not decompress to its declared length.
    #[error("cannot decompress the frame: {0}")]
    Compression(&'static str),
    /// The frame violates the format.
    #[error("malformed frame: {0}")]
    Malformed(&'static str),
}

/// Builds a frame whose body is `head` followed by `payload`, with one allocation.
pub(crate) fn build(kind: Kind, flags: u8, head: &[u8], payload: &[u8]) -> Bytes {
    let rest = head.len() + payload.len() + CHECKSUM_BYTES;
    let mut frame = Vec::with_capacity(FIXED_BYTES + varint::len(rest as u64) + rest);
    frame.extend_from_slice(&kind.magic);
    frame.extend_from_slice(&[kind.version, flags]);
    varint::put(&mut frame, rest as u64);
    frame.extend_from_slice(head);
    frame.extend_from_slice(payload);
    let checksum = crc32c::crc32c(&frame);
    frame.extend_from_slice(&checksum.to_le_bytes());
    frame.into()
}

/// Returns the total length of the frame that starts with `bytes`, or `None` if more bytes are needed.
pub(crate) fn length(kind: Kind, bytes: &[u8]) -> Result<Option<usize>, DecodeError> {
    let Some(fixed) = bytes.first_chunk::<FIXED_BYTES>() else {
        return Ok(None);
    };
    let [first, second, version, _flags] = *fixed;
    if [first, second] != kind.magic {
        return Err(DecodeError::Malformed("wrong magic number"));
    }
    if version != kind.version {
        return Err(DecodeError::Version(version));
    }
    let mut reader = Reader::new(&bytes[FIXED_BYTES..]);
    let rest = match reader.varint() {
        Err(DecodeError::Truncated) => return Ok(None),
        rest => rest?,
    };
    match usize::try_from(rest.saturating_add((FIXED_BYTES + reader.offset()) as u64)) {
        Ok(total) if total <= kind.bytes_max => Ok(Some(total)),
        _ => Err(DecodeError::Malformed("frame too large")),
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct FrameParts<'a> {
    pub(crate) flags: u8,
    pub(crate) body: &'a [u8],
    pub(crate) body_at: usize,
}

impl<'a> FrameParts<'a> {
    pub(crate) fn without_flags(self) -> Result<Reader<'a>, DecodeError> {
        if self.flags == 0 {
            Ok(Reader::new(self.body))
        } else {
            Err(DecodeError::Malformed("unknown flags"))
        }
    }
}

/// Verifies a complete frame's length and checksum.
pub(crate) fn parse(kind: Kind, frame: &[u8]) -> Result<FrameParts<'_>, DecodeError> {
    let total = length(kind, frame)?.ok_or(DecodeError::Truncated)?;
    let mut reader = Reader::new(frame);
    reader.bytes(FIXED_BYTES)?;
    reader.varint()?;
    let body_at = reader.offset();
    let (body, checksum) = reader
        .bytes(total - body_at)?
        .split_last_chunk()
        .ok_or(DecodeError::Truncated)?;
    reader.finish()?;
    if u32::from_le_bytes(*checksum) != crc32c::crc32c(&frame[..total - CHECKSUM_BYTES]) {
        return Err(DecodeError::Malformed("checksum mismatch"));
    }
    Ok(FrameParts {
        flags: frame[3],
        body,
        body_at,
    })
}

/// A bounds-checked cursor over bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reader<'a> {
    bytes: &'a [u8],
    offset: usize,
}

impl<'a> Reader<'a> {
    pub(crate) const fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, offset: 0 }
    }

    pub(crate) const fn offset(&self) -> usize {
        self.offset
    }

    pub(crate) const fn remaining(&self) -> usize {
        self.bytes.len() - self.offset
    }

    pub(crate) fn finish(&self) -> Result<(), DecodeError> {
        if self.remaining() == 0 {
            Ok(())
        } else {
            Err(DecodeError::Malformed("trailing bytes"))
        }
    }

    /// Reads the length of a list, and checks that the input can hold that many items.
    pub(crate) fn count(&mut self, item_bytes_min: usize) -> Result<usize, DecodeError> {
        let count = usize::try_from(self.varint()?)
            .ok()
            .filter(|count| *count <= self.remaining() / item_bytes_min);
        count.ok_or(DecodeError::Malformed("count exceeds the payload"))
    }

    /// Reads a LEB128 number. Only the shortest encoding is valid.
    pub(crate) fn varint(&mut self) -> Result<u64, DecodeError> {
        let mut rest = &self.bytes[self.offset..];
        let value = varint::take(&mut rest).map_err(|error| match error {
            varint::Error::Truncated => DecodeError::Truncated,
            varint::Error::Overflow => INVALID_VARINT,
        })?;
        self.offset += varint::len(value);
        if self.remaining() == rest.len() {
            Ok(value)
        } else {
            Err(INVALID_VARINT)
        }
    }

    pub(crate) fn bytes(&mut self, count: usize) -> Result<&'a [u8], DecodeError> {
        let end = self
            .offset
            .checked_add(count)
            .ok_or(DecodeError::Truncated)?;
        let bytes = self
            .bytes
            .get(self.offset..end)
            .ok_or(DecodeError::Truncated)?;
        self.offset = end;
        Ok(bytes)
    }

    /// Reads a varint length, then that many bytes.
    pub(crate) fn length_prefixed(&mut self) -> Result<&'a [u8], DecodeError> {
        let count = usize::try_from(self.varint()?).map_err(|_| DecodeError::Truncated)?;
        self.bytes(count)
    }

    pub(crate) fn array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let mut array = [0; N];
        array.copy_from_slice(self.bytes(N)?);
        Ok(array)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn oversized_frame_is_rejected_by_its_prefix() {
        for rest in [CHUNK_BYTES_MAX as u64, u64::MAX, u64::MAX - 3] {
            let mut bytes = b"mC\x01\x00".to_vec();
            varint::put(&mut bytes, rest);
            let error = length(Kind::CHUNK, &bytes).unwrap_err();
            assert_eq!(error, DecodeError::Malformed("frame too large"));
        }
    }

    #[test]
    fn a_frame_too_short_for_its_checksum_is_refused() {
        for rest in 0..CHECKSUM_BYTES as u8 {
            let mut bytes = vec![b'm', b'B', 1, 0, rest];
            bytes.resize(5 + usize::from(rest), 0);
            let error = parse(Kind::BATCH, &bytes).unwrap_err();
            assert_eq!(error, DecodeError::Truncated);
        }
    }

    #[test]
    fn unknown_version_is_reported() {
        let mut bytes = build(Kind::BATCH, 0, b"head", b"payload").to_vec();
        bytes[2] = 9;
        let error = parse(Kind::BATCH, &bytes).unwrap_err();
        assert_eq!(error, DecodeError::Version(9));
    }

    proptest! {
        #[test]
        fn frame_round_trips_and_corruption_is_detected(
            flags: u8,
            head in proptest::collection::vec(any::<u8>(), 0..20),
            payload in proptest::collection::vec(any::<u8>(), 0..300),
            flip: prop::sample::Index,
            bit in 0..8_u8,
        ) {
            let frame = build(Kind::BATCH, flags, &head, &payload);
            let parts = parse(Kind::BATCH, &frame).unwrap();
            prop_assert_eq!(parts.flags, flags);
            prop_assert_eq!(parts.body, [head, payload].concat());
            prop_assert_eq!(length(Kind::BATCH, &frame), Ok(Some(frame.len())));
            prop_assert!(parse(Kind::CHUNK, &frame).is_err());
            for end in 0..frame.len() {
                prop_assert!(parse(Kind::BATCH, &frame[..end]).is_err());
            }
            let mut longer = frame.to_vec();
            longer.push(0);
            prop_assert!(parse(Kind::BATCH, &longer).is_err());
            let mut flipped = frame.to_vec();
            flipped[flip.index(frame.len())] ^= 1 << bit;
            prop_assert!(parse(Kind::BATCH, &flipped).is_err());
        }
    }

    fn encoded(value: u64) -> Vec<u8> {
        let mut bytes = Vec::new();
        varint::put(&mut bytes, value);
        bytes
    }

    #[test]
    fn overlong_varints_are_rejected() {
        for bytes in [
            &[0x80, 0x00][..],
            &[0xff, 0x80, 0x00],
            &[0xff; 10],
            &[0xff; 11],
        ] {
            assert_eq!(
                Reader::new(bytes).varint(),
                Err(INVALID_VARINT),
                "{bytes:?}"
            );
        }
        let mut two_to_the_64 = [0x80; 10];
        two_to_the_64[9] = 2;
        assert_eq!(Reader::new(&two_to_the_64).varint(), Err(INVALID_VARINT));
        assert_eq!(Reader::new(&[]).varint(), Err(DecodeError::Truncated));
        assert_eq!(
            Reader::new(&[0x80; 9]).varint(),
            Err(DecodeError::Truncated)
        );
    }

    #[test]
    fn a_claimed_length_beyond_the_bytes_is_refused() {
        let mut bytes = encoded(u64::MAX);
        bytes.push(1);
        assert_eq!(
            Reader::new(&bytes).length_prefixed(),
            Err(DecodeError::Truncated)
        );
        assert_eq!(
            Reader::new(&[2, 1]).length_prefixed(),
            Err(DecodeError::Truncated)
        );
    }

    proptest! {
        #[test]
        fn varint_round_trips(bits in 0..=64_u32, value: u64) {
            let value = if bits == 0 { 0 } else { value >> (64 - bits) };
            let bytes = encoded(value);
            prop_assert_eq!(bytes.len(), varint::len(value));
            prop_assert_eq!(Reader::new(&bytes).varint(), Ok(value));
            for end in 0..bytes.len() {
                prop_assert_eq!(Reader::new(&bytes[..end]).varint(), Err(DecodeError::Truncated));
            }
        }
    }
}
