//! Clients that write each key once and never retry, and the check of what they have written.
//!
//! Unlike a register, such a key reveals a lost write even if no client reads it in time. A second version of the key
//! means that Meridian has repeated a write.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use meridian_etcd_api::mvccpb::KeyValue;
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};
use tonic::Code;

use crate::{
    client::Client,
    consul::Consul,
    expect, request,
    wait::{TIMEOUT, within},
};

/// Where etcd stores the global keys of Consul's clients.
pub const CONSUL_PREFIX: &str = "meridian/v1/consul/kv/";

/// The errors that a write may have while processes fail.
const TRANSIENT_CODES: [Code; 4] = [
    Code::Unavailable,
    Code::DeadlineExceeded,
    Code::Unknown,
    Code::Cancelled,
];

/// The writes of keys that are written only once.
#[derive(Debug, Default)]
pub struct Ledger {
    /// Each key as etcd stores it, and the write's revision if the protocol reports it.
    acknowledged: Vec<(String, Option<i64>)>,
    /// The keys of writes that may or may not have been applied.
    unknown: Vec<String>,
    /// How many of the acknowledged writes another gateway has returned right afterwards.
    pub read_back: usize,
}

impl Ledger {
    /// Records an acknowledged write.
    pub fn acknowledge(&mut self, key: String, revision: i64) {
        self.acknowledged.push((key, Some(revision)));
    }

    /// Returns the number of acknowledged writes.
    pub fn acknowledged(&self) -> usize {
        self.acknowledged.len()
    }

    /// Returns the number of writes with an unknown outcome.
    pub fn unknown(&self) -> usize {
        self.unknown.len()
    }

    /// Returns the number of acknowledged writes whose key is not in `stored`.
    pub fn count_lost(&self, stored: &[KeyValue]) -> usize {
        let stored = by_key(stored);
        let keys = self.acknowledged.iter().map(|(key, _)| key.as_bytes());
        keys.filter(|key| !stored.contains_key(key)).count()
    }

    /// Fails unless `stored` has every acknowledged write at its revision, and has no write twice.
    pub fn check(&self, stored: &[KeyValue]) -> Result<()> {
        let stored = by_key(stored);
        let is_intact = |(key, revision): &&(String, Option<i64>)| {
            stored.get(key.as_bytes()).is_some_and(|kv| {
                kv.version == 1 && revision.is_none_or(|revision| revision == kv.mod_revision)
            })
        };
        let acknowledged = self.acknowledged.iter();
        let damaged: Vec<_> = acknowledged.filter(|write| !is_intact(write)).collect();
        if let Some(first) = damaged.first() {
            bail!(
                "{} acknowledged writes were lost or repeated, such as {first:?}, which is stored as {:?}",
                damaged.len(),
                stored.get(first.0.as_bytes())
            );
        }
        for key in &self.unknown {
            let kv = stored.get(key.as_bytes());
            ensure!(
                kv.is_none_or(|kv| kv.version == 1),
                "{key} was written twice: {kv:?}"
            );
        }
        Ok(())
    }
}

/// One client.
#[derive(Debug)]
pub struct Inserter {
    /// Its keys are this prefix and a number.
    pub prefix: String,
    /// The gateway that it writes through.
    pub etcd: Client,
    /// If set, every other write uses Consul's protocol.
    pub consul: Option<Consul>,
    /// If set, a linearizable read through this gateway must return each write that etcd's protocol has acknowledged.
    pub reader: Option<Client>,
    /// Whether a write may fail with any error, as it does with a full disk or an expired token.
    pub allows_any_error: bool,
    /// The pause after each write.
    pub interval: Duration,
    /// The outcome of a call that takes longer is unknown.
    pub timeout: Duration,
}

/// The clients that run. Dropping the value ends them.
#[derive(Debug, Default)]
pub struct Inserts {
    is_stopped: Arc<AtomicBool>,
    tasks: JoinSet<Result<Ledger>>,
}

impl Inserts {
    /// Starts another client.
    pub fn start(&mut self, inserter: Inserter) {
        self.tasks.spawn(inserter.run(self.is_stopped.clone()));
    }

