//! Derives a machine's [`Layout`] from the record (the installation's list of machines): what it runs, and whom it connects to.
//!
//! The node is built from the layout, so no file or setting has to name other machines. This module also derives the
//! configuration of the machine's etcd members, and applies a new layout to a running site.

use std::{collections::BTreeMap, net::SocketAddr, path::PathBuf, sync::Arc};

use anyhow::{Result, ensure};
use meridian_conf::{ClientTls, Cluster, FilePair, HostPort};
use meridian_link::route::{Router, Service};
use meridian_runtime::tls::Identity;
use meridian_site::{Arbiter, FailoverConfig, Recovery, Site, SiteConfig};

use super::{Directory, ETCD_CRL, LINK_MEMBERS, LINK_ROOTS};
use crate::{
    etcd::{Access, Kind, Launch, MemberConfig, MemberOptions, Members},
    record::{Machine, Record, Role, bucket::ArbiterBucket},
};

/// What a node runs, and how it reaches the other machines. No setting changes the layout.
#[derive(Clone, Debug)]
pub enum Layout {
    /// The node is in no installation, and uses `[home]` directly.
    Standalone,
    /// A gateway behind hubs.
    Gateway(LinkLayout),
    /// A machine of a site.
    Site(Box<SiteLayout>),
    /// A machine that runs only a member of the arbiter, the etcd cluster that makes failover automatic.
    Witness(WitnessLayout),
}

/// The layout of a witness.
#[derive(Clone, Debug)]
pub struct WitnessLayout {
    /// The address of the witness's TCP port.
    pub listen: SocketAddr,
    /// Reaches the other machines.
    pub router: Arc<Router>,
}

/// The settings of a node's QUIC links to other nodes.
#[derive(Clone, Debug)]
pub struct LinkLayout {
    /// The file with the roots that the node trusts (PEM).
    pub ca: PathBuf,
    /// The node's certificate, which contains its region and name.
    pub identity: Identity,
    /// The file that lists the only nodes that are accepted, with their public keys.
    pub members: Option<PathBuf>,
    /// Where the node listens for the other nodes of its region.
    pub listen: SocketAddr,
    /// Where the other nodes of the region reach this node, as `HOST:PORT`.
    pub advertise: String,
    /// The hubs of all sites by region, as `HOST:PORT`.
    pub hubs: BTreeMap<String, Vec<String>>,
    /// Reaches the other machines.
    pub router: Arc<Router>,
}

/// The layout of a machine of a site, which is a region with an etcd cluster.
#[derive(Clone, Debug)]
pub struct SiteLayout {
    /// The machine's links. Their list of hubs includes the machine's own hub.
    pub links: LinkLayout,
    /// Where the machine's hub listens, for UDP and TCP.
    pub listen: SocketAddr,
    /// The region that is the home when the installation is new.
    pub first_home: String,
    /// The directory for the highest epoch, and for lost writes.
    pub state_dir: PathBuf,
    /// The machine's member of the site's cluster. `None` if the operator runs that cluster.
    pub member: Option<SiteMember>,
    /// The arbiter, if there is one. Without an arbiter, only an operator starts a failover.
    pub arbiter: Option<ArbiterLayout>,
    /// The last `meridian recover`.
    pub recovery: Option<Recovery>,
}

/// The arbiter, from which the home gets its lease (its time-limited right to serve).
#[derive(Clone, Debug, PartialEq)]
pub enum ArbiterLayout {
    /// An etcd cluster.
    Cluster {
        /// The cluster's members.
        members: Box<Cluster>,
        /// Changes when another arbiter replaces this arbiter.
        generation: i64,
    },
    /// An object in a bucket.
    Bucket(ArbiterBucket),
}

impl ArbiterLayout {
    fn generation(&self) -> i64 {
        match self {
            Self::Cluster { generation, .. } => *generation,
            Self::Bucket(bucket) => bucket.generation,
        }
    }
}

/// The location of the etcd member that Meridian runs on this machine for its site.
#[derive(Clone, Debug)]
pub struct SiteMember {
    /// The address of the member's client port.
    pub client: HostPort,
    /// The directory of all the machine's members.
    pub dir: PathBuf,
}

