//! Replaces the cluster id or the raft term in the header of an encoded response.
//!
//! All other fields keep their bytes and their order. Nothing is allocated unless a value changes.

use std::ops::Range;

use bytes::Bytes;
use meridian_etcd_api::fields::{Fields, Value};
use prost::encoding;

use super::HeaderAt;

const CLUSTER_ID: u32 = 1;
const RAFT_TERM: u32 = 4;

/// Sets the cluster id. Returns `None` if that changes nothing or there is no header.
pub(super) fn with_cluster_id(message: &Bytes, id: u64, at: HeaderAt) -> Option<Bytes> {
    patch_response(message, at, CLUSTER_ID, |_| id)
}

/// Adds `offset` to the raft term. Returns `None` if that changes nothing.
pub(super) fn with_term_offset(message: &Bytes, offset: u64, at: HeaderAt) -> Option<Bytes> {
    patch_response(message, at, RAFT_TERM, |term| match term {
        0 => 0,
        term => term.saturating_add(offset),
    })
}

fn patch_response(message: &[u8], at: HeaderAt, number: u32, change: impl FnOnce(u64) -> u64) -> Option<Bytes> {
    let (range, inner) = locate(message, 1, Value::bytes)?;
    let inner = match at {
        HeaderAt::Top => patch_header(inner, number, change)?,
        HeaderAt::Wrapped => patch_response(inner, HeaderAt::Top, number, change)?,
    };
    let mut field = Vec::new();
    encoding::bytes::encode(1, &inner, &mut field);
    Some(splice(message, range, &field))
}

fn patch_header(header: &[u8], number: u32, change: impl FnOnce(u64) -> u64) -> Option<Bytes> {
    let (range, old) = locate(header, number, Value::varint).unwrap_or((0..0, 0));
    let new = change(old);
    (new != old).then(|| {
        let mut field = Vec::new();
        encoding::uint64::encode(number, &new, &mut field);
        splice(header, range, &field)
    })
}

/// Returns the position, including the tag, and the value of the first field with this number.
fn locate<'a, T>(message: &'a [u8], number: u32, read: fn(Value<'a>) -> Option<T>) -> Option<(Range<usize>, T)> {
    let mut fields = Fields(message);
    loop {
        let start = message.len() - fields.0.len();
        let (found, value) = fields.next()?;
        if let Some(value) = read(value).filter(|_| found == number) {
            return Some((start..message.len() - fields.0.len(), value));
        }
    }
}

fn splice(message: &[u8], range: Range<usize>, field: &[u8]) -> Bytes {
    [&message[..range.start], field, &message[range.end..]].concat().into()
}
