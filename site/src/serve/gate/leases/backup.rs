//! Restores the original TTLs of leases in a snapshot that a client downloads, for example with `etcdctl snapshot save`.
//!
//! A site's etcd holds every lease with a TTL of decades, because the hub expires leases itself. In a snapshot that is restored
//! into plain etcd, those leases would never expire. So the gate edits the database file as it streams through, and replaces the
//! checksum at its end.

use bytes::Bytes;
use futures_util::{StreamExt, stream::BoxStream};
use meridian_etcd_api::etcdserverpb::SnapshotResponse;
use meridian_home::{CallError, Outcome, call::decode};
use meridian_keyspace::LeaseId;
use meridian_standby::{
    bootstrap::{DatabaseError, TtlEditor},
    leases::override_id,
};
use prost::Message;
use tonic::Code;

use super::{Gate, Leases, TTL_MIN_S};

type Messages = BoxStream<'static, Result<Bytes, CallError>>;

/// The part of the snapshot that etcd sends next. It must be tracked, because both the last part of the database and the checksum
/// report zero remaining bytes.
enum Next {
    Database(TtlEditor),
    Checksum(TtlEditor),
    Nothing,
}

impl Gate {
    /// Edits the responses to a `Snapshot` call, so that the leases in the file have their original TTLs.
    pub(in crate::serve::gate) async fn with_original_ttls(&self, messages: Messages) -> Messages {
        self.leases.wait_until_loaded().await;
        let gate = self.this();
        let mut next = Next::Database(TtlEditor::default());
        let edited = messages.map(move |message| {
            let mut part: SnapshotResponse = decode(message?)?;
            next.edit(&mut part, &gate.leases).map_err(|error| {
                let text =
                    format!("meridian: {error}. Try again, and check etcd's log at the home");
                CallError::new(Code::DataLoss, text, Outcome::Unknown)
            })?;
            Ok(part.encode_to_vec().into())
        });
        edited.boxed()
    }
}

impl Next {
    fn edit(&mut self, part: &mut SnapshotResponse, leases: &Leases) -> Result<(), DatabaseError> {
        match std::mem::replace(self, Self::Nothing) {
            Self::Database(mut editor) => {
                let is_last = part.remaining_bytes == 0;
                let new_ttl = |id, granted| plain_ttl(leases, id, granted);
                part.blob = editor.edit(&part.blob, is_last, new_ttl)?.into();
                part.remaining_bytes += editor.held_bytes();
                *self = if is_last {
                    Self::Checksum(editor)
                } else {
                    Self::Database(editor)
                };
            }
            Self::Checksum(editor) => part.blob = editor.finish(&part.blob)?.into(),
            Self::Nothing => return Err(DatabaseError::Invalid("it continues after its end")),
        }
        Ok(())
    }
}

/// Returns the TTL that plain etcd needs for a lease, or `None` if `granted` is correct.
///
/// An override (a lease that only stores the TTL of another lease) gets the shortest TTL, so that it expires soon after a restore.
fn plain_ttl(leases: &Leases, id: LeaseId, granted: i64) -> Option<i64> {
    let table = leases.table.lock();
    if table.overrides.contains_key(&override_id(id)) {
        return Some(TTL_MIN_S);
    }
    table.original_ttl(id, granted)
}
