//! Workloads for an etcd endpoint.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::Result;
use bytes::Bytes;
use meridian_etcd_api::{
    Method,
    etcdserverpb::{self as pb, request_op::Request},
};
use parking_lot::Mutex;

use crate::{
    grpc::{Client, Task, frame},
    load::{Schedule, Throughput},
    measure::{Latencies, wait_for},
};

pub(crate) const PREFIX: &str = "/load/";
const WATCH_PREFIX: &str = "/fan/";

/// grpc-proxy caches 2,048 responses. Use far more distinct reads, so that most miss its cache, as in a real keyspace.
const DISTINCT_READS: usize = 1 << 16;
const DISTINCT_WRITES: usize = 1 << 13;

/// Latency is recorded only for every Nth watch event.
const EVENTS_PER_SAMPLE: u64 = 16;

/// Numbered keys under [`PREFIX`] with incompressible values.
#[derive(Clone, Copy, clap::Args)]
pub(crate) struct Dataset {
    /// Number of keys.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(100..))]
    pub(crate) keys: u64,
    /// Length of a key.
    #[arg(long, default_value_t = 42, value_parser = clap::value_parser!(u16).range(16..))]
    pub(crate) key_bytes: u16,
    /// Length of a value.
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(8..))]
    pub(crate) value_bytes: u32,
}

impl Dataset {
    pub(crate) fn new(keys: u64) -> Self {
        Self {
            keys,
            key_bytes: 42,
            value_bytes: 256,
        }
    }

    pub(crate) fn key(self, n: u64) -> Bytes {
        format!(
            "{PREFIX}{n:00$}",
            usize::from(self.key_bytes) - PREFIX.len()
        )
        .into()
    }

    /// Returns a value whose first eight bytes are `stamp`.
    pub(crate) fn value(self, stamp: u64) -> Bytes {
        let mut value = vec![0; self.value_bytes as usize];
        fastrand::Rng::with_seed(stamp).fill(&mut value);
        value[..8].copy_from_slice(&stamp.to_be_bytes());
        value.into()
    }

    /// Writes every key once.
    pub(crate) async fn fill(self, client: &Client) -> Result<()> {
        // Stay within etcd's default limits on operations and bytes per request.
        let batch =
            ((1 << 20) / (u64::from(self.key_bytes) + u64::from(self.value_bytes))).clamp(1, 128);
        let write = async |n| {
            let keys = (n as u64 * batch..self.keys).take(batch as usize);
            let success = keys
                .map(|n| Some(Request::RequestPut(self.put(n))))
                .map(|request| pb::RequestOp { request })
                .collect();
            client
                .call(
                    Method::KvTxn,
                    &pb::TxnRequest {
                        success,
                        ..Default::default()
                    },
                )
                .await
        };
        Schedule::Count(self.keys.div_ceil(batch))
            .run(16, write)
            .await?;
        // After large transactions, etcd 3.4 serves reads ten times slower until its backend commits a batch
        // that writes no keys. Granting and revoking a lease forces such commits.
        let next_commit = || tokio::time::sleep(Duration::from_millis(300));
        next_commit().await;
        let request = pb::LeaseGrantRequest { ttl: 600, id: 0 };
        let pb::LeaseGrantResponse { id, .. } = client.call(Method::LeaseGrant, &request).await?;
        next_commit().await;
        client
            .call::<()>(Method::LeaseRevoke, &pb::LeaseRevokeRequest { id })
            .await?;
        next_commit().await;
        Ok(())
    }

    fn put(self, n: u64) -> pb::PutRequest {
        pb::PutRequest {
            key: self.key(n),
            value: self.value(n),
            ..Default::default()
        }
    }

