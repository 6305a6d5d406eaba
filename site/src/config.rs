//! The settings of a site, and every timeout that affects who may serve.
//!
//! A site is a region whose etcd cluster can be the home, the cluster that accepts writes. Its hubs are the Meridian processes in
//! front of that cluster. Each hub gets a [`SiteConfig`] when it starts. Two different leases appear in [`Timeouts`]: `hub_lease`
//! limits how long one hub acts for its site, and `home_lease` limits how long one site acts as the home. The home renews the
//! latter at the arbiter, a store outside the site that records which site is the home.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    ops::Deref,
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::Duration,
};

use meridian_etcd_client::SEND_DELAY_MAX;
use meridian_home::Durability;
use meridian_revlog::{Epoch, topology::Trust};

/// The prefix of the keys at the arbiter. The cluster id follows, so that installations can share an arbiter.
pub(crate) const ARBITER_PREFIX: &str = "meridian/v1/arbiter/";

/// The configuration of a site.
#[derive(Clone, Debug)]
pub struct SiteConfig {
    /// The name of this hub, and of the site's mirror.
    pub name: String,
    /// The region of this hub's site.
    pub region: String,
    /// The home of a new installation.
    pub first_home: String,
    /// The hub addresses of all sites, including `region` and `first_home`.
    pub sites: BTreeMap<String, Vec<String>>,
    /// A directory that only this process uses.
    pub state_dir: PathBuf,
    /// Where this hub listens.
    pub listen: SocketAddr,
    /// The nodes that may act for the users of client certificates. See [`meridian_relay::HubConfig`].
    pub certificate_users: Vec<(String, String)>,
    /// Whether to lock direct clients out while the site is not the home.
    pub lockout: bool,
    /// Whether the elected hub compacts and defragments the site's etcd, and clears its NOSPACE alarm.
    pub maintenance: bool,
    /// Whether Meridian runs the site's etcd. Clients then cannot administer it.
    pub is_managed: bool,
    /// The size of etcd's database, in bytes, above which the hub lets clients only read and delete. etcd's own quota must be
    /// higher. With `None`, only etcd's quota applies.
    pub space_quota: Option<u64>,
    /// The memory that this node may use. Clients can only read and delete while the keys nearly fill it.
    pub memory_bytes: u64,
    /// Automatic failover and synchronous mode.
    pub failover: FailoverConfig,
    /// The result of the last `meridian recover`, if an operator has run that command.
    pub recovery: Option<Recovery>,
    /// The timeouts.
    pub timeouts: Timeouts,
    /// Signs and verifies topology records.
    pub trust: Trust,
}

impl SiteConfig {
    /// Returns how long an automatic failover can take, or zero if none can happen. See
    /// [`Home::failover_timeout`](meridian_home::Home::failover_timeout).
    pub(crate) fn failover_timeout(&self) -> Duration {
        /// Time for the takeover itself, and for the nodes to reconnect.
        const MARGIN: Duration = Duration::from_secs(2);
        if self.failover.has_arbiter() || self.failover.sites_can_change {
            let timeouts = self.timeouts.for_arbiter(self.failover.arbiter);
            with_drift(timeouts.home_lease) + timeouts.majority_wait + MARGIN
        } else {
            Duration::ZERO
        }
    }

    /// Whether the site can work while only `hubs` of its hubs run. With managed etcd, each hub runs an etcd member, so the site
    /// needs a majority.
    pub(crate) fn can_work_with(&self, hubs: usize) -> bool {
        if self.is_managed {
            hubs * 2 > self.hub_count()
        } else {
            hubs > 0
        }
    }

    /// Whether this site can work while one of its hubs is down.
    pub(crate) fn can_spare_a_hub(&self) -> bool {
        self.can_work_with(self.hub_count().saturating_sub(1))
    }

    /// The number of this site's hubs.
    pub(crate) fn hub_count(&self) -> usize {
        self.sites.get(&self.region).map_or(1, Vec::len)
    }

    /// The regions of the other sites.
    pub(crate) fn others(&self) -> impl Iterator<Item = &String> + Clone {
        self.sites.keys().filter(|site| **site != self.region)
    }
}

/// Whether the home of `epoch` is the operator's own etcd cluster, and the home has never moved.
///
/// During this trial, the operator must be able to go back to plain etcd by deleting Meridian. The gate therefore does not extend
/// the TTLs of leases, and etcd expires them itself.
pub(crate) fn is_on_trial(is_managed: bool, epoch: Epoch) -> bool {
    !is_managed && epoch == Epoch::FIRST
}

/// A shared reference to the newest version of a site's configuration.
///
/// The versions form a linked list that only grows, so readers need no lock. The list stays short, because it gets a version only
/// when the hubs, the sites or the arbiter change. While the elected hub's driver runs, only the addresses of the hubs change.
#[derive(Clone)]
pub(crate) struct CurrentConfig(Arc<(SiteConfig, OnceLock<CurrentConfig>)>);

impl CurrentConfig {
    pub(crate) fn new(config: SiteConfig) -> Self {
        Self(Arc::new((config, OnceLock::new())))
    }

