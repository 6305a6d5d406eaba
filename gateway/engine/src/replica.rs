//! The replica's life: bootstrap, follow, mend, rebuild; and when it may be shown.
//!
//! Invariant: a replica is installed only when every page of its snapshot has arrived, and applies
//! whole revisions in order. The old one goes on serving while a new one is built.

mod identity;
mod moved;

use std::{
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use futures_util::StreamExt;
use meridian_keyspace::{Commit, Keyspace, Revision, SharedKeyspace};
use meridian_home::{Anomaly, Follower, Watchdog};
use meridian_revlog::LogError;
use meridian_runtime::Backoff;
use tokio::time::timeout;

use crate::{
    Engine, EpochBase, Mode, metrics,
    status::{BootstrapProgress, Outage},
};

/// Backoff between attempts to reach the source of the log.
const MIN_BACKOFF: Duration = Duration::from_millis(25);
const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// How often a bootstrap tells how far it is.
const PROGRESS_EVERY: Duration = Duration::from_secs(2);

/// How often the home is asked whether authentication is enabled while the replica serves (a
/// probe that is refused says so at once; this finds it where our own certificate is accepted),
/// and while it does not.
const AUTH_ASKED_EVERY: Duration = Duration::from_secs(5);
const AUTH_ASKED_SOON: Duration = Duration::from_millis(500);

/// How long the home may take to say so: above the home's own bound on a call (10 s, and 3 s for a
/// read index), so that its error is seen rather than ours.
const AUTH_DEADLINE: Duration = Duration::from_secs(15);

/// How long the source may take to begin a snapshot, to send one more page of it, or to open the
/// log: twice a home's own bound on a page (25 s).
const SOURCE_DEADLINE: Duration = Duration::from_secs(50);

/// The log is reopened after two idle intervals while the home is ahead. etcd's largest default commit
/// (1.5 MiB) takes 12 s at 1 Mbit/s.
const STALL_INTERVAL: Duration = Duration::from_millis(if cfg!(test) { 100 } else { 8000 });

/// Revisions applied before others get a turn.
const APPLY_TURN: usize = 256;

/// Why a replica has to be built anew.
#[derive(Debug, thiserror::Error)]
enum Rebuild {
    #[error("the home has compacted its history up to {0}, past where the replica stood")]
    Compacted(Revision),
    #[error("the home is another cluster or went back in time")]
    HomeReplaced,
    #[error("epoch {} began at revision {}, to where the replica cannot go back", .0.epoch, .0.base)]
    Parted(EpochBase),
}

/// Which home a replica is of, counted by how often it was replaced.
#[derive(Clone, Copy, Debug, Default)]
struct Origin {
    /// For the replica that is being built.
    replaced: u64,
    /// For the last one installed.
    last: u64,
}

/// Keeps a replica until the engine stops.
pub(crate) async fn run(engine: Arc<Engine>) {
    let stop = engine.tasks.token();
    let auth = watch_auth(&engine);
    let live = async {
        let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
        let mut origin = Origin::default();
        let mut outage = Outage::default();
        let mut replica: Option<Following> = None;
        // The only retry loop between the log and the replica.
        loop {
            if let Some(following) = &mut replica {
                match resume(&engine, following, origin.replaced, &mut backoff).await {
                    Ok(Retry::Now) => continue,
                    Ok(Retry::Later) => {}
                    Err(why) => {
                        tracing::warn!(%why, "rebuilding the replica from a snapshot");
                        metrics::rebuild();
                        replica = None;
                    }
                }
            } else {
                origin.replaced = *engine.home_replaced.borrow();
                match bootstrap(&engine, origin).await {
                    Ok(keyspace) => {
                        origin.last = origin.replaced;
                        outage.end();
                        let held = moved::Held::of(&engine, &keyspace);
                        replica = Some(Following { keyspace, held, last_rollback: None, logged: None });
                        continue;
                    }
                Err(error) => {
                    if outage.should_warn(Instant::now()) {
                        tracing::warn!(error = %error, "cannot bootstrap the replica; trying again");
                    }
                    engine.leadership.set_bootstrap(None);
                    denied(&engine, &error);
                }
            }
            }
            backoff.pause().await;
        }
    };
    tokio::select! {
        () = stop.cancelled() => {}
        () = live => {}
        () = auth => {}
    }
}

/// Loads a snapshot and installs it, unless the home is replaced meanwhile.
async fn bootstrap(engine: &Arc<Engine>, origin: Origin) -> Result<Arc<SharedKeyspace>, LogError> {
    let started = Instant::now();
    let mut snapshot = in_time(engine.log.snapshot()).await??;
    let (revision, keys_total) = (snapshot.revision, snapshot.keys_total);
    let mut records = Vec::new();
    let mut told = started;
    while let Some(page) = in_time(snapshot.pages.next()).await? {
        records.extend(page?);
        if records.len() as u64 > keys_total {
            break;
        }
        let progress = BootstrapProgress {
            keys_done: records.len() as u64,
            keys_total,
        };
        engine.leadership.set_bootstrap(Some(progress));
        if told.elapsed() >= PROGRESS_EVERY {
            told = Instant::now();
            tracing::info!(
                keys_done = progress.keys_done,
                keys_total,
                keys_per_second =
                    (progress.keys_done as f64 / started.elapsed().as_secs_f64()) as u64,
                "bootstrapping the replica"
            );
        }
    }
    if records.len() as u64 != keys_total {
        let have = records.len();
        let text = format!("the snapshot at revision {revision} has {have} of {keys_total} keys");
        return Err(LogError::Unavailable(text));
    }
    *engine.snapshot_write.lock() = identity::newest_write(revision, &records);
    let limits = engine.config.history;
    let derived = engine.derived.clone();
    let built = tokio::task::spawn_blocking(move || {
        let keyspace = SharedKeyspace::new(Keyspace::restore(limits, revision, records));
        let keyspace = Arc::new(keyspace);
        // Before it is installed, so that no view of a replica is ahead of what is derived of it.
        for derived in &derived {
            derived.rebuild(&keyspace);
        }
        keyspace
    });
    let keyspace = built
        .await
        .map_err(|e| LogError::Unavailable(e.to_string()))?;
    if !install(engine, &keyspace, started, origin) {
        let text = "the home was replaced during its snapshot";
        return Err(LogError::Unavailable(text.to_owned()));
    }
    engine.leadership.set_bootstrap(None);
    tracing::info!(%revision, keys = keys_total, took_ms = started.elapsed().as_millis() as u64,
        "the replica is complete");
    metrics::bootstrapped(started.elapsed());
    Ok(keyspace)
}

/// Puts a complete replica in place; its snapshot was taken after `began`, at or above the home's
/// linearizable revision then. One that is not the continuation of the last begins everything
/// anew. False if the home was replaced meanwhile.
fn install(
    engine: &Engine,
    keyspace: &Arc<SharedKeyspace>,
    started: Instant,
    origin: Origin,
) -> bool {
    let revision = keyspace.revision();
    moved::leave_behind(engine, keyspace);
    let continues = origin.replaced == origin.last && revision >= engine.revision();
    if !continues {
        engine.begin_anew();
    }
    engine.freshness.lock().answered(started, revision);
    if !engine.install(keyspace, origin.replaced) {
        return false;
    }
    let compacted = Revision::new(engine.compacted.load(Ordering::SeqCst));
    keyspace.compact(compacted.min(revision));
    if continues {
        engine.watches.restart(revision);
    } else {
        engine.watches.cancel_all(revision);
    }
    applied(engine, keyspace, revision);
    engine.replica_installed.notify_one();
    true
}

async fn in_time<T>(answer: impl Future<Output = T>) -> Result<T, LogError> {
    let late = |_| LogError::Unavailable("the source of the log does not answer".to_owned());
    timeout(SOURCE_DEADLINE, answer).await.map_err(late)
}

/// Tells everybody who waits that the replica stands at `revision`.
fn applied(engine: &Engine, keyspace: &SharedKeyspace, revision: Revision) {
    // A client's compaction takes effect here once everything below it is here.
    let compacted = Revision::new(engine.compacted.load(Ordering::SeqCst));
    if compacted == revision {
        keyspace.compact(compacted);
    }
    let mut freshness = engine.freshness.lock();
    freshness.applied(revision);
    engine.publish_freshness(&freshness);
    drop(freshness);
    engine.reached.load().set(revision.get());
    metrics::applied(revision);
}

struct Following {
    keyspace: Arc<SharedKeyspace>,
    held: moved::Held,
    last_rollback: Option<EpochBase>,
    /// The revision at which a failure was last logged.
    logged: Option<Revision>,
}

enum Retry {
    Now,
    Later,
}

/// Rolls back lost revisions, then applies the log until it fails.
async fn resume(engine: &Arc<Engine>, following: &mut Following, replaced: u64, backoff: &mut Backoff) -> Result<Retry, Rebuild> {
    let Following { keyspace, held, last_rollback, logged } = following;
    if let Some(epoch_start) = held.diverged(engine, keyspace) {
        if !moved::go_back(engine, keyspace, epoch_start).await {
            return Err(Rebuild::Parted(epoch_start));
        }
        // The source has sent the lost revisions again, so it has not seen the move yet.
        if last_rollback.replace(epoch_start) == Some(epoch_start) {
            return Ok(Retry::Later);
        }
        backoff.reset();
    }
    held.read_again(engine, keyspace);
    let mut replacements = engine.home_replaced.subscribe();
    let Err(error) = tokio::select! {
        ended = follow(engine, keyspace, backoff, held) => ended,
        () = held.has_parted(engine, keyspace) => return Ok(Retry::Now),
        _ = replacements.wait_for(|times| *times != replaced) => return Err(Rebuild::HomeReplaced),
    };
    match error {
        LogError::Compacted { compacted } => Err(Rebuild::Compacted(compacted)),
        LogError::Diverged { epoch, base } => {
            let epoch_start = EpochBase { epoch, base };
            engine.observe_epochs([epoch_start]);
            held.diverged(engine, keyspace).map(|_| Retry::Now).ok_or(Rebuild::Parted(epoch_start))
        }
        LogError::Denied(_) | LogError::Unavailable(_) => {
            let from = keyspace.revision().next();
                if logged.replace(from) != Some(from) {
                    tracing::info!(error = %error, %from, "the log stream ended; resuming");
                }
                denied(engine, &error);
            Ok(Retry::Later)
        }
    }
}

async fn follow(engine: &Engine, keyspace: &SharedKeyspace, backoff: &mut Backoff, held: &moved::Held) -> Result<std::convert::Infallible, LogError> {
    if let Some(write) = engine.last_write() && in_time(engine.log.has_lost(&write)).await?? {
        engine.discard_replica();
        return Err(LogError::Compacted { compacted: Revision::ZERO });
    }
    let follower = Follower::open(&*engine.log, keyspace.revision().next(), Some(held.epoch()), SOURCE_DEADLINE).await?;
    let mut follower = follower.on_anomaly(|anomaly| match anomaly {
        Anomaly::Duplicate => metrics::duplicate(),
        Anomaly::Gap => metrics::gap(),
    });
    metrics::log_opened();
    let mut watchdog = Watchdog::new(STALL_INTERVAL, STALL_INTERVAL);
    loop {
        let commits = watchdog.next(&mut follower, || async { engine.freshness.lock().owed() }).await?;
        backoff.reset();
        for (n, commit) in commits.into_iter().enumerate() {
            apply(engine, keyspace, commit, held)?;
        if n % APPLY_TURN == APPLY_TURN - 1 {
            tokio::task::yield_now().await;
        }
    }
    }
}

fn apply(engine: &Engine, keyspace: &SharedKeyspace, commit: Commit, held: &moved::Held) -> Result<(), LogError> {
    let revision = commit.revision;
    if held.is_lost(engine, &commit) {
        metrics::gap();
        return Err(LogError::Unavailable(format!("the source still offers revision {revision}, which was lost in a failover")));
    }
    let change = keyspace.apply(commit).expect("the follower delivers consecutive revisions");
                held.applied(engine, &change);
                for derived in &engine.derived {
                    derived.apply(&change);
                }
                engine.watches.dispatch(&change);
                applied(engine, keyspace, revision);
    Ok(())
}

fn denied(engine: &Engine, error: &LogError) {
    if matches!(error, LogError::Denied(_)) {
        engine.forward_all();
    }
}

/// Lets the replica be shown only while the home says that authentication is off.
async fn watch_auth(engine: &Arc<Engine>) {
    loop {
        let generation = engine.auth_generation.load(Ordering::SeqCst);
        if let Ok(Some(enabled)) = timeout(AUTH_DEADLINE, ask_auth(engine)).await {
            engine.auth_is(enabled, generation);
        }
        let mode = engine.mode();
        let pause = if mode == Mode::Local {
            AUTH_ASKED_EVERY
        } else {
            AUTH_ASKED_SOON
        };
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = engine.replica_installed.notified() => {}
            _ = engine.wait_for_mode_change(mode) => {}
        }
    }
}

/// Whether authentication is enabled, if the home tells. A member that lags may still say that it
/// is not, so the replica is opened only after a linearizable call without credentials was
/// accepted too; by then it is also known which cluster the home is.
async fn ask_auth(engine: &Engine) -> Option<bool> {
    // A refused probe is proof enough, and saves etcd a raft proposal.
    let is_refused = engine.requires_auth() && engine.leadership.refused_for_auth();
    if is_refused || engine.home.auth_enabled().await.ok()? {
        return Some(true);
    }
    if engine.mode() == Mode::Local {
        return Some(false);
    }
    match engine.probes.join().await {
        Ok(_) => Some(false),
        Err(error) => error.is_auth_required().then_some(true),
    }
}
