//! A steady write load, sent directly to the home cluster.
//!
//! The plain load mixes puts, deletes, range deletes, multi-key transactions and lease revocations. `varied` has every
//! kind of revision. After a failed write, a writer switches to the next member.

mod varied;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, Result};
use bytes::Bytes;
use meridian_etcd_api::etcdserverpb::{PutRequest, TxnRequest};
use tokio::{
    task::JoinSet,
    time::{MissedTickBehavior, timeout},
};

use crate::{
    client::Client,
    request,
    wait::{TIMEOUT, eventually, within},
};

/// Prefix of all keys of the plain load.
pub const PREFIX: &str = "load/";

const KEYS: u64 = 300;

const WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// Long enough that leases end only when they are revoked.
const TTL_SECONDS: i64 = 3_600;

#[derive(Debug, Default)]
pub struct Writers {
    stopped: Arc<AtomicBool>,
    acknowledged: Arc<AtomicU64>,
    tasks: JoinSet<()>,
}

impl Writers {
    /// Starts one writer of the plain load.
    pub fn start(urls: &[String], writes_per_second: u32, seed: u64) -> Result<Self> {
        let mut writers = Self::default();
        let writer = writers.new_writer(urls, 0, seed)?;
        writers
            .tasks
            .spawn(writer.run(Load::Plain, writes_per_second));
        Ok(writers)
    }

    /// Starts a writer of the varied load for each member, and another writer for large prefix deletes.
    pub fn start_varied(urls: &[String], writes_per_second: u32, seed: u64) -> Result<Self> {
        let mut writers = Self::default();
        for member in 0..urls.len() {
            let writer = writers.new_writer(urls, member, seed)?;
            writers
                .tasks
                .spawn(writer.run(Load::Varied, writes_per_second));
        }
        let writer = writers.new_writer(urls, urls.len(), seed)?;
        writers.tasks.spawn(writer.fill_and_clear());
        Ok(writers)
    }

    /// Stops writing and returns the number of acknowledged writes.
    pub async fn stop(self) -> Result<u64> {
        self.stopped.store(true, Ordering::Relaxed);
        within(TIMEOUT, "the writers end", self.tasks.join_all()).await?;
        Ok(self.acknowledged.load(Ordering::Relaxed))
    }

    fn new_writer(&self, urls: &[String], number: usize, seed: u64) -> Result<Writer> {
        let clients = urls.iter().map(|url| Client::connect(url));
        Ok(Writer {
            clients: clients.collect::<Result<_>>()?,
            member: number,
            rng: fastrand::Rng::with_seed(seed.wrapping_add(number as u64)),
            leases: Vec::new(),
            stopped: self.stopped.clone(),
            acknowledged: self.acknowledged.clone(),
        })
    }

    /// Writes a marker key through any member that responds, and returns its revision.
    pub async fn write_marker(urls: &[String]) -> Result<i64> {
        eventually(TIMEOUT, "the home accepts a write", || async {
            let mut error = None;
            for url in urls {
                let client = Client::connect(url)?;
                let put = client.put(request::put(format!("{PREFIX}mark"), "x"));
                match within(Duration::from_millis(500), "a put", put).await {
                    Ok(Ok(response)) => return Ok(response.header.context("no header")?.revision),
                    Ok(Err(status)) => error = Some(anyhow::Error::from(status)),
                    Err(timeout) => error = Some(timeout),
                }
            }
            Err(error.context("no member")?)
        })
        .await
    }
}

#[derive(Clone, Copy)]
enum Load {
    Plain,
    Varied,
}

struct Writer {
    clients: Vec<Client>,
    member: usize,
    rng: fastrand::Rng,
    leases: Vec<i64>,
    stopped: Arc<AtomicBool>,
    acknowledged: Arc<AtomicU64>,
}

impl Writer {
    async fn run(mut self, load: Load, writes_per_second: u32) {
        let mut clock = tokio::time::interval(Duration::from_secs(1) / writes_per_second.max(1));
        // Avoid a burst of writes after an election.
        clock.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while !self.is_stopped() {
            clock.tick().await;
            let written = match load {
                Load::Plain => timeout(WRITE_TIMEOUT, self.write()).await,
                Load::Varied => timeout(varied::WRITE_TIMEOUT, self.write_varied()).await,
            };
            self.record(matches!(written, Ok(Ok(()))));
        }
    }

    fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Relaxed)
    }

    fn client(&self) -> Client {
        self.clients[self.member % self.clients.len()].clone()
    }

    fn record(&mut self, is_acknowledged: bool) {
        if is_acknowledged {
            self.acknowledged.fetch_add(1, Ordering::Relaxed);
        } else {
            self.member += 1;
        }
    }

    fn key(&mut self) -> Bytes {
        format!("{PREFIX}{:04}", self.rng.u64(..KEYS)).into()
    }

    fn put(&mut self, lease: i64) -> PutRequest {
        let len = if self.rng.u8(..) < 8 { 20_000 } else { 150 };
        let value: Bytes = std::iter::repeat_with(|| self.rng.alphanumeric() as u8)
            .take(len)
            .collect();
        PutRequest {
            key: self.key(),
            value,
            lease,
            ..Default::default()
        }
    }

    async fn write(&mut self) -> Result<()> {
        let client = self.client();
        match self.rng.u8(..100) {
            0..70 => drop(client.put(self.put(0)).await?),
            70..80 => drop(client.delete(request::delete(self.key())).await?),
            80..81 => {
                let prefix = format!("{PREFIX}{:03}", self.rng.u64(..KEYS / 10));
                drop(client.delete(request::delete_all(&prefix.into())).await?);
            }
            81..92 => drop(client.txn(self.multi_key_txn()).await?),
            92..97 => self.put_with_lease(&client).await?,
            _ => self.revoke(&client).await?,
        }
        Ok(())
    }

    fn multi_key_txn(&mut self) -> TxnRequest {
        let first = self.rng.u64(..KEYS);
        let puts = (0..self.rng.u64(2..12)).map(|n| {
            let put = self.put(0);
            let key = format!("{PREFIX}{:04}", (first + n) % KEYS).into();
            request::op_put_request(PutRequest { key, ..put })
        });
        request::txn(puts.collect())
    }

    async fn put_with_lease(&mut self, client: &Client) -> Result<()> {
        let lease = client.grant(TTL_SECONDS).await?;
        self.leases.push(lease);
        for _ in 0..3 {
            client.put(self.put(lease)).await?;
        }
        Ok(())
    }

    async fn revoke(&mut self, client: &Client) -> Result<()> {
        if !self.leases.is_empty() {
            let id = self.leases.remove(0);
            client.revoke(id).await?;
        }
        Ok(())
    }
}
