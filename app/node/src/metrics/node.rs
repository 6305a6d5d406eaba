//! Metrics from the status of a node, its replica and its links.

use std::collections::BTreeSet;

use meridian_home::HomeStatus;
use meridian_relay::{LinkRole, LinkStatus};
use metrics::{counter, gauge};
use parking_lot::Mutex;

use super::set;
use meridian_admin::NodeStatus;

/// Limits the values of the label `peer_region`, which come from certificates.
const REGIONS_MAX: usize = 256;

meridian_runtime::declare_metrics! {
    /// Always 1. The label is the release that the node runs.
    Gauge BUILD_INFO = "meridian_build_info" { version };
    /// 1 if `/readyz` succeeds.
    Gauge READY = "meridian_ready";
    /// Number of problems that this node reports.
    Gauge PROBLEMS = "meridian_problems";
    /// Number of those problems that the loss of another machine could not explain.
    Gauge LOCAL_PROBLEMS = "meridian_local_problems";
    /// On a hub, 1 if a site's machine or a witness is in contact with it; NaN after that machine's removal.
    Gauge MACHINE_UP = "meridian_machine_up" { peer_region, peer_node };
    /// 1 if the home responds to this node's linearizable reads.
    Gauge HOME_AVAILABLE = "meridian_home_available";
    /// The newest epoch that this node has seen. It increases when the home moves.
    Gauge EPOCH = "meridian_epoch";
    /// Time since the replica was last known to be current. +Inf until it is loaded; NaN if the node forwards all reads.
    Gauge STALENESS = "meridian_replica_staleness_seconds";
    /// Revision of the replica.
    Gauge REVISION = "meridian_replica_revision";
    /// Keys in the replica.
    Gauge KEYS = "meridian_replica_keys";
    /// Approximate size of the replica, including its history.
    Gauge SIZE = "meridian_replica_size_bytes";
    /// The memory that the node may use: `node.memory_bytes`, or what follows from its cgroup or machine.
    Gauge MEMORY_LIMIT = "meridian_memory_limit_bytes";
    /// Median duration of recent `fsync` calls on the disk of the node's etcd members.
    Gauge DISK_SYNC = "meridian_disk_sync_seconds";
    /// Open etcd watches that the replica serves.
    Gauge WATCHES = "meridian_watches";
    /// Successful reads of etcd clients.
    Counter READS = "meridian_etcd_reads_total" { served_by: "local" | "home" };
    /// Members of the etcd cluster in this node's `[home]`.
    Gauge MEMBERS = "meridian_etcd_members" { state: "healthy" | "unhealthy" };
    /// 1 if this node receives the log over the WAN for its region.
    Gauge IS_DELEGATE = "meridian_link_is_delegate";
    /// Open links to a region; 0 after the last one is lost.
    Gauge LINKS = "meridian_links" { peer_region };
    /// Smoothed round-trip time to the nearest peer in a region; NaN without a link.
    Gauge ROUND_TRIP = "meridian_link_round_trip_seconds" { peer_region };
    /// Bytes of QUIC packets on all links.
    Counter LINK_BYTES = "meridian_link_bytes_total" { distance: "wan" | "lan", direction: "in" | "out" };
    /// Revisions by which this node is behind its hub; NaN without a hub.
    Gauge LINK_LAG = "meridian_link_lag_revisions";
    /// Last revision in this node's log window.
    Gauge LOG_REVISION = "meridian_log_revision";
    /// Topology records that were ignored.
    Counter TOPOLOGY_REJECTED = "meridian_topology_rejected_total" {
        source: "etcd" | "link" | "state_file",
        reason: "malformed" | "unsigned" | "signature" | "foreign" | "replayed" | "implausible"
    };
}

/// Sets the metrics that a witness has too.
pub(crate) fn publish_health(status: &NodeStatus) {
    gauge!(BUILD_INFO, "version" => status.version.clone()).set(1.0);
    let problems = status.find_problems();
    let local = problems.iter().filter(|problem| problem.origin().is_none());
    set(&[
        (LOCAL_PROBLEMS, local.count() as f64),
        (READY, status.ready.into()),
        (PROBLEMS, status.problems.len() as f64),
    ]);
    if let Some(seconds) = status.disk_sync_seconds {
        gauge!(DISK_SYNC).set(seconds);
    }
    if let Some(bytes) = status.host.memory_bytes {
        gauge!(MEMORY_LIMIT).set(bytes as f64);
    }
}

