//! What an installation consists of.

use std::{net::SocketAddr, time::Duration};

use anyhow::Result;

use super::{Machine, Role};
use crate::{campaign::env_number, cluster::EtcdConfig, release::Release, wan::Conditions};

/// The regions of the plans with several sites. The first is the initial home.
pub const REGIONS: [&str; 3] = ["us", "eu", "ap"];

/// The sites of [`Plan::two_sites`] and [`Plan::automatic`].
pub const SITES: [&str; 2] = ["us", "eu"];

/// For a test that must not mistake a stalled machine for a failed node.
pub const TOLERANT: &str = "link.failure_grace = '5s'";

pub const ASYNCHRONOUS: &str = "move.durability = 'home'";
pub const SYNCHRONOUS: &str = "move.durability = 'standby'";

/// With the defaults, a busy machine rolls switchovers back, drops standbys and moves the home.
const PATIENT: &str = "move = { max_pause = '30s', home_lease = '4s', standby_timeout = '4s' }";

/// etcd's default request limit, plus the bytes that a mirror adds to a request.
const REQUEST_LIMIT_FLAG: &str = "--max-request-bytes=1577000";

/// The description of an [`Installation`](super::Installation).
#[derive(Clone, Debug, Default)]
pub struct Plan {
    /// In the order in which they join. The first is the home's site.
    pub groups: Vec<Group>,
    /// An external cluster for each site, which a test can stop and restore. Without it, etcd is managed.
    pub etcd: Option<EtcdConfig>,
    /// In place of `etcd`: the client addresses of each site's cluster, which the caller runs.
    pub endpoints: Vec<Vec<SocketAddr>>,
    /// The release of managed etcd, if a test replaces it with [`Machine::install_etcd`].
    pub initial_etcd: Option<&'static Release>,
    /// Puts an emulator between the nodes, with these conditions between regions, per direction.
    pub wan: Option<Conditions>,
    /// The emulator's seed.
    pub seed: u64,
    pub hosts: Option<Hosts>,
    /// Whether the `hosts` are behind the test's [`Balancers`](super::Balancers).
    pub has_balancers: bool,
    /// For [`Machine::set`] on all machines.
    pub settings: Vec<String>,
    /// Enables authentication in the external clusters. Hubs log in as [`NODE_USER`](super::NODE_USER), and clients as root.
    pub has_users: bool,
    /// Whether mirrors use the peer ports of the external clusters.
    pub peer_ports: bool,
    /// Whether machines join with reusable tokens.
    pub has_reusable_tokens: bool,
    /// Whether the ports for etcd clients have no TLS.
    pub is_plaintext: bool,
}

impl Plan {
    /// These machines, with managed etcd and nothing between them.
    pub fn new(groups: &[Group]) -> Self {
        Self {
            groups: groups.to_vec(),
            ..Self::default()
        }
    }

