//! Clients that read, write and compare-and-swap a few keys, and record a history for [`crate::linearize`].

use std::{
    collections::HashMap,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use http::{Method, StatusCode};
use meridian_etcd_api::etcdserverpb::{
    RangeRequest, RangeResponse,
    compare::{CompareResult, TargetUnion},
    response_op::Response,
};
use meridian_gateway_zookeeper::{
    client::Client as ZooKeeper,
    proto::{ClientRequest, Error, Stat},
};
use tokio::task::JoinSet;
use tonic::{Code, Status};

pub use crate::linearize::Histories;
use crate::{
    client::Client,
    consul::Consul,
    expect, hostile,
    linearize::{Action, Operation, Value, violations},
    request,
};

pub(crate) const OPERATION_INTERVAL: Duration = Duration::from_millis(12);

pub const PREFIX: &str = "register/";

/// State that the clients of one test share.
#[derive(Debug)]
pub struct Registers {
    /// Endpoints, assigned to clients round-robin. `consul://ADDRESS` and `zookeeper://ADDRESS` select those protocols.
    pub urls: Vec<String>,
    pub seed: u64,
    /// Number of registers.
    pub keys: u64,
    /// The outcome of a call that takes longer is unknown.
    pub timeout: Duration,
    prefix: String,
    interval: Duration,
    clock: AtomicU64,
    stopped: AtomicBool,
}

impl Registers {
    pub fn new(urls: Vec<String>, seed: u64, keys: u64, timeout: Duration) -> Arc<Self> {
        Self::paced(urls, seed, keys, timeout, PREFIX, OPERATION_INTERVAL)
    }

    /// Like [`Self::new`], with a key prefix and the time between two operations of a client.
    pub fn paced(
        urls: Vec<String>,
        seed: u64,
        keys: u64,
        timeout: Duration,
        prefix: &str,
        interval: Duration,
    ) -> Arc<Self> {
        Arc::new(Self {
            prefix: prefix.to_owned(),
            interval,
            urls,
            seed,
            keys,
            timeout,
            clock: AtomicU64::new(1),
            stopped: AtomicBool::new(false),
        })
    }

    pub(crate) fn tick(&self) -> u64 {
        self.clock.fetch_add(1, Ordering::SeqCst)
    }

    pub fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::SeqCst)
    }

    pub fn stop(&self) {
        self.stopped.store(true, Ordering::SeqCst);
    }
}

/// The clients of some registers. Dropping the value ends them.
#[derive(Debug)]
pub struct RegisterClients {
    /// What the clients share.
    pub registers: Arc<Registers>,
    tasks: JoinSet<Result<Vec<(u64, Operation)>>>,
}

impl RegisterClients {
    /// Starts `count` clients.
    pub fn start(registers: Arc<Registers>, count: usize) -> Self {
        let clients = (0..count as u64).map(|client| run_client(registers.clone(), client));
        Self {
            tasks: clients.collect(),
            registers,
        }
    }

    /// Stops the clients, and returns their operations. Fails if a client has received a wrong response.
    pub async fn stop(self) -> Result<Histories> {
        self.registers.stop();
        let mut histories = Histories::new();
        for operations in self.tasks.join_all().await {
            for (register, operation) in operations? {
                histories.entry(register).or_default().push(operation);
            }
        }
        Ok(histories)
    }
}

enum Connection {
    Etcd(Client),
    Consul(Consul),
    /// The first operation opens the session.
    ZooKeeper(SocketAddr, Option<ZooKeeper>),
}

impl Connection {
    fn open(url: &str) -> Result<Self> {
        if let Some(address) = url.strip_prefix("zookeeper://") {
            return Ok(Self::ZooKeeper(address.parse()?, None));
        }
        Ok(match url.strip_prefix("consul://") {
            Some(address) => Self::Consul(Consul {
                address: address.parse()?,
            }),
            None => Self::Etcd(Client::connect(url)?),
        })
    }
}

fn value(bytes: &[u8]) -> Result<Value> {
    std::str::from_utf8(bytes)?
        .parse()
        .context("values are numbers")
}

