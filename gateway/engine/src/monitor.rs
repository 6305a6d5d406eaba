//! Starts the engine's tasks. Those defined here probe the home and track whether it requires a login.
//!
//! - `probe_anonymously` always runs. It serves linearizable reads while authentication is off, and measures the
//!   home's availability. If the home rejects a probe for lack of a login, anonymous reads stop at once.
//! - `track_mode` asks the home whether authentication is enabled, and sets the gateway's `Mode`.
//! - `maintain_authorization` runs while authentication is enabled. It keeps the copy of the permissions current,
//!   and sends the probes that need a login.
//!
//! Mistaking "enabled" for "disabled" would open the replica to everyone. So one rejection is enough to require a
//! login, but allowing anonymous reads needs a successful linearizable call without a login.

use std::{
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Duration,
};

use futures_util::TryFutureExt;
use meridian_home::{EtcdError, Home, ReadIndex};
use meridian_revlog::Log;
use meridian_runtime::{TaskGroup, next_tick, tick};
use metrics::counter;
use tokio::{
    sync::Notify,
    time::{Instant, timeout},
};

use crate::{
    engine::{Engine, EngineConfig},
    metrics::{HANDLES, PROBE_FAILURES},
    mode::Mode,
    probe::{ProbePurpose, ProbeResult},
    replication::{DerivedState, Replicator},
};

/// How often the authentication setting is checked. Local mode checks less often, because a rejected
/// probe normally shows that authentication was enabled. The check is still needed if the home accepts
/// this node's certificate as a login, and therefore rejects no probes.
const AUTH_CHECK_INTERVAL: Duration = Duration::from_millis(500);
const LOCAL_AUTH_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// How often an idle node checks its login while [`probe_for_users`] keeps the staleness current.
const LOGIN_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// This timeout is longer than the `Home`'s timeouts for a call and a read index together.
const AUTH_CHECK_TIMEOUT: Duration = Duration::from_secs(15);

impl Engine {
    /// Starts an engine. It loads the replica in the background.
    pub fn start(
        config: EngineConfig,
        home: Arc<dyn Home>,
        log: Arc<dyn Log>,
        tasks: &TaskGroup,
    ) -> Arc<Self> {
        Self::start_with_derived(config, home, log, Vec::new(), tasks)
    }

    /// Starts an engine that also keeps `derived` up to date.
    pub fn start_with_derived(
        config: EngineConfig,
        home: Arc<dyn Home>,
        log: Arc<dyn Log>,
        derived: Vec<Arc<dyn DerivedState>>,
        tasks: &TaskGroup,
    ) -> Arc<Self> {
        let engine = Arc::new(Self::new(config, home, log.clone(), tasks.child("engine")));
        let tasks = &engine.tasks;
        let replicator = Replicator::new(engine.clone(), log, derived);
        let installed = Arc::clone(&replicator.installed);
        tasks.spawn_until_stopped("replica", replicator.run());
        tasks.spawn_until_stopped("probes", probe_anonymously(engine.clone()));
        tasks.spawn_until_stopped("floors", engine.clone().probe_floors());
        tasks.spawn_until_stopped("mode", track_mode(engine.clone(), installed));
        tasks.spawn_until_stopped("quotas", engine.quotas().clone().run());
        tasks.spawn_until_stopped("auth", maintain_authorization(engine.clone()));
        engine
    }
}

async fn probe_anonymously(engine: Arc<Engine>) {
    let send = |purpose| match purpose {
        ProbePurpose::Read => engine.home().read_index(ReadIndex::Anonymous),
        ProbePurpose::Staleness => engine.home().read_index(ReadIndex::Shared),
    };
    let observe = |result: &ProbeResult| {
        engine.record_probe(result);
        engine.health.record(result.as_ref().err());
        match result {
            Ok(probe) => {
                HANDLES.probes.increment(1);
                HANDLES.probe_seconds.record(probe.sent.elapsed());
            }
            Err(error) => {
                counter!(PROBE_FAILURES).increment(1);
                if error.is_auth_required() {
                    engine.mode.require_auth();
                }
            }
        }
    };
    let next = || next_probe(&engine);
    engine.probes.anonymous.run(next, send, observe).await;
}

fn next_probe(engine: &Engine) -> Instant {
    next_tick(
        engine
            .probes
            .bounded_reads
            .next_interval(engine.probe_interval()),
    )
}

