//! The recovery commands that a survey suggests. Lines that start with `#` are manual steps.

use meridian_home::cluster::{Cluster, MemberInfo, RangeRead};
use meridian_keyspace::KeyRange;
use meridian_mirror::bootstrap::shell_command;
use meridian_revlog::topology::{KEY, Topology};
use serde::Serialize;

use super::members::{MemberState, with_timeout};

#[derive(Serialize)]
pub(super) struct Procedure {
    pub(super) what: String,
    pub(super) commands: Vec<String>,
}

/// Returns the two ways to rebuild a cluster from one member.
pub(super) fn rebuild(state: &MemberState, members: &[MemberInfo], dir: &str) -> [Procedure; 2] {
    let member = members
        .iter()
        .find(|member| format!("{:x}", member.id) == state.member_id);
    let named = member.filter(|member| !member.name.is_empty());
    let name = named.map_or(&state.member_id, |member| &member.name);
    let peers = member.map_or("PEER_URL".to_owned(), |member| member.peer_urls.join(","));
    let client = member.and_then(|member| member.client_urls.first());
    let client = client.map_or("CLIENT_URL", String::as_str);
    let initial = Vec::from_iter(peers.split(',').map(|url| format!("{name}={url}"))).join(",");
    let identity = |dir: &str| {
        shell_command(&[
            format!("--name={name}"),
            format!("--data-dir={dir}"),
            format!("--initial-cluster={initial}"),
            format!("--initial-advertise-peer-urls={peers}"),
        ])
    };
    let listen = shell_command(&[
        format!("--listen-peer-urls={peers}"),
        format!("--listen-client-urls={client}"),
        format!("--advertise-client-urls={client}"),
    ]);
    let tool = match state.version.starts_with("3.4.") {
        true => "env ETCDCTL_API=3 etcdctl",
        false => "etcdutl",
    };
    let (old, new) = (identity(dir), identity(&format!("{dir}.rebuilt")));
    let database = shell_command(&[format!("{dir}/member/snap/db")]);
    let force = Procedure {
        what: format!("Restart {name} as a single-member cluster, keeping all committed entries"),
        commands: vec![
            "# Stop etcd on all members and back up their data directories.".to_owned(),
            "# Add your other etcd flags to this command.".to_owned(),
            format!("etcd {old} {listen} --force-new-cluster"),
            "# Once it serves requests, restart it without --force-new-cluster.".to_owned(),
            "# Add each other member, with an empty data directory.".to_owned(),
            format!("etcdctl --endpoints={client} member add NAME --peer-urls=URL"),
        ],
    };
    let restore = Procedure {
        what: format!("Or restore the database of {name} into a new directory"),
        commands: vec![
            "# Stop etcd on all members. Use SIGTERM, or the last 100 ms may be missing.".into(),
            // A database file has no hash, unlike a snapshot.
            format!("{tool} snapshot restore {database} --skip-hash-check {new}"),
            format!("etcd {new} {listen}"),
            "# Include your other etcd flags. Then add the other members.".to_owned(),
        ],
    };
    [force, restore]
}

/// Returns the other sites, or `None` if the topology record cannot be read.
/// That happens with authentication on, because a login needs a quorum.
pub(super) async fn other_sites(member: &Cluster) -> Option<Vec<String>> {
    let read = RangeRead {
        serializable: true,
        ..RangeRead::of(KeyRange::from_wire(KEY, &[]))
    };
    let page = with_timeout(member.range(read)).await.ok()?;
    let Some(stored) = page.records.first() else {
        return Some(Vec::new());
    };
    let Topology { sites, home, .. } = Topology::parse(stored.fields().value).ok()?;
    // The record is not verified, and its regions end up in suggested shell commands.
    let checked = |region: String| meridian_conf::check_name(&region).ok().map(|()| region);
    let others = sites.into_keys().filter(|region| *region != home);
    others.map(checked).collect()
}

/// Returns the commands that make a standby take over.
pub(super) fn takeover(sites: Option<Vec<String>>) -> Vec<String> {
    let mut lines = vec!["# Make sure that no client can reach the surviving members.".to_owned()];
    if sites.as_ref().is_none_or(Vec::is_empty) {
        lines.push("# With [mirror]: stop it, run this, and point clients at the standby.".into());
        lines.push("meridian mirror promote --config STANDBY.toml".into());
    }
    for region in sites.unwrap_or(vec!["REGION".to_owned()]) {
        lines.push("# With [move]: LOSS is 30s, 1000revs or any. --dry-run shows the loss.".into());
        lines.push(format!(
            "meridian move failover --to {region} --accept-loss LOSS --admin HUB-OF-{region}:19379"
        ));
    }
    lines
}