/// Runs one client until [`Registers::stop`]. Returns its operations, each with the number of its register.
pub async fn run_client(registers: Arc<Registers>, client: u64) -> Result<Vec<(u64, Operation)>> {
    let url = &registers.urls[usize::try_from(client)? % registers.urls.len()];
    let mut connection = Connection::open(url)?;
    let mut indexes = HashMap::from([(None, 0)]);
    let mut rng = fastrand::Rng::with_seed(registers.seed ^ client);
    let mut history = Vec::new();
    let mut seen = vec![None; usize::try_from(registers.keys)?];
    let mut pace = tokio::time::interval(registers.interval);
    pace.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    while !registers.is_stopped() {
        pace.tick().await;
        let register = rng.u64(0..registers.keys);
        let at = usize::try_from(register)?;
        // The checker requires unique values.
        let new = registers.tick() * 1000 + client;
        let intent = match rng.u8(0..5) {
            0 | 1 => Action::Read(None),
            2 | 3 => Action::Swap {
                expected: seen[at],
                new,
                succeeded: None,
            },
            _ => Action::Write(new),
        };
        let called = registers.tick();
        let key = format!("{}{register}", registers.prefix);
        let call = async {
            match &mut connection {
                Connection::ZooKeeper(address, session) => {
                    let session = match session {
                        Some(session) => session,
                        None => session.insert(open_znodes(*address, &registers).await?),
                    };
                    perform_zookeeper(session, znode(&key), intent, &mut indexes).await
                }
                Connection::Etcd(client) => perform(client, key.into(), intent).await,
                Connection::Consul(consul) => {
                    perform_consul(consul, &key, intent, &mut indexes).await
                }
            }
        };
        let result = tokio::time::timeout(registers.timeout, call).await;
        let returned = registers.tick();
        match result {
            Ok(Ok(action)) => {
                seen[at] = current_value(action).unwrap_or(seen[at]);
                history.push((
                    register,
                    Operation {
                        action,
                        called,
                        returned: Some(returned),
                    },
                ));
            }
            Ok(Err(status)) => {
                ensure!(is_transient(&status), "{intent:?} failed with {status:?}");
                record_unknown(&mut history, register, intent, called);
                connection = Connection::open(url)?;
            }
            Err(_) => {
                record_unknown(&mut history, register, intent, called);
                connection = Connection::open(url)?;
            }
        }
    }
    Ok(history)
}

/// Returns the register's value after `action`, if the result determines it.
fn current_value(action: Action) -> Option<Option<Value>> {
    match action {
        Action::Read(found) => Some(found),
        Action::Write(value)
        | Action::Swap {
            new: value,
            succeeded: Some(true),
            ..
        } => Some(Some(value)),
        Action::Swap { .. } => None,
    }
}

/// A write without a response may have taken effect. A read without one constrains nothing.
fn record_unknown(history: &mut Vec<(u64, Operation)>, register: u64, action: Action, called: u64) {
    if !matches!(action, Action::Read(_)) {
        history.push((
            register,
            Operation {
                action,
                called,
                returned: None,
            },
        ));
    }
}

/// Whether this status is expected while members and gateways fail.
pub(crate) fn is_transient(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::Unavailable
            | Code::Unknown
            | Code::Cancelled
            | Code::DeadlineExceeded
            | Code::Internal
    )
}

