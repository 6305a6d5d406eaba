//! One HAProxy in front of each region of a [`Network`]. Nothing else passes between the regions.

use std::{collections::BTreeMap, fs, process::Command, sync::atomic::Ordering};

use anyhow::{Context, Result};
use rustix::process::{Pid, Signal, kill_process};
use tokio::{net::TcpStream, process::Child};

use super::{
    HUB_PORT,
    network::{self, Network, REGIONS},
    plan::Group,
};
use crate::{installation::Role, process::stdout_of, wait::poll};

/// Debian installs it outside the `PATH` of most users.
const HAPROXY: &str = "/usr/sbin/haproxy";

/// The test has its own `/run`.
const HOSTS_FILE: &str = "/run/hosts";

/// The DNS name of a region's load balancer.
pub(super) fn name(region: &str) -> String {
    format!("{region}.sites.test")
}

/// The load balancers. They pick any backend, and check the health of none.
#[derive(Debug)]
pub struct Balancers(BTreeMap<String, Child>);

impl Balancers {
    /// Fails if HAProxy is not installed.
    pub fn check_support() -> Result<()> {
        stdout_of(Command::new(HAPROXY).arg("-v")).map(drop)
    }

    /// Starts one for each site and witness in `groups`, and closes all other ways.
    pub async fn start(network: &Network, groups: &[Group]) -> Result<Self> {
        let mut balancers = Self(BTreeMap::new());
        network.has_firewall.store(true, Ordering::Relaxed);
        balancers.set_dns(true)?;
        stdout_of(Command::new("mount").args(["--bind", HOSTS_FILE, "/etc/hosts"]))?;
        for group in groups.iter().filter(|group| group.role != Role::Gateway) {
            fs::write(config_file(group.region), config(group)?)?;
            balancers.restart(group.region).await?;
        }
        Ok(balancers)
    }

    /// Kills the region's balancer with all its connections, and starts it again.
    pub async fn restart(&mut self, region: &str) -> Result<()> {
        if let Some(mut running) = self.0.remove(region) {
            running.kill().await?;
        }
        let host = network::balancer(region)?;
        let mut haproxy = Command::new(HAPROXY);
        haproxy.args(["-db", "-q", "-f", &config_file(region)]);
        let mut command = tokio::process::Command::from(network::in_namespace(host, &haproxy));
        let child = command.kill_on_drop(true).spawn();
        self.0
            .insert(region.to_owned(), child.context("cannot start HAProxy")?);
        let address = (network::private_address(host), HUB_PORT);
        let accepts = async || anyhow::Ok(TcpStream::connect(address).await?);
        poll("HAProxy listens", accepts).await.map(drop)
    }

    /// Signals the region's balancer. After SIGSTOP, its kernel keeps accepting connections.
    pub fn signal(&self, region: &str, signal: Signal) -> Result<()> {
        let balancer = self.0.get(region).context("no such balancer")?;
        let pid = balancer.id().and_then(|id| Pid::from_raw(id.cast_signed()));
        Ok(kill_process(pid.context("HAProxy has ended")?, signal)?)
    }

    /// Returns the hosts of the balancers whose region meets `condition`.
    pub fn hosts(&self, condition: impl Fn(&str) -> bool) -> Vec<usize> {
        let regions = self.0.keys().filter(|region| condition(region));
        regions
            .flat_map(|region| network::balancer(region))
            .collect()
    }

    /// Sets whether the balancers' names resolve.
    pub fn set_dns(&self, works: bool) -> Result<()> {
        let mut text = "127.0.0.1 localhost\n".to_owned();
        if works {
            for region in REGIONS.into_iter() {
                let address = network::private_address(network::balancer(region)?);
                text += &format!("{address} {}\n", name(region));
            }
        }
        Ok(fs::write(HOSTS_FILE, text)?)
    }
}

fn config_file(region: &str) -> String {
    format!("/run/haproxy-{region}.cfg")
}

fn config(group: &Group) -> Result<String> {
    let mut text = format!(
        "global
           maxconn 400
         listen site
           bind :{HUB_PORT}
           balance random(1)
           retries 0
           timeout connect 5s
           timeout client 1m
           timeout server 1m\n"
    );
    for number in 0..group.machines {
        let address = network::private_address(network::host(group.region, number)?);
        text += &format!("server machine-{number} {address}:{HUB_PORT}\n");
    }
    Ok(text)
}
