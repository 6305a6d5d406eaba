//! Serves the status page: its files, this node's history, and the overview of all nodes.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use meridian_admin::{
    overview::{
        history::{SAMPLE_SECONDS, Sample},
        report::{Journal, MOVES_MAX, Observation},
        {self},
    },
    server::PageRoutes,
};
use meridian_conf::{AdminAddress, Conf};
use meridian_delegate::{NodeDocument, NodeName};
use meridian_mirror::status::State;
use meridian_runtime::{TaskGroup, replace_file, unix_secs, unix_time};
use meridian_site::{MoveStatus, drill::Record};
use tokio::sync::Mutex;

use super::{GatewayView, drill, site::drill_record};

/// All viewers share one overview for this long.
const CACHE_TIME: Duration = Duration::from_secs(1);

/// Starts to record the node's history, and returns the page's routes. Without `conf` it offers no drill.
pub fn start(view: &GatewayView, conf: Option<&Conf>, tasks: &TaskGroup) -> PageRoutes {
    let site = conf.and_then(|conf| conf.roles.moving());
    let drill_file = site
        .map(drill_record)
        .or_else(|| drill::result_file(conf?).ok());
    let journal_file = site.map(|site| site.state_dir.join("moves.json"));
    if let Some(conf) = conf {
        let mut overview_data = view.overview_data.lock();
        if let AdminAddress::Tcp(address) = conf.admin.listen {
            (overview_data.admin, overview_data.admin_tls) =
                (Some(address), conf.admin.tls.is_some());
        }
        overview_data.can_drill = drill_file.is_some();
    }
    let drill = conf
        .filter(|_| drill_file.is_some())
        .map(|conf| drill::action(conf, tasks));
    let recording = tasks.token().run_until_cancelled_owned(record_history(
        view.clone(),
        drill_file,
        journal_file,
    ));
    tasks.spawn("history", async move {
        recording.await;
    });
    let collector = Arc::new(Mutex::new(Collector {
        view: view.clone(),
        observation: Observation::default(),
        last: None,
    }));
    let runtime = tokio::runtime::Handle::current();
    PageRoutes {
        files: meridian_admin::FILES,
        drill,
        overview: Box::new(move || {
            let (collector, runtime) = (collector.clone(), runtime.clone());
            Box::pin(async move {
                let mut collector = collector.lock_owned().await;
                // The links belong to the main runtime, not to the admin thread's. The task fills the cache even
                // if the request is cancelled, so cancelling cannot cause extra queries.
                runtime
                    .spawn(async move { collector.overview().await })
                    .await
                    .map_err(|error| error.to_string())
            })
        }),
    }
}

struct Collector {
    view: GatewayView,
    observation: Observation,
    last: Option<(Instant, String)>,
}

impl Collector {
    async fn overview(&mut self) -> String {
        if let Some((_, json)) = self
            .last
            .as_ref()
            .filter(|(time, _)| time.elapsed() < CACHE_TIME)
        {
            return json.clone();
        }
        self.observe().await;
        let json = serde_json::to_string(&overview::assess(&self.observation))
            .expect("all map keys are strings");
        self.last.insert((Instant::now(), json)).1.clone()
    }

    /// Gets the status of all nodes through the home's hub. Also queries each site's hubs directly.
    async fn observe(&mut self) {
        let (view, observation) = (&self.view, &mut self.observation);
        let links = view.upstream.links.as_ref();
        let topology = || links.and_then(|links| links.host().topology().clone());
        let addresses = Vec::from_iter(
            topology()
                .into_iter()
                .flat_map(|record| record.sites.into_values().flatten()),
        );
        let direct = addresses.into_iter().map(|address| async move {
            Some((links?.node().hub_status(&address).await?, address))
        });
        let (direct, relayed) =
            tokio::join!(join_all(direct), async { links?.status_all().await.ok() });
        let (hubs, addresses): (Vec<NodeDocument>, Vec<String>) =
            direct.into_iter().flatten().unzip();
        let names = Vec::from_iter(hubs.iter().map(|hub| hub.node.to_string()));
        let engine = view.engine().status();
        let own = NodeDocument {
            node: NodeName {
                region: engine.region,
                name: engine.node,
            },
            is_hub: view.upstream.site().is_some(),
            document: Ok(view.peer_status()),
        };
        (observation.observer, observation.topology) = (own.node.to_string(), topology());
        observation.update(
            unix_secs(),
            [own]
                .into_iter()
                .chain(hubs)
                .chain(relayed.into_iter().flatten())
                .collect(),
        );
        for (name, address) in names.into_iter().zip(addresses) {
            observation
                .nodes
                .entry(name)
                .and_modify(|hub| hub.address = Some(address));
        }
    }
}

