//! Connects to the hubs and etcd clusters of a configuration, as its node would.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket},
    time::Duration,
};

use anyhow::{Context, Result};
use futures_util::future::join_all;
use indicatif::HumanBytes;
use meridian_admin::{Check, Finding, Level, Observation};
use meridian_conf::Cluster;
use meridian_etcd_client::version;
use meridian_home::cluster::{MIRROR_MARGIN_BYTES, MemberStatus, RequestLimits};
use meridian_installation::Layout;
use meridian_link::NodeName;
use meridian_node::NodeSpec;
use meridian_problems::{Origin, Problem};
use meridian_runtime::{TaskGroup, connect, unix_ms};
use tokio::net::lookup_host;

const TIMEOUT: Duration = Duration::from_secs(5);
const MTU_MIN: u32 = 1280;

/// Tests the TCP port of each hub and witness, and whether they reach this machine's.
pub(super) async fn probe_paths(spec: &NodeSpec, is_stopped: bool) -> Vec<Finding> {
    let Some(router) = spec.layout.router() else {
        return Vec::new();
    };
    // A gateway needs a witness only for detours.
    let level = match spec.layout {
        Layout::Gateway(_) => Level::Warning,
        Layout::Standalone | Layout::Site(_) | Layout::Witness(_) => Level::Critical,
    };
    let finding = |(name, result): (NodeName, _)| match result {
        Ok(text) => Check::Ports.ok(text),
        Err(reason) => Check::Ports.found(
            level,
            Problem::PathBroken {
                machine: name.to_string(),
                reason,
            },
        ),
    };
    let results = router.check_paths(!is_stopped).await;
    results.into_iter().map(finding).collect()
}

/// Probes every hub, and adds the nodes that it reports to `observation`.
pub(super) async fn probe_hubs(
    spec: &NodeSpec,
    is_stopped: bool,
    observation: &mut Observation,
    tasks: &TaskGroup,
) -> Vec<Finding> {
    let Some(links) = spec.layout.links() else {
        return Vec::new();
    };
    let mut hubs = Vec::new();
    for (region, addresses) in &links.hubs {
        hubs.extend(addresses.iter().map(|hub| (region, hub)));
    }
    let client = match meridian_node::peer_client(&spec.conf, links, tasks) {
        Ok(client) => client,
        Err(error) => {
            let error = error.to_string();
            return vec![Check::Ports.found(Level::Unknown, Problem::HubsNotProbed { error })];
        }
    };
    let probes = hubs.iter().map(async |(_, address)| {
        let started = unix_ms();
        let result = client.probe(address).await;
        (
            result,
            started..=unix_ms(),
            with_timeout(route_mtu(address)).await,
        )
    });
    let mut findings = Vec::new();
    // If this node is a stopped hub, its own address is unreachable. Assume that it is the first unreachable
    // address of its site, and do not report it.
    let mut own_site = if is_stopped && spec.layout.site().is_some() {
        Some(&spec.conf.node.region)
    } else {
        None
    };
    for ((region, address), (result, during, mtu)) in hubs.iter().zip(join_all(probes).await) {
        if let Ok(mtu) = mtu {
            let problem = Problem::RouteMtuLow {
                address: address.to_string(),
                mtu,
            };
            findings.push(Check::Mtu.found(Level::Critical.when(mtu < MTU_MIN), problem));
        }
        let (hub, nodes) = match result {
            Ok(response) => response,
            Err(_) if own_site.take_if(|own| own == region).is_some() => {
                continue;
            }
            Err(error) => {
                findings.push(hub_error(region, address.to_string(), error.to_string()));
                continue;
            }
        };
        let is_misplaced = **region != hub.region;
        let problem = Problem::HubMisplaced {
            hub: hub.to_string(),
            address: address.to_string(),
        };
        findings.push(Check::Ports.found(Level::Critical.when(is_misplaced), problem));
        if nodes.is_empty() {
            let hub = hub.to_string();
            findings.push(Check::Health.found(Level::Unknown, Problem::NodesNotListed { hub }));
        }
        observation.add(nodes, during);
    }
    findings
}