/// Consul's swap compares a modify index, so `indexes` has the index of each value that the client has read.
/// A swap of any other value becomes a read.
async fn perform_consul(
    consul: &Consul,
    key: &str,
    intent: Action,
    indexes: &mut HashMap<Option<Value>, u64>,
) -> Result<Action, Status> {
    let (method, query, body) = match intent {
        Action::Write(new) => (Method::PUT, String::new(), new.to_string()),
        Action::Swap { expected, new, .. } if indexes.contains_key(&expected) => (
            Method::PUT,
            format!("?cas={}", indexes[&expected]),
            new.to_string(),
        ),
        Action::Read(_) | Action::Swap { .. } => (Method::GET, String::new(), String::new()),
    };
    let response = consul
        .request(method.clone(), &format!("/v1/kv/{key}{query}"), &body)
        .await;
    let response = response.map_err(|error| Status::unavailable(error.to_string()))?;
    if response.status.is_server_error() {
        return Err(Status::unavailable(response.status.as_str()));
    }
    let mut parse = || {
        if method == Method::GET && response.status == StatusCode::NOT_FOUND {
            return Some(Action::Read(None));
        }
        let body = response.json().ok()?;
        if method == Method::GET {
            let found = value(&BASE64_STANDARD.decode(body[0]["Value"].as_str()?).ok()?).ok()?;
            indexes.insert(Some(found), body[0]["ModifyIndex"].as_u64()?);
            return Some(Action::Read(Some(found)));
        }
        match intent {
            Action::Swap { expected, new, .. } => Some(Action::Swap {
                expected,
                new,
                succeeded: Some(body.as_bool()?),
            }),
            Action::Read(_) | Action::Write(_) => body.as_bool()?.then_some(intent),
        }
    };
    parse().ok_or_else(|| Status::data_loss(format!("unexpected response: {response:?}")))
}

fn znode(key: &str) -> String {
    format!("/{}", key.replace('/', "-"))
}

/// Opens a session, and creates the registers that are missing. An empty znode is an empty register.
async fn open_znodes(address: SocketAddr, registers: &Registers) -> Result<ZooKeeper, Status> {
    let open = async {
        let mut session = hostile::open_session(address).await?;
        let paths = (0..registers.keys).map(|n| znode(&format!("{}{n}", registers.prefix)));
        for response in session
            .pipeline(&paths.map(hostile::create).collect::<Vec<_>>())
            .await?
        {
            ensure!([0, Error::NodeExists as i32].contains(&response.header.error));
        }
        Ok(session)
    };
    open.await
        .map_err(|error| Status::unavailable(error.to_string()))
}

/// Like [`perform_consul`], with the versions of a znode. A read is linearizable because it follows `sync`.
async fn perform_zookeeper(
    session: &mut ZooKeeper,
    path: String,
    intent: Action,
    versions: &mut HashMap<Option<Value>, u64>,
) -> Result<Action, Status> {
    let set = |new: Value, version| ClientRequest::SetData {
        path: path.clone(),
        data: Some(new.to_string().into()),
        version,
    };
    let requests = match intent {
        Action::Write(new) => vec![set(new, -1)],
        Action::Swap { expected, new, .. } if versions.contains_key(&expected) => {
            vec![set(new, versions[&expected] as i32)]
        }
        Action::Read(_) | Action::Swap { .. } => vec![
            ClientRequest::Sync { path: path.clone() },
            ClientRequest::GetData { path, watch: false },
        ],
    };
    let responses = session.pipeline(&requests).await;
    let responses = responses.map_err(|error| Status::unavailable(error.to_string()))?;
    let errors: Vec<_> = responses
        .iter()
        .map(|response| response.header.error)
        .collect();
    let unexpected = || Status::data_loss(format!("unexpected response: {responses:?}"));
    match (intent, &errors[..]) {
        (_, [0, 0]) => {
            let (data, stat): (Option<Bytes>, Stat) =
                responses[1].parse().map_err(|_| unexpected())?;
            let found = data.map(|data| value(&data)).transpose();
            let found = found.map_err(|_| unexpected())?;
            versions.insert(found, stat.version as u64);
            Ok(Action::Read(found))
        }
        (Action::Write(_), [0]) => Ok(intent),
        (Action::Swap { expected, new, .. }, &[error])
            if error == 0 || error == Error::BadVersion as i32 =>
        {
            Ok(Action::Swap {
                expected,
                new,
                succeeded: Some(error == 0),
            })
        }
        _ if errors.contains(&(Error::SessionExpired as i32)) => {
            Err(Status::unavailable("the session has expired"))
        }
        _ => Err(unexpected()),
    }
}

fn found_value(response: &RangeResponse) -> Result<Option<Value>, Status> {
    let found = response.kvs.first().map(|kv| value(&kv.value)).transpose();
    found.map_err(|error| Status::data_loss(error.to_string()))
}

