//! Presents successive home clusters to clients as one cluster.
//!
//! Response headers carry the first home's cluster id and a raft term that grows across moves.
//! Responses also carry the metadata [`EPOCH`]. Everything else is passed on unchanged.

pub mod audit;
#[cfg(test)]
mod tests;

use std::ops::Range;

use bytes::Bytes;
use meridian_etcd_api::{
    Method,
    fields::{Fields, Value},
};
use meridian_revlog::Epoch;
use prost::encoding;

use tonic::metadata::MetadataMap;

use crate::{Reply, ResponseHeader};

/// The raft term that clients see is offset by this much per epoch number. A cluster that holds an election
/// every minute needs two years to reach that many terms.
const TERMS_PER_EPOCH: u64 = 1_000_000;

/// The response metadata that holds the home's epoch.
pub const EPOCH: &str = "meridian-epoch";

const CLUSTER_ID: u32 = 1;
const RAFT_TERM: u32 = 4;

/// Returns the epoch that a hub has added to a response: the one in which the response's revision was read.
pub fn epoch_of(metadata: &MetadataMap) -> Option<Epoch> {
    metadata
        .get(EPOCH)?
        .to_str()
        .ok()?
        .parse()
        .ok()
        .map(Epoch::new)
}

/// Whether `header` comes from the home of a later epoch than `epoch`, as its raft term shows. False for epoch zero,
/// whose terms are etcd's own.
pub fn is_after_epoch(header: &ResponseHeader, epoch: Epoch) -> bool {
    epoch > Epoch::ZERO && header.raft_term / TERMS_PER_EPOCH >= epoch.get()
}

/// The identity under which a hub presents its cluster. The default, for a home without a topology record,
/// changes nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VirtualCluster {
    /// The first home's cluster id.
    pub id: u64,
    /// The epoch in which this cluster is the home.
    pub epoch: Epoch,
}

/// Where a response has its header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HeaderLocation {
    /// In field 1.
    Top,
    /// In field 1 of field 1, as in `RangeStream`.
    Wrapped,
}

impl VirtualCluster {
    /// Rewrites the header of a unary response, and adds the epoch.
    pub fn rewrite_reply(self, method: Method, reply: &mut Reply) {
        reply.message = self.rewrite_message(method, std::mem::take(&mut reply.message));
        self.add_epoch(&mut reply.metadata);
    }

    /// Adds the epoch to the metadata of a response.
    pub fn add_epoch(self, metadata: &mut MetadataMap) {
        if self.epoch > Epoch::ZERO {
            metadata.insert(EPOCH, self.epoch.get().into());
        }
    }

    /// Rewrites the header of an encoded response to `method`.
    pub fn rewrite_message(self, method: Method, message: Bytes) -> Bytes {
        let at = match method {
            Method::KvRangeStream => HeaderLocation::Wrapped,
            _ => HeaderLocation::Top,
        };
        let message = match self.term_offset() {
            0 => message,
            offset => with_term_offset(&message, offset, at).unwrap_or(message),
        };
        match self.id {
            0 => message,
            id => with_cluster_id(&message, id, at).unwrap_or(message),
        }
    }

    /// Rewrites a decoded header.
    pub fn rewrite_header(self, mut header: ResponseHeader) -> ResponseHeader {
        header.raft_term = header.raft_term.saturating_add(self.term_offset());
        if self.id != 0 {
            header.cluster_id = self.id;
        }
        header
    }

    /// Makes the raft term exceed those of all earlier epochs.
    fn term_offset(self) -> u64 {
        self.epoch.previous().get().saturating_mul(TERMS_PER_EPOCH)
    }
}

/// Rewrites the header of an arbitrary message, for `fuzz/`.
#[doc(hidden)]
pub fn fuzz_header(message: &Bytes) {
    for at in [HeaderLocation::Top, HeaderLocation::Wrapped] {
        let _ = with_cluster_id(message, u64::MAX, at);
        let _ = with_term_offset(message, 1 << 40, at);
    }
}

/// Sets the cluster id. Returns `None` if that changes nothing or there is no header.
pub(super) fn with_cluster_id(message: &Bytes, id: u64, at: HeaderLocation) -> Option<Bytes> {
    patch_response(message, at, CLUSTER_ID, |_| id).map(Bytes::from)
}

/// Adds `offset` to the raft term. Returns `None` if that changes nothing.
pub(super) fn with_term_offset(message: &Bytes, offset: u64, at: HeaderLocation) -> Option<Bytes> {
    patch_response(message, at, RAFT_TERM, |term| match term {
        0 => 0,
        term => term.saturating_add(offset),
    })
    .map(Bytes::from)
}

fn patch_response(
    message: &[u8],
    at: HeaderLocation,
    number: u32,
    change: impl FnOnce(u64) -> u64,
) -> Option<Vec<u8>> {
    let (range, inner) = locate(message, 1, Value::bytes)?;
    let inner = match at {
        HeaderLocation::Top => patch_header(inner, number, change)?,
        HeaderLocation::Wrapped => patch_response(inner, HeaderLocation::Top, number, change)?,
    };
    let len = encoding::bytes::encoded_len(1, &inner);
    Some(splice(message, range, len, |out| {
        encoding::bytes::encode(1, &inner, out);
    }))
}

fn patch_header(header: &[u8], number: u32, change: impl FnOnce(u64) -> u64) -> Option<Vec<u8>> {
    let (range, old) = locate(header, number, Value::varint).unwrap_or((0..0, 0));
    let new = change(old);
    if new != old {
        let len = encoding::uint64::encoded_len(number, &new);
        Some(splice(header, range, len, |out| {
            encoding::uint64::encode(number, &new, out);
        }))
    } else {
        None
    }
}

/// Returns the position, including the tag, and the value of the first field with this number.
fn locate<'a, T>(
    message: &'a [u8],
    number: u32,
    read: fn(Value<'a>) -> Option<T>,
) -> Option<(Range<usize>, T)> {
    let mut fields = Fields(message);
    loop {
        let start = message.len() - fields.0.len();
        let (found, value) = fields.next()?;
        if found == number
            && let Some(value) = read(value)
        {
            return Some((start..message.len() - fields.0.len(), value));
        }
    }
}

/// Replaces `range` with the `len` bytes that `encode` appends, with one allocation.
fn splice(
    message: &[u8],
    range: Range<usize>,
    len: usize,
    encode: impl FnOnce(&mut Vec<u8>),
) -> Vec<u8> {
    let mut out = Vec::with_capacity(message.len() - range.len() + len);
    out.extend_from_slice(&message[..range.start]);
    encode(&mut out);
    out.extend_from_slice(&message[range.end..]);
    out
}
