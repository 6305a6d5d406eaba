//! Clients that write through one node and read the key back through another.
//!
//! A client writes each key once and never retries, so a second version means that Meridian repeated a write.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use meridian_tests::{
    client::Client,
    expect,
    installation::Installation,
    request,
    wait::{TIMEOUT, within},
};
use tokio::task::JoinHandle;
use tonic::Code;

const WRITE_INTERVAL: Duration = Duration::from_millis(40);

const CALL_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(crate) struct Callers {
    stopped: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<Result<CallerLog>>>,
}

#[derive(Debug)]
struct CallerLog {
    name: usize,
    /// For each write, its revision if it was acknowledged.
    acks: Vec<Option<i64>>,
    reads: usize,
}

/// Starts one client per node. It reads from the next node.
pub(crate) fn start(regions: &Installation) -> Result<Callers> {
    let stopped = Arc::new(AtomicBool::new(false));
    let mut tasks = Vec::new();
    for (name, node) in regions.gateways.iter().enumerate() {
        let other = &regions.gateways[(name + 1) % regions.gateways.len()];
        let write = node.connect()?;
        let read = other.connect()?;
        tasks.push(tokio::spawn(call(name, write, read, stopped.clone())));
    }
    Ok(Callers { stopped, tasks })
}

fn key(name: usize, turn: usize) -> String {
    format!("via/{name}/{turn:06}")
}

async fn call(
    name: usize,
    write: Client,
    read: Client,
    stopped: Arc<AtomicBool>,
) -> Result<CallerLog> {
    let mut log = CallerLog {
        name,
        acks: Vec::new(),
        reads: 0,
    };
    while !stopped.load(Ordering::Relaxed) {
        let key = key(name, log.acks.len());
        let put = write.put(request::put(key.clone(), "once"));
        let revision = match tokio::time::timeout(CALL_TIMEOUT, put).await {
            Ok(Ok(response)) => Some(expect::revision(response.header.as_ref())?),
            Ok(Err(status)) => {
                let usual = [Code::Unavailable, Code::DeadlineExceeded, Code::Unknown];
                ensure!(
                    usual.contains(&status.code()) || status.code() == Code::Cancelled,
                    "{key} refused with {status:?}"
                );
                None
            }
            Err(_) => None,
        };
        log.acks.push(revision);
        if let Some(revision) = revision {
            log.reads += usize::from(read_back(&read, &key, revision).await?);
        }
        tokio::time::sleep(WRITE_INTERVAL).await;
    }
    Ok(log)
}

/// Checks that a linearizable read sees an acknowledged write. Returns `false` if the read failed.
async fn read_back(read: &Client, key: &str, revision: i64) -> Result<bool> {
    let range = read.range(request::get(key.to_owned()));
    let Ok(Ok(response)) = tokio::time::timeout(CALL_TIMEOUT, range).await else {
        return Ok(false);
    };
    let kv = response.kvs.first();
    let kv = kv.with_context(|| format!("{key} of revision {revision} is missing"))?;
    ensure!(kv.mod_revision == revision, "{key}: {kv:?}, not {revision}");
    Ok(true)
}

/// Stops the clients. Checks that every acknowledged write was applied, and that none was applied twice.
pub(crate) async fn verify(regions: &Installation, callers: Callers) -> Result<()> {
    callers.stopped.store(true, Ordering::Relaxed);
    let home = regions.home()?;
    for task in callers.tasks {
        let log = within(TIMEOUT, "a caller ends", task).await???;
        let prefix = format!("via/{}/", log.name);
        let response = home.range(request::list(&prefix.into())).await?;
        let stored: std::collections::HashMap<_, _> = response
            .kvs
            .iter()
            .map(|kv| (String::from_utf8_lossy(&kv.key).into_owned(), kv))
            .collect();
        for (turn, acks) in log.acks.iter().enumerate() {
            let key = key(log.name, turn);
            let kv = stored.get(&key);
            ensure!(
                kv.is_none_or(|kv| kv.version == 1),
                "{key} was written twice: {kv:?}"
            );
            if let Some(revision) = acks {
                let kv = kv.with_context(|| format!("{key} was acknowledged but is missing"))?;
                expect::same(&key, kv.mod_revision, *revision)?;
            }
        }
        let unknown = log.acks.iter().filter(|acks| acks.is_none()).count();
        println!(
            "caller {}: {} writes, {unknown} not acknowledged, {} reads elsewhere",
            log.name,
            log.acks.len(),
            log.reads
        );
    }
    Ok(())
}
