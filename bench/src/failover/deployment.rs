//! Three sites whose links and arbiter both cross an emulated WAN.

use std::{fs, os::unix::fs::PermissionsExt, time::Duration};

use anyhow::{Result, ensure};
use meridian_etcd_api::etcdserverpb::{MoveLeaderRequest, StatusRequest};
use meridian_tests::{
    installation::{ARBITER_PORT, Installation, Plan},
    release::Release,
    wait::poll,
    wan::Conditions,
};

use crate::delay::DelayProxy;

/// Three sites whose client ports have no TLS, like those of the systems that they are compared with.
pub(super) struct Deployment {
    pub(super) sites: Installation,
    _wan: Vec<DelayProxy>,
}

impl Deployment {
    /// Starts the sites with `settings`, given as TOML.
    pub(super) async fn start(rtt: Duration, peer_ports: bool, settings: &str) -> Result<Self> {
        let mut plan = Plan::three_sites()?.with_defaults().without_tls();
        plan.peer_ports = peer_ports;
        let mut sites = Installation::start(&plan.with_wan(Conditions::half_of(rtt))).await?;
        // The home must stay in `us` during the restart.
        sites.site("us").run(&["move", "pause"]).await?;
        sites.kill_all().await?;
        let wan = delay_arbiter(&sites, rtt)?;
        for machine in sites.machines_mut() {
            machine.set(settings)?;
            machine.start()?;
        }
        sites.ready().await?;
        poll("us has the arbiter's leader", || lead_from_home(&sites)).await?;
        sites.site("us").run(&["move", "resume"]).await?;
        sites.wait_settled("us").await?;
        Ok(Self { sites, _wan: wan })
    }
}

/// Makes the arbiter's members listen on other ports from their next start on, and takes their place.
fn delay_arbiter(sites: &Installation, rtt: Duration) -> Result<Vec<DelayProxy>> {
    let wrapper = sites.dir().join("etcd");
    let mut script = "#!/usr/bin/env bash\n".to_owned();
    let mut proxies = Vec::new();
    for hub in &sites.hubs {
        for (kind, port) in [("client", ARBITER_PORT), ("peer", ARBITER_PORT + 1)] {
            let [public, private] = [port, port + 10_000].map(|port| (hub.address, port).into());
            proxies.push(DelayProxy::start_at(public, private, rtt)?);
            let flag = format!(r"--listen-{kind}-urls=https:\/\/");
            script += &format!("set -- \"${{@/{flag}{public}/{flag}{private}}}\"\n");
        }
        hub.set(&format!("etcd.binary = {wrapper:?}"))?;
    }
    script += &format!("exec {:?} \"$@\"\n", Release::newest()?.etcd);
    fs::write(&wrapper, script)?;
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o700))?;
    Ok(proxies)
}

/// The worst case for a failover: the arbiter loses its leader together with the home.
async fn lead_from_home(sites: &Installation) -> Result<()> {
    let status = sites.site("us").arbiter()?.status(StatusRequest {}).await?;
    let target_id = status.header.unwrap_or_default().member_id;
    for hub in &sites.hubs {
        // Only the leader accepts it.
        let _ = hub
            .arbiter()?
            .move_leader(MoveLeaderRequest { target_id })
            .await;
    }
    ensure!(status.leader == target_id, "another member leads");
    Ok(())
}
