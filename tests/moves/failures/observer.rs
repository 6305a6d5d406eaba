//! Records what clients of one gateway see, and what each node's status reports.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard},
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use meridian_etcd_api::etcdserverpb::RangeRequest;
use meridian_tests::{
    client::Client,
    request,
    wait::{TIMEOUT, poll, retry_unavailable},
    watcher::{Watcher, compare, home_events},
};
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use super::trial::{Trial, problems};
use crate::load::PREFIX;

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

#[derive(Default)]
struct Entries {
    notes: Vec<(Instant, String)>,
    results: BTreeMap<ProbeKind, Results>,
    acknowledged: Vec<String>,
}

/// The observations of one scenario. Clones share them.
#[derive(Clone)]
pub(super) struct Journal(Arc<Mutex<Entries>>);

impl Journal {
    pub(super) fn new() -> Self {
        Self(Arc::default())
    }

    fn lock(&self) -> MutexGuard<'_, Entries> {
        self.0.lock().expect("the lock is not poisoned")
    }

    pub(super) fn note(&self, text: String) {
        self.lock().notes.push((Instant::now(), text));
    }

    /// Waits until four more writes are acknowledged.
    pub(super) async fn wait_for_writes(&self) -> Result<()> {
        let expected = self.lock().acknowledged.len() + 4;
        poll("writes are acknowledged", async || {
            ensure!(self.lock().acknowledged.len() >= expected);
            Ok(())
        })
        .await
    }
}

impl fmt::Display for Journal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entries = self.lock();
        for (at, text) in &entries.notes {
            writeln!(
                f,
                "{:5.1} s {text}",
                (*at - entries.notes[0].0).as_secs_f64()
            )?;
        }
        for (request, Results { successes, errors }) in &entries.results {
            let gap = successes.windows(2).map(|pair| pair[1] - pair[0]).max();
            let gap = gap.unwrap_or_default().saturating_sub(PACE).as_secs_f64();
            writeln!(
                f,
                "{request:?}: longest pause {gap:.1} s, errors {errors:?}"
            )?;
        }
        Ok(())
    }
}

/// The running clients.
pub(super) struct Observer {
    journal: Journal,
    tasks: JoinSet<()>,
    watch: Watcher,
    watch_start: i64,
    /// The connection of the serializable reads.
    reader: Client,
}

impl Observer {
    pub(super) async fn start(
        trial: &Trial,
        journal: &Journal,
        loses_writes: bool,
    ) -> Result<Self> {
        let url = trial.sites.gateways[1].endpoint();
        let watch_start = trial.sites.revision("us").await? + 1;
        let watch = if loses_writes {
            // A gateway can only cancel a watch that is open.
            Watcher::on_one_stream("the watch", &url, PREFIX, watch_start)
        } else {
            Watcher::start("the watch", &url, PREFIX, watch_start)
        };
        let mut tasks = JoinSet::new();
        for request in [ProbeKind::Write, ProbeKind::LinearizableRead] {
            tasks.spawn(send(request, Client::connect(&url)?, journal.clone()));
        }
        let reader = Client::connect(&url)?;
        tasks.spawn(send(
            ProbeKind::SerializableRead,
            reader.clone(),
            journal.clone(),
        ));
        journal.wait_for_writes().await?;
        for (name, process) in ["us", "eu", "delegate", "gateway"]
            .into_iter()
            .zip(trial.processes())
        {
            tasks.spawn(sample_status(name, process.admin, journal.clone()));
        }
        Ok(Self {
            journal: journal.clone(),
            tasks,
            watch,
            watch_start,
            reader,
        })
    }

    /// Stops the clients and compares what they saw with the home.
    pub(super) async fn finish(mut self, trial: &Trial, loses_writes: bool) -> Result<()> {
        self.journal.wait_for_writes().await?;
        self.tasks.shutdown().await;
        // An old connection must not wait for a revision that no longer exists.
        let read = RangeRequest {
            serializable: true,
            ..request::get("first")
        };
        retry_unavailable(|| self.reader.range(read.clone())).await?;
        let home = trial.roles().await?.0.site_etcd()?;
        let stored = home.range(request::list(&PREFIX.into())).await?.kvs;
        let mut lost = self.journal.lock().acknowledged.clone();
        lost.retain(|key| !stored.iter().any(|kv| kv.key == key.as_bytes()));
        self.journal
            .note(format!("{} acknowledged writes lost", lost.len()));
        ensure!(lost.is_empty() != loses_writes, "lost writes: {lost:?}");
        let last = stored.iter().map(|kv| kv.mod_revision).max().unwrap_or(0);
        let caught_up = self.watch.wait_for(last, TIMEOUT).await;
        let events = self.watch.stop().await;
        if loses_writes {
            let end = events
                .map(|events| events.len())
                .map_err(|error| format!("{error:#}"));
            self.journal.note(format!("{end:?}"));
            ensure!(
                end.is_err_and(|error| error.contains("cancelled")),
                "the watch was not canceled"
            );
            return Ok(());
        }
        compare(
            "the watch",
            &events?,
            &home_events(&home, PREFIX, self.watch_start, last).await?,
        )?;
        caught_up.map(drop)
    }
}

async fn send(request: ProbeKind, client: Client, journal: Journal) {
    for n in 0_u64.. {
        let key = format!("{PREFIX}{n}");
        let call = async {
            if request == ProbeKind::Write {
                client.put(request::put(key.clone(), "")).await?;
                journal.lock().acknowledged.push(key);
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
            let mut entries = journal.lock();
            let results = entries.results.entry(request).or_default();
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
