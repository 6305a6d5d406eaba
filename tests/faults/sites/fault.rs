//! The faults of the campaign.

use std::time::Duration;

use anyhow::Result;
use meridian_tests::{installation::Role, plain_http, wait::poll};
use rustix::process::Signal;
use tokio::time::timeout;

use super::{
    disk, requests,
    world::{Roles, World},
};

const BALLAST_WRITES: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Kill,
    /// The node starts its etcd members again.
    KillEtcd,
    Freeze,
    FreezeNode,
    FreezeEtcd,
    Isolate,
    CutOutgoing,
    CutIncoming,
    /// Only the path to the home's region, from another one.
    CutFromHome,
    /// Other regions cannot reach the hub's UDP port.
    BlockHubPort,
    PacketLoss,
    FullDisk,
    RollingRestart,
}

impl Kind {
    /// These take a machine away at once and completely, so the result of several at a time is predictable.
    pub(super) const COMPLETE: [Self; 3] = [Self::Kill, Self::Freeze, Self::Isolate];

    pub(super) const PARTIAL: [Self; 10] = [
        Self::KillEtcd,
        Self::FreezeNode,
        Self::FreezeEtcd,
        Self::CutOutgoing,
        Self::CutIncoming,
        Self::CutFromHome,
        Self::BlockHubPort,
        Self::PacketLoss,
        Self::FullDisk,
        Self::RollingRestart,
    ];
}

#[derive(Clone, Debug)]
pub(super) struct Fault {
    pub(super) kind: Kind,
    /// One machine, or all of a region.
    pub(super) machines: Vec<usize>,
}

impl Fault {
    pub(super) fn new(kind: Kind, machines: impl Into<Vec<usize>>) -> Self {
        Self {
            kind,
            machines: machines.into(),
        }
    }

    /// Strikes one of `candidates`, or as often its whole region.
    pub(super) fn random(
        kind: Kind,
        candidates: &[usize],
        world: &World,
        rng: &mut fastrand::Rng,
    ) -> Self {
        let machine = candidates[rng.usize(..candidates.len())];
        if rng.bool() || kind == Kind::CutFromHome {
            Self::new(kind, world.region(&world.machine(machine).region))
        } else {
            Self::new(kind, [machine])
        }
    }

    /// Whether the fault leaves it clear which machines reach each other.
    pub(super) fn is_predictable(&self, world: &World) -> bool {
        let region = world.region(&world.machine(self.machines[0]).region);
        match self.kind {
            Kind::PacketLoss => false,
            // With all its hubs blocked, a home keeps its lease at the arbiter and serves only its own region.
            Kind::BlockHubPort => self.machines != region,
            _ => true,
        }
    }

    /// Returns the machines that the installation cannot count on during the fault.
    pub(super) fn unavailable(&self, world: &World) -> &[usize] {
        match self.kind {
            Kind::RollingRestart => &self.machines[..1],
            // It reaches the home through the standby.
            Kind::CutFromHome if world.machine(self.machines[0]).role == Role::Gateway => &[],
            _ => &self.machines,
        }
    }

    pub(super) async fn inject(
        &self,
        world: &mut World,
        roles: &Roles,
        rng: &mut fastrand::Rng,
    ) -> Result<()> {
        let inside = &self.machines[..];
        let mut outside = world.alive(|_| true);
        outside.retain(|n| !inside.contains(n));
        let host = |n: &usize| world.machine(*n).host.expect("the machines have hosts");
        let lose = |from: &[usize], to: &[usize], percent| {
            for from in from.iter().map(host) {
                for to in to.iter().map(host) {
                    world.network.set_loss(from, to, percent);
                }
            }
        };
        let lose_both_ways = |others: &[usize], percent| {
            lose(inside, others, percent);
            lose(others, inside, percent);
        };
        let mut machines = inside.iter().map(|n| world.machine(*n));
        match self.kind {
            Kind::Kill => {
                let ids = world.ids(inside);
                world.installation.kill(&ids).await?;
            }
            Kind::KillEtcd => machines.for_each(|one| one.signal_members(Signal::KILL)),
            Kind::Freeze => machines.try_for_each(|one| one.freeze())?,
            Kind::FreezeNode => machines.try_for_each(|one| one.signal_node(Signal::STOP))?,
            Kind::FreezeEtcd => machines.for_each(|one| one.signal_members(Signal::STOP)),
            Kind::Isolate => lose_both_ways(&outside, 100),
            Kind::CutOutgoing => lose(inside, &outside, 100),
            Kind::CutIncoming => lose(&outside, inside, 100),
            Kind::CutFromHome => lose_both_ways(&world.region(&roles.home), 100),
            Kind::BlockHubPort => inside.iter().for_each(|n| world.network.block_hub(host(n))),
            Kind::PacketLoss => lose_both_ways(&outside, rng.u8(5..=40)),
            Kind::FullDisk => {
                machines.try_for_each(disk::fill)?;
                // etcd reuses free pages, so small writes would succeed for a long time.
                let client = world.ports[roles.hub].root()?;
                for n in 0..BALLAST_WRITES {
                    let write = timeout(Duration::from_secs(2), requests::write_large(&client, n));
                    if !matches!(write.await, Ok(Ok(_))) {
                        break;
                    }
                }
            }
            Kind::RollingRestart => {
                for n in inside {
                    let machine = world.machine_mut(*n);
                    machine.signal_node(Signal::TERM)?;
                    machine.wait_exit().await?;
                    machine.start()?;
                    let what = format!("{} is ready after its restart", machine.id);
                    poll(&what, || plain_http::check_ready(machine.admin())).await?;
                }
            }
        }
        Ok(())
    }
}
