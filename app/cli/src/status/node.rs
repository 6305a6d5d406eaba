//! The details of one node.

use std::time::Duration;

use indicatif::HumanBytes as Bytes;
use meridian_admin::{Level, NodeStatus};
use meridian_relay::{LinkRole, LinkStatus, Transport};
use meridian_site::{LocalReadsStatus, SiteStatus};

use super::mirror;
use crate::command::{Rows, name_of};

pub(super) fn page(status: &NodeStatus) -> Rows {
    let engine = &status.engine;
    let mut rows = Rows::default();
    let uptime = humantime::format_duration(Duration::from_secs(status.uptime_seconds));
    rows.add(
        "node",
        format!("{} (meridian {}, up {uptime})", engine.node, status.version),
    );
    rows.add("region", &engine.region);
    rows.add("role", format!("{}, {}", name_of(status.role), engine.mode));
    rows.add("ready", readiness(status));
    rows.add_each("PROBLEM", &status.problems);
    let warnings = status
        .host
        .findings
        .iter()
        .filter(|found| found.level == Level::Warning);
    rows.add_each("WARNING", warnings.map(|found| found.report().text));
    let rejected = status.rejected_topology_records.as_ref();
    rows.add_each(
        "topology",
        rejected.map(|all| {
            format!(
                "WARNING: {} records ignored, the last {}",
                all.count, all.last
            )
        }),
    );
    rows.add("epoch", engine.epoch);
    rows.add("revision", engine.revision);
    if let Some(archive) = &status.archive {
        rows.add(
            "archive",
            format!("{}, {:.1} s behind", archive.url, archive.lag_seconds),
        );
        rows.add("restorable", archive.describe_windows());
        rows.add("test restore", archive.describe_test());
    }
    rows.add(
        "staleness",
        engine
            .staleness_ms
            .map_or("unknown".to_owned(), |ms| format!("{ms} ms")),
    );
    rows.add(
        "replica",
        format!(
            "{} keys, {}, history from revision {}",
            engine.keys,
            Bytes(engine.replica_bytes),
            engine.history_from
        ),
    );
    rows.add(
        "watchers",
        format!("{} on {} streams", engine.watchers, engine.watch_streams),
    );
    for quota in &status.quotas {
        let amounts = [
            (quota.used.keys, quota.limits.keys, "keys"),
            (quota.used.bytes, quota.limits.bytes, "bytes"),
            (
                quota.used.writes_per_second,
                quota.limits.writes_per_second,
                "writes/s",
            ),
        ];
        let limited = amounts
            .into_iter()
            .filter_map(|(used, limit, unit)| Some(format!("{used} of {} {unit}", limit?)));
        rows.add(
            "quota",
            format!("{}: {}", quota.name, limited.collect::<Vec<_>>().join(", ")),
        );
    }
    for (protocol, frontend) in &status.frontends {
        let ports = frontend
            .ports
            .iter()
            .map(|(name, address)| format!("{name} {address}"));
        let figures = frontend
            .figures
            .iter()
            .map(|(name, count)| format!("{} {count}", name.replace('_', " ")));
        let parts = ports
            .chain([format!("connections {}", frontend.connections)])
            .chain(figures);
        rows.add(protocol, parts.collect::<Vec<_>>().join(", "));
    }
    status
        .site
        .iter()
        .for_each(|site| add_site(&mut rows, site));
    status
        .link
        .iter()
        .for_each(|link| add_link(&mut rows, link));
    status
        .mirror
        .iter()
        .for_each(|mirror| mirror::add_rows(&mut rows, mirror));
    let home = &engine.home;
    let error = engine.home_error.as_ref();
    let leader = error.map_or("has a leader".to_owned(), |error| {
        format!("NO LEADER: {error}")
    });
    let replicated = if home.replicated {
        ""
    } else {
        ", not replicated"
    };
    rows.add(
        "home",
        format!(
            "{}{}{replicated}, {leader}",
            home.kind,
            part(" ", &home.version)
        ),
    );
    for member in &home.endpoints {
        let health = if member.healthy {
            "healthy".to_owned()
        } else {
            format!("NOT HEALTHY{}", part(": ", &member.last_error))
        };
        rows.add(
            "",
            format!(
                "{}{}  {health}{}",
                member.url,
                part("  ", &member.version),
                part("; WARNING: ", &member.warning)
            ),
        );
    }
    rows
}

fn add_site(
    rows: &mut Rows,
    SiteStatus {
        failover,
        election,
        stage,
        local_reads,
        ..
    }: &SiteStatus,
) {
    rows.add("stage", name_of(stage));
    rows.add_each("local reads", local_reads.iter().map(describe_local_reads));
    if election.elected.is_some() {
        let in_sync = failover.in_sync.as_deref().unwrap_or("no standby");
        let kind = if failover.automatic {
            format!("automatic, {in_sync} is in sync")
        } else {
            "manual".to_owned()
        };
        rows.add(
            "failover",
            format!("{kind}; durability: {}", name_of(failover.durability)),
        );
    }
    let hubs = Vec::from_iter(election.hubs.clone()).join(", ");
    let elected = election.elected.as_deref().unwrap_or("UNKNOWN");
    rows.add(
        "election",
        format!(
            "{} (hubs: {hubs}; elected: {elected})",
            name_of(election.role)
        ),
    );
}

