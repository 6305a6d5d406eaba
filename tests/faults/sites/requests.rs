//! The stored data, and the clients that lock, list, delete many keys and compact.
//!
//! A client runs until `registers` stops and returns how often it succeeded. A call may fail, but a wrong result is an error.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    sync::{
        Arc,
        atomic::{AtomicI64, AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use futures_util::{StreamExt, TryStreamExt, stream};
use meridian_etcd_api::{
    etcdserverpb::{
        PutRequest, RangeRequest,
        compare::{CompareResult, TargetUnion},
        response_op::Response,
    },
    mvccpb::KeyValue,
    v3lockpb::LockRequest,
};
use meridian_tests::{
    campaign::env_number,
    client::{Client, as_root},
    expect,
    registers::Registers,
    request,
    wait::poll,
};
use tokio::time::{sleep, timeout};

use super::deployment::{CALL_TIMEOUT, Deployment, USERS};

const KEYS_PER_TXN: usize = 125;
const LARGE_VALUES: usize = 3;
const LOCK_TTL_S: i64 = 5;
const LOCK_INTERVAL: Duration = Duration::from_secs(1);
const LIST_INTERVAL: Duration = Duration::from_secs(10);
const DELETE_INTERVAL: Duration = Duration::from_secs(15);
const COMPACT_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug)]
pub(super) struct Size {
    /// Half of them have a lease, and the users share the others.
    pub(super) keys: usize,
    pub(super) sessions: usize,
}

impl Size {
    pub(super) fn from_env() -> Self {
        Self {
            keys: env_number("MERIDIAN_KEYS").unwrap_or(20_000),
            sessions: env_number("MERIDIAN_SESSIONS").unwrap_or(50),
        }
    }

    fn keys_per_user(self) -> usize {
        self.keys / 2 / USERS
    }
}

/// Writes the keys that have no lease.
pub(super) async fn fill(root: &Client, size: Size) -> Result<()> {
    for user in 0..USERS {
        put_many(root, &format!("data/{user}/"), size.keys_per_user(), 0).await?;
    }
    for n in 0..LARGE_VALUES {
        write_large(root, n).await?;
    }
    Ok(())
}

/// Writes one of the values of 1 MB.
pub(super) async fn write_large(client: &Client, n: usize) -> Result<i64> {
    let mut value = vec![0; 1_000_000];
    fastrand::fill(&mut value);
    client
        .write(format!("local/large/{}", n % LARGE_VALUES), value)
        .await
}

/// Takes a lock, and signs a key twice if it still holds it. Nobody else may sign in between.
pub(super) async fn lock(
    client: Client,
    prefix: String,
    registers: Arc<Registers>,
) -> Result<usize> {
    let hold = async || {
        let lease = client.grant(LOCK_TTL_S).await?;
        let name = format!("{prefix}lock").into();
        let key = client.lock(LockRequest { name, lease }).await?.key;
        let is_held = request::compare(
            key.clone(),
            CompareResult::Greater,
            TargetUnion::CreateRevision(0),
        );
        let put = PutRequest {
            prev_kv: true,
            ..request::put(format!("{prefix}holder"), key.clone())
        };
        let sign = request::txn_if(
            vec![is_held],
            vec![request::op_put_request(put)],
            Vec::new(),
        );
        client.txn(sign.clone()).await?;
        sleep(LOCK_INTERVAL / 2).await;
        let second = client.txn(sign).await?.responses.pop();
        // Otherwise the lease expires.
        let _ = client.revoke(lease).await;
        anyhow::Ok((key, second.and_then(|op| op.response)))
    };
    let mut held = 0;
    while !registers.is_stopped() {
        if let Ok(Ok((key, Some(Response::ResponsePut(put))))) = timeout(CALL_TIMEOUT, hold()).await
        {
            let signer = put.prev_kv.map(|kv| kv.value);
            ensure!(
                signer.as_ref() == Some(&key),
                "{signer:?} held the lock together with {key:?}"
            );
            held += 1;
        }
        rest(&registers, LOCK_INTERVAL).await;
    }
    Ok(held)
}

/// Lists the keys of `user` in ten pages.
pub(super) async fn list(
    client: Client,
    user: usize,
    size: Size,
    registers: Arc<Registers>,
) -> Result<usize> {
    let prefix = format!("data/{user}/");
    let total = size.keys_per_user();
    let mut lists = 0;
    while !registers.is_stopped() {
        if let Ok(found) = read_pages(&client, &prefix, 0, total / 10).await {
            let is_intact =
                |(n, kv): (usize, &KeyValue)| kv.key == key(&prefix, n) && kv.version == 1;
            let intact = found
                .iter()
                .enumerate()
                .filter(|entry| is_intact(*entry))
                .count();
            ensure!(
                intact == total && found.len() == total,
                "a list of {prefix} has {} keys, with {intact} of the {total} right ones",
                found.len()
            );
            lists += 1;
        }
        rest(&registers, LIST_INTERVAL).await;
    }
    Ok(lists)
}

