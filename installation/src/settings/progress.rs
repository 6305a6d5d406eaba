//! The messages about a rollout of shared settings: what each machine reports to the hubs, and what `meridian config` gets
//! from a hub.

use std::collections::BTreeMap;

use meridian_advice::Advice;
use serde::{Deserialize, Serialize};

use super::{Difference, Digest};
use crate::keys::PublicKey;

/// The size limits of a report's texts. They are needed because a hub keeps one report of each machine, and sends all
/// reports in one reply.
const REASON_BYTES_MAX: usize = 1_000;
const OVERRIDE_BYTES_MAX: usize = 1_500;
const VERSION_BYTES_MAX: usize = 32;

/// How far a machine is with the current settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", content = "reason", rename_all = "snake_case")]
pub enum RolloutProgress {
    /// The hub has no contact with the machine.
    Unreachable,
    /// The machine has not reported on the current settings yet.
    #[default]
    Checking,
    /// The settings need a restart, which the machine delays for this reason.
    Waiting(String),
    /// The machine is restarting.
    Restarting,
    /// The settings do not work on the machine, for this reason. The machine runs with its previous settings.
    Failed(String),
    /// The machine runs with the current settings.
    Applied,
}

/// Why a machine must not restart now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub(crate) enum TurnRefusal {
    #[error("other machines restart first")]
    InOrder,
    #[error("the settings have failed on {0}")]
    FailedOn(String),
    #[error("{0} does not respond. Start it, or run `{remove_machine}`", remove_machine = Advice::RemoveMachine(.0))]
    Unreachable(String),
    #[error("{0} cannot stand in for it, because it is not ready")]
    NoStandIn(String),
    #[error(
        "the arbiter's bucket does not work, so writes would stop without this machine. Repair the bucket"
    )]
    NoBucket,
    #[error("no hub responds")]
    NoHub,
    #[error("automatic failover is paused. Run `{resume}`", resume = Advice::Resume)]
    Paused,
    #[error(
        "etcd does not have the new password of home.user, so this hub could not log in after a restart. Change it in etcd, \
         or run `{config_set_to}` with the previous one", config_set_to = Advice::ConfigSetTo(&"home.password_file=FILE")
    )]
    UnconfirmedPassword,
}

/// What a machine reports to every hub.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct MachineReport {
    /// The machine's release of Meridian.
    #[serde(default)]
    pub(crate) version: String,
    /// The settings that `progress` refers to.
    pub(crate) digest: Digest,
    pub(crate) progress: RolloutProgress,
    /// Whether other machines can rely on this machine while they restart.
    pub(crate) is_healthy: bool,
    /// The milliseconds per `fsync` on the disk of the machine's etcd members. Set only while that disk is slow.
    #[serde(default)]
    pub(crate) slow_sync_ms: Option<u32>,
    pub(crate) overrides: BTreeMap<String, String>,
    /// The last `access_version` of the record (the installation's list of machines) that the machine's ports, certificate and etcd
    /// members enforce.
    #[serde(default)]
    pub(crate) enforced: i64,
    /// A machine that the sender treats as removed, although the record lists that machine.
    #[serde(default)]
    pub(crate) missed_removal: Option<PublicKey>,
}

impl MachineReport {
    pub(crate) fn shortened(mut self) -> Self {
        if let RolloutProgress::Waiting(reason) | RolloutProgress::Failed(reason) =
            &mut self.progress
        {
            reason.truncate(reason.floor_char_boundary(REASON_BYTES_MAX));
        }
        let version = &mut self.version;
        version.truncate(version.floor_char_boundary(VERSION_BYTES_MAX));
        let mut bytes = 0;
        self.overrides.retain(|key, value| {
            bytes += key.len() + value.len();
            bytes <= OVERRIDE_BYTES_MAX
        });
        self
    }
}

/// The machines that have not confirmed a revocation or a new root, as `REGION/NAME`.
#[derive(Default, Serialize, Deserialize)]
pub struct Lagging {
    /// The machines that are in contact with the hub.
    pub running: Vec<String>,
    /// The machines that are not in contact with the hub.
    pub unreachable: Vec<String>,
}

/// The settings and their rollout, as one hub sees them. Secrets are hidden.
#[derive(Default, Serialize, Deserialize)]
pub struct Summary {
    /// Increases with each change.
    pub version: i64,
    /// The values by `KEY` or `REGION/KEY`.
    pub values: BTreeMap<String, String>,
    /// What the request has changed, or would change.
    pub changes: Vec<Difference>,
    /// The machines that have ever started.
    pub machines: Vec<MachineSummary>,
    /// The region that is or is becoming the home. Not set while a machine restarts, because another site may then be the
    /// home temporarily.
    pub home: Option<String>,
}

impl Summary {
    /// The names of the settings that let clients connect without TLS, and so without a certificate.
    pub fn allowing_plaintext(&self) -> impl Iterator<Item = &str> {
        let all = self.values.iter();
        all.filter(|(name, value)| name.ends_with(".allow_plaintext") && *value == "true")
            .map(|(name, _)| name.as_str())
    }
}

/// One machine in a [`Summary`].
#[derive(Serialize, Deserialize)]
pub struct MachineSummary {
    /// `REGION/NAME`.
    pub id: String,
    /// Whether the machine is a gateway that is restricted to key prefixes. The failure of such a gateway stops no rollout.
    pub is_restricted: bool,
    /// How far the machine is with the current settings.
    #[serde(flatten)]
    pub progress: RolloutProgress,
    /// The settings that the machine's own file or environment overrides.
    pub overrides: BTreeMap<String, String>,
}
