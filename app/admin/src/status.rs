//! The status document of a node, and the problems that follow from it.
//!
//! A node that serves clients may still have lost its home or its standby, which appears as a problem.

use std::{collections::BTreeMap, net::SocketAddr};

use meridian_archive::ArchiveStatus;
use meridian_engine::{EngineStatus, FrontendStatus, RequestCounts};
use meridian_home::{HomeStatus, audit::DIRECT_WRITE_WINDOW};
use meridian_relay::{LinkRole, LinkStatus};
use meridian_revlog::Epoch;
use meridian_revlog::topology::RejectedRecords;
use meridian_runtime::telemetry::requests::RequestTotals;
use meridian_site::{ElectionRole, MoveStatus, Origin, Problem, SiteStatus, Takeover};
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
    /// The texts of [`Self::find_problems`].
    pub problems: Vec<String>,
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
    /// One message for each of the node's logins that etcd rejects.
    pub rejected_logins: Vec<String>,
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
    pub moves: Vec<MoveStatus>,
    /// When each epoch began, in Unix seconds.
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
        all.extend(
            self.archive
                .iter()
                .flat_map(|archive| &archive.problems)
                .map(Problem::new),
        );
        all.extend(host.map(|found| Problem::new(&found.text)));
        all
    }

    /// Sets [`Self::problems`].
    pub fn list_problems(&mut self) {
        let all = self.find_problems().into_iter();
        self.problems = all.map(|problem| problem.text).collect();
    }

    /// The problems that any outage of the home causes.
    pub(crate) fn outage_problems(&self) -> Vec<Problem> {
        // Without a login the home seems unavailable, although its etcd is healthy.
        let error = self
            .engine
            .home_error
            .iter()
            .filter(|_| self.rejected_logins.is_empty());
        let unavailable = error.map(|error| {
            let advice = match &self.link {
                _ if self.site.as_ref().is_some_and(|site| site.is_moving()) => {
                    "The home is moving"
                }
                _ if self.lacks_hub() => {
                    "No hub is reachable, or none is elected: check the home's machines and the network path to them"
                }
                Some(link) if link.role != LinkRole::Hub => "Check the home's machines and its etcd",
                Some(_) if self.site.is_some() => {
                    "If its etcd has lost quorum for good and no standby can take over, run `meridian recover`"
                }
                Some(_) | None => "If its etcd has lost quorum for good, promote a standby or restore a backup",
            };
            Origin::Home.problem(format!("the home is unavailable: {error}. {advice}"))
        });
        let idle = self
            .mirror
            .iter()
            .filter(|mirror| mirror.state != State::Following && !mirror.state.needs_operator());
        let idle =
            idle.map(|mirror| self.site_problem(format!("mirror {}", describe_mirror(mirror))));
        unavailable.chain(idle).collect()
    }

    /// The other problems, apart from those of the machine and the archive.
    pub(crate) fn other_problems(&self) -> Vec<Problem> {
        let mut all = self
            .rejected_logins
            .iter()
            .map(Problem::new)
            .collect::<Vec<_>>();
        all.extend_from_slice(&self.repairs);
        if self.engine.home_has_leader {
            all.extend(member_problems("home", &self.engine.home));
        }
        all.extend(self.standby_problem().map(|text| self.site_problem(text)));
        if let Some(site) = &self.site {
            if !self.is_home_hub() {
                all.extend(member_problems("local etcd", &site.etcd));
            }
            all.extend_from_slice(&site.problems);
        }
        all.extend(self.local_problems().into_iter().map(Problem::new));
        all
    }

    /// Returns a problem that a failure of the node's site would explain.
    fn site_problem(&self, text: String) -> Problem {
        let origin = self
            .site
            .as_ref()
            .map(|site| Origin::Site(site.region.clone()));
        Problem { text, origin }
    }

    fn standby_problem(&self) -> Option<String> {
        let mirror = self.mirror.as_ref()?;
        if mirror.state.needs_operator() {
            Some(format!("mirror {}", describe_mirror(mirror)))
        } else if let Some(failed) = mirror
            .last_verify
            .as_ref()
            .filter(|last| last.is_different())
        {
            Some(format!("the last verification failed: {}", failed.result))
        } else {
            let obstacle = self.takeover.as_ref()?.obstacle.as_ref()?;
            Some(format!("this standby cannot take over: {obstacle}"))
        }
    }

    /// The problems that no failure elsewhere explains.
    fn local_problems(&self) -> Vec<String> {
        let mut all = Vec::new();
        all.extend(self.link.iter().flat_map(|link| &link.via).map(|via| {
            format!(
                "this node reaches its hub only through {via}. Check the network path to the hubs"
            )
        }));
        for region in self.link.iter().flat_map(|link| &link.regions).flatten() {
            all.extend(region.nodes.iter().filter_map(|node| {
                let [connected, refused] = node.duplicate?;
                Some(format!(
                    "two nodes have the same name, {}/{}: the one at {connected} is connected, and the one at {refused} \
                     is refused. Stop the clone, empty its directory and join it with a name of its own",
                    region.region, node.name
                ))
            }));
        }
        if let Some(mirror) = &self.mirror {
            all.extend(mirror.users_problem.clone());
            // The warning is refreshed twice a minute; the mirror may have caught up since.
            all.extend(
                mirror
                    .compaction
                    .warning
                    .clone()
                    .filter(|_| mirror.eta_seconds != Some(0.0)),
            );
        }
        if let Some(site) = &self.site {
            let in_sync = site
                .takeover
                .as_ref()
                .filter(|_| site.failover.in_sync.as_ref() == Some(&site.region));
            let refusal = in_sync.and_then(|takeover| takeover.needs_operator.as_ref());
            all.extend(
                refusal.map(|reason| {
                    format!("this standby would not take over automatically: {reason}")
                }),
            );
            if site.direct_writes > 0 {
                all.push(format!(
                    "clients wrote directly to this site's etcd in the last {} minutes, and a move or failover can lose such \
                     writes. Point them at a gateway. `meridian move switchover --dry-run` shows their keys",
                    DIRECT_WRITE_WINDOW.as_secs() / 60
                ));
            }
        }
        all.extend(
            self.frontends
                .values()
                .filter_map(|frontend| frontend.problem.clone()),
        );
        all
    }

    /// Returns why the node's standby does not count as one that can take over.
    ///
    /// A stopped mirror matters only while the home is up. After that, the standby has all that it can get.
    pub fn obstacle(&self) -> Option<&str> {
        let Takeover {
            obstacle, stopped, ..
        } = self.takeover.as_ref()?;
        obstacle
            .as_deref()
            .or(stopped.as_deref().filter(|_| self.engine.home_has_leader))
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

/// One problem for each unhealthy member of `cluster`. `role` names the cluster in the messages.
fn member_problems(role: &str, cluster: &HomeStatus) -> impl Iterator<Item = Problem> {
    let unhealthy = cluster.endpoints.iter().filter(|member| !member.healthy);
    unhealthy.map(move |member| {
        let error = member.last_error.as_deref().unwrap_or("not connected");
        let url = &member.url;
        Origin::Member(url.clone()).problem(format!("{role} member {url} is unhealthy: {error}"))
    })
}
