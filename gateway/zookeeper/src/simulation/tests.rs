//! The journal, checkpoints and sessions on an in-memory keyspace.

use super::*;
use crate::{
    node::Node,
    proto::{Acl, Error, NewNode, Operations},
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
        request: ClientRequest::Create { node },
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

    /// Runs a multi, and restarts the gateway between some of the checkpoints. Returns the bytes written to etcd.
    fn store_multi(&mut self, operations: impl Iterator<Item = ClientRequest>) -> usize {
        let operations = Operations(operations.collect());
        let command = Command::request(
            caller(1, 1),
            1,
            ClientRequest::Multi { operations },
            &mut self.values,
        );
        let mut written = self.values.bytes + command.to_bytes().len();
        self.run(command).unwrap();
        for number in 0.. {
            let Some(bytes) = self.checkpoint() else {
                break;
            };
            assert!(bytes < 200 << 10);
            written += bytes;
            self.assert_restart_agrees();
            if number % 3 == 1 {
                self.journal =
                    Journal::load("zk/".to_owned(), Arc::clone(&self.journal.store.replica));
            }
        }
        assert_eq!(
            (self.unexpected_writes, self.journal.store.count("undo/")),
            (0, 0)
        );
        written
    }

    fn children_of_root(&self) -> i32 {
        Node::load(&self.journal.store, "/")
            .unwrap()
            .stat
            .num_children
    }
}

fn new_node(path: String, bytes: usize) -> ClientRequest {
    let data = Some(vec![1; bytes].into());
    let acl = Acl::world(Acl::ALL);
    ClientRequest::Create {
        node: NewNode {
            path,
            data,
            acl,
            flags: 0,
        },
    }
}

fn set(path: &str, bytes: usize) -> ClientRequest {
    ClientRequest::SetData {
        path: path.to_owned(),
        data: Some(vec![2; bytes].into()),
        version: -1,
    }
}

fn delete(path: String) -> ClientRequest {
    ClientRequest::Delete { path, version: -1 }
}

#[test]
fn large_multi_is_stored_in_parts_and_survives_a_restart_after_each() {
    let mut simulation = Simulation::new();
    let paths = || (0..600).map(|number| format!("/{number}"));
    simulation.store_multi(paths().map(|path| new_node(path, 10)));
    simulation.store_multi(paths().map(|path| set(&path, path.len() % 2 * 2000)));
    assert_eq!(simulation.children_of_root(), 601);
    simulation.store_multi(paths().map(delete));
    assert_eq!(
        (
            simulation.children_of_root(),
            simulation.journal.store.count("data")
        ),
        (1, 0)
    );
}

#[test]
fn large_value_is_written_once_and_deleted_with_its_last_use() {
    let mut simulation = Simulation::new();
    let mut check = |operations: Vec<ClientRequest>, length: Option<usize>| {
        let written = simulation.store_multi(operations.into_iter());
        let store = &simulation.journal.store;
        let data = Node::load(store, "/a")
            .ok()
            .and_then(|node| node.data(store, "/a"));
        assert_eq!(
            (data.map(|data| data.len()), store.count("data")),
            (length, length.is_some().into())
        );
        written
    };
    assert!(check(vec![new_node("/a".into(), 100_000)], Some(100_000)) < 103_000);
    check(
        vec![set("/a", 5), set("/a", 3000), set("/a", 4000)],
        Some(4000),
    );
    check(vec![set("/a", 5000), set("/missing", 6000)], Some(4000));
    check(vec![set("/a", 5)], Some(5));
    check(vec![set("/a", 3000), delete("/a".into())], None);
}

#[test]
fn large_entries_and_sessions_are_split_into_checkpoints_that_etcd_accepts() {
    let mut simulation = Simulation::new();
    let path = format!("/{}", "n".repeat(60_000));
    simulation.append(0, (0..150).map(|_| create(caller(1, 1), &path, 3)));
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
    simulation.append(0, nodes.map(|node| command(ClientRequest::Create { node })));
    while simulation.checkpoint().is_some() {}

    let update = |path| {
        command(ClientRequest::SetData {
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
