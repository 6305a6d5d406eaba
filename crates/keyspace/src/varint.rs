//! Variable-length integers, as protobuf encodes them.

use bytes::BufMut;

/// An invalid varint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Error {
    /// The input ends inside the number.
    Truncated,
    /// The number has more than 64 bits.
    Overflow,
}

/// Appends `value` to `out`.
#[inline]
pub fn put(out: &mut impl BufMut, mut value: u64) {
    while value >= 0x80 {
        out.put_u8(value as u8 | 0x80);
        value >>= 7;
    }
    out.put_u8(value as u8);
}

/// Returns the encoded length of `value` in bytes.
#[inline]
pub const fn len(value: u64) -> usize {
    ((value | 1).ilog2() / 7 + 1) as usize
}

/// Reads a varint from the front of `bytes` and advances past it.
#[inline]
pub fn take(bytes: &mut &[u8]) -> Result<u64, Error> {
    let mut value = 0;
    for (index, &byte) in bytes.iter().take(10).enumerate() {
        if index == 9 && byte > 1 {
            return Err(Error::Overflow);
        }
        value |= u64::from(byte & 0x7f) << (7 * index);
        if byte < 0x80 {
            *bytes = &bytes[index + 1..];
            return Ok(value);
        }
    }
    Err(Error::Truncated)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_at_every_length() {
        for value in (0..64).flat_map(|bit| [1 << bit, (1 << bit) - 1]) {
            let mut bytes = Vec::new();
            put(&mut bytes, value);
            assert_eq!(bytes.len(), len(value));
            assert_eq!(take(&mut bytes.as_slice()), Ok(value));
        }
    }
}
