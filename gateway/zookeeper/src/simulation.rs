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
    proto::{Identity, Request},
    reads::ReadExecutor,
    store::{JOURNAL, Writes},
    tree::{Caller, Session},
    watches::Watches,
};

/// Executes a sequence of request frames, and panics if a restarted gateway would have another tree.
///
/// A frame with an odd xid also triggers a checkpoint. A frame with a negative xid contains a key
/// and a value instead of a request, and they are written directly to the keyspace.
#[doc(hidden)]
pub fn fuzz(input: &[u8]) {
    let (mut simulation, mut input) = (Simulation::new(), Bytes::copy_from_slice(input));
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
        } else if let Ok(request) = decode::<Request>(&mut frame) {
            assert_eq!(decode(&mut request.to_bytes()).as_ref(), Ok(&request));
            if let Request::Auth { credentials, .. } = &request {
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
            for executed in simulation.append(
                0,
                [Command::Request {
                    caller: caller.clone(),
                    xid,
                    request,
                }],
            ) {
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
}

impl Simulation {
    fn new() -> Self {
        let replica = Arc::new(SharedKeyspace::new(Keyspace::new(HistoryLimits::UNLIMITED)));
        Self {
            journal: Journal::load("zk/".to_owned(), replica),
            unexpected_writes: 0,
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
        let mut writes = Writes::default();
        writes.set(
            format!("{JOURNAL}{}", self.journal.store.replica.revision()),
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
mod tests {
    use super::*;
    use crate::{
        proto::{Acl, Error, NewNode},
        tree::Node,
    };

    fn create(caller: Caller, path: &str, flags: i32) -> Command {
        let node = NewNode {
            path: path.to_owned(),
            data: None,
            acl: Acl::world(Acl::ALL),
            flags,
        };
        Command::Request {
            caller,
            xid: 1,
            request: Request::Create { node },
        }
    }

    fn resume(id: i64, last_zxid: i64) -> Command {
        Command::Resume {
            caller: caller(id, 2),
            last_zxid,
        }
    }

    impl Simulation {
        fn run(&mut self, command: Command) -> Result<i64, Error> {
            let executed = self.append(0, [command]).remove(0);
            executed.reply.map(|_| executed.zxid)
        }

        fn children_of_root(&self) -> i32 {
            Node::load(&self.journal.store, "/")
                .unwrap()
                .stat
                .num_children
        }
    }

    #[test]
    fn large_entries_and_sessions_are_split_into_checkpoints_that_etcd_accepts() {
        let mut simulation = Simulation::new();
        let path = format!("/{}", "n".repeat(4000));
        simulation.append(0, (0..250).map(|_| create(caller(1, 1), &path, 3)));
        simulation
            .run(Command::Expire {
                id: 1,
                connection: 1,
            })
            .unwrap();
        assert!(simulation.children_of_root() > 1);
        assert_eq!(simulation.run(resume(1, 0)), Err(Error::SessionExpired));
        simulation
            .run(Command::Expire {
                id: 1,
                connection: 0,
            })
            .unwrap();
        while let Some(bytes) = simulation.checkpoint() {
            assert!(bytes < 1500 << 10);
            simulation.assert_restart_agrees();
        }
        assert_eq!(
            (simulation.children_of_root(), simulation.unexpected_writes),
            (1, 0)
        );
        assert_eq!(simulation.journal.backlog_bytes, 0);
    }

    #[test]
    fn small_requests_cannot_fill_the_memory_with_copies_of_large_acls() {
        let mut simulation = Simulation::new();
        let mut acl = Acl::world(Acl::ALL);
        acl.push(Acl {
            permissions: Acl::READ,
            identity: Identity::new("x509", "=".repeat(16_000)),
        });
        let command = |request| Command::Request {
            caller: caller(1, 1),
            xid: 1,
            request,
        };
        let paths = (0..300).map(|number| format!("/{number}"));
        let nodes = paths.clone().map(|path| NewNode {
            path,
            data: None,
            acl: acl.clone(),
            flags: 0,
        });
        simulation.append(0, nodes.map(|node| command(Request::Create { node })));
        while simulation.checkpoint().is_some() {}

        let update = |path| {
            command(Request::SetData {
                path,
                data: None,
                version: -1,
            })
        };
        let results = simulation.append(
            0,
            paths
                .cycle()
                .take(1000)
                .map(update)
                .chain([create(caller(2, 1), "/lock", 1)]),
        );
        assert!(simulation.journal.backlog_bytes < 6 << 20);
        assert_eq!(results[999].reply, Err(Error::Throttled));
        assert!(results[1000].reply.is_ok());
        while simulation.checkpoint().is_some() {
            simulation.assert_restart_agrees();
        }
        simulation.run(update("/0".to_owned())).unwrap();
    }

    #[test]
    fn forged_records_block_neither_checkpoints_nor_the_reaper() {
        let mut simulation = Simulation::new();
        simulation.append(
            0,
            [
                create(caller(1, 1), "/a", 0),
                create(caller(1, 1), "/a/lock", 1),
            ],
        );
        simulation.checkpoint();
        let mut forged = Writes::default();
        forged.put(
            "nodes//a".to_owned(),
            Node {
                acl: vec![0; 1535 << 10].into(),
                ..Node::default()
            },
        );
        forged.put("sessions/+00000000000000A".to_owned(), Session::default());
        simulation.commit(forged);
        simulation
            .run(Command::Expire {
                id: 1,
                connection: 1,
            })
            .unwrap();
        while let Some(bytes) = simulation.checkpoint() {
            assert!(bytes < 1500 << 10);
        }
        assert_eq!(
            simulation.journal.store.load_all::<Session>("sessions/"),
            []
        );
    }

    #[test]
    fn delayed_commands_of_an_earlier_connection_have_no_effect() {
        let mut simulation = Simulation::new();
        simulation.run(resume(1, 0)).unwrap();
        assert_eq!(
            simulation.run(create(caller(1, 1), "/lock", 1)),
            Err(Error::SessionMoved)
        );
        assert_eq!(
            simulation.run(Command::Expire {
                id: 1,
                connection: 1
            }),
            Err(Error::SessionMoved)
        );
        simulation.run(create(caller(1, 2), "/lock", 1)).unwrap();
    }

    #[test]
    fn expired_lock_holder_cannot_resume_after_its_tombstone_is_purged() {
        let mut simulation = Simulation::new();
        let locked = simulation.run(create(caller(1, 1), "/lock", 1)).unwrap();
        let expired = simulation
            .run(Command::Expire {
                id: 1,
                connection: 1,
            })
            .unwrap();
        simulation.run(Command::Purge { id: 1 }).unwrap();
        assert_eq!(
            simulation.run(resume(1, locked)),
            Err(Error::SessionExpired)
        );
        simulation.run(resume(2, expired)).unwrap();
    }

    #[test]
    fn failover_expires_only_the_sessions_that_saw_lost_writes() {
        let mut simulation = Simulation::new();
        simulation.run(create(caller(1, 1), "/a", 1)).unwrap();
        let last_kept = simulation.run(create(caller(2, 1), "/b", 1)).unwrap();
        simulation.append(10_000, []);
        assert!(simulation.run(resume(1, last_kept)).unwrap() > last_kept + (1 << 32));
        assert_eq!(
            simulation.run(resume(2, last_kept + 1)),
            Err(Error::SessionExpired)
        );
        assert_eq!(
            simulation.journal.store.names("nodes//"),
            ["a", "zookeeper"]
        );
    }
}
