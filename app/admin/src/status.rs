//! The status document of a node, and the problems that follow from it.
//!
//! A node that serves clients may still have lost its home or its standby, which appears as a problem.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use meridian_archive::ArchiveStatus;
use meridian_engine::{EngineStatus, FrontendStatus, RequestCounts};
use meridian_home::{HomeStatus, audit::DIRECT_WRITE_WINDOW};
use meridian_problems::{Description, OutageHint, Problem};
use meridian_relay::{LinkRole, LinkStatus};
use meridian_revlog::Epoch;
use meridian_revlog::topology::RejectedRecords;
use meridian_runtime::telemetry::requests::RequestTotals;
use meridian_site::{ElectionRole, MoveStatus, SiteStatus, Takeover};
use meridian_standby::status::{MirrorStatus, State};
use serde::{Deserialize, Serialize};

use crate::{
    Finding, Level,
    history::{History, Sample},
};

/// How many past moves are kept.
pub const MOVES_MAX: usize = 32;

/// `/status.json`. Nodes send the same document to each other.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeStatus {
    /// The release of Meridian.
    pub version: String,
    /// What the node mainly does.
    pub role: Role,
    /// Time since it started.
    pub uptime_seconds: u64,
    /// Whether `/readyz` succeeds.
    pub ready: bool,
    /// Why it does not.
    pub not_ready: Option<String>,
    /// Why `/serving` fails. On a witness, why it does not vote.
    pub not_serving: Option<String>,
    /// The result of [`Self::find_problems`], in words.
    pub problems: Vec<Description>,
    /// The replica and the home.
    #[serde(flatten)]
    pub engine: EngineStatus,
    /// Open connections of all clients.
    pub connections: u64,
    /// The frontends, by protocol.
    pub frontends: BTreeMap<String, FrontendStatus>,
    /// The links, unless the node connects directly to etcd.
    pub link: Option<LinkStatus>,
    /// Present on a hub.
    pub site: Option<SiteStatus>,
    /// The standby of the node's `[mirror]` or of its site.
    pub mirror: Option<MirrorStatus>,
    /// Whether that standby can take over.
    pub takeover: Option<Takeover>,
    /// Present with `[archive]`.
    pub archive: Option<ArchiveStatus>,
    /// The usage of the first quotas.
    pub quotas: Vec<meridian_engine::quota::QuotaStatus>,
    /// One problem for each of the node's logins that etcd rejects.
    pub rejected_logins: Vec<Problem>,
    /// The problems of the node's managed etcd members, a repair in progress, and lost writes to acknowledge.
    pub repairs: Vec<Problem>,
    /// The files of lost writes and the kept data directories that no operator has acknowledged.
    pub unacknowledged: Vec<String>,
    /// On a hub of an installation, whether each hub and witness is in contact with it.
    pub contacts: BTreeMap<String, bool>,
    /// Those witnesses whose member of the arbiter does not vote.
    pub unready_witnesses: Vec<String>,
    /// Those witnesses whose disk is slow, with their seconds per `fsync`.
    pub slow_witnesses: BTreeMap<String, f64>,
    /// The release of Meridian on each of those witnesses.
    pub witness_versions: BTreeMap<String, String>,
    /// The usual duration of an `fsync` on the disk of the node's etcd members, if it has any.
    pub disk_sync_seconds: Option<f64>,
    /// Whether that delays etcd's writes noticeably.
    pub has_slow_disk: bool,
    /// On a hub of an installation, the rollout of settings while machines still have to restart for it.
    pub rollout: Option<Rollout>,
    /// Whether a recovery or a restore is making this hub's site the home.
    pub is_recovering: bool,
    /// Topology records that this node has ignored.
    pub rejected_topology_records: Option<RejectedRecords>,
    /// The checks of the node's machine.
    pub host: HostReport,
    /// The TCP address of the admin port.
    pub admin: Option<SocketAddr>,
    /// Whether that port uses TLS.
    pub admin_tls: bool,
    /// Past moves. Sent only to other nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub journal: Option<Journal>,
    /// The node's last hour. Sent only to other nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub history: Option<History>,
}

/// What a node mainly does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// It serves clients.
    Gateway,
    /// It runs a `[mirror]`, and serves no clients.
    Mirror,
    /// It runs only a member of the arbiter.
    Witness,
    /// It serves only other nodes.
    #[default]
    Hub,
}

/// A rollout of settings.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Rollout {
    /// How many machines use the new settings.
    pub applied: usize,
    /// How many machines there are.
    pub machines: usize,
    /// Those that are restarting now, as `region/name`.
    pub restarting: Vec<String>,
}