/// Allows anonymous reads of the replica only while the home reports that authentication is off.
async fn track_mode(engine: Arc<Engine>, replica_installed: Arc<Notify>) {
    loop {
        let generation = engine.mode.auth_generation.load(SeqCst);
        if let Ok(Some(enabled)) = timeout(AUTH_CHECK_TIMEOUT, is_auth_enabled(&engine)).await {
            engine.mode.apply_auth_check(generation, || match enabled {
                true => Mode::Authorizing,
                false if engine.replica.is_usable() => Mode::Local,
                false => Mode::Starting,
            });
        }
        let mode = engine.mode();
        let interval = match mode {
            Mode::Local => LOCAL_AUTH_CHECK_INTERVAL,
            Mode::Starting | Mode::Authorizing => AUTH_CHECK_INTERVAL,
        };
        tokio::select! {
            () = tick(interval) => {}
            () = replica_installed.notified() => {}
            _ = engine.wait_for_mode_change(mode) => {}
        }
    }
}

/// Returns whether authentication is enabled on the home, or `None` if the home is unavailable.
async fn is_auth_enabled(engine: &Engine) -> Option<bool> {
    // A rejected probe already shows that authentication is enabled. Skipping the call saves etcd a raft proposal.
    let is_rejected = engine.requires_auth() && engine.health.rejects_anonymous_probes();
    if is_rejected || engine.home().auth_enabled().await.ok()? {
        return Some(true);
    }
    if engine.mode() == Mode::Local {
        return Some(false);
    }
    // A lagging etcd member can wrongly report "off", so a linearizable call must confirm the answer. That call also
    // provides the cluster id, which the first local response needs.
    match engine.probes.anonymous.join().await {
        Ok(_) => Some(false),
        Err(error) if error.is_auth_required() => Some(true),
        Err(_) => None,
    }
}

/// Keeps the permissions and the staleness current while authentication is enabled.
async fn maintain_authorization(engine: Arc<Engine>) {
    loop {
        engine.wait_for_mode(Mode::Authorizing).await;
        tokio::select! {
            _ = engine.wait_for_mode_change(Mode::Authorizing) => {}
            () = engine.auth().poll_policy() => {}
            () = probe_for_users(&engine) => {}
            () = probe_as_node(&engine), if engine.config.credentials.is_some() => {}
        }
        engine.auth().clear_policy();
    }
}

/// Sends the probes for `Reader::Authorized`, with the login that reads the log: this node's, or its hub's.
///
/// The probes run only while the engine has a copy of the home's permissions, which proves that the login works.
async fn probe_for_users(engine: &Engine) {
    let send = |_| engine.home().read_index(ReadIndex::Node);
    let auth = engine.auth();
    let probes = &engine.probes.authorized;
    loop {
        auth.wait_for(|| auth.policy_age()).await;
        tokio::select! {
            () = probes.run(|| next_probe(engine), send, |result| engine.record_probe(result)) => {}
            () = auth.wait_for(|| auth.policy_age().is_none().then_some(())) => {}
        }
    }
}

/// Lets `Reader::Node` read the replica while the home accepts the node's login.
async fn probe_as_node(engine: &Engine) {
    // This probe is a linearizable read of an arbitrary key. `Home::read_index` would not test the login, because it
    // first tries without a login.
    let send = |_| engine.cluster().get(&[0]).map_ok(|(header, _)| header);
    let observe = |result: &ProbeResult| {
        engine.record_probe(result);
        let is_conclusive = result
            .as_ref()
            .err()
            .is_none_or(|error| error.is_auth_required());
        if is_conclusive {
            let mode = &engine.mode;
            let is_denied = matches!(result, Err(error) if error.is(EtcdError::PERMISSION_DENIED));
            mode.login_lacks_permission.store(is_denied, SeqCst);
            mode.login_accepted.store(result.is_ok(), SeqCst);
        }
    };
    let next = || {
        let is_accepted = engine.mode.login_accepted.load(SeqCst);
        if is_accepted && engine.auth().policy_age().is_some() {
            next_tick(engine.probe_interval().max(LOGIN_CHECK_INTERVAL))
        } else {
            next_probe(engine)
        }
    };
    engine.probes.node.run(next, send, observe).await;
}
