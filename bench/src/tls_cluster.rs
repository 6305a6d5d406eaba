//! An etcd cluster that is secured as the members of an installation are.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use meridian_etcd_api::etcdserverpb::StatusRequest;
use meridian_testkit::process::Process;
use meridian_tests::{
    client::Client,
    pki::{Authority, Identity},
    wait::poll,
};

use crate::servers::{Launcher, layout};

/// Three members with mutual TLS for clients and peers, and otherwise default flags. They stop when this is dropped.
pub(crate) struct TlsCluster {
    /// The leader's client port.
    pub(crate) leader: SocketAddr,
    pub(crate) ca: PathBuf,
    /// What the members and their clients present.
    pub(crate) identity: Identity,
    /// The role and id of each process.
    pub(crate) processes: Vec<(String, u32)>,
    _members: Vec<Process>,
}

impl TlsCluster {
    pub(crate) async fn start(launcher: &Launcher) -> Result<Self> {
        let dir = launcher.new_dir("cluster")?;
        let authority = Authority::new(&dir, "ca")?;
        let ca = authority.file();
        let identity = authority.issue("etcd")?;
        let mut layout = layout(3, &dir)?;
        for member in &mut layout {
            member.peer_url = member.peer_url.replace("http:", "https:");
        }
        let mut members = Vec::new();
        for member in &layout {
            let mut command = member.command(&launcher.etcd, &layout);
            for flag in ["listen-client-urls", "advertise-client-urls"] {
                command.arg(format!("--{flag}=https://{}", member.client));
            }
            for prefix in ["", "peer-"] {
                command
                    .arg(format!("--{prefix}client-cert-auth"))
                    .arg(file_flag(&format!("{prefix}trusted-ca-file"), &ca))
                    .arg(file_flag(&format!("{prefix}cert-file"), &identity.cert))
                    .arg(file_flag(&format!("{prefix}key-file"), &identity.key));
            }
            members.push(launcher.spawn("etcd", &mut command)?);
        }
        let find_leader = || async {
            for member in &layout {
                let url = format!("https://{}", member.client);
                let client = Client::connect_tls(&url, &ca, Some(&identity))?;
                let status = client.status(StatusRequest {}).await?;
                if status.leader == status.header.context("no header")?.member_id {
                    return Ok(member.client);
                }
            }
            anyhow::bail!("there is no leader")
        };
        let leader = poll("etcd has a leader", find_leader).await?;
        let processes = layout
            .iter()
            .zip(&members)
            .map(|(member, process)| {
                let is_leader = member.client == leader;
                let role = if is_leader { "leader" } else { "follower" };
                (format!("etcd's {role}"), process.id())
            })
            .collect();
        Ok(Self {
            leader,
            ca,
            identity,
            processes,
            _members: members,
        })
    }
}

/// Returns the flag `--NAME=PATH`.
pub(crate) fn file_flag(name: &str, path: &Path) -> String {
    format!("--{name}={}", path.display())
}