/// Adds a hundredth to the keys, and removes them at once: in turn with a range delete and by revoking their lease.
pub(super) async fn delete_many(
    client: Client,
    round: usize,
    size: Size,
    registers: Arc<Registers>,
) -> Result<usize> {
    let total = size.keys / 100;
    let mut deletes = 0;
    for n in (round..).take_while(|_| !registers.is_stopped()) {
        let prefix = format!("round/{round}/many/{n}/");
        let count = RangeRequest {
            count_only: true,
            ..request::list(&prefix.clone().into())
        };
        let attempt = async {
            write_large(&client, n).await?;
            let lease = match n % 2 {
                0 => 0,
                _ => client.grant(3_600).await?,
            };
            put_many(&client, &prefix, total, lease).await?;
            let before = client.range(count.clone()).await?.count;
            match lease {
                0 => _ = client.delete(request::delete_all(&count.key)).await?,
                _ => _ = client.revoke(lease).await?,
            }
            anyhow::Ok((before, client.range(count).await?.count))
        };
        if let Ok((before, after)) = attempt.await {
            ensure!(
                before == total as i64 && after == 0,
                "{prefix} had {before} of {total} keys before their removal, and {after} after it"
            );
            deletes += 1;
        }
        rest(&registers, DELETE_INTERVAL).await;
    }
    Ok(deletes)
}

#[derive(Default)]
pub(super) struct Compactor {
    pub(super) revision: AtomicI64,
    pub(super) compactions: AtomicUsize,
}

impl Compactor {
    /// Compacts at `revision` every minute, or as soon afterwards as it can. Never returns.
    pub(super) async fn run(self: Arc<Self>, client: Client) {
        let mut compacted = 0;
        loop {
            let revision = self.revision.load(Relaxed);
            if revision > compacted && client.compact_at(revision).await.is_ok() {
                compacted = revision;
                self.compactions.fetch_add(1, Relaxed);
                sleep(COMPACT_INTERVAL).await;
            } else {
                sleep(COMPACT_INTERVAL / 20).await;
            }
        }
    }
}

/// Checks that every machine's etcd has the same data of all protocols at `revision`.
pub(super) async fn compare_members(world: &Deployment, revision: i64) -> Result<()> {
    for prefix in [
        "data/",
        "leased/",
        "local/",
        "hostile/",
        "meridian/v1/catalog/",
        "meridian/v1/consul/",
        "meridian/v1/nacos/",
        "meridian/v1/zookeeper/",
    ] {
        let mut all = Vec::new();
        for n in world.members() {
            let member = Client::connect(&as_root(&world.ports[n].member))?;
            let read = || read_pages(&member, prefix, revision, 20_000);
            let found = poll("a member lists its keys", read).await?;
            let mut hasher = DefaultHasher::new();
            for kv in &found {
                (&kv.key, &kv.value, kv.mod_revision, kv.version, kv.lease).hash(&mut hasher);
            }
            all.push((&world.machine(n).id, found.len(), hasher.finish()));
        }
        ensure!(
            all.iter().all(|replica| replica.2 == all[0].2),
            "the counts and hashes of {prefix} differ at revision {revision}: {all:?}"
        );
    }
    Ok(())
}

fn key(prefix: &str, n: usize) -> String {
    format!("{prefix}{n:06}")
}

async fn put_many(client: &Client, prefix: &str, total: usize, lease: i64) -> Result<()> {
    let write = |first: usize| {
        let puts = (first..total.min(first + KEYS_PER_TXN)).map(|n| PutRequest {
            lease,
            ..request::put(key(prefix, n), format!("{n:200}"))
        });
        client.txn(request::txn(puts.map(request::op_put_request).collect()))
    };
    let writes = stream::iter((0..total).step_by(KEYS_PER_TXN)).map(write);
    Ok(writes
        .buffer_unordered(4)
        .map_ok(drop)
        .try_collect()
        .await?)
}

/// Reads all pages at `revision`, or at that of the first page if it is zero.
pub(super) async fn read_pages(
    client: &Client,
    prefix: &str,
    revision: i64,
    limit: usize,
) -> Result<Vec<KeyValue>> {
    let mut next = RangeRequest {
        revision,
        limit: limit as i64,
        ..request::list(&prefix.to_owned().into())
    };
    let mut found = Vec::new();
    loop {
        let page = client.range(next.clone()).await?;
        found.extend(page.kvs);
        if !page.more {
            return Ok(found);
        }
        let last: &KeyValue = found.last().context("an empty page")?;
        next.key = [&last.key[..], b"\0"].concat().into();
        if next.revision == 0 {
            next.revision = expect::revision(page.header.as_ref())?;
        }
    }
}

async fn rest(registers: &Registers, time: Duration) {
    let started = Instant::now();
    while started.elapsed() < time && !registers.is_stopped() {
        sleep(Duration::from_millis(250)).await;
    }
}
