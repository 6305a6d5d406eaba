//! Sends the same input to ZooKeeper and to two gateways, and compares all replies and events.
//!
//! `MERIDIAN_ZOOKEEPER_SEEDS=0..2000` selects the random sequences.

use std::{collections::BTreeMap, env, net::SocketAddr, time::SystemTime};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use fastrand::Rng;
use futures_util::future::{join_all, try_join_all};
use meridian_gateway_zookeeper::{
    client::{Client, Response},
    digest_identity,
    jute::{Decode, Encode, Raw, decode},
    proto::{
        Acl, ClientRequest, ConnectRequest, Error, Identity, MultiHeader, NewNode, Operations,
        Stat, WatchLists,
    },
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use crate::fixture::*;

const STEPS: usize = 40;
const CLIENTS: usize = 3;
const USERS: [&str; 2] = ["ann:1", "bob:2"];
const PATHS: [&str; 7] = ["", "/a", "/b", "/a/a", "/a/b", "/b/a", "/a/a/a"];

/// Only this client has persistent watches, and no others. ZooKeeper 3.8 loses watches when one
/// connection has different kinds on a path (ZOOKEEPER-4466).
const PERSISTENT_WATCHER: usize = 2;

#[tokio::test]
async fn replies_and_events_match_zookeeper() -> Result<()> {
    if !has_zookeeper()? {
        return Ok(());
    }
    let (zookeeper, etcd) = tokio::try_join!(ZooKeeper::start(), start_etcd())?;
    let start = || start_gateway(etcd.endpoint(0), "container_check_interval = \"1h\"");
    let ((one, a), (other, b)) = tokio::try_join!(start(), start())?;
    compare_handshakes(zookeeper.address, a).await?;
    compare_malformed_requests(zookeeper.address, a).await?;

    let seeds = env::var("MERIDIAN_ZOOKEEPER_SEEDS").unwrap_or_else(|_| "0..32".to_owned());
    let (first, end) = seeds.split_once("..").context("expected FIRST..END")?;
    for seeds in (first.parse::<u64>()?..end.parse()?)
        .collect::<Vec<_>>()
        .chunks(16)
    {
        let sequences = seeds.iter().map(|&seed| async move {
            compare_sequence(seed, [zookeeper.address; 2], [a, b])
                .await
                .with_context(|| format!("seed {seed}"))
        });
        let failures: Vec<_> = join_all(sequences)
            .await
            .into_iter()
            .filter_map(Result::err)
            .collect();
        failures.iter().for_each(|failure| println!("{failure:#}"));
        ensure!(failures.is_empty(), "{} sequences differ", failures.len());
    }
    for gateway in [one, other] {
        let name = "meridian_zookeeper_unexpected_writes_total";
        ensure!(
            meridian_tests::plain_http::metric(gateway.admin, name).await? == 0.0,
            "the gateways computed different trees"
        );
    }
    Ok(())
}

#[derive(Debug)]
enum Step {
    Send(Vec<ClientRequest>),
    /// Resumes the session on a server, and restores watches on these paths as of an earlier step.
    Reconnect {
        server: usize,
        steps_ago: usize,
        data: String,
        children: String,
    },
    NewSession,
}

async fn compare_sequence(
    seed: u64,
    zookeeper: [SocketAddr; 2],
    gateways: [SocketAddr; 2],
) -> Result<()> {
    let mut generator = Generator {
        rng: Rng::with_seed(seed),
        root: format!("/{seed}"),
        client: 0,
    };
    let (mut expected, mut actual) = tokio::try_join!(Side::new(zookeeper), Side::new(gateways))?;
    let mut step = Step::Send(vec![create(&generator.root, PERSISTENT)]);
    let mut history = String::new();
    for _ in 0..STEPS {
        let client = generator.client;
        let reference = expected.as_in_3_9(client, &step).await?;
        let (theirs, ours) = tokio::try_join!(
            expected.perform(client, reference.as_ref().unwrap_or(&step)),
            actual.perform(client, &step)
        )?;
        history += &format!("client {client}: {step:?}\n");
        ensure!(
            theirs == ours,
            "{history}ZooKeeper: {theirs:?}\nMeridian:  {ours:?}"
        );
        ensure!(
            expected.zxids.values().eq(actual.zxids.values()),
            "{history}the zxids are in a different order"
        );
        step = generator.step();
    }
    Ok(())
}

/// The clients of one implementation.
struct Side {
    servers: [SocketAddr; 2],
    clients: Vec<Client>,
    /// Numbers the zxids in the order in which they first appeared in a stat.
    zxids: BTreeMap<i64, i64>,
    zxid_after_step: Vec<i64>,
}

impl Side {
    async fn new(servers: [SocketAddr; 2]) -> Result<Self> {
        let clients = try_join_all((0..CLIENTS).map(|index| connect(servers[index % 2]))).await?;
        Ok(Self {
            servers,
            clients,
            zxids: BTreeMap::new(),
            zxid_after_step: Vec::new(),
        })
    }

    /// ZooKeeper 3.8.0 does not check the ACL for `exists`. Returns a `getData` instead if the check would fail.
    async fn as_in_3_9(&mut self, index: usize, step: &Step) -> Result<Option<Step>> {
        if let Step::Send(requests) = step
            && let [ClientRequest::Exists { path, watch }] = &requests[..]
            // `exchange` uses no xid, so both sides keep the same ones.
            && self.clients[index].exchange(&frame((0, get(path))), 1).await?[0].header.error == Error::NoAuth as i32
        {
            let path = path.clone();
            let watch = *watch;
            return Ok(Some(Step::Send(vec![ClientRequest::GetData {
                path,
                watch,
            }])));
        }
        Ok(None)
    }

    /// Returns a description of all replies and events.
    async fn perform(&mut self, index: usize, step: &Step) -> Result<Vec<String>> {
        let client = &mut self.clients[index];
        let mut seen = Vec::new();
        match step {
            Step::Send(requests) => {
                let mut zxid = client.session.last_zxid;
                for (request, response) in requests.iter().zip(client.pipeline(requests).await?) {
                    let Response {
                        header,
                        mut body,
                        events_before,
                    } = response;
                    ensure!(
                        header.zxid >= zxid || matches!(request, ClientRequest::Auth { .. }),
                        "the zxid decreased"
                    );
                    zxid = header.zxid;
                    let result = if header.error == 0 {
                        self.describe(request.tag(), &mut body)?
                    } else {
                        String::new()
                    };
                    seen.push(format!(
                        "xid {} error {} after {events_before} events: {result} {body:?}",
                        header.xid, header.error
                    ));
                }
            }
            Step::Reconnect {
                server,
                steps_ago,
                data,
                children,
            } => {
                *client = open(self.servers[*server], &client.session, false).await?;
                let last_zxid = *self
                    .zxid_after_step
                    .iter()
                    .nth_back(*steps_ago)
                    .unwrap_or(&0);
                let lists = WatchLists {
                    last_zxid,
                    data: vec![data.clone()],
                    children: vec![children.clone()],
                    exists: Vec::new(),
                };
                seen.push(
                    run(client, &[ClientRequest::SetWatches { lists }]).await?[0]
                        .events_before
                        .to_string(),
                );
            }
            Step::NewSession => {
                run(client, &[ClientRequest::CloseSession]).await?;
                *client = connect(self.servers[index % 2]).await?;
            }
        }
        try_join_all(self.clients.iter_mut().map(|client| client.call(sync()))).await?;
        self.zxid_after_step.push(self.clients[0].session.last_zxid);
        for client in &mut self.clients {
            let mut events = std::mem::take(&mut client.events);
            if matches!(step, Step::NewSession) {
                // ZooKeeper deletes ephemeral nodes in hash order.
                events.sort();
            }
            seen.push(format!("{events:?}"));
        }
        Ok(seen)
    }

    /// Consumes the parts of a result that cannot be compared byte by byte.
    fn describe(&mut self, opcode: i32, body: &mut Bytes) -> Result<String> {
        fn sorted<T: Decode + Ord + std::fmt::Debug>(body: &mut Bytes) -> Result<String> {
            let mut items: Vec<T> = decode(body)?;
            items.sort();
            Ok(format!("{items:?}"))
        }
        Ok(match opcode {
            -1 => i32::decode(body)?.to_string(),
            1 => decode(body)?,
            3 | 5 | 7 => self.stat(body)?,
            4 | 15 | 19 | 21 => {
                format!("{:?} {}", Option::<Bytes>::decode(body)?, self.stat(body)?)
            }
            6 => sorted::<(i32, (String, String))>(body)? + &self.stat(body)?,
            8 | 103 => sorted::<String>(body)?,
            12 => sorted::<String>(body)? + &self.stat(body)?,
            107 => sorted::<(String, String)>(body)?,
            14 | 22 => {
                let mut text = String::new();
                while let MultiHeader {
                    opcode,
                    error,
                    done: false,
                } = decode(body)?
                {
                    text += &format!("({opcode} {error} {})", self.describe(opcode, body)?);
                }
                text
            }
            _ => String::new(),
        })
    }

    fn stat(&mut self, body: &mut Bytes) -> Result<String> {
        let mut stat = Stat::decode(body)?;
        for zxid in [&mut stat.czxid, &mut stat.mzxid, &mut stat.pzxid] {
            let next = self.zxids.len() as i64;
            *zxid = *self.zxids.entry(*zxid).or_insert(next);
        }
        ensure!(
            stat.mtime == stat.ctime || (stat.version > 0 && stat.mtime > stat.ctime),
            "{stat:?}"
        );
        let now = SystemTime::UNIX_EPOCH.elapsed()?.as_millis() as i64;
        for time in [&mut stat.ctime, &mut stat.mtime] {
            *time = (now - *time) / 600_000;
        }
        if let Some(owner) = self
            .clients
            .iter()
            .position(|client| client.session.session == stat.ephemeral_owner)
        {
            stat.ephemeral_owner = owner as i64 + 1;
        }
        Ok(format!("{stat:?}"))
    }
}

struct Generator {
    rng: Rng,
    root: String,
    client: usize,
}

impl Generator {
    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.rng.usize(..choices.len())]
    }

    fn step(&mut self) -> Step {
        self.client = self.rng.usize(..CLIENTS);
        match self.rng.u8(..30) {
            0 => Step::NewSession,
            1 | 2 if self.client != PERSISTENT_WATCHER => Step::Reconnect {
                server: self.rng.usize(..2),
                steps_ago: self.rng.usize(..6),
                data: self.path(),
                children: self.path(),
            },
            // ZooKeeper answers a login ahead of earlier requests, so it is sent alone.
            3 | 4 => Step::Send(vec![login(self.pick(&USERS))]),
            // ZooKeeper may check the writes directly behind this one against the previous ACL.
            5..9 => Step::Send(vec![ClientRequest::SetAcl {
                path: self.path(),
                acl: self.acl(),
                version: self.pick(&[-1, 0, 1]),
            }]),
            9..12 => Step::Send(vec![ClientRequest::Exists {
                path: self.path(),
                watch: self.client != PERSISTENT_WATCHER && self.rng.bool(),
            }]),
            _ => Step::Send(self.several(1, Self::request)),
        }
    }

    fn several<T>(&mut self, min: usize, one: fn(&mut Self) -> T) -> Vec<T> {
        (0..self.rng.usize(min..5)).map(|_| one(self)).collect()
    }

    fn path(&mut self) -> String {
        let odd = [
            "/",
            "/a/",
            "//a",
            "/.",
            "/a/..",
            "/\0",
            "/\u{1}",
            "/é",
            "/\u{e000}",
            "/a0000000001",
        ];
        let known = self.rng.usize(2..=PATHS.len());
        let suffix = if self.rng.u8(..15) == 0 {
            self.pick(&odd)
        } else {
            self.pick(&PATHS[..known])
        };
        format!("{}{suffix}", self.root)
    }

    fn acl(&mut self) -> Vec<Acl> {
        if self.rng.u8(..5) > 0 {
            return Acl::world(Acl::ALL);
        }
        self.several(0, |this| {
            let (scheme, id) = match this.rng.u8(..12) {
                0 => this.pick(&[
                    ("world", "me"),
                    ("digest", "ann"),
                    ("ip", "host"),
                    ("other", "x"),
                ]),
                _ => this.pick(&[
                    ("world", "anyone"),
                    ("auth", ""),
                    ("ip", "127.0.0.0/8"),
                    ("ip", "10.0.0.1"),
                ]),
            };
            let user = digest_identity(this.pick(&USERS).as_bytes());
            Acl {
                permissions: this.rng.i32(0..32),
                identity: if this.rng.u8(..3) == 0 {
                    user
                } else {
                    Identity::new(scheme, id)
                },
            }
        })
    }

    /// Returns a write that is valid both alone and in a multi.
    fn write(&mut self) -> ClientRequest {
        let mut path = self.path();
        let version = self.pick(&[-1, -1, -1, 0, 1, 2]);
        let data = self
            .pick(&[None, Some(""), Some("x"), Some("longer")])
            .map(Bytes::from);
        if path == self.root {
            path += "/b";
        }
        let node = NewNode {
            path: path.clone(),
            data: data.clone(),
            acl: self.acl(),
            flags: self.pick(&[0, 0, 0, 0, 1, 2, 3]),
        };
        match self.rng.u8(..12) {
            0..4 => ClientRequest::Create { node },
            4 => ClientRequest::CreateContainer {
                node: NewNode { flags: 4, ..node },
            },
            5 => ClientRequest::CreateTtl {
                node: NewNode {
                    flags: self.pick(&[5, 6]),
                    ..node
                },
                ttl_ms: self.pick(&[0, 1 << 30, 1 << 30]),
            },
            6..9 => ClientRequest::Delete { path, version },
            _ => ClientRequest::SetData {
                path,
                data,
                version,
            },
        }
    }

    fn request(&mut self) -> ClientRequest {
        let path = self.path();
        let is_persistent = self.client == PERSISTENT_WATCHER;
        let watch = !is_persistent && self.rng.bool();
        let kind = if is_persistent {
            3
        } else {
            self.rng.i32(1..=3)
        };
        match self.rng.u8(..30) {
            0..4 => ClientRequest::GetData { path, watch },
            4 => ClientRequest::GetChildren { path, watch },
            5 | 6 => ClientRequest::GetChildren2 { path, watch },
            7 => ClientRequest::GetAcl { path },
            10 => ClientRequest::GetAllChildrenNumber { path },
            11 => ClientRequest::GetEphemerals { prefix: path },
            12 => ClientRequest::WhoAmI,
            // No `CheckWatches`: in ZooKeeper 3.8.0 it also finds the watches of other clients.
            13 | 14 => ClientRequest::RemoveWatches { path, kind },
            15..18 if is_persistent => ClientRequest::AddWatch {
                mode: i32::from(!path.ends_with('b')),
                path,
            },
            18 => ClientRequest::MultiRead {
                operations: Operations(self.several(0, |this| {
                    match (this.path(), this.rng.bool()) {
                        (path, true) => get(&path),
                        (path, false) => ClientRequest::GetChildren { path, watch: false },
                    }
                })),
            },
            19..23 => ClientRequest::Multi {
                operations: Operations(self.several(0, |this| match this.rng.u8(..6) {
                    0 => ClientRequest::Check {
                        path: this.path(),
                        version: this.pick(&[-1, 0, 1]),
                    },
                    _ => this.write(),
                })),
            },
            _ => match self.write() {
                ClientRequest::Create { node } if self.rng.bool() => {
                    ClientRequest::Create2 { node }
                }
                write => write,
            },
        }
    }
}