    pub(crate) fn replace(&self, config: SiteConfig) {
        self.newest().0.1.get_or_init(|| Self::new(config));
    }

    fn newest(&self) -> &Self {
        self.0.1.get().map_or(self, Self::newest)
    }
}

impl Deref for CurrentConfig {
    type Target = SiteConfig;

    fn deref(&self) -> &SiteConfig {
        &self.newest().0.0
    }
}

/// An operator's decision that all epochs before `epoch` are over, and that the region `home` starts `epoch`.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Recovery {
    /// The region that becomes the home.
    #[serde(rename = "home")]
    pub home: String,
    /// The epoch that the new home starts.
    #[serde(rename = "epoch")]
    pub epoch: Epoch,
}

/// Whether an environment variable must be removed for an etcd process that Meridian starts.
///
/// etcd reads an `ETCD_*` variable for each flag, and fails if both the variable and the flag are set. A `*_proxy` variable is
/// meant for the archive's bucket, but etcd would also use that proxy to reach its peers.
pub fn disturbs_etcd(variable: &str) -> bool {
    let is_flag = variable.starts_with("ETCD_") && variable != "ETCD_UNSUPPORTED_ARCH";
    is_flag || variable.to_ascii_lowercase().ends_with("_proxy")
}

/// The store that records which site is the home.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ArbiterKind {
    /// The home needs no lease, and only an operator starts a failover.
    #[default]
    None,
    /// An etcd cluster.
    Cluster,
    /// An object in a bucket.
    Bucket,
}

/// The settings of automatic failover and synchronous mode.
#[derive(Clone, Copy, Debug, Default)]
pub struct FailoverConfig {
    /// Where the home gets its lease.
    pub arbiter: ArbiterKind,
    /// The durability of a write whose client does not request a durability.
    pub durability: Durability,
    /// Whether synchronous writes are acknowledged while no standby is in sync (eligible for an automatic failover).
    pub continue_without_standby: bool,
    /// Whether sites are added and removed while hubs run.
    pub sites_can_change: bool,
}

impl FailoverConfig {
    /// Whether the home needs a lease from an arbiter, so that a standby can take over without an operator.
    pub(crate) fn has_arbiter(self) -> bool {
        self.arbiter != ArbiterKind::None
    }

    pub(crate) fn is_synchronous(self) -> bool {
        self.durability == Durability::Standby
    }
}