/// A node's checks of its own machine.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct HostReport {
    /// The wall clock, in Unix milliseconds.
    pub time_ms: i64,
    /// The state of its certificates, secrets and disks.
    pub findings: Vec<Finding>,
    /// The free space for the data of its managed etcd.
    pub free_disk_bytes: Option<u64>,
    /// The memory that the node may use, if that is known.
    pub memory_bytes: Option<u64>,
    /// The settings that must be equal at all sites.
    pub shared_settings: BTreeMap<String, String>,
    /// The node's directory, if it is in an installation.
    pub dir: Option<String>,
    /// What has started the node, unless that was a command.
    pub supervisor: Option<Supervisor>,
}

/// What starts a node.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Supervisor {
    /// The service of the packages.
    Systemd,
    /// A kubelet.
    Kubernetes,
    /// One that only a newer release reports.
    #[serde(other)]
    Other,
}

impl HostReport {
    pub(crate) fn manages_etcd(&self) -> bool {
        self.free_disk_bytes.is_some()
    }
}

/// A hub's details of past moves. The topology record has neither times nor failed moves.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Journal {
    /// The moves that this hub performed, without their steps.
    #[serde(rename = "moves")]
    pub moves: Vec<MoveStatus>,
    /// When each epoch began, in Unix seconds.
    #[serde(rename = "epochs")]
    pub epochs: BTreeMap<Epoch, u64>,
}

impl NodeStatus {
    /// `wan_bytes` is the traffic of all links, of which the status shows only those that lead to the home.
    pub fn sample(&self, wan_bytes: Option<u64>, totals: RequestTotals) -> Sample {
        let requests = self.requests();
        Sample {
            lag_ms: self.standby_lag_seconds().map(|seconds| seconds * 1e3),
            staleness_ms: self.engine.staleness_ms.map(|ms| ms as f64),
            writes: requests.map(|counts| counts.writes),
            reads: requests.map(|counts| counts.reads_local + counts.reads_home),
            wan_bytes,
            totals: (self.role == Role::Gateway).then_some(totals),
        }
    }

    /// Returns what needs an operator's attention, whether or not the node is ready.
    pub fn find_problems(&self) -> Vec<Problem> {
        let host = self
            .host
            .findings
            .iter()
            .filter(|found| found.level == Level::Critical);
        let mut all = self.outage_problems();
        all.extend(self.other_problems());
        if let Some(archive) = &self.archive {
            all.extend_from_slice(&archive.problems);
        }
        all.extend(host.filter_map(Finding::problem).cloned());
        all
    }

    /// Sets [`Self::problems`].
    pub fn list_problems(&mut self) {
        self.problems = self.find_problems().iter().map(Problem::describe).collect();
    }

    /// The problems that any outage of the home causes.
    pub(crate) fn outage_problems(&self) -> Vec<Problem> {
        let mut all = Vec::new();
        // Without a login the home seems unavailable, although its etcd is healthy.
        if let Some(error) = &self.engine.home_error
            && self.rejected_logins.is_empty()
        {
            all.push(Problem::HomeUnavailable {
                error: error.clone(),
                hint: self.outage_hint(),
            });
        }
        if let Some(mirror) = &self.mirror
            && mirror.state != State::Following
            && !mirror.state.needs_operator()
        {
            all.push(Problem::MirrorWaiting {
                site: self.site_region(),
                state: describe_mirror(mirror),
            });
        }
        all
    }

    fn outage_hint(&self) -> OutageHint {
        match &self.link {
            _ if self.site.as_ref().is_some_and(SiteStatus::is_moving) => OutageHint::Moving,
            _ if self.lacks_hub() => OutageHint::NoHub,
            Some(link) if link.role != LinkRole::Hub => OutageHint::HubFails,
            Some(_) if self.site.is_some() => OutageHint::OwnSite,
            Some(_) | None => OutageHint::OwnEtcd,
        }
    }

    /// The other problems, apart from those of the machine and the archive.
    pub(crate) fn other_problems(&self) -> Vec<Problem> {
        let mut all = self.rejected_logins.clone();
        all.extend_from_slice(&self.repairs);
        if self.engine.home_has_leader {
            all.extend(member_problems(&self.engine.home, true));
        }
        all.extend(self.standby_problem());
        if let Some(site) = &self.site {
            if !self.is_home_hub() {
                all.extend(member_problems(&site.etcd, false));
            }
            all.extend_from_slice(&site.problems);
        }
        all.extend(self.local_problems());
        all
    }

    fn site_region(&self) -> Option<String> {
        Some(self.site.as_ref()?.region.clone())
    }

    fn standby_problem(&self) -> Option<Problem> {
        let mirror = self.mirror.as_ref()?;
        let site = self.site_region();
        if mirror.state.needs_operator() {
            Some(Problem::MirrorStopped {
                site,
                state: describe_mirror(mirror),
            })
        } else if let Some(last) = &mirror.last_verify
            && last.is_different()
        {
            Some(Problem::VerificationFailed {
                site,
                result: last.result.clone(),
            })
        } else {
            let reason = self.takeover.as_ref()?.obstacle.clone()?;
            Some(Problem::CannotTakeOver { site, reason })
        }
    }

