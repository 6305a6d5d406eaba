//! Reads single fields of an encoded protobuf message, without decoding or copying the rest.

use meridian_keyspace::Revision;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

/// An iterator over the numbers and values of a message's fields. It wraps the unread bytes.
///
/// Iteration stops at a malformed field. Use [`Fields::try_next`] to detect that.
#[derive(Clone, Debug)]
pub struct Fields<'a>(pub &'a [u8]);

/// The value of a field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Value<'a> {
    /// An integer, boolean or enum.
    Varint(u64),
    /// Bytes, a string or a nested message.
    Bytes(&'a [u8]),
    /// A fixed-width number or a group. etcd uses neither.
    Other,
}

/// The bytes are not a protobuf message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid or truncated protobuf field")]
pub struct MalformedField;

impl<'a> Value<'a> {
    /// Returns the value of a varint field.
    pub fn varint(self) -> Option<u64> {
        match self {
            Self::Varint(number) => Some(number),
            Self::Bytes(_) | Self::Other => None,
        }
    }

    /// Returns the content of a length-delimited field.
    pub fn bytes(self) -> Option<&'a [u8]> {
        match self {
            Self::Bytes(bytes) => Some(bytes),
            Self::Varint(_) | Self::Other => None,
        }
    }
}

impl<'a> Fields<'a> {
    /// Returns the next field, or `None` at the end of the message.
    #[inline]
    pub fn try_next(&mut self) -> Result<Option<(u32, Value<'a>)>, MalformedField> {
        match self.next() {
            None if !self.0.is_empty() => Err(MalformedField),
            field => Ok(field),
        }
    }

    /// Returns the first varint field with this number.
    pub fn varint(self, number: u32) -> Option<u64> {
        self.filter(|field| field.0 == number)
            .find_map(|field| field.1.varint())
    }

    /// Returns the first length-delimited field with this number.
    pub fn bytes(self, number: u32) -> Option<&'a [u8]> {
        self.repeated(number).next()
    }

    /// Returns all length-delimited fields with this number.
    pub fn repeated(self, number: u32) -> impl Iterator<Item = &'a [u8]> {
        self.filter(move |field| field.0 == number)
            .filter_map(|field| field.1.bytes())
    }
}

impl<'a> Iterator for Fields<'a> {
    type Item = (u32, Value<'a>);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        // Check for the end first: `decode_key` would allocate an error for empty input.
        if self.0.is_empty() {
            return None;
        }
        let mut rest = self.0;
        let (number, wire_type) = decode_key(&mut rest).ok()?;
        let value = match wire_type {
            WireType::Varint => Value::Varint(decode_varint(&mut rest).ok()?),
            WireType::LengthDelimited => {
                let len = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
                Value::Bytes(rest.split_off(..len)?)
            }
            // Skip exactly what prost skips, so that a request cannot hide fields from a size check.
            _ => {
                skip_field(wire_type, number, &mut rest, DecodeContext::default()).ok()?;
                Value::Other
            }
        };
        self.0 = rest;
        Some((number, value))
    }
}

/// Returns `header.revision` of an encoded response.
pub fn header_revision(response: &[u8]) -> Option<Revision> {
    let revision = Fields(Fields(response).bytes(1)?).varint(3)?;
    Some(Revision::new(revision.cast_signed()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_and_fixed_width_fields_are_skipped() {
        let message = b"\x7b\x08\x01\x7c\x7d1234\x0a\x04\x08\x07\x18\x2a";
        assert_eq!(header_revision(message), Some(Revision::new(42)));
        assert_eq!(Fields(message).count(), 3);
        assert_eq!(Fields(message).varint(1), None);
    }

    #[test]
    fn malformed_fields_are_errors() {
        assert_eq!(Fields(b"").try_next(), Ok(None));
        for message in [&b"\xff\xff"[..], b"\x08", b"\x0a\x05ab", b"\x7b", b"\x0f"] {
            assert_eq!(Fields(message).try_next(), Err(MalformedField));
        }
    }
}