fn hub_error(region: &str, address: String, error: String) -> Finding {
    // The peer's refusal arrives as the text of a TLS alert.
    if error.contains("certificate") {
        Check::Certificates.error(Problem::HubCertificateRejected { address, error })
    } else {
        let site = region.to_owned();
        Check::Ports.error(Problem::HubUnreachable {
            site,
            address,
            error,
        })
    }
}

/// Returns the kernel's path MTU. It sends nothing, so it also works if the MTU is too small for a link.
async fn route_mtu(address: &str) -> Result<u32> {
    let remote = lookup_host(address).await?.next().context("no address")?;
    let any: IpAddr = if remote.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(remote)?;
    Ok(meridian_runtime::os::path_mtu(&socket)?)
}

/// Probes the home, the standby and the arbiter.
pub(super) async fn probe_clusters(spec: &NodeSpec, tasks: &TaskGroup) -> Vec<Finding> {
    let clusters = [
        (Check::Etcd, "[home]", spec.conf.home.as_ref()),
        (
            Check::Etcd,
            "[mirror.standby]",
            spec.conf.mirror.as_ref().map(|mirror| &mirror.standby),
        ),
        (
            Check::Arbiter,
            "the arbiter",
            spec.layout.site().and_then(|site| site.arbiter_cluster()),
        ),
    ];
    let probes = clusters.map(async |(check, key, settings)| {
        let mut findings = Vec::new();
        let id = probe_cluster(check, key, settings?, spec, &mut findings, tasks).await;
        Some((check, key, id, findings))
    });
    let mut findings = Vec::new();
    let mut ids = Vec::new();
    for (check, key, id, found) in join_all(probes).await.into_iter().flatten() {
        findings.extend(found);
        match id {
            Ok(id) if ids.contains(&id) => {
                findings.push(check.error(Problem::ClusterIsHome {
                    cluster: key.to_owned(),
                }));
            }
            Ok(id) => ids.push(id),
            Err(error) => findings.push(check.error(Problem::ClusterUnreadable {
                cluster: key.to_owned(),
                error: error.to_string(),
                origin: origin(check, Origin::Site(spec.conf.node.region.clone())),
            })),
        }
    }
    if let (Some(home), Some(mirror)) = (spec.conf.home.as_ref(), spec.conf.mirror.as_ref()) {
        findings.extend(compare_limits(home, &mirror.standby, tasks).await);
    }
    findings
}

/// Returns `in_site`, unless the check is that of the arbiter.
fn origin(check: Check, in_site: Origin) -> Origin {
    if check == Check::Arbiter {
        Origin::Arbiter
    } else {
        in_site
    }
}

async fn compare_limits(home: &Cluster, standby: &Cluster, tasks: &TaskGroup) -> Option<Finding> {
    let limits = async |settings| {
        let members = meridian_node::connect_cluster(settings, tasks)
            .ok()?
            .members;
        tokio::time::timeout(TIMEOUT, RequestLimits::of(&members))
            .await
            .ok()?
    };
    let (home, standby) = tokio::join!(limits(home), limits(standby));
    let flags = standby?.missing_flags(home?, MIRROR_MARGIN_BYTES)?;
    Some(Check::Etcd.warning(Problem::StandbyLimitsLow { flags }))
}

