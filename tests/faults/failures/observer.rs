//! Records what clients of one gateway see, and what each node's status reports.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard},
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use meridian_etcd_api::etcdserverpb::RangeRequest;
use meridian_tests::{
    client::Client,
    inserts::Ledger,
    load::PREFIX,
    request,
    runner::{Journal, Runner},
    wait::{TIMEOUT, poll, retry_unavailable},
    watcher::{Watcher, home_events},
};
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use super::trial::{problems, roles};

/// The pause between two requests of one client.
const PACE: Duration = Duration::from_millis(250);

/// The clients' request timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ProbeKind {
    Write,
    LinearizableRead,
    SerializableRead,
}

#[derive(Default)]
struct Results {
    successes: Vec<Instant>,
    errors: BTreeMap<String, usize>,
}

/// What the clients have observed.
#[derive(Default)]
struct Observations {
    results: BTreeMap<ProbeKind, Results>,
    writes: Ledger,
}

/// The running clients.
pub(super) struct Observer {
    observations: Arc<Mutex<Observations>>,
    tasks: JoinSet<()>,
    watch: Watcher,
    watch_start: i64,
    /// The connection of the serializable reads.
    reader: Client,
}

impl Observer {
    pub(super) async fn start(runner: &Runner, loses_writes: bool) -> Result<Self> {
        let sites = &runner.world.installation;
        let url = sites.gateways[1].endpoint();
        let watch_start = sites.revision("us").await? + 1;
        let watch = if loses_writes {
            // A gateway can only cancel a watch that is open.
            Watcher::on_one_stream("the watch", &url, PREFIX, watch_start)
        } else {
            Watcher::start("the watch", &url, PREFIX, watch_start)
        };
        let mut observer = Self {
            observations: Arc::default(),
            tasks: JoinSet::new(),
            watch,
            watch_start,
            reader: Client::connect(&url)?,
        };
        for (request, client) in [
            (ProbeKind::Write, Client::connect(&url)?),
            (ProbeKind::LinearizableRead, Client::connect(&url)?),
            (ProbeKind::SerializableRead, observer.reader.clone()),
        ] {
            let observations = observer.observations.clone();
            observer.tasks.spawn(send(request, client, observations));
        }
        observer.wait_for_writes().await?;
        let machines = sites.hubs.iter().chain(&sites.gateways);
        for (name, machine) in ["us", "eu", "delegate", "gateway"]
            .into_iter()
            .zip(machines)
        {
            let journal = runner.journal.clone();
            observer
                .tasks
                .spawn(sample_status(name, machine.admin(), journal));
        }
        Ok(observer)
    }

    /// Waits until four more writes are acknowledged.
    pub(super) async fn wait_for_writes(&self) -> Result<()> {
        let acknowledged = || lock(&self.observations).writes.acknowledged();
        let expected = acknowledged() + 4;
        poll("writes are acknowledged", async || {
            ensure!(acknowledged() >= expected);
            Ok(())
        })
        .await
    }

    /// Stops the clients and compares what they saw with the home.
    pub(super) async fn finish(mut self, runner: &Runner, loses_writes: bool) -> Result<()> {
        self.wait_for_writes().await?;
        self.tasks.shutdown().await;
        let Observations { results, writes } = std::mem::take(&mut *lock(&self.observations));
        for (request, Results { successes, errors }) in results {
            let gap = successes.windows(2).map(|pair| pair[1] - pair[0]).max();
            let gap = gap.unwrap_or_default().saturating_sub(PACE);
            runner.note(format!(
                "{request:?}: longest pause {gap:.1?}, errors {errors:?}"
            ));
        }
        // An old connection must not wait for a revision that no longer exists.
        let read = RangeRequest {
            serializable: true,
            ..request::get("first")
        };
        retry_unavailable(|| self.reader.range(read.clone())).await?;
        let home = roles(&runner.world).await?.0.site_etcd()?;
        let stored = home.range(request::list(&PREFIX.into())).await?.kvs;
        let lost = writes.count_lost(&stored);
        runner.note(format!("{lost} acknowledged writes lost"));
        let last = stored.iter().map(|kv| kv.mod_revision).max().unwrap_or(0);
        if !loses_writes {
            writes.check(&stored)?;
            let history = home_events(&home, PREFIX, self.watch_start, last).await?;
            return self.watch.check(&history, last).await;
        }
        ensure!(lost > 0, "no write was lost");
        // The wait fails when the watch is canceled, and the watch's own error shows whether that was the cause.
        drop(self.watch.wait_for(last, TIMEOUT).await);
        let events = self.watch.stop().await;
        let end = events
            .map(|events| events.len())
            .map_err(|error| format!("{error:#}"));
        runner.note(format!("{end:?}"));
        ensure!(
            end.is_err_and(|error| error.contains("cancelled")),
            "the watch was not canceled"
        );
        Ok(())
    }
}

fn lock(observations: &Mutex<Observations>) -> MutexGuard<'_, Observations> {
    observations.lock().expect("the lock is not poisoned")
}

async fn send(request: ProbeKind, client: Client, observations: Arc<Mutex<Observations>>) {
    for n in 0..u64::MAX {
        let key = format!("{PREFIX}{n}");
        let call = async {
            if request == ProbeKind::Write {
                let response = client.put(request::put(key.clone(), "")).await?;
                let revision = response.header.map_or(0, |header| header.revision);
                lock(&observations).writes.acknowledge(key, revision);
                return Ok(());
            }
            let serializable = request == ProbeKind::SerializableRead;
            client
                .range(RangeRequest {
                    serializable,
                    ..request::get(key)
                })
                .await
                .map(drop)
        };
        let error = match timeout(REQUEST_TIMEOUT, call).await {
            Ok(result) => result.err().map(|status| format!("{:?}", status.code())),
            Err(_) => Some("timeout".to_owned()),
        };
        {
            let mut observations = lock(&observations);
            let results = observations.results.entry(request).or_default();
            match error {
                None => results.successes.push(Instant::now()),
                Some(error) => *results.errors.entry(error).or_default() += 1,
            }
        }
        sleep(PACE).await;
    }
}

/// Notes each kind of problem when it first appears.
async fn sample_status(name: &str, admin: SocketAddr, journal: Journal) {
    let mut kinds = BTreeSet::new();
    loop {
        sleep(2 * PACE).await;
        for problem in problems(admin).await.unwrap_or_default() {
            let kind: String = problem
                .chars()
                .filter(|c| c.is_alphabetic())
                .take(24)
                .collect();
            if kinds.insert(kind) {
                journal.note(format!("  {name}: {problem}"));
            }
        }
    }
}
