//! The faults of network paths.

use anyhow::{Context, Result, bail};

use super::World;
use crate::{
    installation::Network,
    runner::fault::{Action, Direction, Fault, Target},
    wan::{Conditions, Gate, Port},
};

impl World {
    /// Impairs or restores the path of `fault` at one of its indexes.
    pub(super) fn set_path(&mut self, fault: &Fault, index: usize, is_active: bool) -> Result<()> {
        let (gate, direction) = match fault.action {
            _ if !is_active => (Gate::Open, Direction::Both),
            Action::Blackhole(direction) => (Gate::Blackhole, direction),
            _ => (Gate::Cut, Direction::Both),
        };
        let [inbound, outbound] = [direction.has_inbound(), direction.has_outbound()]
            .map(|is_struck| if is_struck { gate } else { Gate::Open });
        match (fault.action, fault.target) {
            (Action::Blackhole(direction), Target::Host | Target::Region) => {
                self.set_loss(fault, direction, if is_active { 100 } else { 0 })?;
            }
            (Action::LosePackets(percent), Target::Host | Target::Region) => {
                self.set_loss(fault, Direction::Both, if is_active { percent } else { 0 })?;
            }
            (Action::Blackhole(Direction::Inbound), Target::HubPort) => {
                self.network()?.block_hub(self.host(index)?, is_active);
            }
            (Action::Cut, Target::Dns) => self.balancers()?.set_dns(!is_active)?,
            (Action::Blackhole(_), Target::Links) => {
                let own = self.machine(index).wan();
                for peer in fault.peers.iter().map(|peer| self.machine(*peer).wan()) {
                    peer.cut_towards(own, inbound != Gate::Open);
                    own.cut_towards(peer, outbound != Gate::Open);
                }
            }
            (Action::Blackhole(_) | Action::Cut, Target::Uplink) => {
                let own = self.machine(index).wan();
                let [up, down] = [outbound, inbound].map(|gate| own.conditions.with_gate(gate));
                own.set_uplink_directions(up, down);
            }
            (Action::Blackhole(_) | Action::Cut, Target::Proxy) => {
                let [forward, reverse] =
                    [inbound, outbound].map(|gate| Conditions::default().with_gate(gate));
                self.proxies[index].set_directions(forward, reverse);
            }
            (Action::Blackhole(Direction::Both) | Action::Cut, Target::RelayPort) => {
                self.machine(index).wan().gate(Port::Relay, gate);
            }
            (Action::Blackhole(Direction::Both) | Action::Cut, Target::MirrorToHome) => {
                self.mirrors[index].gate_home(gate);
            }
            (Action::Blackhole(Direction::Both) | Action::Cut, Target::MirrorToStandby) => {
                self.mirrors[index].gate_standby(gate);
            }
            (action, target) => bail!("{action:?} does not exist for {target:?}"),
        }
        Ok(())
    }

    /// Sets the packet loss between the hosts of `fault` and those on the other side.
    fn set_loss(&self, fault: &Fault, direction: Direction, percent: u8) -> Result<()> {
        let has_balancers = fault.target == Target::Region;
        let inside = self.hosts(&fault.indexes, has_balancers)?;
        let mut outside = if fault.peers.is_empty() {
            let all = self.installation.machines();
            let all: Vec<_> = all.iter().map(|machine| machine.number).collect();
            let mut hosts = self.hosts(&all, true)?;
            hosts.extend(self.bucket.as_ref().and_then(|server| server.host));
            hosts
        } else {
            self.hosts(&fault.peers, has_balancers)?
        };
        outside.retain(|host| !inside.contains(host));
        let network = self.network()?;
        for &own in &inside {
            for &other in &outside {
                if direction.has_outbound() {
                    network.set_loss(own, other, percent);
                }
                if direction.has_inbound() {
                    network.set_loss(other, own, percent);
                }
            }
        }
        Ok(())
    }

    /// Returns the hosts of `machines`, and optionally those of their regions' load balancers.
    fn hosts(&self, machines: &[usize], with_balancers: bool) -> Result<Vec<usize>> {
        let hosts = machines.iter().map(|number| self.host(*number));
        let mut hosts = hosts.collect::<Result<Vec<_>>>()?;
        if with_balancers && let Some(balancers) = &self.balancers {
            let is_included = |region: &str| {
                let mut machines = machines.iter();
                machines.any(|number| self.machine(*number).region == region)
            };
            hosts.extend(balancers.hosts(is_included));
        }
        Ok(hosts)
    }

    fn host(&self, machine: usize) -> Result<usize> {
        self.machine(machine)
            .host
            .context("the machine has no host")
    }

    fn network(&self) -> Result<&Network> {
        self.network.as_ref().context("there is no router")
    }
}