/// The timeouts of a site. Tests use the same values. All hubs of a site must agree on `hub_lease` and `send_grace`.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    /// How long a hub stays elected after it has sent a successful read of the election lease. A successor waits
    /// this long plus the clock drift.
    pub hub_lease: Duration,
    /// The time between two reads of the election lease. A hub stays elected if two reads in a row are lost.
    pub election_interval: Duration,
    /// A read of the election lease also renews it if the last renewal is this old. Another hub replaces the elected hub when the
    /// lease has not been renewed for a second.
    pub election_renewal: Duration,
    /// A read of the election lease is repeated at the next etcd member if it has no response after this time. Half of `hub_lease`.
    pub election_hedge: Duration,
    /// The longest extra time that the elected hub gets to renew the election lease, if etcd or the machines are slow.
    pub election_grace: Duration,
    /// Extra time that the elected hub always gets to renew the election lease, beyond the usual second.
    pub failure_grace: Duration,
    /// How long after the end of its `hub_lease` a hub may still send a write, so that a slow etcd delays writes
    /// instead of stopping them. A switchover waits for such a write.
    pub send_grace: Duration,
    /// How long a hub that steps down waits for writes in flight, and then again for its driver to stop.
    pub step_down: Duration,
    /// After this long without a response from etcd, the elected hub resigns if another hub claims to be elected. Longer than the
    /// second after which another hub can replace it.
    pub replaced_after: Duration,
    /// After this long without a response from etcd, the elected hub resigns if another hub of its site is unreachable too. Longer
    /// than a leader election in etcd.
    pub isolated_after: Duration,
    /// A node is stranded if it reaches only a hub that is not elected. That hub replaces the elected hub if more nodes have been
    /// stranded for this long than reach the elected hub. Longer than an election after a crash.
    pub stranded_after: Duration,
    /// The least time between two replacements that one hub makes for stranded nodes. It limits the harm if each of two hubs is
    /// reachable for only some nodes.
    pub depose_interval: Duration,

    /// The length of the home's lease. Before it takes over, a standby waits this long plus the clock drift.
    pub home_lease: Duration,
    /// How much longer than `home_lease` a standby waits while a hub of the home's site is running. That site may only be electing
    /// a leader in etcd, a hub, or both.
    pub election_wait: Duration,
    /// Replaces `election_wait` while a majority of three or more hubs is running. One lost machine can cause
    /// elections in etcd, among the hubs and at the arbiter, and each may need a second round.
    pub majority_wait: Duration,
    /// The home's site counts as running for this long after a heartbeat or a handshake. Shorter than `home_lease`,
    /// so that it does not delay the replacement of a silent region.
    pub silent_after: Duration,
    /// The least time that a request to the arbiter may take. A long `home_lease` or a long round trip gives it more.
    pub arbiter_timeout: Duration,
    /// The time between two requests to the arbiter, heartbeats or probes. At most an eighth of `home_lease`.
    pub arbiter_interval: Duration,
    /// The delay after a heartbeat has failed, and between two checks whether a failover is due.
    pub arbiter_retry: Duration,
    /// The delay after a request to the arbiter has failed.
    pub arbiter_backoff: Duration,
    /// The time between two reads of the arbiter's record while the home's lease is not about to expire. At most half of
    /// `home_lease`.
    pub arbiter_read_interval: Duration,
    /// The least time between two renewals at the arbiter. At most a quarter of `home_lease`.
    pub arbiter_write_interval: Duration,
    /// How often a hub exchanges the operator's pause of automatic failover with the arbiter, while no action waits for that
    /// setting.
    pub arbiter_pause_interval: Duration,
    /// How often the home writes the arbiter's record while the other sites renew the home's lease, by promising not to take over.
    pub arbiter_refresh: Duration,
    /// The home renews its lease only if its etcd has committed a probe this recently. A probe is a write that creates no revision.
    pub probe_validity: Duration,
    /// How long a probe may take. Longer than `probe_validity`, so that a slow etcd still gets some renewals.
    pub probe_timeout: Duration,
    /// The lag after which a standby is no longer in sync. The extra time that a standby gets for a large revision does not count
    /// as lag. At least four times `arbiter_interval`.
    pub standby_timeout: Duration,
    /// How long a standby's position stays valid without a new report.
    pub position_validity: Duration,
    /// When no revision was released to clients for this long, the hub sends the whole log to all standbys, so that another standby
    /// can replace the required standby. At most half of `standby_timeout`.
    pub release_stall: Duration,

    /// How long a switchover may pause writes before it is rolled back.
    pub max_pause: Duration,
    /// How long to wait for the other sites before leading, or before refusing a switchover.
    pub peer_wait: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        let ms = Duration::from_millis;
        Self {
            hub_lease: ms(500),
            election_interval: ms(150),
            election_renewal: ms(250),
            election_hedge: ms(250),
            election_grace: ms(3_000),
            failure_grace: Duration::ZERO,
            send_grace: ms(1_000),
            step_down: ms(300),
            replaced_after: ms(1_500),
            isolated_after: ms(5_000),
            stranded_after: ms(2_500),
            depose_interval: ms(60_000),
            home_lease: ms(2_000),
            election_wait: ms(4_000),
            majority_wait: ms(10_000),
            silent_after: ms(1_500),
            arbiter_timeout: ms(1_000),
            arbiter_interval: ms(250),
            arbiter_retry: ms(50),
            arbiter_backoff: ms(50),
            arbiter_read_interval: ms(1_000),
            arbiter_write_interval: Duration::ZERO,
            arbiter_pause_interval: Duration::ZERO,
            arbiter_refresh: ms(10_000),
            probe_validity: ms(1_000),
            probe_timeout: ms(2_000),
            standby_timeout: ms(2_000),
            position_validity: ms(3_000),
            release_stall: ms(500),
            max_pause: ms(5_000),
            peer_wait: ms(5_000),
        }
    }
}

impl Timeouts {
    /// Returns the default timeouts, except that the elected hub may be silent for `failure_grace` longer before it is replaced.
    pub fn with_failure_grace(failure_grace: Duration) -> Self {
        let defaults = Self::default();
        Self {
            failure_grace,
            election_wait: defaults.election_wait + failure_grace,
            majority_wait: defaults.majority_wait + failure_grace,
            isolated_after: defaults.isolated_after + failure_grace,
            stranded_after: defaults.stranded_after + failure_grace,
            ..defaults
        }
    }

    /// Adapts the timeouts to the arbiter's store. A bucket responds more slowly than etcd, limits the rate of writes,
    /// and charges for each request.
    pub(crate) fn for_arbiter(self, kind: ArbiterKind) -> Self {
        if kind != ArbiterKind::Bucket {
            return self;
        }
        // The lease must outlast the interval before a renewal, one request that times out, a read and another renewal.
        let home_lease = self.home_lease.max(meridian_bucket::WRITE_INTERVAL * 4);
        Self {
            home_lease,
            arbiter_timeout: home_lease / 2,
            arbiter_backoff: self.arbiter_interval,
            arbiter_read_interval: Duration::from_secs(2),
            arbiter_write_interval: meridian_bucket::WRITE_INTERVAL,
            arbiter_pause_interval: Duration::from_secs(30),
            ..self
        }
    }

    /// How long after a hub's election its predecessor can still send a write. A switchover does not start before then, because
    /// such a write would not reach the new home.
    pub(crate) fn late_write(&self) -> Duration {
        planted!(SwitchoverIgnoresLateWrites, return Duration::ZERO);
        with_drift(self.send_grace + SEND_DELAY_MAX)
    }
}

/// How long to wait for a period that another machine measures. Allows clock rates to differ by 10 %.
pub(crate) fn with_drift(period: Duration) -> Duration {
    period + period / 10
}
