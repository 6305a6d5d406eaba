//! Clients that read, write and compare-and-swap a few keys, and record a history for [`crate::linearize`].

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use meridian_etcd_api::etcdserverpb::{
    RangeRequest,
    compare::{CompareResult, TargetUnion},
};
use tonic::{Code, Status};

use crate::{
    client::Client,
    expect,
    linearize::{Action, Operation, Value, Verdict, check},
    request,
};

const OPERATION_INTERVAL: Duration = Duration::from_millis(12);

pub const PREFIX: &str = "register/";

/// State that the clients of one test share.
#[derive(Debug)]
pub struct Registers {
    /// Endpoints, assigned to clients round-robin.
    pub urls: Vec<String>,
    pub seed: u64,
    /// Number of registers.
    pub keys: u64,
    /// The outcome of a call that takes longer is unknown.
    pub timeout: Duration,
    clock: AtomicU64,
    stopped: AtomicBool,
}

impl Registers {
    pub fn new(urls: Vec<String>, seed: u64, keys: u64, timeout: Duration) -> Arc<Self> {
        Arc::new(Self {
            urls,
            seed,
            keys,
            timeout,
            clock: AtomicU64::new(1),
            stopped: AtomicBool::new(false),
        })
    }

    fn tick(&self) -> u64 {
        self.clock.fetch_add(1, Ordering::SeqCst)
    }

    fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::SeqCst)
    }

    pub fn stop(&self) {
        self.stopped.store(true, Ordering::SeqCst);
    }
}

pub fn key(n: u64) -> Bytes {
    format!("{PREFIX}{n}").into()
}

fn value(bytes: &[u8]) -> Result<Value> {
    std::str::from_utf8(bytes)?
        .parse()
        .context("values are numbers")
}

/// Runs one client until [`Registers::stop`]. Returns its operations, each with the number of its register.
pub async fn run_client(registers: Arc<Registers>, client: u64) -> Result<Vec<(u64, Operation)>> {
    let url = &registers.urls[usize::try_from(client)? % registers.urls.len()];
    let mut connection = Client::connect(url)?;
    let mut rng = fastrand::Rng::with_seed(registers.seed ^ client);
    let mut history = Vec::new();
    let mut seen = vec![None; usize::try_from(registers.keys)?];
    let mut pace = tokio::time::interval(OPERATION_INTERVAL);
    while !registers.is_stopped() {
        pace.tick().await;
        let register = rng.u64(0..registers.keys);
        let at = usize::try_from(register)?;
        // The checker requires unique values.
        let new = registers.tick() * 10 + client;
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
        let result =
            tokio::time::timeout(registers.timeout, perform(&connection, register, intent)).await;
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
                connection = Client::connect(url)?;
            }
            Err(_) => {
                record_unknown(&mut history, register, intent, called);
                connection = Client::connect(url)?;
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
fn is_transient(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::Unavailable
            | Code::Unknown
            | Code::Cancelled
            | Code::DeadlineExceeded
            | Code::Internal
    )
}

async fn perform(client: &Client, register: u64, intent: Action) -> Result<Action, Status> {
    let key = key(register);
    match intent {
        Action::Read(_) => {
            let response = client.range(request::get(key)).await?;
            let found = response.kvs.first().map(|kv| value(&kv.value)).transpose();
            Ok(Action::Read(
                found.map_err(|error| Status::data_loss(error.to_string()))?,
            ))
        }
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
                vec![request::op_put(key, new.to_string())],
                vec![],
            );
            let succeeded = Some(client.txn(txn).await?.succeeded);
            Ok(Action::Swap {
                expected,
                new,
                succeeded,
            })
        }
    }
}

/// Reads at random consistency levels, and checks that the revision never decreases on a connection.
pub async fn read_levels(registers: Arc<Registers>, gateway: usize) -> Result<()> {
    let mut rng = fastrand::Rng::with_seed(registers.seed ^ (100 + u64::try_from(gateway)?));
    let mut pace = tokio::time::interval(OPERATION_INTERVAL);
    let mut client = Client::connect(&registers.urls[gateway])?;
    let (mut last_revision, mut answered) = (0, 0_u64);
    while !registers.is_stopped() {
        pace.tick().await;
        let request = RangeRequest {
            serializable: rng.bool(),
            ..request::list(&PREFIX.into())
        };
        let levelled = match rng.u8(0..4) {
            0 => client.with("meridian-min-revision", &last_revision.to_string())?,
            1 => client.with("meridian-max-staleness", "1s")?,
            _ => client.clone(),
        };
        match tokio::time::timeout(registers.timeout, levelled.range(request.clone())).await {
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

/// The operations of all clients, by register.
pub type Histories = BTreeMap<u64, Vec<Operation>>;

/// Fails if a register's history is not linearizable, or if there are too few operations.
pub fn check_linearizable(history: &Histories, at_least: usize) -> Result<()> {
    let (mut all, mut unknown) = (0, 0);
    for (key, operations) in history {
        all += operations.len();
        unknown += operations
            .iter()
            .filter(|operation| operation.returned.is_none())
            .count();
        match check(operations) {
            Verdict::Linearizable => {}
            Verdict::Violated(at) => {
                let near: Vec<_> = operations.iter().filter(|other| near(other, &at)).collect();
                bail!("key {key} is not linearizable at {at:?}; nearby operations: {near:#?}")
            }
            Verdict::Undecided => println!("key {key}: undecided, {} operations", operations.len()),
        }
    }
    println!("{all} operations, {unknown} of unknown outcome");
    ensure!(
        all > at_least,
        "only {all} operations, so the test is inconclusive"
    );
    Ok(())
}

fn near(one: &Operation, other: &Operation) -> bool {
    one.called.abs_diff(other.called) < 40
}
