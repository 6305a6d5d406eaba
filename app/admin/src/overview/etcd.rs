//! Describes the etcd cluster of a site.

use super::model::{EtcdCluster, EtcdMember};
use crate::{MachineRole, Observation, ObservedNode};

/// `nodes` are those of one region that respond.
pub(super) fn cluster(observation: &Observation, nodes: &[&ObservedNode]) -> Option<EtcdCluster> {
    let hubs = || nodes.iter().filter_map(|node| Some((node, node.site()?)));
    let (hub, site) = hubs().max_by_key(|(hub, _)| hub.status.is_elected())?;
    let name = |url: &str| {
        let machine = observation.machine_at(&hub.region, url);
        let name = machine.and_then(|machine| machine.name.split_once('/'));
        name.map_or(url, |(_, name)| name).to_owned()
    };
    let members = site.health.members().map(|(url, report)| EtcdMember {
        name: name(url),
        is_healthy: report.is_some_and(|report| report.errors.is_empty()),
        is_leader: report.is_some_and(|report| report.is_leader),
        version: report.map(|report| report.version.clone()),
    });
    let mut members: Vec<_> = members.collect();
    // Without an elected hub, only the connections show the members.
    if members.is_empty() {
        members.extend(site.etcd.endpoints.iter().map(|endpoint| EtcdMember {
            name: name(&endpoint.url),
            is_healthy: endpoint.healthy,
            is_leader: false,
            version: endpoint.version.clone(),
        }));
    }
    let is_managed = hub.status.host.manages_etcd();
    if is_managed {
        for machine in observation.machines.iter() {
            // A hub learns the other members only from a quorum.
            if let Some(name) = machine.name.strip_prefix(&format!("{}/", hub.region))
                && machine.role == MachineRole::Site
                && machine.has_started
                && members
                    .iter()
                    .all(|member| member.name != name && !member.name.contains("://"))
            {
                members.push(EtcdMember {
                    name: name.to_owned(),
                    is_healthy: false,
                    is_leader: false,
                    version: None,
                });
            }
        }
    }
    members.sort_by(|a, b| a.name.cmp(&b.name));
    let sizes = site
        .health
        .members()
        .filter_map(|(_, report)| Some(report?.db_bytes));
    Some(EtcdCluster {
        members,
        database_bytes: sizes.max(),
        quota_bytes: site.health.quota(),
        free_disk_bytes: hubs()
            .filter_map(|(hub, _)| hub.status.host.free_disk_bytes)
            .min(),
    })
}