fn add_link(rows: &mut Rows, link: &LinkStatus) {
    let hub = match &link.hub {
        _ if link.role == LinkRole::Hub => String::new(),
        Some(hub) => format!(", hub {hub}"),
        None => ", NO HUB".to_owned(),
    };
    let source = if link.source == "none" {
        "NO LOG".to_owned()
    } else {
        format!("log from the {}", link.source)
    };
    rows.add("link", format!("{}{hub}, {source}", name_of(link.role)));
    rows.add_each(
        "hub role",
        link.hub_role.as_deref().map(|role| match role {
            "paused" => "paused for a switchover",
            "superseded" => "rejects all requests: a newer epoch exists",
            "waiting" => "not elected; forwards calls",
            "unknown" => "not determined yet",
            other => other,
        }),
    );
    rows.add_each(
        "delegate",
        link.delegate
            .as_ref()
            .map(|name| format!("{name} (term {})", link.term)),
    );
    rows.add(
        "position",
        format!(
            "revision {} of {}, epoch {}: {} revisions behind",
            link.position, link.head, link.epoch, link.lag_revisions
        ),
    );
    rows.add(
        "wan",
        format!(
            "{} in, {} out",
            Bytes(link.wan_in_bytes),
            Bytes(link.wan_out_bytes)
        ),
    );
    rows.add(
        "lan",
        format!(
            "{} in, {} out",
            Bytes(link.lan_in_bytes),
            Bytes(link.lan_out_bytes)
        ),
    );
    let direct = (link.direct_members > 0).then(|| {
        format!(
            "{} of them read directly from the hub, because their delegate is unreachable",
            link.direct_members
        )
    });
    rows.add(
        "log readers",
        format!("{}{}", link.subscribers, part("; ", &direct)),
    );
    rows.add_each(
        "compression",
        link.compression_ratio.map(|ratio| {
            format!(
                "{ratio:.2} ({} to {})",
                Bytes(link.raw_bytes),
                Bytes(link.coded_bytes)
            )
        }),
    );
    rows.add(
        "window",
        format!(
            "{}{}",
            Bytes(link.window_bytes),
            part(", from revision ", &link.window_first)
        ),
    );
    rows.add_each(
        "snapshot",
        link.snapshot
            .map(|load| format!("{} of {} keys", load.keys_done, load.keys_total)),
    );
    for peer in &link.peers {
        let rtt = format!(
            "rtt {:.2} ms (min {:.2} ms, jitter {:.2} ms)",
            peer.rtt_ms, peer.rtt_min_ms, peer.jitter_ms
        );
        let kind = if peer.wan { "WAN" } else { "LAN" };
        let transport = match peer.transport {
            Transport::Udp => "UDP",
            Transport::Tcp => "TCP",
        };
        rows.add(
            "peer",
            format!(
                "{}  {kind} over {transport}  {rtt}  {} in, {} out",
                peer.peer,
                Bytes(peer.bytes_received),
                Bytes(peer.bytes_sent)
            ),
        );
    }
    for region in link.regions.iter().flatten() {
        let delegate = region
            .delegate
            .as_ref()
            .map_or("NO DELEGATE".to_owned(), |name| {
                format!("delegate {name} (term {})", region.term)
            });
        rows.add("serves", format!("region {}: {delegate}", region.region));
        for node in &region.nodes {
            let mirror = node
                .mirrored
                .map(|at| format!("{at}, {} behind", link.head.saturating_sub(at).max(0)));
            rows.add(
                "",
                format!(
                    "  {}  at revision {}{}",
                    node.name,
                    node.position,
                    part("; its mirror is at ", &mirror)
                ),
            );
        }
    }
}

fn readiness(status: &NodeStatus) -> String {
    match &status.not_ready {
        Some(reason) => format!("no: {reason}"),
        None if status.problems.is_empty() => "yes".to_owned(),
        None => "DEGRADED".to_owned(),
    }
}

/// Returns `value` after `prefix`, or nothing.
fn part(prefix: &str, value: &Option<impl std::fmt::Display>) -> String {
    value
        .as_ref()
        .map_or(String::new(), |value| format!("{prefix}{value}"))
}

fn describe_local_reads(
    LocalReadsStatus {
        setting,
        held_share,
    }: &LocalReadsStatus,
) -> String {
    format!(
        "{}; a change waits {} ms, and writes wait {:.1} % of the time",
        setting.prefixes.join(", "),
        setting.wait_ms,
        held_share * 100.0
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn page_shows_the_problems_of_the_node_its_site_and_its_home() {
        let status = serde_json::from_value(json!({
            "version": "1", "role": "gateway", "node": "gw-1", "uptime_seconds": 125, "not_ready": "too stale", "epoch": 3,
            "problems": [{"code": "disk-full", "text": "the disk is full"}], "home_error": "no connection", "a_later_field": true,
            "home": {"kind": "etcd", "replicated": true, "endpoints": [{"url": "http://b:1", "healthy": false, "last_error": "refused"}]},
            "site": {
                "election": {"role": "elected", "is_exclusive": true, "elected": "a", "hubs": ["a"]},
                "failover": meridian_site::FailoverStatus { automatic: true, in_sync: Some("eu".into()), ..Default::default() },
            },
            "link": {"role": "hub", "head": 45, "regions": [{"region": "eu", "term": 1, "nodes": [{"name": "a", "position": 45, "mirrored": 40}]}]},
        }));
        let page = page(&status.unwrap()).text();
        for line in [
            "node         gw-1 (meridian 1, up 2m 5s)\n",
            "ready        no: too stale\nPROBLEM      the disk is full\n",
            "\nepoch        3\n",
            "failover     automatic, eu is in sync; durability: home\n",
            "region eu: NO DELEGATE\n",
            "a  at revision 45; its mirror is at 40, 5 behind\n",
            "etcd, NO LEADER: no connection\n",
            "http://b:1  NOT HEALTHY: refused",
        ] {
            assert!(page.contains(line), "{line}\n{page}");
        }
    }
}
