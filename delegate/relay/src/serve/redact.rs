//! Removes the keys that a subscriber's certificate does not allow from the log that is sent to it.
//!
//! Unrestricted subscribers get the hub's compressed batches unchanged. For a certificate that is restricted to key prefixes, each
//! batch has to be decoded, filtered and compressed again.

use meridian_keyspace::{KeyScope, Record, Revision};
use meridian_revlog::{Batch, DecodeError, Decoder, Encoder, Epoch};

use crate::relay::new_encoder;

/// A key that does not exist. A revision with no visible change is sent as a deletion of this key, because the log's
/// revisions must be contiguous and never empty.
const PLACEHOLDER: &[u8] = b"meridian/v1/redacted";

/// Whether a node restricted to `scope` receives `record`. Every node needs the topology record.
pub(super) fn is_visible(scope: &KeyScope, record: &Record) -> bool {
    scope.contains(record.key()) || record.key() == meridian_revlog::topology::KEY
}

/// Decodes batches, filters them and encodes them again for one subscriber.
pub(super) struct Redactor {
    scope: KeyScope,
    decoder: Decoder,
    encoder: Encoder,
    next: Revision,
}

impl Redactor {
    pub(super) fn new(scope: KeyScope, from: Revision, epoch: Epoch) -> Self {
        Self {
            scope,
            decoder: Decoder::new(),
            encoder: new_encoder(epoch),
            next: from,
        }
    }

    /// Returns the filtered batch, or `None` if the subscriber already has all its revisions.
    pub(super) fn redact(&mut self, batch: &Batch) -> Result<Option<Batch>, DecodeError> {
        let mut commits = self.decoder.decode(batch)?;
        commits.retain(|commit| commit.revision >= self.next);
        if commits.is_empty() {
            return Ok(None);
        }
        self.next = batch.last().next();
        for commit in &mut commits {
            commit
                .records
                .retain(|record| is_visible(&self.scope, record));
            if commit.records.is_empty() {
                commit
                    .records
                    .push(Record::tombstone(PLACEHOLDER, commit.revision));
            }
        }
        if self.encoder.config().epoch != batch.epoch() {
            self.encoder = new_encoder(batch.epoch());
        }
        Ok(Some(self.encoder.encode(&commits)))
    }
}