async fn record_history(
    view: GatewayView,
    drill_file: Option<PathBuf>,
    journal_file: Option<PathBuf>,
) {
    let stored = journal_file
        .as_ref()
        .and_then(|file| serde_json::from_slice(&fs::read(file).ok()?).ok());
    let mut journal: Journal = stored.unwrap_or_default();
    let (mut previous, mut previous_time, mut last_epoch) =
        (Sample::default(), Instant::now(), None);
    loop {
        let (sample, engine) = (sample(&view), view.engine().status());
        let seconds = std::mem::replace(&mut previous_time, Instant::now())
            .elapsed()
            .as_secs_f64();
        view.overview_data.lock().history.push(
            unix_secs(),
            std::mem::replace(&mut previous, sample),
            sample,
            seconds,
        );
        if let Some(drill_file) = drill_file.clone() {
            // Record the start of an epoch only if the home was available at the previous sample.
            // Otherwise the epoch may have begun much earlier.
            let new_epoch = last_epoch
                .is_some_and(|last| 0 < last && last < engine.epoch)
                .then_some(engine.epoch);
            last_epoch = engine.home_has_leader.then_some(engine.epoch);
            let is_changed = update_journal(
                &mut journal,
                new_epoch,
                view.site_status().and_then(|site| site.moving),
            );
            let (file, journal, overview_data) = (
                journal_file.clone().filter(|_| is_changed),
                journal.clone(),
                view.overview_data.clone(),
            );
            let storing = tokio::task::spawn_blocking(move || {
                if let Some(Err(error)) = file.map(|file| save(&file, &journal)) {
                    tracing::warn!(%error, "cannot store the history of moves");
                }
                let drill = Record::load(&drill_file).ok().flatten();
                let mut overview_data = overview_data.lock();
                (overview_data.journal, overview_data.drill) = (journal, drill);
            });
            let _ = storing.await;
        }
        // Sleep until the next interval starts, so that delays do not add up and skip an interval.
        let (now, interval) = (unix_time().as_millis() as u64, SAMPLE_SECONDS * 1000);
        tokio::time::sleep(Duration::from_millis(interval - now % interval)).await;
    }
}

fn sample(view: &GatewayView) -> Sample {
    let etcd = view.etcd();
    let lag = view.mirror_status().and_then(|mirror| match mirror.state {
        State::Following => mirror.lag_seconds,
        _ => view.incomplete_seconds(),
    });
    // A site has separate counters as a hub and as a node.
    let links = view.upstream.links.iter().flat_map(|links| {
        [
            view.upstream.site().map(|site| site.hub().status()),
            Some(links.node().status()),
        ]
    });
    Sample {
        lag_ms: lag.map(|seconds| seconds * 1e3),
        staleness_ms: view.engine().staleness().map(|age| age.as_millis() as f64),
        writes: etcd.as_ref().map(|etcd| etcd.writes),
        reads: etcd.as_ref().map(|etcd| etcd.reads_local + etcd.reads_home),
        wan_bytes: links
            .flatten()
            .map(|link| link.wan_in_bytes + link.wan_out_bytes)
            .reduce(|a, b| a + b),
    }
}

/// Returns whether anything was added.
fn update_journal(
    journal: &mut Journal,
    new_epoch: Option<u64>,
    last_move: Option<MoveStatus>,
) -> bool {
    let Journal { moves, epochs } = journal;
    let ended = last_move
        .filter(|last| last.ended.is_some() && moves.iter().all(|known| known.id != last.id));
    let is_changed = new_epoch.is_some() || ended.is_some();
    moves.extend(ended.map(|status| MoveStatus {
        steps: Vec::new(),
        ..status
    }));
    moves.drain(..moves.len().saturating_sub(MOVES_MAX));
    epochs.extend(new_epoch.map(|epoch| (epoch, unix_secs())));
    if epochs.len() > MOVES_MAX {
        epochs.pop_first();
    }
    is_changed
}

fn save(file: &Path, journal: &Journal) -> std::io::Result<()> {
    replace_file(file, &serde_json::to_vec(journal)?)
}