pub(super) fn publish(status: &NodeStatus) {
    let engine = &status.engine;
    let staleness = if engine.mode == "forwarding" && engine.permissions_age_ms.is_none() {
        f64::NAN
    } else {
        engine
            .staleness_ms
            .map_or(f64::INFINITY, |ms| ms as f64 / 1e3)
    };
    publish_health(status);
    set(&[
        (HOME_AVAILABLE, engine.home_has_leader.into()),
        (EPOCH, engine.epoch.get() as f64),
        (STALENESS, staleness),
        (REVISION, engine.revision as f64),
        (KEYS, engine.keys as f64),
        (SIZE, engine.replica_bytes as f64),
        (WATCHES, engine.watchers as f64),
    ]);
    if let Some(requests) = status.requests() {
        counter!(READS, "served_by" => "local").absolute(requests.reads_local);
        counter!(READS, "served_by" => "home").absolute(requests.reads_home);
    }
    match (&status.site, &status.link) {
        (Some(site), _) => publish_members(&site.etcd),
        (None, None) => publish_members(&engine.home),
        (None, Some(_)) => {}
    }
}

fn publish_members(cluster: &HomeStatus) {
    for (state, is_healthy) in [("healthy", true), ("unhealthy", false)] {
        let members = cluster
            .endpoints
            .iter()
            .filter(|member| member.healthy == is_healthy);
        gauge!(MEMBERS, "state" => state).set(members.count() as f64);
    }
}

/// Stores the machines of the last scrape, so that a removed one does not stay down.
#[derive(Default)]
pub(crate) struct MachineGauges(Mutex<Vec<String>>);

impl MachineGauges {
    pub(crate) fn publish(&self, status: &NodeStatus) {
        let mut last = self.0.lock();
        for name in last.iter().chain(status.contacts.keys()) {
            let (region, node) = name.split_once('/').unwrap_or_default();
            let value = status
                .contacts
                .get(name)
                .map_or(f64::NAN, |is_up| f64::from(*is_up));
            gauge!(MACHINE_UP, "peer_region" => region.to_owned(), "peer_node" => node.to_owned())
                .set(value);
        }
        *last = status.contacts.keys().cloned().collect();
    }
}

/// Stores the regions of earlier peers, so that a lost link is reported as zero.
#[derive(Default)]
pub(crate) struct LinkGauges(Mutex<BTreeSet<String>>);

impl LinkGauges {
    pub(crate) fn publish(&self, link: &LinkStatus) {
        let has_hub = link.role == LinkRole::Hub || link.hub.is_some();
        set(&[
            (IS_DELEGATE, (link.role == LinkRole::Delegate).into()),
            (
                LINK_LAG,
                if has_hub {
                    link.lag_revisions as f64
                } else {
                    f64::NAN
                },
            ),
            (LOG_REVISION, link.position as f64),
        ]);
        for (distance, direction, bytes) in [
            ("wan", "in", link.wan_in_bytes),
            ("wan", "out", link.wan_out_bytes),
            ("lan", "in", link.lan_in_bytes),
            ("lan", "out", link.lan_out_bytes),
        ] {
            counter!(LINK_BYTES, "distance" => distance, "direction" => direction).absolute(bytes);
        }
        let peers = link
            .peers
            .iter()
            .filter_map(|peer| Some((peer.peer.split_once('/')?.0, peer.rtt_ms / 1e3)));
        let mut regions = self.0.lock();
        for (region, _) in peers.clone() {
            if regions.len() < REGIONS_MAX {
                regions.insert(region.to_owned());
            }
        }
        for region in &*regions {
            let times = peers
                .clone()
                .filter(|(of, _)| *of == region.as_str())
                .map(|(_, time)| time);
            gauge!(LINKS, "peer_region" => region.clone()).set(times.clone().count() as f64);
            gauge!(ROUND_TRIP, "peer_region" => region.clone()).set(times.fold(f64::NAN, f64::min));
        }
    }
}