async fn compare_handshakes(zookeeper: SocketAddr, gateway: SocketAddr) -> Result<()> {
    let unknown = ConnectRequest {
        session: 77,
        ..new_session(5000)
    };
    let from_the_future = ConnectRequest {
        last_zxid: 1 << 50,
        ..new_session(5000)
    };
    let rejected = [
        frame(&unknown),
        frame(from_the_future),
        frame(0),
        b"what".into(),
        b"wchp".into(),
        vec![0xff; 4],
    ];
    for input in rejected {
        assert_eq!(
            send_raw(gateway, &input).await?,
            send_raw(zookeeper, &input).await?,
            "{input:?}"
        );
    }
    for input in [frame(new_session(5000)), frame((new_session(99_000), true))] {
        // The length, the protocol version and the timeout.
        let mut heads = [[0; 12]; 2];
        for (address, head) in [zookeeper, gateway].into_iter().zip(&mut heads) {
            let mut stream = TcpStream::connect(address).await?;
            stream.write_all(&input).await?;
            stream.read_exact(head).await?;
        }
        assert_eq!(heads[0], heads[1]);
    }
    Ok(())
}

/// Truncates requests at every length, and sends invalid lengths, opcodes and arguments.
async fn compare_malformed_requests(zookeeper: SocketAddr, gateway: SocketAddr) -> Result<()> {
    let multi = |operation| ClientRequest::Multi {
        operations: Operations(vec![operation]),
    };
    let mut inputs = vec![
        vec![0xff; 4],
        vec![0, 0x20, 0, 0],
        frame((1, 71)),
        frame(((1, 4), -2)),
        frame(((1, 4), i32::MAX)),
    ];
    for request in [
        create("/m", 0),
        get("/m"),
        multi(delete("/m")),
        sync(),
        ClientRequest::SetWatches {
            lists: WatchLists::default(),
        },
    ] {
        let encoded = (1, request).to_bytes();
        inputs.extend((0..encoded.len()).map(|length| frame(Raw(&encoded[..length]))));
    }
    let mut invalid = vec![
        create("/m", 5),
        create("/m", 99),
        multi(multi(sync())),
        ClientRequest::AddWatch {
            path: "/".to_owned(),
            mode: 9,
        },
        ClientRequest::Auth {
            kind: 0,
            scheme: "other".to_owned(),
            credentials: Bytes::new(),
        },
    ];
    for path in [
        "",
        "/",
        "m",
        "/😀",
        "//",
        "//zookeeper",
        "/zookeeper",
        "/zookeeper/",
        "/zookeeper/config",
    ] {
        invalid.extend([create(path, 0), delete(path), get(path)]);
    }
    inputs.extend(invalid.iter().map(|request| frame((1, request))));
    for input in &inputs {
        // `None` stands for a closed connection.
        let send = async |address| {
            let responses = connect(address).await?.exchange(input, 1).await;
            anyhow::Ok(responses.ok().map(|responses| responses[0].header.error))
        };
        let (expected, actual) = tokio::try_join!(send(zookeeper), send(gateway))?;
        assert_eq!(actual, expected, "{}", input.escape_ascii());
    }
    Ok(())
}
