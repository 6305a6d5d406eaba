//! The faults of the campaign.

use std::{fmt, net::SocketAddr, time::Duration};

use anyhow::Result;
use meridian_tests::{
    deployment::{Component, Deployment, Network, Roles},
    sites::REGIONS,
};

const BALLAST_WRITES: usize = 8;
const BALLAST_BYTES: usize = 128 << 10;

/// The processes of a region that a fault affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    ElectedHub,
    Hubs,
    Etcd,
    Gateway,
    Region,
    /// The arbiter's members in all regions.
    Arbiter,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Kill(Scope),
    Freeze(Scope),
    CutOutgoing,
    CutIncoming,
    /// One direction between the region and one other region.
    CutOnePath,
    Isolate,
    /// Other regions cannot reach the elected hub's UDP port.
    BlockHubPort,
    Loss,
    FullDisk,
    RollingRestart,
}

impl Kind {
    /// A short run injects the first [`Self::SHORT_RUN`] of these at the home.
    pub(super) const ALL: [Self; 19] = [
        Self::CutOutgoing,
        Self::Kill(Scope::Region),
        Self::Freeze(Scope::ElectedHub),
        Self::Loss,
        Self::FullDisk,
        Self::RollingRestart,
        Self::Kill(Scope::ElectedHub),
        Self::Kill(Scope::Hubs),
        Self::Kill(Scope::Etcd),
        Self::Kill(Scope::Gateway),
        Self::Kill(Scope::Arbiter),
        Self::Freeze(Scope::Hubs),
        Self::Freeze(Scope::Etcd),
        Self::Freeze(Scope::Region),
        Self::Freeze(Scope::Arbiter),
        Self::CutIncoming,
        Self::CutOnePath,
        Self::Isolate,
        Self::BlockHubPort,
    ];
    pub(super) const SHORT_RUN: usize = 6;

    /// Whether the other regions must be able to write while this is the only fault.
    pub(super) fn is_tolerated(self) -> bool {
        !matches!(self, Self::CutOnePath | Self::Loss)
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = |scope| match scope {
            Scope::ElectedHub => "the elected hub",
            Scope::Hubs => "both hubs",
            Scope::Etcd => "etcd",
            Scope::Gateway => "the gateway",
            Scope::Region => "the region",
            Scope::Arbiter => "the whole arbiter",
        };
        f.write_str(match *self {
            Self::Kill(scope) => return write!(f, "kill {}", name(scope)),
            Self::Freeze(scope) => return write!(f, "freeze {}", name(scope)),
            Self::CutOutgoing => "cut outgoing traffic",
            Self::CutIncoming => "cut incoming traffic",
            Self::CutOnePath => "cut one direction of one path",
            Self::Isolate => "cut both directions",
            Self::BlockHubPort => "block the elected hub's port",
            Self::Loss => "packet loss",
            Self::FullDisk => "full disk",
            Self::RollingRestart => "rolling restart",
        })
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Fault {
    pub(super) kind: Kind,
    pub(super) region: usize,
}

impl Fault {
    /// Chooses the region: mostly the home, otherwise mostly the standby that is in sync.
    pub(super) fn random(kind: Kind, roles: Roles, rng: &mut fastrand::Rng) -> Self {
        let any = rng.usize(..REGIONS.len());
        let regions = [roles.home, roles.home, roles.home, roles.in_sync, any];
        Self {
            kind,
            region: regions[rng.usize(..regions.len())],
        }
    }

    pub(super) fn other_regions(self) -> [usize; 2] {
        [1, 2].map(|n| (self.region + n) % REGIONS.len())
    }

    pub(super) async fn inject(
        self,
        sites: &mut Deployment,
        network: &Network,
        rng: &mut fastrand::Rng,
    ) -> Result<()> {
        let region = self.region;
        let [a, b] = self.other_regions();
        let paths = [(region, a), (region, b), (a, region), (b, region)];
        let lose = |paths: &[(usize, usize)], percent| {
            paths
                .iter()
                .for_each(|(from, to)| network.set_loss(*from, *to, percent));
        };
        match self.kind {
            Kind::Kill(scope) => {
                for (region, part) in self.victims(scope, sites).await {
                    sites.server(region, part).kill();
                }
            }
            Kind::Freeze(scope) => {
                for (region, part) in self.victims(scope, sites).await {
                    sites.server(region, part).freeze()?;
                }
            }
            Kind::CutOutgoing => lose(&paths[..2], 100),
            Kind::CutIncoming => lose(&paths[2..], 100),
            Kind::CutOnePath => lose(&[paths[rng.usize(..paths.len())]], 100),
            Kind::Isolate => lose(&paths, 100),
            Kind::BlockHubPort => {
                if let [(_, Component::Hub(n))] = self.victims(Scope::ElectedHub, sites).await[..] {
                    network.block_udp(sites.hub_addresses[region][n].parse::<SocketAddr>()?.port());
                }
            }
            Kind::Loss => lose(&paths, rng.u8(5..=40)),
            Kind::FullDisk => {
                sites.fill_disk(region)?;
                // etcd reuses free pages, so small writes would succeed for a long time.
                let client = sites.connect(region, Component::Gateway)?;
                for _ in 0..BALLAST_WRITES {
                    let write = client.write("ballast", vec![b'x'; BALLAST_BYTES]);
                    if !matches!(
                        tokio::time::timeout(Duration::from_secs(2), write).await,
                        Ok(Ok(_))
                    ) {
                        break;
                    }
                }
            }
            Kind::RollingRestart => {
                for part in sites.hubs().chain([Component::Gateway]) {
                    sites.server(region, part).restart().await?;
                }
            }
        }
        Ok(())
    }

    async fn victims(self, scope: Scope, sites: &Deployment) -> Vec<(usize, Component)> {
        let parts = match scope {
            Scope::ElectedHub => vec![
                sites
                    .status(self.region)
                    .await
                    .map_or(Component::Hub(0), |(hub, _)| hub),
            ],
            Scope::Hubs => sites.hubs().collect(),
            Scope::Etcd => vec![Component::Etcd],
            Scope::Gateway => vec![Component::Gateway],
            Scope::Region => sites
                .hubs()
                .chain([Component::Etcd, Component::Gateway, Component::Arbiter])
                .collect(),
            Scope::Arbiter => {
                return (0..REGIONS.len())
                    .map(|region| (region, Component::Arbiter))
                    .collect();
            }
        };
        parts.into_iter().map(|part| (self.region, part)).collect()
    }
}