    /// The problems that no failure elsewhere explains.
    fn local_problems(&self) -> Vec<Problem> {
        let mut all = Vec::new();
        for via in self.link.iter().flat_map(|link| &link.via) {
            all.push(Problem::Detour { via: via.clone() });
        }
        for region in self.link.iter().flat_map(|link| &link.regions).flatten() {
            all.extend(region.nodes.iter().filter_map(|node| {
                let [connected, refused] = node.duplicate?;
                let machine = format!("{}/{}", region.region, node.name);
                Some(Problem::DuplicateName {
                    machine,
                    connected,
                    refused,
                })
            }));
        }
        if let Some(mirror) = &self.mirror {
            if let Some(reason) = mirror.users_problem.clone() {
                all.push(Problem::UsersNotMirrored { site: None, reason });
            }
            // The warning is refreshed twice a minute; the mirror may have caught up since.
            if let Some(reason) = mirror.compaction.warning.clone()
                && mirror.eta_seconds != Some(0.0)
            {
                all.push(Problem::CompactionNear { reason });
            }
        }
        if let Some(site) = &self.site {
            if let Some(takeover) = &site.takeover
                && let Some(reason) = takeover.needs_operator.clone()
                && site.failover.in_sync.as_ref() == Some(&site.region)
            {
                all.push(Problem::TakeoverNeedsOperator { reason });
            }
            if site.direct_writes > 0 {
                all.push(Problem::DirectWrites {
                    minutes: DIRECT_WRITE_WINDOW.as_secs() / 60,
                });
            }
        }
        // Frontends that share the catalog report its problems in the same words.
        let mut reported = BTreeSet::new();
        for (protocol, frontend) in &self.frontends {
            if let Some(reason) = frontend.problem.clone()
                && reported.insert(reason.clone())
            {
                all.push(Problem::Frontend {
                    protocol: protocol.clone(),
                    reason,
                });
            }
        }
        all
    }

    /// Returns why the node's standby does not count as one that can take over.
    ///
    /// A stopped mirror matters only while the home is up. After that, the standby has all that it can get.
    pub fn obstacle(&self) -> Option<&str> {
        let Takeover {
            obstacle, stopped, ..
        } = self.takeover.as_ref()?;
        if obstacle.is_none() && self.engine.home_has_leader {
            return stopped.as_deref();
        }
        obstacle.as_deref()
    }

    /// The age of the oldest write that the node's standby lacks. While the mirror does not follow the home, it is
    /// the time since the standby was last up to date.
    pub fn standby_lag_seconds(&self) -> Option<f64> {
        let mirror = self.mirror.as_ref()?;
        match mirror.state {
            State::Following => mirror.lag_seconds,
            State::Diverged | State::NeedsBootstrap => None,
            _ => self.takeover.as_ref()?.loss_seconds,
        }
    }

    /// Whether this node is the elected hub of its site.
    pub fn is_elected(&self) -> bool {
        self.site
            .as_ref()
            .is_some_and(|site| site.election.role == ElectionRole::Elected)
    }

    /// Whether this node is the hub through which the other nodes reach the home.
    pub fn is_home_hub(&self) -> bool {
        self.link
            .as_ref()
            .is_some_and(|link| link.role == LinkRole::Hub)
    }

    /// Whether this node needs a hub and reaches none.
    pub fn lacks_hub(&self) -> bool {
        !self.is_home_hub() && self.link.as_ref().is_some_and(|link| link.hub.is_none())
    }

    /// The counts of the frontend that keeps them.
    pub fn requests(&self) -> Option<RequestCounts> {
        self.frontends
            .values()
            .find_map(|frontend| frontend.requests)
    }
}

/// Returns a mirror's state with its reason. States that need an operator are in capitals.
pub fn describe_mirror(mirror: &MirrorStatus) -> String {
    let mut name = mirror.state.name().replace('-', " ");
    if mirror.state.needs_operator() {
        name.make_ascii_uppercase();
    }
    match &*mirror.reason {
        "" => name,
        reason => format!("{name}: {reason}"),
    }
}

/// One problem for each unhealthy member of `cluster`, which is the home or else the node's own site.
fn member_problems(cluster: &HomeStatus, is_of_home: bool) -> impl Iterator<Item = Problem> {
    let unhealthy = cluster.endpoints.iter().filter(|member| !member.healthy);
    unhealthy.map(move |member| Problem::MemberUnhealthy {
        is_of_home,
        url: member.url.clone(),
        error: member
            .last_error
            .as_deref()
            .unwrap_or("not connected")
            .to_owned(),
    })
}
