//! The kinds of fault.

use anyhow::Result;
use meridian_tests::{
    installation::Installation,
    wan::{Gate, Port},
};

/// A fault, with the indexes of the affected hubs, nodes or etcd members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    KillHub(usize),
    FreezeHub(usize),
    KillNode(usize),
    FreezeNode(usize),
    /// Disconnects a node from all hubs.
    CutNode(usize),
    /// Disconnects a node from one hub.
    CutPair(usize, usize),
    /// Disconnects a delegate from one member of its region.
    Partition(usize, usize),
    /// Disconnects a delegate from all members of its region.
    CutDelegate(usize),
    KillEtcd(usize),
    FreezeEtcd(usize),
}

/// When the unaffected nodes must receive revisions again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Recovery {
    DuringFault,
    AfterFault,
}

impl Fault {
    /// Returns the label for the report.
    pub(crate) fn kind(&self, delegates: &[usize]) -> String {
        let role = |n: &usize| {
            if delegates.contains(n) {
                "delegate"
            } else {
                "member"
            }
        };
        match self {
            Self::KillHub(hub) => format!("hub {hub} killed"),
            Self::FreezeHub(hub) => format!("hub {hub} frozen"),
            Self::KillNode(node) => format!("{} killed", role(node)),
            Self::FreezeNode(node) => format!("{} frozen", role(node)),
            Self::CutNode(node) => format!("{} cut from the hubs", role(node)),
            Self::CutPair(node, hub) => format!("{} cut from hub {hub}", role(node)),
            Self::Partition(..) => "delegate and one member partitioned".to_owned(),
            Self::CutDelegate(_) => "delegate cut from its members".to_owned(),
            Self::KillEtcd(_) => "etcd leader killed".to_owned(),
            Self::FreezeEtcd(_) => "etcd leader frozen".to_owned(),
        }
    }

    /// Returns the node that may make no progress during the fault.
    pub(crate) fn victim(&self) -> Option<usize> {
        match self {
            Self::KillNode(node) | Self::FreezeNode(node) => Some(*node),
            // Without hubs, a member can still read from its delegate, but a delegate has no source.
            Self::CutNode(node) => Some(*node),
            Self::KillHub(_)
            | Self::FreezeHub(_)
            | Self::CutPair(..)
            | Self::Partition(..)
            | Self::CutDelegate(_)
            | Self::KillEtcd(_)
            | Self::FreezeEtcd(_) => None,
        }
    }

    pub(crate) fn recovery(&self) -> Recovery {
        match self {
            // Like any etcd client, a hub detects a frozen member only after a timeout.
            Self::FreezeEtcd(_) => Recovery::AfterFault,
            Self::KillHub(_)
            | Self::FreezeHub(_)
            | Self::KillNode(_)
            | Self::FreezeNode(_)
            | Self::CutNode(_)
            | Self::CutPair(..)
            | Self::Partition(..)
            | Self::CutDelegate(_)
            | Self::KillEtcd(_) => Recovery::DuringFault,
        }
    }

    /// Whether both faults together leave a working hub and an etcd quorum, and affect different processes.
    pub(crate) fn can_overlap(&self, other: &Self) -> bool {
        self.failure_domain() != other.failure_domain()
    }

    fn failure_domain(&self) -> (u8, usize) {
        match self {
            Self::KillHub(_) | Self::FreezeHub(_) | Self::CutPair(..) => (0, 0),
            Self::KillEtcd(_) | Self::FreezeEtcd(_) => (1, 0),
            Self::KillNode(node)
            | Self::FreezeNode(node)
            | Self::CutNode(node)
            | Self::Partition(node, _)
            | Self::CutDelegate(node) => (2, *node),
        }
    }

    pub(crate) fn inject(&self, regions: &mut Installation) -> Result<()> {
        match *self {
            Self::KillHub(hub) => regions.hubs[hub].process.kill(),
            Self::FreezeHub(hub) => regions.hubs[hub].process.freeze()?,
            Self::KillNode(node) => regions.gateways[node].process.kill(),
            Self::FreezeNode(node) => regions.gateways[node].process.freeze()?,
            Self::CutNode(node) => regions.gateways[node].wan().gate_uplink(Gate::Cut),
            Self::CutPair(node, hub) => regions.gateways[node]
                .wan()
                .cut(regions.hubs[hub].wan(), true),
            Self::Partition(node, other) => regions.partition(node, other),
            Self::CutDelegate(node) => regions.gateways[node].wan().gate(Port::Relay, Gate::Cut),
            Self::KillEtcd(member) => regions.clusters[0].kill(member),
            Self::FreezeEtcd(member) => regions.clusters[0].pause(member)?,
        }
        Ok(())
    }

    /// Undoes the fault and waits until restarted processes are ready.
    pub(crate) async fn undo(&self, regions: &mut Installation) -> Result<()> {
        match *self {
            Self::KillHub(hub) => {
                let process = &mut regions.hubs[hub].process;
                process.launch()?;
                process.ready().await?;
            }
            Self::FreezeHub(hub) => regions.hubs[hub].process.thaw()?,
            Self::KillNode(node) => {
                let process = &mut regions.gateways[node].process;
                process.launch()?;
                process.ready().await?;
            }
            Self::FreezeNode(node) => regions.gateways[node].process.thaw()?,
            Self::CutNode(node) => regions.gateways[node].wan().gate_uplink(Gate::Open),
            Self::CutPair(node, hub) => regions.gateways[node]
                .wan()
                .cut(regions.hubs[hub].wan(), false),
            Self::Partition(node, other) => regions.rejoin(node, other),
            Self::CutDelegate(node) => regions.gateways[node].wan().gate(Port::Relay, Gate::Open),
            Self::KillEtcd(member) => {
                regions.clusters[0].restart(member)?;
                regions.clusters[0].wait_healthy(member).await?;
            }
            Self::FreezeEtcd(member) => regions.clusters[0].resume(member)?,
        }
        Ok(())
    }
}
