//! One fault: what it does, and how it is undone.

use std::time::Duration;

use anyhow::Result;
use meridian_etcd_api::etcdserverpb::{MemberListRequest, MoveLeaderRequest};
use meridian_tests::{cluster::Cluster, wan::Gate};

use crate::world::World;

/// How many kinds there are.
pub(crate) const KINDS: usize = 15;

/// Kills of a mirror in a row, and the longest pause between two.
const KILLS: usize = 8;
const KILLS_PAUSE_MS: u64 = 700;

/// What can go wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// The mirror is killed, and started again when the fault is over.
    KillMirror,
    /// It is killed again and again, wherever that finds it.
    KillMirrorOften,
    /// It hangs, and goes on with what it had on its way.
    FreezeMirror,
    /// Its connections to the home break.
    CutHome,
    /// They stand still.
    HomeSilent,
    /// Its connections to the standby break.
    CutStandby,
    /// They stand still.
    StandbySilent,
    /// The standby's leader is killed, and started again.
    KillStandbyLeader,
    /// It hangs.
    FreezeStandbyLeader,
    /// Another member hangs, as with a slow disk.
    FreezeStandbyMember,
    /// The standby gets another leader.
    MoveStandbyLeader,
    /// The home's leader is killed, and started again.
    KillHomeLeader,
    /// It hangs.
    FreezeHomeLeader,
    /// The home gets another leader.
    MoveHomeLeader,
    /// Another mirror runs at the same time; when it is over, the first is killed and the other is
    /// stopped.
    TwoMirrors,
}

/// Every kind.
pub(crate) const ALL: [Fault; KINDS] = [
    Fault::KillMirror,
    Fault::KillMirrorOften,
    Fault::FreezeMirror,
    Fault::CutHome,
    Fault::HomeSilent,
    Fault::CutStandby,
    Fault::StandbySilent,
    Fault::KillStandbyLeader,
    Fault::FreezeStandbyLeader,
    Fault::FreezeStandbyMember,
    Fault::MoveStandbyLeader,
    Fault::KillHomeLeader,
    Fault::FreezeHomeLeader,
    Fault::MoveHomeLeader,
    Fault::TwoMirrors,
];

impl Fault {
    /// Whether a lone member can stand it: it has no other to go on with.
    pub(crate) fn suits(self, members: usize) -> bool {
        match self {
            Self::MoveStandbyLeader | Self::MoveHomeLeader => members > 1,
            Self::KillMirror
            | Self::KillMirrorOften
            | Self::FreezeMirror
            | Self::CutHome
            | Self::HomeSilent
            | Self::CutStandby
            | Self::StandbySilent
            | Self::KillStandbyLeader
            | Self::FreezeStandbyLeader
            | Self::FreezeStandbyMember
            | Self::KillHomeLeader
            | Self::FreezeHomeLeader
            | Self::TwoMirrors => true,
        }
    }

    /// Makes it, lets it last for `time`, and undoes it.
    pub(crate) async fn happen(
        self,
        world: &mut World,
        time: Duration,
        chances: &mut fastrand::Rng,
    ) -> Result<()> {
        let [mirror, other] = &mut world.mirrors;
        match self {
            Self::KillMirror => {
                mirror.machine.kill();
                last(time).await;
                mirror.machine.launch()?;
            }
            Self::KillMirrorOften => {
                for _ in 0..KILLS {
                    mirror.machine.kill();
                    mirror.machine.launch()?;
                    last(Duration::from_millis(chances.u64(..KILLS_PAUSE_MS))).await;
                }
            }
            Self::FreezeMirror => {
                mirror.machine.freeze()?;
                last(time).await;
                mirror.machine.thaw()?;
            }
            Self::CutHome | Self::HomeSilent => {
                mirror.gate_home(self.gate());
                last(time).await;
                mirror.gate_home(Gate::Open);
            }
            Self::CutStandby | Self::StandbySilent => {
                mirror.gate_standby(self.gate());
                last(time).await;
                mirror.gate_standby(Gate::Open);
            }
            Self::KillStandbyLeader => kill(&mut world.standby, time).await?,
            Self::KillHomeLeader => kill(&mut world.home, time).await?,
            Self::FreezeHomeLeader => {
                let leader = world.home.leader().await?;
                freeze(&world.home, leader, time).await?;
            }
            Self::FreezeStandbyLeader => {
                let leader = world.standby.leader().await?;
                freeze(&world.standby, leader, time).await?;
            }
            Self::FreezeStandbyMember => {
                let next = world.standby.leader().await? + 1;
                freeze(&world.standby, next % world.standby.size(), time).await?;
            }
            Self::MoveStandbyLeader => move_leader(&world.standby, chances).await?,
            Self::MoveHomeLeader => move_leader(&world.home, chances).await?,
            Self::TwoMirrors => {
                other.machine.launch()?;
                other.machine.ready().await?;
                last(time).await;
                mirror.machine.kill();
                last(time).await;
                mirror.machine.launch()?;
                other.machine.terminate()?;
                other.machine.stopped().await?;
            }
        }
        Ok(())
    }

    fn gate(self) -> Gate {
        match self {
            Self::HomeSilent | Self::StandbySilent => Gate::Blackhole,
            _ => Gate::Cut,
        }
    }
}

/// Lets a fault last.
async fn last(time: Duration) {
    tokio::time::sleep(time).await;
}

async fn kill(cluster: &mut Cluster, time: Duration) -> Result<()> {
    let leader = cluster.leader().await?;
    cluster.kill(leader);
    last(time).await;
    cluster.restart(leader)?;
    cluster.wait_healthy(leader).await
}

async fn freeze(cluster: &Cluster, member: usize, time: Duration) -> Result<()> {
    cluster.pause(member)?;
    last(time).await;
    cluster.resume(member)
}

async fn move_leader(cluster: &Cluster, chances: &mut fastrand::Rng) -> Result<()> {
    let client = cluster.connect(cluster.leader().await?)?;
    let linearizable = false;
    let members = client
        .member_list(MemberListRequest { linearizable })
        .await?;
    let leader = members.header.map_or(0, |header| header.member_id);
    let others = members.members.iter().map(|member| member.id);
    let others: Vec<u64> = others.filter(|id| *id != leader).collect();
    if let Some(target_id) = chances.choice(others) {
        // It may have lost its lead just now: then that is the change.
        drop(client.move_leader(MoveLeaderRequest { target_id }).await);
    }
    Ok(())
}
