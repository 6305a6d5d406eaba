//! The faults of the campaign.

use std::time::Duration;

use anyhow::{Context, Result};
use meridian_tests::{installation::Balancers, plain_http, wait::poll};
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
    BlockUdp,
    /// The region's load balancer loses all its connections.
    RestartBalancer,
    /// The region still reaches the others, but they do not reach it.
    FreezeBalancer,
    /// The names of all load balancers stop resolving.
    FailDns,
    PacketLoss,
    FullDisk,
    RollingRestart,
}

impl Kind {
    /// These take a machine away at once and completely, so the result of several at a time is predictable.
    pub(super) const COMPLETE: [Self; 3] = [Self::Kill, Self::Freeze, Self::Isolate];

    pub(super) const PARTIAL: [Self; 9] = [
        Self::KillEtcd,
        Self::FreezeNode,
        Self::FreezeEtcd,
        Self::CutOutgoing,
        Self::CutIncoming,
        Self::CutFromHome,
        Self::PacketLoss,
        Self::FullDisk,
        Self::RollingRestart,
    ];

    /// The further faults that the ways between the regions can have.
    pub(super) fn of_network(world: &World) -> &'static [Self] {
        match world.balancers {
            Some(_) => &[Self::RestartBalancer, Self::FreezeBalancer, Self::FailDns],
            None => &[Self::BlockUdp],
        }
    }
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
        if rng.bool()
            || matches!(
                kind,
                Kind::CutFromHome | Kind::RestartBalancer | Kind::FreezeBalancer | Kind::FailDns
            )
        {
            Self::new(kind, world.region(&world.machine(machine).region))
        } else {
            Self::new(kind, [machine])
        }
    }

    /// Whether the fault leaves it clear which machines reach each other.
    pub(super) fn is_predictable(&self) -> bool {
        // A home that reaches the arbiter keeps its lease, even if it serves only its own region.
        !matches!(self.kind, Kind::PacketLoss | Kind::FreezeBalancer)
    }

    /// Returns the machines that the installation cannot count on during the fault.
    pub(super) fn unavailable(&self) -> &[usize] {
        match self.kind {
            Kind::RollingRestart => &self.machines[..1],
            // Another path remains.
            Kind::CutFromHome | Kind::BlockUdp | Kind::RestartBalancer | Kind::FailDns => &[],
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
        let region = &world.machine(inside[0]).region.clone();
        // A balancer that is not cut off with its region keeps accepting connections.
        let has_balancer =
            self.kind == Kind::CutFromHome || inside == world.region(region) && rng.bool();
        let struck = &hosts(world, inside, |other| has_balancer && other == region);
        let home = hosts(world, &world.region(&roles.home), |other| {
            other == roles.home
        });
        let mut outside = hosts(world, &world.alive(|_| true), |_| true);
        outside.retain(|host| !struck.contains(host));
        let lose = |from: &[usize], to: &[usize], percent| {
            for from in from {
                for to in to {
                    world.network.set_loss(*from, *to, percent);
                }
            }
        };
        let lose_both_ways = |others: &[usize], percent| {
            lose(struck, others, percent);
            lose(others, struck, percent);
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
            Kind::CutOutgoing => lose(struck, &outside, 100),
            Kind::CutIncoming => lose(&outside, struck, 100),
            Kind::CutFromHome => lose_both_ways(&home, 100),
            Kind::BlockUdp => struck
                .iter()
                .for_each(|host| world.network.block_hub(*host)),
            Kind::RestartBalancer => balancers(world)?.restart(region).await?,
            Kind::FreezeBalancer => balancers(world)?.freeze(region)?,
            Kind::FailDns => balancers(world)?.set_dns(false)?,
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

/// Returns the hosts of `machines`, and of the load balancers whose region meets `condition`.
fn hosts(world: &World, machines: &[usize], condition: impl Fn(&str) -> bool) -> Vec<usize> {
    let balancers = world.balancers.iter().flat_map(|all| all.hosts(&condition));
    let host = |n: &usize| world.machine(*n).host.expect("the machines have hosts");
    machines.iter().map(host).chain(balancers).collect()
}

fn balancers(world: &mut World) -> Result<&mut Balancers> {
    world.balancers.as_mut().context("there are no balancers")
}