    /// A hub in `us` with external etcd, and this many gateways in each region, 10 ms away.
    pub fn one_site(gateways: &[(&'static str, usize)]) -> Result<Self> {
        let mut plan = Self::new(&[Group::site("us", 1)]);
        plan.etcd = Some(EtcdConfig::new(Release::newest()?, 1));
        for (region, count) in gateways {
            plan.groups.push(Group::gateways(region, *count));
        }
        Ok(plan.with_wan(Conditions::half_of(Duration::from_millis(10))))
    }

    /// The asynchronous [`SITES`] with external etcd, and a gateway in each of [`REGIONS`]. Only a command moves the home.
    ///
    /// `MERIDIAN_RTT_MS`, `MERIDIAN_MEMBERS` and `MERIDIAN_USERS=1` change this plan, and those that follow from it.
    pub fn two_sites() -> Result<Self> {
        let members = env_number("MERIDIAN_MEMBERS").unwrap_or(1);
        let round_trip = Duration::from_millis(env_number("MERIDIAN_RTT_MS").unwrap_or(0));
        let mut plan = Self::new(&SITES.map(|region| Group::site(region, 1)));
        plan.groups
            .extend(REGIONS.map(|region| Group::gateways(region, 1)));
        plan.etcd = Some(EtcdConfig::new(Release::newest()?, members).flag(REQUEST_LIMIT_FLAG));
        plan.wan = Some(Conditions::half_of(round_trip));
        plan.has_users = env_number("MERIDIAN_USERS") == Some(1);
        Ok(plan.set(PATIENT).set(ASYNCHRONOUS))
    }

    /// Like [`Self::two_sites`], but synchronous and with a witness, so that failover is automatic.
    pub fn automatic() -> Result<Self> {
        Ok(Self::two_sites()?
            .with(Group::witness("ap"))
            .set(SYNCHRONOUS))
    }

    /// Like [`Self::automatic`], with a site in place of the witness.
    pub fn three_sites() -> Result<Self> {
        Ok(Self::two_sites()?
            .with(Group::site("ap", 1))
            .set(SYNCHRONOUS))
    }

    /// Adds machines. Gateways still join last.
    pub fn with(mut self, group: Group) -> Self {
        self.groups.push(group);
        self.groups.sort_by_key(|group| group.role == Role::Gateway);
        self
    }

    pub fn without_gateways(mut self) -> Self {
        self.groups.retain(|group| group.role != Role::Gateway);
        self
    }

    /// Adds settings, which override the earlier ones.
    pub fn set(mut self, settings: &str) -> Self {
        self.settings.push(settings.to_owned());
        self
    }

    /// Removes all settings, for a measurement of the defaults.
    pub fn with_defaults(mut self) -> Self {
        self.settings.clear();
        self
    }

    pub fn with_wan(mut self, conditions: Conditions) -> Self {
        self.wan = Some(conditions);
        self
    }

    pub fn with_etcd(mut self, config: EtcdConfig) -> Self {
        self.etcd = Some(config);
        self
    }

    pub fn with_hosts(mut self, hosts: Hosts) -> Self {
        self.hosts = Some(hosts);
        self
    }

    pub fn managed(mut self) -> Self {
        self.etcd = None;
        self.has_users = false;
        self
    }

    pub fn without_tls(mut self) -> Self {
        self.is_plaintext = true;
        self
    }

    pub fn with_users(mut self) -> Self {
        self.has_users = true;
        self
    }

    /// Returns the regions that have a site.
    pub(super) fn sites(&self) -> Vec<&'static str> {
        let mut sites = Vec::new();
        for group in &self.groups {
            if group.role == Role::Site && !sites.contains(&group.region) {
                sites.push(group.region);
            }
        }
        sites
    }

    pub(super) fn has_arbiter(&self) -> bool {
        self.sites().len() > 2 || self.groups.iter().any(|group| group.role == Role::Witness)
    }
}

/// Some machines of one region that have the same role.
#[derive(Clone, Copy, Debug)]
pub struct Group {
    pub role: Role,
    pub region: &'static str,
    pub machines: usize,
}

impl Group {
    /// Two sites of three machines, a witness and a gateway, each in its own region.
    pub const STANDARD: [Self; 4] = [
        Self::site("us", 3),
        Self::site("eu", 3),
        Self::witness("ap"),
        Self::gateways("sa", 1),
    ];

    pub const fn site(region: &'static str, machines: usize) -> Self {
        Self {
            role: Role::Site,
            region,
            machines,
        }
    }

    pub const fn gateways(region: &'static str, machines: usize) -> Self {
        Self {
            role: Role::Gateway,
            region,
            machines,
        }
    }

    pub const fn witness(region: &'static str) -> Self {
        Self {
            role: Role::Witness,
            region,
            machines: 1,
        }
    }
}

/// Gives each machine a host of the test's [`Network`](super::Network).
#[derive(Clone, Copy, Debug)]
pub struct Hosts {
    /// Runs before `init` or `join`.
    pub prepare: fn(&Machine) -> Result<()>,
    /// Runs before the first start.
    pub configure: fn(&Machine) -> Result<()>,
}

impl Hosts {
    /// Hosts that need no further steps.
    pub const PLAIN: Self = Self {
        prepare: |_| Ok(()),
        configure: |_| Ok(()),
    };
}