/// Returns the cluster's id, if it serves linearizable reads.
async fn probe_cluster(
    check: Check,
    key: &str,
    settings: &Cluster,
    spec: &NodeSpec,
    findings: &mut Vec<Finding>,
    tasks: &TaskGroup,
) -> Result<u64> {
    // It replaces the one that the members report.
    let quota = if key == "[home]" {
        meridian_node::space_quota(spec)
    } else {
        None
    };
    let clients = meridian_node::connect_cluster_of(spec, settings, tasks)?;
    let dial = async |address: String| match spec.connector(settings) {
        Some(connector) => connector.connect(&address).await.map(drop),
        None => connect::tcp(address).await.map(drop),
    };
    let peer_ports = settings
        .peers
        .iter()
        .flat_map(|peers| &peers.endpoints)
        .map(
            async |url| match with_timeout(dial(url.address().to_string())).await {
                Ok(_) => {
                    Check::Ports.ok(format!("{url} (a peer port of {key}) accepts connections"))
                }
                Err(error) => Check::Ports.warning(Problem::PeerPortUnreachable {
                    site: spec.conf.node.region.clone(),
                    cluster: key.to_owned(),
                    url: url.to_string(),
                    error: error.to_string(),
                }),
            },
        );
    let (statuses, read, members, peer_ports) = tokio::join!(
        join_all(
            clients
                .members
                .iter()
                .map(|member| with_timeout(member.status()))
        ),
        with_timeout(clients.cluster.read_index()),
        with_timeout(clients.cluster.members_serializable()),
        join_all(peer_ports),
    );
    findings.extend(peer_ports);
    let mut id = None;
    for (url, status) in settings.endpoints.iter().zip(statuses) {
        match status {
            Ok(status)
                if *id.get_or_insert(status.header.cluster_id) != status.header.cluster_id =>
            {
                findings.push(check.error(Problem::MemberOfOtherCluster {
                    cluster: key.to_owned(),
                    url: url.to_string(),
                }));
            }
            Ok(status) => findings.extend(check_member(check, &url.to_string(), &status, quota)),
            Err(error) => findings.push(check.error(Problem::MemberUnreachable {
                cluster: key.to_owned(),
                url: url.to_string(),
                error: error.to_string(),
                origin: origin(check, Origin::Member(url.to_string())),
            })),
        }
    }
    if let (Check::Arbiter, Ok(members)) = (check, members) {
        let voters = members.iter().filter(|member| !member.is_learner).count();
        let endpoints = settings.endpoints.len();
        let level = Level::Warning.when(voters.min(endpoints) < 3);
        findings.push(check.found(level, Problem::ArbiterTooSmall { voters, endpoints }));
    }
    Ok(read?.cluster_id)
}

fn check_member(
    check: Check,
    url: &str,
    status: &MemberStatus,
    quota: Option<u64>,
) -> Vec<Finding> {
    let mut findings: Vec<_> = status
        .errors
        .iter()
        .map(|error| {
            check.error(Problem::MemberError {
                url: url.to_owned(),
                error: error.clone(),
                origin: origin(check, Origin::Member(url.to_owned())),
            })
        })
        .collect();
    findings.push(check.ok(format!("{url} responds")));
    findings.push(
        match status.version.parse().ok().and_then(version::warning) {
            Some(bugs) => Check::Versions.warning(Problem::EtcdBugs {
                url: url.to_owned(),
                bugs,
            }),
            None => Check::Versions.ok(format!("{url} runs etcd {}", status.version)),
        },
    );
    if let Some(quota) = quota.map(u64::cast_signed).or(status.db_quota) {
        let level = Level::Warning.when(status.db_size > quota / 5 * 4);
        let [used, quota] =
            [status.db_size, quota].map(|bytes| HumanBytes(bytes.unsigned_abs()).to_string());
        findings.push(Check::Disk.found(
            level,
            Problem::MemberNearQuota {
                url: url.to_owned(),
                used,
                quota,
            },
        ));
    }
    findings
}

async fn with_timeout<T, E: Into<anyhow::Error>>(
    call: impl Future<Output = Result<T, E>>,
) -> Result<T> {
    let result = tokio::time::timeout(TIMEOUT, call).await;
    result
        .with_context(|| format!("no response within {TIMEOUT:?}"))?
        .map_err(Into::into)
}
