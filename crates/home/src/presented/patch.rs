//! Replaces the cluster id or the raft term in the header of an encoded response.
//!
//! Invariant: all other bytes stay as they are and where they are, unknown fields included; bytes that
//! make no sense are left alone. It allocates only when there is something to change.

use std::ops::Range;

use bytes::{BufMut, Bytes, BytesMut};
use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};

use super::HeaderAt;

/// Field 1 of any message, length-delimited; and of a header, a varint.
const TAG_MESSAGE: u64 = 0x0a;
const TAG_CLUSTER_ID: u64 = 0x08;
const TAG_RAFT_TERM: u64 = 0x20;

/// Bytes of a length or an id at most.
const VARINT_BYTES_MAX: usize = 10;

/// The message with this cluster id; none if it has it already, or has no header.
pub(super) fn with_cluster_id(message: &Bytes, id: u64, at: HeaderAt) -> Option<Bytes> {
    with_number(message, at, TAG_CLUSTER_ID, |_| id)
}

/// Adds `offset` to the raft term; `None` if that changes nothing.
pub(super) fn with_term_offset(message: &Bytes, offset: u64, at: HeaderAt) -> Option<Bytes> {
    with_number(message, at, TAG_RAFT_TERM, |term| match term {
        0 => 0,
        term => term.saturating_add(offset),
    })
}

fn with_number(
    message: &Bytes,
    at: HeaderAt,
    tag: u64,
    change: impl FnOnce(u64) -> u64,
) -> Option<Bytes> {
    let outer = field(message, TAG_MESSAGE)?;
    let header = match at {
        HeaderAt::Top => outer.clone(),
        HeaderAt::Wrapped => within(message, &outer, TAG_MESSAGE)?,
    };
    let known = within(message, &header, tag);
    let stated = match &known {
        Some(index) => decode_varint(&mut message.get(index.clone())?).ok()?,
        None => 0,
    };
    let number = change(stated);
    if stated == number {
        return None;
    }
    let mut out = BytesMut::with_capacity(message.len() + 4 * VARINT_BYTES_MAX);
    let mut new_header = BytesMut::with_capacity(header.len() + 2 * VARINT_BYTES_MAX);
    let (before, after) = match known {
        Some(index) => (header.start..index.start, index.end..header.end),
        // A header without one: it goes first.
        None => (header.start..header.start, header.clone()),
    };
    new_header.put_slice(&message[before.clone()]);
    if after.start == header.start {
        encode_varint(tag, &mut new_header);
    }
    encode_varint(number, &mut new_header);
    new_header.put_slice(&message[after]);
    match at {
        HeaderAt::Top => replace(&mut out, message, 0..message.len(), &outer, &new_header),
        HeaderAt::Wrapped => {
            let mut inner = BytesMut::with_capacity(outer.len() + 2 * VARINT_BYTES_MAX);
            replace(&mut inner, message, outer.clone(), &header, &new_header);
            replace(&mut out, message, 0..message.len(), &outer, &inner);
        }
    }
    Some(out.freeze())
}

/// Appends the bytes of `message` in `whole`, with those of the message field at `old` replaced.
fn replace(
    out: &mut BytesMut,
    message: &[u8],
    complete: Range<usize>,
    old: &Range<usize>,
    new: &[u8],
) {
    // The length stands right before the field's bytes.
    let length_bytes = length_bytes_before(message, old);
    out.put_slice(&message[complete.start..old.start - length_bytes]);
    encode_varint(new.len() as u64, out);
    out.put_slice(new);
    out.put_slice(&message[old.end..complete.end]);
}

/// How many bytes the length in front of a field takes; it need not be the shortest form.
fn length_bytes_before(message: &[u8], field: &Range<usize>) -> usize {
    let shortest = encoded_len_varint(field.len() as u64);
    (shortest..=VARINT_BYTES_MAX)
        .find(|bytes| {
            let start = field.start.checked_sub(*bytes);
            let read = start.and_then(|start| {
                let mut rest = &message[start..field.start];
                let value = decode_varint(&mut rest).ok()?;
                rest.is_empty().then_some(value)
            });
            read == Some(field.len() as u64)
        })
        .unwrap_or(shortest)
}

/// Where the first field with this tag lies in the part of `message` at `part`.
fn within(message: &[u8], part: &Range<usize>, tag: u64) -> Option<Range<usize>> {
    let found = field(message.get(part.clone())?, tag)?;
    Some(part.start + found.start..part.start + found.end)
}

/// Where the value of the first field with this tag lies, without tag and length.
pub(super) fn field(message: &[u8], requested: u64) -> Option<Range<usize>> {
    let mut rest = message;
    while !rest.is_empty() {
        let tag = decode_varint(&mut rest).ok()?;
        let start = message.len() - rest.len();
        let value = match tag & 7 {
            0 => {
                decode_varint(&mut rest).ok()?;
                start..message.len() - rest.len()
            }
            1 => skip(message, &mut rest, 8)?,
            2 => {
                let len = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
                skip(message, &mut rest, len)?
            }
            5 => skip(message, &mut rest, 4)?,
            _ => return None,
        };
        if tag == requested {
            return Some(value);
        }
    }
    None
}

fn skip(message: &[u8], rest: &mut &[u8], len: usize) -> Option<Range<usize>> {
    let start = message.len() - rest.len();
    *rest = rest.get(len..)?;
    Some(start..start + len)
}