/// A failed swap returns the current value, and is recorded as a read.
async fn perform(client: &Client, key: Bytes, intent: Action) -> Result<Action, Status> {
    match intent {
        Action::Read(_) => found_value(&client.range(request::get(key)).await?).map(Action::Read),
        Action::Write(new) => {
            client.put(request::put(key, new.to_string())).await?;
            Ok(intent)
        }
        Action::Swap { expected, new, .. } => {
            let condition = match expected {
                Some(value) => request::compare(
                    key.clone(),
                    CompareResult::Equal,
                    TargetUnion::Value(value.to_string().into()),
                ),
                None => request::unchanged_since(key.clone(), 0),
            };
            let txn = request::txn_if(
                vec![condition],
                vec![request::op_put(key.clone(), new.to_string())],
                vec![request::op_range(request::get(key))],
            );
            let txn = client.txn(txn).await?;
            match txn.responses.first().and_then(|op| op.response.as_ref()) {
                _ if txn.succeeded => Ok(Action::Swap {
                    expected,
                    new,
                    succeeded: Some(true),
                }),
                Some(Response::ResponseRange(range)) if found_value(range)? != expected => {
                    found_value(range).map(Action::Read)
                }
                _ => Err(Status::data_loss(format!(
                    "the swap should have succeeded: {txn:?}"
                ))),
            }
        }
    }
}

/// Reads at random consistency levels, and checks that the revision never decreases on a connection.
pub async fn check_monotonic_reads(registers: Arc<Registers>, gateway: usize) -> Result<()> {
    let mut rng = fastrand::Rng::with_seed(registers.seed ^ (100 + u64::try_from(gateway)?));
    let mut pace = tokio::time::interval(OPERATION_INTERVAL);
    let mut client = Client::connect(&registers.urls[gateway])?;
    let mut last_revision = 0;
    let mut answered = 0_u64;
    while !registers.is_stopped() {
        pace.tick().await;
        let request = RangeRequest {
            serializable: rng.bool(),
            ..request::list(&registers.prefix.clone().into())
        };
        let reader = match rng.u8(0..4) {
            0 => client.with("meridian-min-revision", &last_revision.to_string())?,
            1 => client.with("meridian-max-staleness", "1s")?,
            _ => client.clone(),
        };
        match tokio::time::timeout(registers.timeout, reader.range(request.clone())).await {
            Ok(Ok(response)) => {
                let revision = expect::revision(response.header.as_ref())?;
                ensure!(
                    revision >= last_revision,
                    "revision {revision} after {last_revision} on one connection: {request:?}"
                );
                let newest = response
                    .kvs
                    .iter()
                    .map(|kv| kv.mod_revision)
                    .max()
                    .unwrap_or(0);
                ensure!(
                    newest <= revision,
                    "mod revision {newest} exceeds the header's revision {revision}"
                );
                last_revision = revision;
                answered += 1;
            }
            Ok(Err(status)) => {
                ensure!(is_transient(&status), "a read failed with {status:?}");
                (client, last_revision) = (Client::connect(&registers.urls[gateway])?, 0);
            }
            Err(_) => (client, last_revision) = (Client::connect(&registers.urls[gateway])?, 0),
        }
    }
    ensure!(answered > 50, "only {answered} reads were answered");
    Ok(())
}

/// Fails if a register's history is not linearizable, or if there are too few operations.
pub fn check_linearizable(history: &Histories, at_least: usize) -> Result<()> {
    let mut dir = tempfile::TempDir::with_prefix("meridian-history-")?;
    let violations = violations(history, &dir.path().join("history.json"))?;
    dir.disable_cleanup(!violations.is_empty());
    ensure!(violations.is_empty(), "not linearizable: {violations:#?}");
    let operations = history.values().flatten();
    let all = operations.clone().count();
    let unknown = operations.filter(|op| op.returned.is_none()).count();
    println!("{all} operations, {unknown} of unknown outcome");
    ensure!(
        all > at_least,
        "only {all} operations, so the test is inconclusive"
    );
    Ok(())
}
