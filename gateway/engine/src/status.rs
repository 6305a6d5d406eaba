//! Reports the engine's state for the node's status document, and decides whether the gateway is ready for clients.

use meridian_revlog::Epoch;
use std::{sync::atomic::Ordering, time::Duration};

use meridian_home::HomeStatus;
use meridian_keyspace::Keyspace;
use serde::{Deserialize, Serialize};

use crate::{admission::Reader, engine::Engine, mode::Mode, replica::BootstrapProgress};

/// How late a probe's response may be before the status reports the home as unavailable. This
/// leaves time to switch away from an unresponsive etcd member, which takes 1 s.
const PROBE_OVERDUE: Duration = Duration::from_millis(1500);

/// A gateway's state, for `/status.json`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct EngineStatus {
    /// The node's name.
    pub node: String,
    /// Its region.
    pub region: String,
    /// The name of the [`Mode`], or `"forwarding"` if authentication is enabled and no read can be
    /// authorized locally.
    pub mode: String,
    /// How long ago the home confirmed the permissions; none if this node has no copy of them.
    pub permissions_age_ms: Option<u64>,
    /// The newest known epoch; 0 if the home has no topology record.
    pub epoch: Epoch,
    /// The replica's revision.
    pub revision: i64,
    /// Time since the replica was last known to be current.
    pub staleness_ms: Option<u64>,
    /// Whether the home's leader responds to probes.
    pub home_has_leader: bool,
    /// Why the home is unavailable, if it is.
    pub home_error: Option<String>,
    /// Time since the home last responded, or else since this node started.
    pub home_silent_ms: u64,
    /// The home's endpoints, as the node's connection to the home describes them.
    pub home: HomeStatus,
    /// The home cluster's id, in hexadecimal as etcdctl prints it.
    pub cluster_id: String,
    /// Keys in the replica.
    pub keys: u64,
    /// Approximate size of the replica's records and index.
    pub replica_bytes: u64,
    /// The part of `replica_bytes` that is history.
    pub history_bytes: u64,
    /// The oldest revision that the replica can serve.
    pub history_from: i64,
    /// Progress while a snapshot is loaded.
    pub bootstrap: Option<BootstrapProgress>,
    /// Open watchers.
    pub watchers: u64,
    /// Open watch streams.
    pub watch_streams: u64,
}

impl Engine {
    /// Returns the current status.
    pub fn status(&self) -> EngineStatus {
        let replica = self.replica();
        let policy_age = self.auth().policy_age();
        let size =
            |read: fn(&Keyspace) -> usize| replica.as_ref().map_or(0, |r| r.read(read) as u64);
        let home_error = self.health.problem(self.probe_interval() + PROBE_OVERDUE);
        let mut home = self.home().describe();
        // The description is refreshed less often than the home is probed.
        for endpoint in &mut home.endpoints {
            if endpoint.healthy && home_error.is_some() {
                endpoint.healthy = false;
                endpoint.last_error.clone_from(&home_error);
            }
        }
        let can_authorize = policy_age.is_some_and(|age| age <= self.config.auth.max_age)
            && self.is_readable_by(Reader::Authorized);
        let watchers = self.watches.dispatcher.lock().len() as u64;
        EngineStatus {
            node: self.config.node.clone(),
            region: self.config.region.clone(),
            mode: match self.mode() {
                Mode::Authorizing if !can_authorize => "forwarding",
                mode => mode.name(),
            }
            .to_owned(),
            permissions_age_ms: policy_age.map(|age| age.as_millis() as u64),
            epoch: self.epoch(),
            revision: self.revision().get(),
            staleness_ms: self.staleness().map(|age| age.as_millis() as u64),
            home_has_leader: home_error.is_none(),
            home_error,
            home_silent_ms: self.health.leader_seen().elapsed().as_millis() as u64,
            home,
            cluster_id: format!("{:x}", self.header().cluster_id),
            keys: size(Keyspace::len),
            replica_bytes: size(Keyspace::bytes),
            history_bytes: size(Keyspace::history_bytes),
            history_from: replica.map_or(0, |replica| replica.read(Keyspace::floor).get()),
            bootstrap: *self.replica.bootstrap.lock(),
            watchers,
            watch_streams: self.watches.streams.load(Ordering::Relaxed),
        }
    }

    /// Returns why the gateway is not ready, if it is not. The replica must be complete, and no older than `staleness_max` or the
    /// failover timeout, whichever is longer. A gateway that forwards all reads is ready if the home responds.
    pub fn not_ready(&self, staleness_max: Duration) -> Option<String> {
        let is_usable = self.replica.is_usable();
        // All replicas become stale during a failover, and a load balancer must not remove all gateways because of that.
        let staleness_max = staleness_max.max(self.failover_timeout());
        match (self.mode(), self.auth().policy_age(), is_usable) {
            (Mode::Starting, ..) | (Mode::Authorizing, Some(_), false) => {
                let detail = match (self.health.last_error(), *self.replica.bootstrap.lock()) {
                    (_, Some(load)) => format!("{} of {} keys", load.keys_done, load.keys_total),
                    (Some(error), None) => format!("waiting for the home ({})", error.message),
                    (None, None) => "waiting for the home".to_owned(),
                };
                Some(format!("the replica is not complete: {detail}"))
            }
            (Mode::Authorizing, None, _) => {
                let responds = self.has_leader() || self.health.rejects_anonymous_probes();
                if responds {
                    None
                } else {
                    Some("the home does not respond".to_owned())
                }
            }
            (Mode::Authorizing, Some(age), _) if age > self.config.auth.max_age => {
                Some("the permissions are older than gateway.auth.max_age".to_owned())
            }
            (Mode::Local | Mode::Authorizing, ..) => match self.staleness() {
                Some(age) if age <= staleness_max => None,
                Some(age) => Some(format!(
                    "the replica is {} ms stale (limit {} ms)",
                    age.as_millis(),
                    staleness_max.as_millis()
                )),
                None => Some("the replica's staleness is not known yet".to_owned()),
            },
        }
    }
}