    /// Stops the clients, and returns all their writes. Fails if a client has received a wrong response.
    pub async fn stop(self) -> Result<Ledger> {
        self.is_stopped.store(true, Relaxed);
        let mut all = Ledger::default();
        for ledger in within(TIMEOUT, "the inserts end", self.tasks.join_all()).await? {
            let ledger = ledger?;
            all.acknowledged.extend(ledger.acknowledged);
            all.unknown.extend(ledger.unknown);
            all.read_back += ledger.read_back;
        }
        Ok(all)
    }
}

impl Inserter {
    async fn run(self, is_stopped: Arc<AtomicBool>) -> Result<Ledger> {
        let mut ledger = Ledger::default();
        for number in (0_u64..).take_while(|_| !is_stopped.load(Relaxed)) {
            let key = format!("{}{number:06}", self.prefix);
            match self.consul {
                Some(consul) if number % 2 == 1 => {
                    self.write_consul(consul, &key, &mut ledger).await;
                }
                _ => self.write_etcd(key, &mut ledger).await?,
            }
            sleep(self.interval).await;
        }
        Ok(ledger)
    }

    async fn write_consul(&self, consul: Consul, key: &str, ledger: &mut Ledger) {
        let path = format!("/v1/kv/{key}");
        let stored_key = format!("{CONSUL_PREFIX}{key}");
        match timeout(self.timeout, consul.put(&path, "once")).await {
            Ok(Ok(_)) => ledger.acknowledged.push((stored_key, None)),
            Ok(Err(_)) | Err(_) => ledger.unknown.push(stored_key),
        }
    }

    async fn write_etcd(&self, key: String, ledger: &mut Ledger) -> Result<()> {
        let put = self.etcd.put(request::put(key.clone(), "once"));
        match timeout(self.timeout, put).await {
            Ok(Ok(response)) => {
                let revision = expect::revision(response.header.as_ref())?;
                ledger.read_back += usize::from(self.read_back(&key, revision).await?);
                ledger.acknowledge(key, revision);
            }
            Ok(Err(status)) => {
                ensure!(
                    self.allows_any_error || TRANSIENT_CODES.contains(&status.code()),
                    "{key} was refused with {status:?}"
                );
                ledger.unknown.push(key);
            }
            Err(_) => ledger.unknown.push(key),
        }
        Ok(())
    }

    /// Checks that the reader sees an acknowledged write. Returns `false` if there is no reader, or the read failed.
    async fn read_back(&self, key: &str, revision: i64) -> Result<bool> {
        let Some(reader) = &self.reader else {
            return Ok(false);
        };
        let range = reader.range(request::get(key.to_owned()));
        let Ok(Ok(response)) = timeout(self.timeout, range).await else {
            return Ok(false);
        };
        let kv = response.kvs.first();
        let kv = kv.with_context(|| format!("{key} of revision {revision} is missing"))?;
        ensure!(kv.mod_revision == revision, "{key}: {kv:?}, not {revision}");
        Ok(true)
    }
}

fn by_key(stored: &[KeyValue]) -> HashMap<&[u8], &KeyValue> {
    stored.iter().map(|kv| (&kv.key[..], kv)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_moved_or_repeated_write_fails_the_check() {
        let mut ledger = Ledger::default();
        ledger.acknowledge("acknowledged".to_owned(), 5);
        ledger.unknown.push("unknown".to_owned());
        let stored = |key: &'static str, mod_revision, version| KeyValue {
            key: key.into(),
            mod_revision,
            version,
            ..KeyValue::default()
        };
        let intact = stored("acknowledged", 5, 1);
        assert!(ledger.check(std::slice::from_ref(&intact)).is_ok());
        for damaged in [
            vec![],
            vec![stored("acknowledged", 6, 1)],
            vec![stored("acknowledged", 5, 2)],
            vec![intact, stored("unknown", 7, 2)],
        ] {
            assert!(ledger.check(&damaged).is_err(), "{damaged:?}");
        }
    }
}