    pub(crate) fn range(self, first: u64, count: u64, serializable: bool) -> pb::RangeRequest {
        let first = first % (self.keys - count + 1);
        let range_end = if count == 1 {
            Bytes::new()
        } else {
            self.key(first + count)
        };
        pb::RangeRequest {
            key: self.key(first),
            range_end,
            serializable,
            ..Default::default()
        }
    }
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Operation {
    GetSerializable,
    GetLinearizable,
    Range100,
    Put,
    /// Deliver puts to watchers. `in_flight` is the number of watchers.
    Watch,
}

/// An operation with its connections and encoded requests, ready to run.
pub(crate) enum Workload {
    Unary {
        clients: Vec<Client>,
        method: Method,
        requests: Vec<Bytes>,
        in_flight: usize,
    },
    Watch(FanOut),
}

impl Workload {
    /// Prepares `operation` on `clients`. Only [`Operation::Watch`] uses `writer`.
    pub(crate) async fn new(
        operation: Operation,
        data: Dataset,
        clients: &[Client],
        in_flight: usize,
        writer: &Client,
    ) -> Result<Self> {
        let unary = |method, count, encode: &dyn Fn(u64) -> Bytes| {
            let mut random = fastrand::Rng::with_seed(7);
            let requests = (0..count)
                .map(|_| encode(random.u64(..data.keys)))
                .collect();
            Self::Unary {
                clients: clients.to_vec(),
                method,
                requests,
                in_flight,
            }
        };
        let reads = |count, serializable| {
            unary(Method::KvRange, DISTINCT_READS, &|n| {
                frame(&data.range(n, count, serializable))
            })
        };
        Ok(match operation {
            Operation::GetSerializable => reads(1, true),
            Operation::GetLinearizable => reads(1, false),
            Operation::Range100 => reads(100, true),
            Operation::Put => unary(Method::KvPut, DISTINCT_WRITES, &|n| frame(&data.put(n))),
            Operation::Watch => Self::Watch(FanOut::new(data, clients, in_flight, writer).await?),
        })
    }

    pub(crate) async fn run(&mut self, schedule: Schedule) -> Result<Throughput> {
        match self {
            Self::Unary {
                clients,
                method,
                requests,
                in_flight,
            } => {
                let call = async |n: usize| {
                    let request = requests[fastrand::usize(..requests.len())].clone();
                    clients[n % clients.len()]
                        .send(*method, request, |_| ())
                        .await
                };
                schedule.run(*in_flight, call).await
            }
            Self::Watch(fan_out) => fan_out.run(schedule).await,
        }
    }
}

/// Many watchers of one prefix, and a writer that stamps each value with the time.
pub(crate) struct FanOut {
    data: Dataset,
    writer: Client,
    watchers: u64,
    origin: Instant,
    events: Arc<Mutex<(u64, Latencies)>>,
    _streams: Vec<Task>,
}

impl FanOut {
    pub(crate) async fn new(
        data: Dataset,
        clients: &[Client],
        watchers: usize,
        writer: &Client,
    ) -> Result<Self> {
        let origin = Instant::now();
        let events = Arc::<Mutex<(u64, Latencies)>>::default();
        let clients = &clients[..clients.len().min(watchers)];
        let mut streams = Vec::new();
        for (n, client) in clients.iter().enumerate() {
            let events = Arc::clone(&events);
            // Spread the watchers evenly over the clients. The shares add up to `watchers`.
            let watch = client.watch(WATCH_PREFIX, (watchers + n) / clients.len(), move |event| {
                let (count, latencies) = &mut *events.lock();
                *count += 1;
                if count.is_multiple_of(EVENTS_PER_SAMPLE) {
                    latencies.record(
                        origin
                            .elapsed()
                            .saturating_sub(Duration::from_nanos(event.stamp() as u64)),
                    );
                }
            });
            streams.push(watch.await?);
        }
        Ok(Self {
            data,
            writer: writer.clone(),
            watchers: watchers as u64,
            origin,
            events,
            _streams: streams,
        })
    }

    /// Counts delivered events as operations. Fails unless their total is the number of puts times the watchers.
    pub(crate) async fn run(&self, schedule: Schedule) -> Result<Throughput> {
        let started = Instant::now();
        let put = async |n: usize| {
            let value = self.data.value(self.origin.elapsed().as_nanos() as u64);
            self.writer
                .put(format!("{WATCH_PREFIX}{:037}", n % 1000), value)
                .await
                .map(drop)
        };
        let in_flight = if matches!(schedule, Schedule::Rate(..)) {
            256
        } else {
            1
        };
        let expected = schedule.run(in_flight, put).await?.operations * self.watchers;
        wait_for(|| self.events.lock().0 >= expected).await;
        let (operations, latencies) = std::mem::take(&mut *self.events.lock());
        anyhow::ensure!(
            operations == expected,
            "watchers received {operations} events instead of {expected}"
        );
        let per_second = operations as f64 / started.elapsed().as_secs_f64();
        Ok(Throughput {
            operations,
            per_second,
            latency_ms: latencies.percentiles(),
        })
    }
}
