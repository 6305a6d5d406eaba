//! The faults that a campaign injects.

use std::time::Duration;

use anyhow::Result;
use meridian_etcd_api::etcdserverpb::{MemberListRequest, MoveLeaderRequest};
use meridian_tests::{cluster::Cluster, wan::Gate};
use tokio::time::sleep;

use crate::fixture::Fixture;

pub(crate) const KINDS: usize = 15;

/// The number of consecutive kills, and the longest pause between two.
const KILLS: usize = 8;
const KILLS_PAUSE_MS: u64 = 700;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    KillMirror,
    KillMirrorRepeatedly,
    FreezeMirror,
    /// Resets the mirror's connections to the home.
    CutHome,
    /// Stalls those connections without closing them.
    StallHome,
    CutStandby,
    StallStandby,
    KillStandbyLeader,
    FreezeStandbyLeader,
    /// Freezes a follower, like a slow disk.
    FreezeStandbyMember,
    MoveStandbyLeader,
    KillHomeLeader,
    FreezeHomeLeader,
    MoveHomeLeader,
    /// Runs a second mirror. Afterwards, the first is killed and the second is stopped.
    TwoMirrors,
}

pub(crate) const ALL: [Fault; KINDS] = [
    Fault::KillMirror,
    Fault::KillMirrorRepeatedly,
    Fault::FreezeMirror,
    Fault::CutHome,
    Fault::StallHome,
    Fault::CutStandby,
    Fault::StallStandby,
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
    /// Returns whether a cluster of this size can tolerate the fault.
    pub(crate) fn is_tolerable(self, members: usize) -> bool {
        match self {
            Self::MoveStandbyLeader | Self::MoveHomeLeader => members > 1,
            Self::KillMirror
            | Self::KillMirrorRepeatedly
            | Self::FreezeMirror
            | Self::CutHome
            | Self::StallHome
            | Self::CutStandby
            | Self::StallStandby
            | Self::KillStandbyLeader
            | Self::FreezeStandbyLeader
            | Self::FreezeStandbyMember
            | Self::KillHomeLeader
            | Self::FreezeHomeLeader
            | Self::TwoMirrors => true,
        }
    }

    /// Injects the fault, waits for `time`, and reverts it.
    pub(crate) async fn inject(
        self,
        fixture: &mut Fixture,
        time: Duration,
        rng: &mut fastrand::Rng,
    ) -> Result<()> {
        let [mirror, other] = &mut fixture.mirrors;
        match self {
            Self::KillMirror => {
                mirror.process.kill();
                sleep(time).await;
                mirror.process.launch()?;
            }
            Self::KillMirrorRepeatedly => {
                for _ in 0..KILLS {
                    mirror.process.kill();
                    mirror.process.launch()?;
                    sleep(Duration::from_millis(rng.u64(..KILLS_PAUSE_MS))).await;
                }
            }
            Self::FreezeMirror => {
                mirror.process.freeze()?;
                sleep(time).await;
                mirror.process.thaw()?;
            }
            Self::CutHome | Self::StallHome => {
                mirror.gate_home(self.gate());
                sleep(time).await;
                mirror.gate_home(Gate::Open);
            }
            Self::CutStandby | Self::StallStandby => {
                mirror.gate_standby(self.gate());
                sleep(time).await;
                mirror.gate_standby(Gate::Open);
            }
            Self::KillStandbyLeader => kill(&mut fixture.standby, time).await?,
            Self::KillHomeLeader => kill(&mut fixture.home, time).await?,
            Self::FreezeHomeLeader => {
                let leader = fixture.home.leader().await?;
                freeze(&fixture.home, leader, time).await?;
            }
            Self::FreezeStandbyLeader => {
                let leader = fixture.standby.leader().await?;
                freeze(&fixture.standby, leader, time).await?;
            }
            Self::FreezeStandbyMember => {
                let next = fixture.standby.leader().await? + 1;
                freeze(&fixture.standby, next % fixture.standby.size(), time).await?;
            }
            Self::MoveStandbyLeader => move_leader(&fixture.standby, rng).await?,
            Self::MoveHomeLeader => move_leader(&fixture.home, rng).await?,
            Self::TwoMirrors => {
                other.process.launch()?;
                other.process.ready().await?;
                sleep(time).await;
                mirror.process.kill();
                sleep(time).await;
                mirror.process.launch()?;
                other.process.terminate()?;
                other.process.wait_stopped().await?;
            }
        }
        Ok(())
    }

    fn gate(self) -> Gate {
        match self {
            Self::StallHome | Self::StallStandby => Gate::Blackhole,
            _ => Gate::Cut,
        }
    }
}

async fn kill(cluster: &mut Cluster, time: Duration) -> Result<()> {
    let leader = cluster.leader().await?;
    cluster.kill(leader);
    sleep(time).await;
    cluster.restart(leader)?;
    cluster.wait_healthy(leader).await
}

async fn freeze(cluster: &Cluster, member: usize, time: Duration) -> Result<()> {
    cluster.pause(member)?;
    sleep(time).await;
    cluster.resume(member)
}

async fn move_leader(cluster: &Cluster, rng: &mut fastrand::Rng) -> Result<()> {
    let client = cluster.connect(cluster.leader().await?)?;
    let linearizable = false;
    let members = client
        .member_list(MemberListRequest { linearizable })
        .await?;
    let leader = members.header.map_or(0, |header| header.member_id);
    let others = members.members.iter().map(|member| member.id);
    let others: Vec<u64> = others.filter(|id| *id != leader).collect();
    if let Some(target_id) = rng.choice(others) {
        // This fails if the leader has just changed, which serves the same purpose.
        drop(client.move_leader(MoveLeaderRequest { target_id }).await);
    }
    Ok(())
}