impl Layout {
    /// Returns the links of a site's machine or of a gateway behind hubs.
    pub fn links(&self) -> Option<&LinkLayout> {
        match self {
            Self::Gateway(links) => Some(links),
            Self::Site(site) => Some(&site.links),
            Self::Standalone | Self::Witness(_) => None,
        }
    }

    /// Returns the router of a machine in an installation.
    pub fn router(&self) -> Option<&Arc<Router>> {
        match self {
            Self::Witness(witness) => Some(&witness.router),
            Self::Standalone | Self::Gateway(_) | Self::Site(_) => Some(&self.links()?.router),
        }
    }

    /// Returns the site, if the node is a hub.
    pub fn site(&self) -> Option<&SiteLayout> {
        match self {
            Self::Site(site) => Some(site),
            Self::Standalone | Self::Gateway(_) | Self::Witness(_) => None,
        }
    }

    /// Returns the node's member of its site's managed cluster.
    pub fn site_member(&self) -> Option<&SiteMember> {
        self.site()?.member.as_ref()
    }

    /// Returns the hubs through which a node in `region` looks for the home. A site's machine omits the hubs of its own site.
    pub fn uplink_hubs(&self, region: &str) -> Vec<String> {
        let sites = self.links().into_iter().flat_map(|links| &links.hubs);
        sites
            .filter(|(name, _)| self.site().is_none() || *name != region)
            .flat_map(|(_, hubs)| hubs.clone())
            .collect()
    }
}

impl SiteLayout {
    /// Returns the arbiter's members, if the arbiter is an etcd cluster.
    pub fn arbiter_cluster(&self) -> Option<&Cluster> {
        match self.arbiter.as_ref()? {
            ArbiterLayout::Cluster { members, .. } => Some(members),
            ArbiterLayout::Bucket(_) => None,
        }
    }

    /// Applies this layout to a `site` that has run with the `old` layout. `connect_arbiter` connects to this layout's arbiter.
    ///
    /// The elected hub restarts its driver (the task that moves the home) only if the set of sites, the arbiter in use or
    /// the last recovery has changed. Machines that join or leave an existing site interrupt nothing.
    pub fn apply_to(
        &self,
        site: &Site,
        old: &Self,
        connect_arbiter: impl FnOnce() -> Result<Arbiter>,
    ) -> Result<()> {
        let config = site.config();
        let arbiter_in_use = |layout: &Self| layout.arbiter.as_ref().map(ArbiterLayout::generation);
        if !old.links.hubs.keys().eq(self.links.hubs.keys())
            || arbiter_in_use(old) != arbiter_in_use(self)
            || config.recovery != self.recovery
        {
            let arbiter = connect_arbiter()?;
            let config = SiteConfig {
                sites: self.links.hubs.clone(),
                first_home: self.first_home.clone(),
                recovery: self.recovery.clone(),
                failover: FailoverConfig {
                    arbiter: arbiter.kind(),
                    ..config.failover
                },
                ..config.clone()
            };
            site.reconfigure(config, arbiter);
            return Ok(());
        }
        if old.arbiter != self.arbiter {
            site.reconnect_arbiter(connect_arbiter()?);
        }
        if old.links.hubs != self.links.hubs {
            site.set_hubs(self.links.hubs.clone());
        }
        Ok(())
    }
}

impl Directory {
    /// Returns this machine's layout according to `record`. Fails if the record does not list the machine.
    pub fn layout(&self, record: &Record) -> Result<Layout> {
        let record = &self.with_own_address(record)?;
        let me = self.own_entry(record)?;
        Ok(match me.role {
            Role::Witness => Layout::Witness(WitnessLayout {
                listen: SocketAddr::new(me.listen, me.port),
                router: self.router()?.clone(),
            }),
            Role::Gateway => Layout::Gateway(self.links(record, me)?),
            Role::Site => {
                let member = SiteMember {
                    client: me.client_address(Kind::Site),
                    dir: self.path("etcd"),
                };
                Layout::Site(Box::new(SiteLayout {
                    links: self.links(record, me)?,
                    listen: SocketAddr::new(me.listen, me.port),
                    first_home: record.first.clone(),
                    state_dir: self.path("site"),
                    member: me.in_site_cluster().then_some(member),
                    arbiter: self.arbiter(record)?,
                    recovery: record.recovery.clone(),
                }))
            }
        })
    }

