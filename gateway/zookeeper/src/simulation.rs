//! Runs the journal on an in-memory keyspace, for the fuzzer and for tests.

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
};

use bytes::Bytes;
use meridian_keyspace::{Commit, HistoryLimits, Keyspace, Record, SharedKeyspace, record::Fields};
use meridian_runtime::limits::Limiter;
use parking_lot::Mutex;

use crate::{
    acl,
    command::Command,
    connection_handle::ConnectionHandle,
    journal::{CommandResult, EntryHeader, Journal},
    jute::{Encode, decode},
    node::{Caller, Session},
    proto::{ClientRequest, Identity},
    reads::ReadExecutor,
    store::{JOURNAL, Writes},
    watches::Watches,
};

/// Executes a sequence of request frames, and panics if a restarted gateway would have another tree.
///
/// A frame with an odd xid also triggers a checkpoint. A frame with a negative xid contains a key
/// and a value instead of a request, and they are written directly to the keyspace.
#[doc(hidden)]
pub fn fuzz(input: &[u8]) {
    let mut simulation = Simulation::new();
    let mut input = Bytes::copy_from_slice(input);
    let mut caller = caller(1, 1);
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let account = Limiter::new(Default::default()).account(address.ip());
    let conn =
        ConnectionHandle::new(caller.clone(), address, account).expect("no limit is reached");
    let watches = Mutex::<Watches>::default();
    while let Ok(mut frame) = decode::<Bytes>(&mut input)
        && let Ok(xid) = decode::<i32>(&mut frame)
    {
        if xid < 0 {
            let mut writes = Writes::default();
            writes.set(decode(&mut frame).unwrap_or_default(), Some(frame));
            simulation.commit(writes);
        } else if let Ok(request) = decode::<ClientRequest>(&mut frame) {
            assert_eq!(decode(&mut request.to_bytes()).as_ref(), Ok(&request));
            if let ClientRequest::Auth { credentials, .. } = &request {
                caller.identities = vec![
                    acl::digest_identity(credentials),
                    Identity::new(acl::SUPERUSER, ""),
                ];
            }
            let store = &simulation.journal.store;
            let _ = ReadExecutor {
                store,
                watches: &watches,
                conn: &conn,
                identities: &caller.identities,
            }
            .execute(&request);
            let command = Command::request(caller.clone(), xid, request, &mut simulation.values);
            for executed in simulation.append(0, [command]) {
                for event in executed.events {
                    watches
                        .lock()
                        .trigger(executed.zxid, std::time::Instant::now(), event);
                }
            }
        }
        if xid % 2 != 0 {
            simulation.checkpoint();
        }
    }
    simulation.assert_restart_agrees();
}

fn caller(id: i64, connection: i64) -> Caller {
    Caller {
        id,
        session: Session {
            connection,
            timeout_ms: 4000,
            ..Session::default()
        },
        identities: Vec::new(),
    }
}

struct Simulation {
    journal: Journal,
    unexpected_writes: usize,
    /// The large values of the next entry.
    values: Writes,
}

impl Simulation {
    fn new() -> Self {
        let replica = Arc::new(SharedKeyspace::new(Keyspace::new(HistoryLimits::UNLIMITED)));
        Self {
            journal: Journal::load("zk/".to_owned(), replica),
            unexpected_writes: 0,
            values: Writes::default(),
        }
    }

    fn append(
        &mut self,
        epoch: i64,
        commands: impl IntoIterator<Item = Command>,
    ) -> Vec<CommandResult> {
        let mut entry = Vec::from(EntryHeader { epoch, time_ms: 0 }.to_bytes());
        commands
            .into_iter()
            .for_each(|command| command.encode(&mut entry));
        let mut writes = std::mem::take(&mut self.values);
        writes.set(
            format!("{JOURNAL}0.{}", self.journal.store.replica.revision()),
            Some(entry.into()),
        );
        self.commit(writes)
    }

    /// Writes a checkpoint, if one is due, and returns its size.
    fn checkpoint(&mut self) -> Option<usize> {
        let writes = self.journal.checkpoint()?.writes;
        let bytes = writes.bytes;
        self.commit(writes);
        Some(bytes)
    }

    fn commit(&mut self, writes: Writes) -> Vec<CommandResult> {
        let store = &self.journal.store;
        let revision = store.replica.revision().next();
        let records = writes.values.iter().map(|(name, value)| {
            let key = &store.etcd_key(name);
            let Some(value) = value else {
                return Record::tombstone(key, revision);
            };
            let previous = store
                .stored(name)
                .map(|old| (old.fields().create_revision, old.fields().version + 1));
            let (create_revision, version) = previous.unwrap_or((revision, 1));
            Record::new(Fields {
                key,
                value,
                create_revision,
                mod_revision: revision,
                version,
                ..Fields::default()
            })
        });
        let change = store.replica.apply(Commit {
            revision,
            records: records.collect(),
        });
        let mut results = Vec::new();
        let expected = self
            .journal
            .apply(&change.expect("it is the next revision"), &mut |result| {
                results.push(result)
            });
        self.unexpected_writes += usize::from(!expected);
        results
    }

    fn assert_restart_agrees(&self) {
        let contents = |journal: &Journal| {
            let mut keys = Vec::new();
            journal
                .store
                .scan("", |key, value| keys.push((key.to_owned(), value.to_vec())));
            (journal.position.clone(), keys)
        };
        let store = &self.journal.store;
        assert!(
            contents(&self.journal)
                == contents(&Journal::load(
                    store.prefix.clone(),
                    Arc::clone(&store.replica)
                ))
        );
    }
}

#[cfg(test)]
mod tests;
