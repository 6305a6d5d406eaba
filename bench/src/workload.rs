//! Workloads for an etcd endpoint, and the `load` command that runs one of them.

use std::{
    net::{SocketAddr, ToSocketAddrs},
    num::NonZeroUsize,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use bytes::Bytes;
use meridian_etcd_api::{
    Method,
    etcdserverpb::{self as pb, compare, request_op::Request},
};
use parking_lot::Mutex;

use crate::{
    grpc::{Client, Stream, Task, frame},
    load::{Schedule, Throughput},
    measure::{CpuTimer, Latencies, resident_mib, wait_for},
    report::{Goal, Report},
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
                .map(|n| operation(Request::RequestPut(self.put(n))))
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
        let id = grant_lease(client).await?;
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

    fn txn(self, n: u64) -> pb::TxnRequest {
        let exists = pb::Compare {
            result: compare::CompareResult::Greater.into(),
            key: self.key(n),
            ..Default::default()
        };
        pb::TxnRequest {
            compare: vec![exists],
            success: vec![operation(Request::RequestPut(self.put(n)))],
            failure: vec![operation(Request::RequestRange(self.range(n, 1, false)))],
        }
    }
}

#[derive(Clone, Copy, PartialEq, clap::ValueEnum)]
pub(crate) enum Operation {
    GetSerializable,
    GetLinearizable,
    #[value(name = "range-100")]
    Range100,
    #[value(name = "range-100-linearizable")]
    Range100Linearizable,
    Put,
    /// Put the key if it exists, otherwise read it.
    Txn,
    /// Renew leases, with one lease and stream for each operation in flight.
    KeepAlive,
    /// Deliver puts to watchers. --in-flight sets the number of watchers.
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
    KeepAlive(Vec<(Stream, Bytes)>),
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
            Operation::Range100Linearizable => reads(100, false),
            Operation::Put => unary(Method::KvPut, DISTINCT_WRITES, &|n| frame(&data.put(n))),
            Operation::Txn => unary(Method::KvTxn, DISTINCT_WRITES, &|n| frame(&data.txn(n))),
            Operation::Watch => Self::Watch(FanOut::new(data, clients, in_flight, writer).await?),
            Operation::KeepAlive => {
                let mut streams = Vec::new();
                for client in clients.iter().cycle().take(in_flight) {
                    let request = frame(&pb::LeaseKeepAliveRequest {
                        id: grant_lease(client).await?,
                    });
                    let mut stream = client
                        .stream(Method::LeaseKeepAlive, request.clone())
                        .await?;
                    stream.receive().await?;
                    streams.push((stream, request));
                }
                Self::KeepAlive(streams)
            }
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
            Self::KeepAlive(streams) => {
                let renew = async |(stream, request): &mut (Stream, Bytes)| {
                    stream.requests.send_data(request.clone(), false)?;
                    stream.receive().await.map(drop)
                };
                schedule.run_with(streams, renew).await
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
        let (origin, events) = (Instant::now(), Arc::<Mutex<(u64, Latencies)>>::default());
        let (clients, mut streams) = (&clients[..clients.len().min(watchers)], Vec::new());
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

#[derive(clap::Args)]
pub(crate) struct Options {
    operation: Operation,
    /// Endpoints as host:port. Connections are spread over them.
    #[arg(long, default_value = "127.0.0.1:2379", value_delimiter = ',', value_parser = resolve)]
    endpoint: Vec<SocketAddr>,
    /// Endpoint for the puts of `watch` [default: the first endpoint].
    #[arg(long, value_parser = resolve)]
    writer: Option<SocketAddr>,
    /// Write the keys first. Reads need this once.
    #[arg(long)]
    fill: bool,
    #[arg(long, default_value = "8")]
    connections: NonZeroUsize,
    /// Maximum number of concurrent operations.
    #[arg(long, default_value = "64")]
    in_flight: NonZeroUsize,
    /// Operations per second [default: unlimited].
    #[arg(long)]
    rate: Option<f64>,
    /// How long to measure, after a warm-up of one second.
    #[arg(long, default_value = "5s")]
    duration: humantime::Duration,
    /// Report the CPU time and memory of this process.
    #[arg(long)]
    pid: Option<u32>,
    #[command(flatten)]
    data: Dataset,
}

pub(crate) async fn run(options: &Options, report: &Report) -> Result<()> {
    let mut clients = Vec::new();
    for endpoint in options
        .endpoint
        .iter()
        .cycle()
        .take(options.connections.get())
    {
        clients.push(Client::connect(*endpoint).await?);
    }
    let writer = Client::connect(options.writer.unwrap_or(options.endpoint[0])).await?;
    if options.fill {
        options.data.fill(&writer).await?;
    }
    let mut workload = Workload::new(
        options.operation,
        options.data,
        &clients,
        options.in_flight.get(),
        &writer,
    )
    .await?;
    workload
        .run(Schedule::new(options.rate, Duration::from_secs(1)))
        .await?;
    let cpu = CpuTimer::start(options.pid)?;
    let result = workload
        .run(Schedule::new(options.rate, *options.duration))
        .await?;
    report.detail("load", result);
    report.value("throughput", "/s", result.per_second, Goal::None);
    report.value("p99", "ms", result.latency_ms.p99, Goal::None);
    if let Some(pid) = options.pid {
        report.value(
            "CPU per operation",
            "µs",
            cpu.micros_per(result.operations)?,
            Goal::None,
        );
        report.value("resident memory", "MiB", resident_mib(pid)?, Goal::None);
    }
    Ok(())
}

fn resolve(endpoint: &str) -> Result<SocketAddr> {
    let mut addresses = endpoint.trim_start_matches("http://").to_socket_addrs()?;
    addresses.next().context("unknown host")
}

fn operation(request: Request) -> pb::RequestOp {
    pb::RequestOp {
        request: Some(request),
    }
}

async fn grant_lease(client: &Client) -> Result<i64> {
    let request = pb::LeaseGrantRequest { ttl: 600, id: 0 };
    let response: pb::LeaseGrantResponse = client.call(Method::LeaseGrant, &request).await?;
    Ok(response.id)
}