    /// Returns the etcd members that this machine runs according to `record`.
    pub(crate) fn members(&self, record: &Record, options: &MemberOptions) -> Result<Members> {
        let located = &self.with_own_address(record)?;
        let me = self.own_entry(located)?;
        let of_arbiter = MemberOptions {
            binary: options.binary.clone(),
            ..MemberOptions::default()
        };
        Ok(Members {
            site: self.member(Kind::Site, record, me, options.clone()),
            arbiter: self.member(Kind::Arbiter, record, me, of_arbiter),
        })
    }

    fn links(&self, record: &Record, me: &Machine) -> Result<LinkLayout> {
        let mut hubs = BTreeMap::<_, Vec<_>>::new();
        for machine in &record.machines {
            if machine.role == Role::Site && (machine.state.has_started || machine == me) {
                let site = hubs.entry(machine.region.clone()).or_default();
                site.push(machine.address(machine.port));
            }
        }
        let relay_port = me.port + Service::Relay.offset();
        Ok(LinkLayout {
            ca: self.path(LINK_ROOTS),
            identity: self.access().identity,
            members: Some(self.path(LINK_MEMBERS)),
            listen: SocketAddr::new(me.listen, relay_port),
            advertise: me.address(relay_port),
            hubs,
            router: self.router()?.clone(),
        })
    }

    fn arbiter(&self, record: &Record) -> Result<Option<ArbiterLayout>> {
        if let Some(bucket) = &record.bucket {
            return Ok(Some(ArbiterLayout::Bucket(bucket.clone())));
        }
        if !record.uses_arbiter_cluster {
            return Ok(None);
        }
        let url = |machine: &Machine| machine.client_address(Kind::Arbiter).into_https();
        let endpoints: Vec<_> = record.arbiter().map(url).collect();
        ensure!(!endpoints.is_empty(), "the arbiter has no member");
        let Access {
            ca,
            identity: Identity { cert, key },
            ..
        } = self.access();
        let members = Box::new(Cluster {
            endpoints,
            login: None,
            tls: Some(ClientTls {
                ca: Some(ca),
                identity: Some(FilePair { cert, key }),
            }),
            peers: None,
        });
        Ok(Some(ArbiterLayout::Cluster {
            members,
            generation: record.arbiter_generation,
        }))
    }

    fn member(
        &self,
        kind: Kind,
        record: &Record,
        me: &Machine,
        options: MemberOptions,
    ) -> Option<MemberConfig> {
        let is_member = |machine: &&Machine| machine.is_member(kind, &me.region);
        if !is_member(&me) {
            return None;
        }
        let members: Vec<_> = record.started().filter(is_member).collect();
        let others = members
            .iter()
            .filter(|member| member.key != me.key)
            .map(|member| member.client_address(kind));
        // List the removed machines, except where a successor has the same name. The successor's member would otherwise be
        // removed in place of its predecessor's.
        let removed = record
            .removed
            .iter()
            .filter(|old| is_member(old) && members.iter().all(|new| new.id() != old.id()))
            .map(Machine::member_name)
            .chain(record.former_peers(kind, &me.region));
        let Access {
            ca,
            identity,
            router,
            ..
        } = self.access();
        Some(MemberConfig {
            launch: Launch {
                kind,
                name: me.member_name(),
                generation: record.generation(kind, &me.region),
                dir: self.path("etcd"),
                binary: options.binary,
                flags: options.flags,
                ca,
                identity,
                crl: Some(self.path(ETCD_CRL)),
                client: me.client_address(kind),
                peer: me.peer_address(kind),
            },
            others: others.collect(),
            removed: removed.collect(),
            restart_version: record.restart_version(kind),
            login: options.login,
            router,
        })
    }
}
