//! The *record*: the installation's list of machines, tokens and CAs, and the rules for changing it. It does no I/O.
//!
//! Every machine has a copy of the [`Record`], and derives from it what to run and whom to trust. A hub changes the record
//! by applying one of the methods here to a copy with a new version, and then stores the copy (see `local.rs`). Records are
//! ordered by the epoch of their last recovery, and then by their version.
//!
//! A machine passes these states:
//!
//! 1. `admit` adds it, if it has a valid token, and its name and addresses conflict with no other machine.
//! 2. `start` records its first start. Only from then on do other machines depend on it. It may now get a *seat*, which is
//!    the assignment to run a member of the arbiter.
//! 3. `leave` or `remove` (in `removal.rs`) moves it to the removed machines.
//!
//! A joining machine chooses most of its own entry, and its token may be stolen. So no entry may let a machine get a
//! certificate for another machine's address, or fill the record so that a site's machine can no longer join.

pub(crate) mod access;
pub(crate) mod bucket;
pub(crate) mod format;
pub(crate) mod removal;
mod replacement;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use anyhow::{Context, Result, bail, ensure};
use meridian_advice::Advice;
use meridian_conf::check_name;
use meridian_link::{NodeName, route::Service};
use meridian_revlog::Epoch;
use meridian_runtime::address::{Host, HostPort};
use meridian_site::Recovery;
use serde::{Deserialize, Serialize};

use self::{
    bucket::ArbiterBucket,
    removal::{RecoveryAuthor, Removal},
};
pub use crate::invitation::Role;
use crate::{
    authorities::Authorities,
    clients::Clients,
    etcd::Kind,
    invitation::{
        Grant, Invitation, canonical_host, is_localhost, is_private, is_valid_host, placeholder,
    },
    keys::{Key, PublicKey, is_client_ca},
};

/// The etcd key of the record.
pub const KEY: &[u8] = b"meridian/v1/installation";

/// With about 400 bytes for each machine, these limits keep the record below etcd's request limit.
const MACHINES_MAX: usize = 1_000;
const INVITATIONS_MAX: usize = 100;
const GENERATIONS_MAX: usize = 32;
const CLIENT_CAS_MAX: usize = 200;

/// The number of entries that gateways and witnesses with a reusable token must leave free, so that a site's machine can always be
/// replaced.
const MACHINES_RESERVED: usize = 100;

/// The limit on the gateways of one reusable token, so that the thief of one token leaves room for the gateways of other tokens.
const GATEWAYS_PER_TOKEN_MAX: usize = 400;

/// The limit on the witnesses of one reusable token. It is low, because the operator has to remove each witness that a
/// thief has added.
const WITNESSES_PER_TOKEN_MAX: usize = 3;

/// The limit on all witnesses (machines that run only a member of the arbiter) that one reusable token ever admits.
///
/// The arbiter refuses a former witness only while the record lists it as removed, and that list is bounded. Without this limit,
/// repeated joins could push a removed witness out of the list.
const WITNESS_JOINS_MAX: usize = 50;

/// The largest size of one machine's entry, with its names, its addresses, its key and its grant.
pub(crate) const ENTRY_BYTES_MAX: usize = 1_536;

/// No gateway or witness can join once the list of machines has this size, so that there is always room for sites and removals.
const LIST_BYTES_MAX: usize = 512 << 10;

/// The longest lifetime of a token that is not reusable.
pub(crate) const INVITATION_MS_MAX: i64 = 86_400_000;

/// The most intermediate CAs in a certificate chain. TLS libraries accept six.
pub(crate) const DEPTH_MAX: u8 = 6;

pub(crate) const ARBITER_MEMBERS: usize = 3;

/// One machine of the installation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    /// The machine's region.
    #[serde(rename = "region")]
    pub region: String,
    /// The machine's name, which is unique in the region.
    #[serde(rename = "name")]
    pub name: String,
    /// What the machine runs.
    #[serde(rename = "role")]
    pub role: Role,
    /// The DNS name or IP address at which the machine's own region reaches it.
    #[serde(rename = "host")]
    pub host: Host,
    /// The `HOST:PORT` at which other regions reach the machine, if they do not use `host`. A site's machines can share
    /// this address.
    #[serde(
        rename = "site_address",
        default,
        skip_serializing_if = "Option::is_none"
    )]
    pub site_address: Option<HostPort>,
    /// The address on which the machine listens.
    #[serde(rename = "listen")]
    pub listen: IpAddr,
    /// The first of the machine's six ports: hub, relay, and the client and peer ports of the site's etcd and of the arbiter.
    #[serde(rename = "port")]
    pub port: u16,
    /// The port for etcd clients.
    #[serde(rename = "client_port")]
    pub client_port: u16,
    /// Whether the operator runs the site's etcd.
    #[serde(rename = "is_external")]
    pub is_external: bool,
    /// Identifies the machine.
    #[serde(rename = "key")]
    pub key: PublicKey,
    /// What the hubs have decided about the machine.
    #[serde(rename = "state")]
    pub state: MachineState,
    /// The key prefixes and further host names that the machine's token has granted.
    #[serde(rename = "grant", default, skip_serializing_if = "Grant::is_empty")]
    pub grant: Grant,
    /// The [`Invitation::id`] of the machine's token if that token is reusable, and otherwise empty.
    #[serde(rename = "token", default, skip_serializing_if = "String::is_empty")]
    pub token: String,
}

/// The part of a [`Machine`] that the machine does not choose.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineState {
    /// Whether the machine has ever run. Until then, no other machine depends on it.
    #[serde(rename = "has_started")]
    pub has_started: bool,
    /// Whether the machine creates its site's cluster.
    #[serde(rename = "founds_site")]
    pub founds_site: bool,
    /// Whether the machine runs a member of the arbiter, which is called having a seat.
    #[serde(rename = "in_arbiter")]
    pub in_arbiter: bool,
    /// Whether the machine creates the arbiter's cluster.
    #[serde(rename = "founds_arbiter")]
    pub founds_arbiter: bool,
    /// The number of intermediate CAs in a hub's certificate chain.
    #[serde(rename = "depth")]
    pub depth: u8,
    /// Whether the machine's seat at the arbiter has moved to another machine.
    #[serde(
        rename = "has_lost_seat",
        default,
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub has_lost_seat: bool,
    /// Whether the machine is a gateway that joined with a reusable token. Such a gateway is dropped from the record when
    /// it is gone, and joins again if it returns.
    #[serde(
        rename = "is_transient",
        default,
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub is_transient: bool,
    /// Whether this transient gateway was dropped or displaced. Its key is not revoked: it stays among the removed machines
    /// only in case it turns out to be stolen.
    #[serde(
        rename = "is_dropped",
        default,
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub is_dropped: bool,
    /// Whether `meridian remove` has invalidated the machine's credentials, such as its passwords and CA keys. `meridian leave` does not
    /// invalidate them.
    #[serde(
        rename = "is_locked_out",
        default,
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub is_locked_out: bool,
    /// Whether the machine was removed as stolen.
    #[serde(
        rename = "is_stolen",
        default,
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub is_stolen: bool,
    /// Set for a hub that has missed the removal of another hub. The value is the epoch at the time of the removal.
    ///
    /// A suspended hub may have followed the removed hub, so no machine trusts it until it has caught up.
    #[serde(
        rename = "suspended_in",
        default,
        skip_serializing_if = "Option::is_none"
    )]
    pub suspended_in: Option<Epoch>,
    /// Whether nothing proves that `host` is the machine's own address. The machine's certificate then has only the hosts
    /// of its token.
    #[serde(
        rename = "is_address_unproven",
        default,
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub is_address_unproven: bool,
}

/// Where a machine is. See the same fields of [`Machine`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Address {
    #[serde(rename = "host")]
    pub(crate) host: Host,
    #[serde(rename = "listen")]
    pub(crate) listen: IpAddr,
    #[serde(rename = "site_address")]
    pub(crate) site_address: Option<HostPort>,
    /// Replaces the hosts that the machine's token has granted. A hub could put any host into its certificate anyway, because it signs
    /// that certificate itself. So choosing these hosts gives a hub no new right.
    #[serde(rename = "hosts")]
    pub(crate) hosts: Vec<String>,
}

impl Address {
    pub(crate) fn of(machine: &Machine) -> Self {
        Self {
            host: machine.host.clone(),
            listen: machine.listen,
            site_address: machine.site_address.clone(),
            hosts: machine.grant.hosts.clone(),
        }
    }

    /// Returns `machine` with this address.
    pub(crate) fn assign_to(&self, machine: &Machine) -> Machine {
        Machine {
            host: self.host.clone(),
            listen: self.listen,
            site_address: self.site_address.clone(),
            grant: Grant {
                hosts: self.hosts.clone(),
                ..machine.grant.clone()
            },
            ..machine.clone()
        }
    }
}

impl Machine {
    /// Returns the machine's region and name.
    pub fn id(&self) -> NodeName {
        NodeName {
            region: self.region.clone(),
            name: self.name.clone(),
        }
    }

    /// Returns `HOST:PORT` for a port of this machine.
    pub fn address(&self, port: u16) -> String {
        self.host.with_port(port).to_string()
    }

    /// Returns the `HOST:PORT` that a machine in `region` dials for this hub or witness.
    pub fn entry_from(&self, region: &str) -> String {
        match &self.site_address {
            Some(shared) if self.region != region => shared.to_string(),
            Some(_) | None => self.address(self.port),
        }
    }

    fn has_site_host(&self, host: &str) -> bool {
        let shared = self.site_address.as_ref();
        shared.is_some_and(|own| canonical_host(own.host()) == canonical_host(host))
    }

    /// The name of the machine's etcd members, without the cluster's *generation* (a number that changes whenever the cluster is
    /// replaced by a new cluster).
    pub(crate) fn member_name(&self) -> String {
        format!("{}@{}", self.name, self.region)
    }

    pub(crate) fn client_address(&self, kind: Kind) -> HostPort {
        let offset = match kind {
            Kind::Site => 2,
            Kind::Arbiter => Service::ArbiterClient.offset(),
        };
        self.host.with_port(self.port.saturating_add(offset))
    }

    pub(crate) fn peer_address(&self, kind: Kind) -> HostPort {
        // In the arbiter's peer URLs, a placeholder IP address replaces a DNS name, which may resolve only in its own region.
        let (placeholder, offset) = match kind {
            Kind::Site => (None, 3),
            Kind::Arbiter => (placeholder(&self.host), Service::ArbiterPeer.offset()),
        };
        let host = placeholder.map_or_else(|| self.host.clone(), Host::from);
        host.with_port(self.port.saturating_add(offset))
    }

    /// Whether the machine runs a member of the arbiter, or of the site's cluster in `region`.
    pub(crate) fn is_member(&self, kind: Kind, region: &str) -> bool {
        match kind {
            Kind::Site => self.in_site_cluster() && self.region == region,
            Kind::Arbiter => self.state.in_arbiter,
        }
    }

    /// Returns whether the machine runs a member of its site's cluster.
    pub fn in_site_cluster(&self) -> bool {
        self.role == Role::Site && !self.is_external
    }

    fn shares_ports_with(&self, other: &Self) -> bool {
        // Gateways of different regions may have the same address. Only its own region has to reach a gateway, and private
        // addresses repeat between regions.
        let are_apart = self.region != other.region
            && (self.role, other.role) == (Role::Gateway, Role::Gateway);
        let has_same_host = canonical_host(&self.host) == canonical_host(&other.host);
        !are_apart && has_same_host && self.port.abs_diff(other.port) <= 5
    }

    /// The names under which clients accept the machine's certificate.
    pub(crate) fn certified_hosts(&self) -> impl Iterator<Item = &str> {
        let own = if self.state.is_address_unproven {
            None
        } else {
            Some(&*self.host)
        };
        let granted = self.grant.hosts.iter().map(String::as_str);
        own.into_iter().chain(granted)
    }

    fn is_certified_for(&self, host: &str) -> bool {
        let host = canonical_host(host);
        self.certified_hosts()
            .any(|name| canonical_host(name) == host)
    }

    /// Fails if one of the two machines is a witness whose certificate the other machine's clients would accept.
    fn check_names_against(&self, other: &Self) -> Result<()> {
        for (witness, server) in [(self, other), (other, self)] {
            let host = &witness.host;
            let is_allowed = is_localhost(host) || witness.grant.hosts.contains(&host.to_string());
            ensure!(
                witness.role != Role::Witness
                    || server.role == Role::Witness
                    || is_allowed
                    || !server.is_certified_for(host),
                "the witness {} could pose as {} at {host}. Choose another --address, or join the witness with a token from \
                 `{}`",
                witness.id(),
                server.id(),
                Advice::TokenForWitnessAt(&witness.region, &witness.host)
            );
        }
        Ok(())
    }

    /// Fails if the two machines have the same site address, but are not of one site and so would not pass connections on
    /// to each other.
    fn check_site_address_against(&self, other: &Self) -> Result<()> {
        let is_sibling =
            self.region == other.region && (self.role, other.role) == (Role::Site, Role::Site);
        let is_shared = self.site_address.is_some() && self.site_address == other.site_address;
        ensure!(
            !is_shared || is_sibling || self.key == other.key,
            "{} has this --site-address. Each site and each witness needs its own address or port",
            other.id()
        );
        Ok(())
    }

    /// Checks the values that the machine has chosen.
    pub fn check(&self) -> Result<()> {
        check_name(&self.region).or_else(|problem| bail!("the region {problem}"))?;
        check_name(&self.name).or_else(|problem| bail!("--name {problem}"))?;
        ensure!(
            (1..=u16::MAX - 5).contains(&self.port) && self.client_port > 0,
            "--port must leave room for six ports, and no port may be 0"
        );
        ensure!(
            is_valid_host(&self.host),
            "--address {} is reserved. Use this machine's IP address or DNS name",
            self.host
        );
        ensure!(
            self.role == Role::Site || !self.is_external,
            "--endpoints needs a token for a site"
        );
        if let Some(address) = &self.site_address {
            ensure!(
                self.role != Role::Gateway,
                "--site-address is for sites and witnesses. Other regions do not connect to a gateway, so omit it"
            );
            ensure!(
                is_valid_host(address.host()),
                "--site-address {address} is reserved. Use the IP address or DNS name of the load balancer"
            );
        }
        Ok(())
    }
}

/// A CA whose client certificates the gateways accept.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientCa {
    /// The hub that has its key. `None` for the CA of an adopted cluster.
    #[serde(rename = "hub")]
    pub hub: Option<PublicKey>,
    /// The CA's certificates.
    #[serde(rename = "pem")]
    pub pem: String,
    /// Whether the CA's hub was removed. Of this CA's certificates, only those in [`Record::clients`] are then valid.
    #[serde(rename = "is_closed", default)]
    pub is_closed: bool,
}

impl ClientCa {
    /// Whether [`Record::clients`] lists this CA's certificates. The certificates of the operator's own CA are unknown.
    pub fn is_listed(&self) -> bool {
        self.hub.is_some()
    }

    /// Creates the entry for a hub's new CA, or for the operator's CA.
    pub fn new(hub: Option<PublicKey>, pem: String) -> Self {
        Self {
            is_closed: false,
            hub,
            pem,
        }
    }
}

/// The `meridian init --restore-from` that has created an installation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restore {
    /// A random number that distinguishes the installation from the old installation, which has the same root.
    #[serde(rename = "id")]
    pub id: u64,
    /// The restored revision.
    #[serde(rename = "revision")]
    pub revision: i64,
    /// Identifies the archive's newest object at the time of the restore. A later object shows that the old installation is
    /// still running.
    #[serde(rename = "archive_end")]
    pub archive_end: u64,
}

/// For each secret that the hubs create, the last [`Record::version`] that has called for a new secret, or zero.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rotations {
    #[serde(rename = "hub_password")]
    pub(crate) hub_password: i64,
    #[serde(rename = "frontend_password")]
    pub(crate) frontend_password: i64,
    #[serde(rename = "archive_key")]
    pub(crate) archive_key: i64,
}

/// The installation's machines, tokens and CAs. Every machine has a copy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// Increases with every change. It is at least the time of the last change in Unix milliseconds.
    #[serde(rename = "version")]
    pub version: i64,
    /// The [`Self::FORMAT`] that a machine needs in order to join.
    #[serde(rename = "format")]
    pub format: u32,
    /// The certificate that the operator's own CA has issued for the installation's root, and any intermediate CAs, as PEM. Every
    /// machine appends it to its certificate chain. Empty without such a CA. [`endorse`](crate::setup::Issuer::endorse) creates it.
    #[serde(
        rename = "endorsement",
        default,
        skip_serializing_if = "String::is_empty"
    )]
    pub endorsement: String,
    /// The region that was the home first.
    #[serde(rename = "first")]
    pub first: String,
    /// The machines, in the order in which they joined.
    #[serde(rename = "machines")]
    pub machines: Vec<Machine>,
    /// The most recently removed machines.
    #[serde(rename = "removed")]
    pub removed: Vec<Machine>,
    /// The regions with former gateways that no longer fit into [`Self::removed`]. The value says whether
    /// `meridian remove --stolen` has since ended the access of those gateways.
    #[serde(
        rename = "forgotten_gateways",
        default,
        skip_serializing_if = "BTreeMap::is_empty"
    )]
    pub forgotten_gateways: BTreeMap<String, bool>,
    /// The tokens that are reusable or have not been used.
    #[serde(rename = "invitations")]
    pub invitations: Vec<Invitation>,
    /// The CAs of clients.
    #[serde(rename = "client_cas")]
    pub client_cas: Vec<ClientCa>,
    /// Whether clients may connect without a certificate, because they log in with a password.
    #[serde(rename = "allows_password_clients")]
    pub allows_password_clients: bool,
    /// The `home.user` that `meridian init` was given.
    #[serde(rename = "user")]
    pub user: Option<String>,
    /// The `archive.url` that `meridian init` was given.
    #[serde(rename = "archive", default, skip_serializing_if = "Option::is_none")]
    pub archive: Option<String>,
    /// `None` if the installation has started empty, or with an existing cluster.
    #[serde(rename = "restore", default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<Restore>,
    /// Whether the cluster of the machines with a seat has formed, and is the arbiter.
    ///
    /// Losing members must not reset this field. The home would then stop renewing its lease, while a standby could still take over when
    /// that lease expires.
    #[serde(rename = "uses_arbiter_cluster")]
    pub uses_arbiter_cluster: bool,
    /// The bucket that is the arbiter instead of a cluster. Machines then have seats only while their cluster is forming to
    /// replace the bucket.
    #[serde(rename = "bucket", default, skip_serializing_if = "Option::is_none")]
    pub bucket: Option<ArbiterBucket>,
    /// The bucket that was the arbiter before a recovery. It stays here until the home has *closed* that arbiter, after which the
    /// arbiter never grants the home's lease again.
    #[serde(
        rename = "abandoned_bucket",
        default,
        skip_serializing_if = "Option::is_none"
    )]
    pub abandoned_bucket: Option<ArbiterBucket>,
    /// The last `meridian recover`.
    #[serde(rename = "recovery", default)]
    pub recovery: Option<Recovery>,
    /// The machine on which the last `meridian recover` ran.
    #[serde(rename = "recovered_by", default)]
    pub recovered_by: Option<RecoveryAuthor>,
    /// A random number for each of the last removals of hubs. The removed hub never learns the number, so it cannot forge a
    /// record that seems to include its own removal.
    #[serde(rename = "removal_ids", default, skip_serializing_if = "Vec::is_empty")]
    pub removal_ids: Vec<u64>,
    /// The ids of the tokens that were revoked last.
    #[serde(
        rename = "revoked_tokens",
        default,
        skip_serializing_if = "Vec::is_empty"
    )]
    pub revoked_tokens: Vec<String>,
    /// The last versions that have called for new secrets.
    #[serde(rename = "rotations", default)]
    pub rotations: Rotations,
    /// Whether a rotation of the root has begun without an operator's command. The operator has then not been shown the new root, which
    /// clients need, nor the archive's new key.
    #[serde(
        rename = "is_rotation_unannounced",
        default,
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub is_rotation_unannounced: bool,
    /// The last generations of each site whose cluster was replaced, by region. A generation is the record's version at the replacement,
    /// and maps to the newest epoch before that replacement.
    #[serde(rename = "site_generations", default)]
    pub site_generations: BTreeMap<String, BTreeMap<i64, Epoch>>,
    /// The generation of the arbiter's cluster, which every recovery replaces.
    #[serde(rename = "arbiter_generation", default)]
    pub arbiter_generation: i64,
    /// The certificates of clients.
    #[serde(rename = "clients", default, skip_serializing_if = "Clients::is_empty")]
    pub clients: Clients,
    /// The CAs that the hubs share.
    #[serde(
        rename = "authorities",
        default,
        skip_serializing_if = "Authorities::is_empty"
    )]
    pub authorities: Authorities,
    /// The last version that has revoked something or replaced a root.
    #[serde(rename = "access_version", default)]
    pub access_version: i64,
    /// The version of the record after which the sites' etcd members must have started. A revocation needs a restart, because a running
    /// etcd keeps its connections and its root. See [`Self::restart_version`].
    #[serde(rename = "site_restart", default)]
    pub site_restart: i64,
    /// The version of the record after which the arbiter's members must have started.
    #[serde(rename = "arbiter_restart", default)]
    pub arbiter_restart: i64,
    /// Whether `meridian leave --all` has ended the installation. Its remaining machines then run only their etcd members.
    #[serde(
        rename = "has_ended",
        default,
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub has_ended: bool,
}

impl Record {
    /// The newest value of [`Self::format`] that this release reads.
    pub const FORMAT: u32 = format::FORMAT.newest();

    /// Whether this record replaces `other`. A record with a later recovery replaces all records that the former home has made.
    pub(crate) fn supersedes(&self, other: &Self) -> bool {
        let order = |record: &Self| (record.recovery_epoch(), record.version);
        order(self) > order(other)
    }

    pub(crate) fn recovery_epoch(&self) -> Epoch {
        self.recovery
            .as_ref()
            .map_or(Epoch::ZERO, |recovery| recovery.epoch)
    }

    /// Returns a copy with the version of a change at `now`.
    pub(crate) fn next_version(&self, now: i64) -> Self {
        Self {
            version: now.max(self.version + 1),
            ..self.clone()
        }
    }

    /// Returns the generation of the cluster in which a machine of `region` runs a member of this kind.
    pub fn generation(&self, kind: Kind, region: &str) -> i64 {
        match kind {
            Kind::Site => self
                .site_generations
                .get(region)
                .and_then(|all| all.keys().max().copied())
                .unwrap_or(0),
            Kind::Arbiter => self.arbiter_generation,
        }
    }

    /// Returns the newest epoch that a site's data of `generation` can have, if that generation has been replaced.
    pub(crate) fn last_epoch_of(&self, region: &str, generation: i64) -> Option<Epoch> {
        planted!(OverratesDataThatWasLeftOut, return None);
        let mut later = self.site_generations.get(region)?.range(generation + 1..);
        later.next().map(|(_, epoch)| *epoch)
    }

    /// Returns the peer URLs of the machines that must no longer be in the cluster of this `kind` and `region`.
    pub fn former_peers(&self, kind: Kind, region: &str) -> Vec<String> {
        let is_member = |machine: &Machine| machine.is_member(kind, region);
        let url = |machine: &Machine| format!("https://{}", machine.peer_address(kind));
        let current: Vec<_> = self
            .machines
            .iter()
            .filter(|machine| is_member(machine))
            .map(url)
            .collect();
        let unseated = (self.machines.iter().chain(&self.removed))
            .filter(|machine| kind == Kind::Arbiter && machine.state.has_lost_seat);
        let former = self
            .removed
            .iter()
            .filter(|machine| is_member(machine))
            .chain(unseated);
        former
            .map(url)
            .filter(|url| !current.contains(url))
            .collect()
    }

    /// Returns the machines that can take the seat of `holder` at the arbiter, with the machines of the holder's region first.
    pub(crate) fn spares<'a>(
        &'a self,
        holder: &Machine,
    ) -> impl Iterator<Item = &'a Machine> + use<'a> {
        let mut spares = self.hubs();
        spares.extend(
            self.started()
                .filter(|machine| machine.role == Role::Witness),
        );
        spares.retain(|spare| {
            let mut seats = self.arbiter().filter(|seat| seat.region == spare.region);
            seats.all(|seat| seat.key == holder.key) && spare.key != holder.key
        });
        spares.sort_by_key(|spare| spare.region != holder.region);
        spares.into_iter()
    }

    /// Gives the seat of `from` to `to`. Does nothing unless `to` is still a spare for it.
    pub(crate) fn move_seat(&mut self, from: &PublicKey, to: &PublicKey) {
        let holder = self.machine(from).filter(|holder| holder.state.in_arbiter);
        if !holder.is_some_and(|holder| self.spares(holder).any(|spare| spare.key == *to)) {
            return;
        }
        for Machine { key, state, .. } in &mut self.machines {
            if key == from || key == to {
                state.in_arbiter = key == to;
                state.has_lost_seat = key == from;
                state.founds_arbiter = false;
            }
        }
    }

    /// Gives the machine that has `key` another address.
    pub(crate) fn set_address(&mut self, key: &PublicKey, address: &Address) -> Result<()> {
        let index = self.machines.iter().position(|machine| machine.key == *key);
        let index = index.context("this machine was removed")?;
        let moved = address.assign_to(&self.machines[index]);
        moved.check()?;
        moved.grant.check()?;
        // Refuse an address that another machine has, because this machine would get a certificate for that address.
        let is_taken = |listed: &&Machine| {
            listed.key != *key
                && listed.host == moved.host
                && self.machines[index].host != moved.host
        };
        if let Some(listed) = self.machines.iter().find(is_taken) {
            bail!("{} has the address {}", listed.id(), moved.host);
        }
        for listed in &self.machines {
            moved.check_names_against(listed)?;
            moved.check_site_address_against(listed)?;
        }
        self.machines[index] = moved;
        Ok(())
    }

    /// Makes the site of the machine that has `key` the home, with a new arbiter.
    pub(crate) fn recover(
        &mut self,
        key: &Key,
        recovery: Recovery,
        running: &[PublicKey],
    ) -> Result<()> {
        self.recovered_by = Some(RecoveryAuthor::sign(key, recovery.epoch)?);
        self.recovery = Some(recovery);
        // End any suspension of this machine. The operator has chosen it, whatever it has missed.
        self.resume(&key.public());
        planted!(RecoversWithTheOldArbiter, return Ok(()));
        self.abandon_bucket();
        self.replace_arbiter(&key.public(), running);
        Ok(())
    }

    /// Lets `founder` create the next generation of its site's cluster. The record's version must be new.
    pub(crate) fn replace_cluster(&mut self, founder: &Machine, newest: Epoch) {
        let generations = self
            .site_generations
            .entry(founder.region.clone())
            .or_default();
        generations.insert(self.version, newest);
        if generations.len() > GENERATIONS_MAX {
            generations.pop_first();
        }
        for machine in &mut self.machines {
            if machine.region == founder.region {
                machine.state.founds_site = machine.key == founder.key;
            }
        }
    }

    /// Like [`Self::replace_cluster`], for the arbiter's cluster. Unless a bucket is the arbiter, the home needs no lease
    /// until the new cluster has formed.
    pub(crate) fn replace_arbiter(&mut self, founder: &PublicKey, running: &[PublicKey]) {
        self.dissolve_arbiter_cluster();
        self.assign_seats(founder, running);
    }

    /// Takes all seats away, which stops their members. The record's version must be new.
    pub(crate) fn dissolve_arbiter_cluster(&mut self) {
        self.uses_arbiter_cluster = false;
        self.arbiter_generation = self.version;
        for Machine { state, .. } in &mut self.machines {
            state.in_arbiter = false;
            state.founds_arbiter = false;
            state.has_lost_seat = false;
        }
    }

    /// Returns the machine that has `key`.
    pub fn machine(&self, key: &PublicKey) -> Option<&Machine> {
        self.machines.iter().find(|machine| machine.key == *key)
    }

    /// Returns the machines that have started.
    pub fn started(&self) -> impl Iterator<Item = &Machine> {
        self.machines
            .iter()
            .filter(|machine| machine.state.has_started)
    }

    /// Returns the hubs that have started, with the shortest certificate chains first.
    pub fn hubs(&self) -> Vec<&Machine> {
        let mut hubs: Vec<_> = self
            .started()
            .filter(|machine| machine.role == Role::Site)
            .collect();
        hubs.sort_by_key(|hub| hub.state.depth);
        hubs
    }

    /// Returns the addresses and keys of the hubs that `me` sends its requests to, with the hubs of its own region first.
    pub(crate) fn hubs_for(
        &self,
        me: &Machine,
        missed: &[Removal],
    ) -> Vec<(String, Option<PublicKey>)> {
        let mut hubs = self.hubs();
        hubs.retain(|hub| hub.key == me.key || hub.is_trusted(missed));
        hubs.sort_by_key(|hub| hub.region != me.region);
        hubs.iter()
            .map(|hub| (hub.address(hub.port), Some(hub.key.clone())))
            .collect()
    }

    /// Returns the hubs in `region` that have started.
    pub(crate) fn site(&self, region: &str) -> impl Iterator<Item = &Machine> {
        self.started()
            .filter(move |machine| machine.role == Role::Site && machine.region == region)
    }

    pub(crate) fn arbiter(&self) -> impl Iterator<Item = &Machine> {
        self.started().filter(|machine| machine.state.in_arbiter)
    }

    pub(crate) fn invite(&mut self, new: &[Invitation], now: i64) -> Result<()> {
        for new in new {
            new.check()?;
        }
        self.invitations
            .retain(|old| old.expires > now && new.iter().all(|new| new.hash != old.hash));
        self.invitations.extend(new.iter().map(|new| Invitation {
            expires: if new.is_reusable {
                new.expires
            } else {
                new.expires.min(now + INVITATION_MS_MAX)
            },
            ..new.clone()
        }));
        ensure!(
            self.invitations.len() <= INVITATIONS_MAX,
            "there are {INVITATIONS_MAX} valid tokens. Revoke some of those that `{}` shows",
            Advice::TokenList
        );
        Ok(())
    }

    /// Adds the machine `new`, and uses up its token unless the token is reusable. Does nothing if `new` has already joined.
    ///
    /// `hash` identifies the token, and `depth` is the length of the admitting hub's chain. The caller sets
    /// [`MachineState::is_address_unproven`] unless the request has come from the address of `new`. The record must be
    /// discarded after an error.
    pub(crate) fn admit(
        &mut self,
        new: &Machine,
        hash: &[u8],
        client_ca: &str,
        depth: u8,
        now: i64,
    ) -> Result<()> {
        if let Some(old) = self.machine(&new.key) {
            let is_same = *new
                == Machine {
                    state: new.state,
                    grant: new.grant.clone(),
                    token: new.token.clone(),
                    site_address: new.site_address.as_ref().and(old.site_address.clone()),
                    ..old.clone()
                };
            ensure!(
                is_same,
                "this machine has joined as {} with other options. Repeat those, or run `{remove_machine}` on a hub",
                old.id(),
                remove_machine = Advice::RemoveMachine(&old.id())
            );
            return Ok(());
        }
        let token = self.find_token(new, hash, now);
        let token = token.context(format!("the token is not valid, has expired, has been used or revoked, or was cancelled by the removal of a hub. Run `{}` on a hub for a new one, or with Helm copy the region's Secret again", Advice::Token))?;
        new.check()?;
        ensure!(
            !self.has_revoked(&new.key),
            "this machine was removed. Join with an empty directory"
        );
        let Invitation {
            is_reusable, grant, ..
        } = self.invitations[token].clone();
        let token_id = is_reusable.then(|| self.invitations[token].id());
        let is_transient = is_reusable && new.role == Role::Gateway;
        let is_returning = new.role == Role::Gateway && new.state.has_started;
        // A new gateway replaces a transient gateway with the same name or address, because autoscalers reuse both. A
        // gateway that returns replaces no other gateway, or two gateways would replace each other for ever.
        if is_transient && !is_returning {
            self.drop_gateways(|old| {
                let has_same_rights =
                    old.region == new.region && old.grant.prefixes == grant.prefixes;
                let collides = old.name == new.name || old.shares_ports_with(new);
                has_same_rights && collides
            });
        }
        let mut new = Machine {
            grant,
            token: token_id.unwrap_or_default(),
            ..new.clone()
        };
        self.check_room(&new)?;
        if new.role == Role::Site && new.site_address.is_none() {
            let is_sibling = |old: &&Machine| old.role == Role::Site && old.region == new.region;
            let mut siblings = self.machines.iter().filter(is_sibling);
            new.site_address = siblings.find_map(|old| old.site_address.clone());
        }
        // The caller has set this flag from the request's source address alone. From here on, it holds the final decision.
        new.state.is_address_unproven = !self.may_certify_address(&new);
        // A gateway needs no certificate for its own address if its clients can use the token's hosts, such as a load balancer.
        let can_do_without = new.role == Role::Gateway && !new.grant.hosts.is_empty();
        for old in &self.machines {
            let id = old.id();
            ensure!(
                id != new.id(),
                "{id} exists already. Choose another --name, or run `{}` on a hub if this machine replaces it",
                Advice::RemoveMachine(&id)
            );
            if old.shares_ports_with(&new) {
                ensure!(
                    old.region == new.region,
                    "{id} has this address and these ports, which must also differ between regions. Choose another --port, or a DNS name as --address"
                );
                bail!(
                    "{id} has this address and these ports. Choose another --port, or run `{}` on a hub if this machine replaces it",
                    Advice::RemoveMachine(&id)
                );
            }
            new.check_names_against(old)?;
            new.check_site_address_against(old)?;
            let is_sibling =
                old.region == new.region && (old.role, new.role) == (Role::Site, Role::Site);
            ensure!(
                !is_sibling || old.is_external == new.is_external,
                "the etcd of {id} is {}",
                if old.is_external {
                    "external. Pass its --endpoints"
                } else {
                    "managed. Omit --endpoints"
                }
            );
        }
        ensure!(
            !new.state.is_address_unproven || can_do_without,
            "--address {0} belongs to another machine, or nothing proves that it is this one's. If it is right, join with a token \
             that was created with --host {0}",
            new.host
        );
        let mut state = MachineState {
            has_started: is_returning,
            is_transient,
            is_address_unproven: new.state.is_address_unproven,
            ..MachineState::default()
        };
        if new.role == Role::Site {
            ensure!(
                depth < DEPTH_MAX || self.authorities.current.is_some(),
                "this hub's CA is {DEPTH_MAX} levels below the root and cannot certify another hub. Run `{}`, and retire the old root",
                Advice::CredentialsRotateRoot
            );
            if self.client_cas.len() >= CLIENT_CAS_MAX {
                self.drop_unused_cas(now);
            }
            ensure!(
                self.client_cas.len() < CLIENT_CAS_MAX,
                "the installation has {CLIENT_CAS_MAX} client CAs. Run `{}` for a former hub",
                Advice::RemoveFormerStolen(&"REGION/NAME")
            );
            let key = PublicKey::of_pem(client_ca).context("the client CA is not a certificate")?;
            state.depth = DEPTH_MAX.min(depth + 1);
            // Accept only the exact CA certificate that Meridian creates. A further CA, or a CA with another name, would
            // stay valid after the hub's removal.
            ensure!(
                is_client_ca(client_ca, &key),
                "Meridian has not created the client CA"
            );
            self.client_cas
                .push(ClientCa::new(Some(new.key.clone()), client_ca.to_owned()));
        }
        if !is_reusable {
            self.invitations.remove(token);
        }
        // A gateway that returns under another name also keeps its entry among the removed machines, because the operator
        // may know only the former name.
        self.removed
            .retain(|old| old.key != new.key || old.id() != new.id());
        self.machines.push(Machine { state, ..new });
        Ok(())
    }

    /// Fails if `new` would take more than its token's share of the record.
    fn check_room(&self, new: &Machine) -> Result<()> {
        let is_limited = new.role != Role::Site && !new.token.is_empty();
        let limit = MACHINES_MAX - if is_limited { MACHINES_RESERVED } else { 0 };
        ensure!(
            self.machines.len() < limit,
            "the installation has {limit} machines. Remove one first"
        );
        planted!(LetsATokenFillTheRecord, return Ok(()));
        let may_be_full =
            new.role != Role::Site && self.machines.len() * ENTRY_BYTES_MAX >= LIST_BYTES_MAX;
        ensure!(
            !may_be_full || serde_json::to_vec(&self.machines)?.len() < LIST_BYTES_MAX,
            "the list of machines is full. Remove one first"
        );
        if !is_limited {
            return Ok(());
        }
        let count = |all: &[Machine]| {
            all.iter()
                .filter(|machine| machine.token == new.token)
                .count()
        };
        let listed = count(&self.machines);
        let is_witness = new.role == Role::Witness;
        let share = if is_witness {
            WITNESSES_PER_TOKEN_MAX
        } else {
            GATEWAYS_PER_TOKEN_MAX
        };
        ensure!(
            listed < share,
            "the token has {share} machines. Remove one first, or run `{}` on a hub for another token",
            Advice::Token
        );
        ensure!(
            !is_witness || listed + count(&self.removed) < WITNESS_JOINS_MAX,
            "the token has admitted {WITNESS_JOINS_MAX} witnesses. Run `{}` on a hub, and create a new one",
            Advice::TokenRevoke(&new.token)
        );
        Ok(())
    }

    /// Returns the index of the token with this `hash`, if it admits `new`.
    fn find_token(&self, new: &Machine, hash: &[u8], now: i64) -> Option<usize> {
        self.invitations.iter().position(|token| {
            token.hash == hash
                && token.expires > now
                && (&token.region, token.role) == (&new.region, new.role)
        })
    }

    /// Whether the address from which a request reaches `hub` can show that its sender has `host`.
    pub(crate) fn source_can_prove(&self, hub: &Machine, host: &Host) -> bool {
        let is_local = is_localhost(host) || host.ip().is_some_and(|ip| ip.is_loopback());
        // Every request through a load balancer may seem to come from there.
        let is_behind_balancer = hub.site_address.is_some();
        // With the operator's own CA, a source address does not prove a DNS name. The request may have come through a proxy that the
        // record does not list, and the names of other services may resolve to that proxy too. Their clients trust the same CA, so the
        // sender could use the certificate to impersonate those services.
        let may_be_shared = host.ip().is_none() && !self.endorsement.is_empty();
        is_local || !is_behind_balancer && !may_be_shared
    }

    /// Whether a machine that joins gets a certificate for the address that it has named. See [`Self::admit`].
    fn may_certify_address(&self, new: &Machine) -> bool {
        if new.grant.has_host(&new.host) || new.role == Role::Site {
            return true;
        }
        planted!(CertifiesAnyAddress, return true);
        let is_proven = !new.state.is_address_unproven;
        let has_better_claim = |old: &Machine| match old.role {
            _ if is_localhost(&new.host) => false,
            Role::Site => true,
            // The private addresses of autoscaled gateways repeat between regions.
            Role::Gateway => {
                old.grant.prefixes != new.grant.prefixes
                    || old.region != new.region && !old.state.is_transient
            }
            Role::Witness => false,
        };
        let mut holders = self
            .machines
            .iter()
            // A site's address counts as taken, because every request through a load balancer may seem to come from that address.
            .filter(|old| old.is_certified_for(&new.host) || old.has_site_host(&new.host));
        // A private address needs no proof, because behind NAT no request comes from it. Only under the operator's CA
        // could a certificate for a private address deceive the clients of other services.
        let is_harmless = is_private(&new.host) && self.endorsement.is_empty();
        // A host that another token grants, such as a load balancer's address, is taken even before a machine has joined
        // with that token.
        let is_promised = self.invitations.iter().any(|token| {
            let has_same_rights = (&token.region, token.role, &token.grant.prefixes)
                == (&new.region, new.role, &new.grant.prefixes);
            token.grant.has_host(&new.host) && !has_same_rights && !is_localhost(&new.host)
        });
        (is_proven || is_harmless) && !is_promised && !holders.any(has_better_claim)
    }

    /// Drops the selected transient gateways without revoking their keys.
    pub(crate) fn drop_gateways(&mut self, selects: impl Fn(&Machine) -> bool) {
        let is_dropped = |machine: &mut Machine| machine.state.is_transient && selects(machine);
        let dropped: Vec<_> = self.machines.extract_if(.., is_dropped).collect();
        planted!(ForgetsADroppedGateway, return);
        for mut old in dropped {
            old.state.is_dropped = true;
            self.add_removed(old);
        }
    }

    /// Records the first start of a machine. The first machine of a site creates that site's cluster.
    pub(crate) fn start(&mut self, key: &PublicKey) {
        let sites: BTreeSet<_> = self
            .hubs()
            .into_iter()
            .map(|hub| hub.region.clone())
            .collect();
        if let Some(new) = self
            .machines
            .iter_mut()
            .find(|new| new.key == *key && !new.state.has_started)
        {
            new.state.has_started = true;
            new.state.founds_site = new.role == Role::Site && !sites.contains(&new.region);
            self.fill_arbiter(key);
        }
    }

    /// The number of regions with a hub that has started.
    pub(crate) fn site_count(&self) -> usize {
        let regions: BTreeSet<_> = self.hubs().into_iter().map(|hub| &hub.region).collect();
        regions.len()
    }

    /// Whether there are two sites, and three regions with a machine that can take a seat.
    pub(crate) fn can_form_arbiter_cluster(&self) -> bool {
        let eligible = self
            .started()
            .filter(|machine| machine.role != Role::Gateway);
        let regions: BTreeSet<_> = eligible.map(|machine| &machine.region).collect();
        regions.len() >= ARBITER_MEMBERS && self.site_count() >= 2
    }

    /// Fills the vacant seats after the machine with `key` has joined or left. While a bucket is the arbiter, this creates
    /// no new cluster.
    fn fill_arbiter(&mut self, key: &PublicKey) {
        if self.bucket.is_none() || self.arbiter().next().is_some() {
            self.assign_seats(key, &[]);
        }
    }

    /// Gives the arbiter's cluster one member in each of three regions.
    ///
    /// A new cluster is created as soon as it [can form](Self::can_form_arbiter_cluster), by `founder` if possible. For the
    /// other seats, machines that are known to be `running` are preferred.
    fn assign_seats(&mut self, founder: &PublicKey, running: &[PublicKey]) {
        let mut regions: BTreeSet<_> = self.arbiter().map(|member| member.region.clone()).collect();
        let is_new = regions.is_empty();
        if is_new && !self.can_form_arbiter_cluster() {
            return;
        }
        let mut chosen = Vec::new();
        let mut eligible: Vec<_> = self
            .started()
            .filter(|machine| machine.role != Role::Gateway)
            .collect();
        eligible.sort_by_key(|machine| {
            let may_be_down = machine.role == Role::Site
                && !running.is_empty()
                && !running.contains(&machine.key);
            (machine.key != *founder, may_be_down)
        });
        for machine in eligible {
            if regions.len() < ARBITER_MEMBERS && regions.insert(machine.region.clone()) {
                chosen.push(machine.key.clone());
            }
        }
        for machine in self
            .machines
            .iter_mut()
            .filter(|machine| chosen.contains(&machine.key))
        {
            machine.state.in_arbiter = true;
            machine.state.has_lost_seat = false;
            machine.state.founds_arbiter = is_new && machine.key == chosen[0];
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::{removal::REMOVED_MAX, *};
    use crate::keys::check_fresh;

    pub(crate) fn machine(region: &str, name: &str, role: Role) -> Machine {
        Machine {
            site_address: None,
            region: region.into(),
            name: name.into(),
            role,
            host: format!("{name}.{region}").parse().unwrap(),
            listen: [0; 4].into(),
            port: 7379,
            client_port: 2379,
            is_external: false,
            key: Key::generate().unwrap().public(),
            state: MachineState::default(),
            grant: Grant::default(),
            token: String::new(),
        }
    }

    /// Admits `new` at time `now` with a token for `region` and `role` that expires at time 10.
    fn admit(
        record: &mut Record,
        new: &Machine,
        (region, role): (&str, Role),
        now: i64,
    ) -> Result<()> {
        let token = Invitation {
            hash: vec![1],
            kept_id: None,
            region: region.into(),
            role,
            expires: 10,
            is_reusable: false,
            grant: Grant::default(),
        };
        record.invite(&[token], 0).unwrap();
        record.admit(
            new,
            &[1],
            &Key::generate().unwrap().client_ca().unwrap(),
            0,
            now,
        )
    }

    fn join(record: &mut Record, region: &str, name: &str, role: Role) -> Vec<String> {
        let new = machine(region, name, role);
        admit(record, &new, (region, role), 0).unwrap();
        record.start(&new.key);
        record
            .arbiter()
            .map(|member| member.id().to_string())
            .collect()
    }

    /// Runs `meridian remove` while `us` is the home and all hubs respond.
    fn remove(record: &mut Record, id: &str, is_stolen: bool) -> Result<()> {
        let removals = record.removals_of(id, false, is_stolen)?;
        let running = record.hub_keys();
        record.remove(&removals, Some((Epoch::FIRST, "us")), &running)
    }

    #[test]
    fn former_hubs_lose_their_access_after_their_name_is_reused() -> Result<()> {
        let mut record = Record::default();
        join(&mut record, "us", "a", Role::Site);
        for role in [Role::Site, Role::Site, Role::Gateway] {
            join(&mut record, "us", "b", role);
            let key = record.machines[1].key.clone();
            record.leave(&key, Some("us"))?;
        }
        // Removing the gateway as stolen must leave the former hubs of that name alone, because a thief can choose any name.
        remove(&mut record, "us/b", true)?;
        join(&mut record, "us", "b", Role::Site);
        for (is_stolen, closed) in [
            (false, &[false, true, true, false][..]),
            (true, &[false, false]),
        ] {
            let removals = record.removals_of("us/b", true, is_stolen)?;
            record.remove(&removals, None, &[])?;
            let found: Vec<_> = record.client_cas.iter().map(|ca| ca.is_closed).collect();
            assert_eq!(found, closed);
            assert_eq!(record.machines.len(), 2);
        }
        Ok(())
    }

    #[test]
    fn certificate_has_only_a_proven_private_or_granted_address() {
        let site = Machine {
            host: "10.0.0.1".parse().unwrap(),
            ..machine("us", "a", Role::Site)
        };
        let gateway = Machine {
            host: "10.0.0.3".parse().unwrap(),
            ..machine("sa", "a", Role::Gateway)
        };
        // Each case has the address, whether the request has come from it, the token's host, the operator's CA, and the
        // expected name in the certificate.
        for (host, is_proven, granted, endorsement, expected) in [
            ("own.example.org", true, None, "CA", Some("own.example.org")),
            ("login.example.org", false, None, "", None),
            ("192.0.2.1", false, None, "", None),
            ("10.0.0.2", false, None, "", Some("10.0.0.2")),
            ("10.0.0.2", false, None, "CA", None),
            ("10.0.0.2", false, Some("lb"), "CA", Some("lb")),
            ("10.0.0.1", true, None, "", None),
            ("10.0.0.3", true, None, "", None),
            ("::ffff:10.0.0.1", true, Some("lb"), "", Some("lb")),
            (
                "nat.example.org",
                false,
                Some("nat.example.org"),
                "CA",
                Some("nat.example.org"),
            ),
        ] {
            let mut record = with_reusable_tokens();
            record.machines.extend([site.clone(), gateway.clone()]);
            record.endorsement = endorsement.into();
            record.invitations[0]
                .grant
                .hosts
                .extend(granted.map(str::to_owned));
            let mut new = machine("eu", "g", Role::Gateway);
            new.host = host.parse().unwrap();
            new.port = 9_000;
            new.state.is_address_unproven = !is_proven;
            let certified = record.admit(&new, &[3], "", 0, 0).ok().map(|()| {
                let hosts = record.machine(&new.key).unwrap().certified_hosts();
                hosts.map(str::to_owned).collect::<BTreeSet<_>>()
            });
            assert_eq!(
                certified,
                expected.map(|name| [name.to_owned()].into()),
                "{host}"
            );
        }
    }

    #[test]
    fn source_proves_nothing_behind_a_balancer_and_no_name_under_the_operators_ca() -> Result<()> {
        // Each case has the hub's site address, the operator's CA, and whether a public address and a name can be proven.
        for (site_address, endorsement, expected) in [
            (None, "", [true, true]),
            (None, "CA", [true, false]),
            (Some("192.0.2.1:7379"), "", [false, false]),
            (Some("192.0.2.1:7379"), "CA", [false, false]),
        ] {
            let mut hub = machine("us", "a", Role::Site);
            hub.site_address = site_address.map(str::parse).transpose()?;
            let record = Record {
                endorsement: endorsement.to_owned(),
                ..Record::default()
            };
            let can_prove = |host: &str| record.source_can_prove(&hub, &host.parse().unwrap());
            assert_eq!(["192.0.2.2", "login.example.org"].map(can_prove), expected);
            assert!(can_prove("127.0.2.1"));
        }
        Ok(())
    }

    #[test]
    fn site_address_belongs_to_all_machines_of_one_site() -> Result<()> {
        let shared = Some("192.0.2.1:7379".parse()?);
        let behind = |region, role| Machine {
            site_address: shared.clone(),
            ..machine(region, "a", role)
        };
        let mut record = Record::default();
        admit(
            &mut record,
            &behind("us", Role::Site),
            ("us", Role::Site),
            0,
        )?;
        let second = machine("us", "b", Role::Site);
        for _repeated in 0..2 {
            admit(&mut record, &second, ("us", Role::Site), 0)?;
            assert_eq!(record.machines[1].site_address, shared);
        }
        let impostor = Machine {
            host: "192.0.2.1".parse().unwrap(),
            ..machine("eu", "a", Role::Gateway)
        };
        let others = [Role::Site, Role::Witness, Role::Gateway].map(|role| behind("eu", role));
        for new in others.iter().chain([&impostor]) {
            let error = admit(&mut record.clone(), new, ("eu", new.role), 0).unwrap_err();
            assert!(error.to_string().contains("-address"), "{error}");
        }
        Ok(())
    }

    #[test]
    fn arbiter_looks_up_no_name() {
        let [us, eu] = ["us", "eu"].map(|region| {
            let address = machine(region, "a", Role::Site).peer_address(Kind::Arbiter);
            address.ip().unwrap()
        });
        assert_ne!(us, eu);
    }

    #[test]
    fn witness_gets_no_certificate_for_a_name_that_clients_use() {
        for (name, claimed) in [
            ("10.0.0.1", "10.0.0.1"),
            ("10.0.0.1", "::ffff:10.0.0.1"),
            ("us.example.org", "us.example.org"),
        ] {
            let site = Machine {
                host: name.parse().unwrap(),
                ..machine("us", "a", Role::Site)
            };
            let mut witness = Machine {
                host: claimed.parse().unwrap(),
                port: 9_000,
                ..machine("ap", "w", Role::Witness)
            };
            for [first, second] in [[&site, &witness], [&witness, &site]] {
                let mut record = Record::default();
                admit(&mut record, first, (&first.region, first.role), 0).unwrap();
                let error =
                    admit(&mut record, second, (&second.region, second.role), 0).unwrap_err();
                assert!(error.to_string().contains("could pose as us/a"), "{error}");
            }
            let mut balanced = machine("eu", "g", Role::Gateway);
            balanced.grant.hosts.push(name.into());
            witness.check_names_against(&balanced).unwrap_err();
            witness.grant.hosts.push(claimed.into());
            witness.check_names_against(&site).unwrap();
        }
    }

    #[test]
    fn token_admits_one_machine_with_its_region_and_role_until_it_expires() {
        let mut record = Record::default();
        let new = machine("eu", "a", Role::Gateway);
        let token = ("eu", Role::Gateway);
        for (token, now) in [
            (("us", Role::Gateway), 0),
            (("eu", Role::Witness), 0),
            (token, 10),
        ] {
            admit(&mut Record::default(), &new, token, now).unwrap_err();
        }
        for host in [
            "hub.meridian.internal",
            "HUB.Meridian.Internal",
            "*.example.org",
            "0.0.0.0",
            "a\"b",
            "2130706433",
            "100::1",
            "::ffff:0.0.0.0",
        ] {
            let mut join = || {
                let host = host.parse()?;
                admit(
                    &mut record,
                    &Machine {
                        host,
                        ..new.clone()
                    },
                    token,
                    0,
                )
            };
            join().unwrap_err();
        }
        admit(&mut record, &new, token, 0).unwrap();
        let joined = record.clone();
        record.admit(&new, &[1], "", 0, 20).unwrap();
        record
            .admit(
                &Machine {
                    role: Role::Site,
                    ..new
                },
                &[1],
                "",
                0,
                0,
            )
            .unwrap_err();
        record
            .admit(&machine("eu", "b", Role::Gateway), &[1], "", 0, 0)
            .unwrap_err();
        assert_eq!(record, joined);
        admit(&mut record, &machine("eu", "a", Role::Gateway), token, 0).unwrap_err();
    }

    #[test]
    fn arbiter_forms_in_three_regions_and_replaces_a_removed_member() {
        let record = &mut Record::default();
        assert!(join(record, "us", "a", Role::Site).is_empty());
        assert!(join(record, "us", "b", Role::Site).is_empty());
        assert!(join(record, "eu", "a", Role::Site).is_empty());
        assert!(join(record, "sa", "a", Role::Gateway).is_empty());
        assert_eq!(
            join(record, "ap", "a", Role::Witness),
            ["us/a", "eu/a", "ap/a"]
        );
        record.uses_arbiter_cluster = true;
        remove(record, "us/a", false).unwrap();
        assert_eq!(
            join(record, "af", "a", Role::Site),
            ["us/b", "eu/a", "ap/a"]
        );
        assert_eq!(
            record
                .machines
                .iter()
                .filter(|machine| machine.state.founds_arbiter)
                .count(),
            1
        );
        remove(record, "us/b", false).unwrap_err();
    }

    #[test]
    fn seat_moves_only_to_a_region_without_another_one_and_a_recovery_outranks_later_changes() {
        let record = &mut Record::default();
        for (region, name) in [
            ("us", "a"),
            ("us", "b"),
            ("eu", "a"),
            ("eu", "b"),
            ("ap", "a"),
        ] {
            join(record, region, name, Role::Site);
        }
        let key = Key::generate().unwrap();
        record.machines[3].key = key.public();
        let [us_a, us_b, _, eu_b, _] = &record.machines.clone()[..] else {
            unreachable!()
        };
        record.uses_arbiter_cluster = true;
        record.move_seat(&us_a.key, &eu_b.key);
        assert!(record.former_peers(Kind::Arbiter, "eu").is_empty());
        record.move_seat(&us_a.key, &us_b.key);
        assert_eq!(
            record.former_peers(Kind::Arbiter, "eu"),
            [format!("https://{}", us_a.peer_address(Kind::Arbiter))]
        );

        let mut recovered = record.next_version(5);
        let recovery = Recovery {
            home: "eu".to_owned(),
            epoch: Epoch::new(9),
        };
        recovered.recover(&key, recovery, &[]).unwrap();
        recovered.replace_cluster(eu_b, Epoch::new(1));
        record.version = 1_000;
        remove(record, "us/a", true).unwrap();
        assert_eq!(
            record
                .removals()
                .filter(|removal| recovered.has_missed(removal))
                .collect::<Vec<_>>(),
            [Removal {
                key: us_a.key.clone(),
                is_stolen: true
            }]
        );
        assert!(recovered.supersedes(record) && !record.supersedes(&recovered));
        let state = recovered.machine(&eu_b.key).unwrap().state;
        assert!(state.founds_site && state.founds_arbiter && !recovered.uses_arbiter_cluster);
        assert_eq!(recovered.generation(Kind::Site, "us"), 0);
        assert_eq!(recovered.generation(Kind::Site, "eu"), 5);
    }

    #[test]
    fn token_outlives_neither_a_day_nor_a_removed_hub() {
        let record = &mut Record::default();
        join(record, "us", "a", Role::Site);
        join(record, "eu", "a", Role::Site);
        let token = Invitation {
            hash: vec![2],
            kept_id: None,
            region: "eu".into(),
            role: Role::Gateway,
            expires: i64::MAX,
            is_reusable: false,
            grant: Grant::default(),
        };
        record.invite(&[token], 0).unwrap();
        let new = machine("eu", "b", Role::Gateway);
        record.clone().admit(&new, &[2], "", 0, 1).unwrap();
        record
            .admit(&new, &[2], "", 0, INVITATION_MS_MAX)
            .unwrap_err();
        remove(record, "eu/a", false).unwrap();
        record.admit(&new, &[2], "", 0, 1).unwrap_err();
    }

    /// Returns two sites, a reusable token `[3]` for gateways in `eu`, and a restricted one, `[4]`.
    fn with_reusable_tokens() -> Record {
        let mut record = Record::default();
        join(&mut record, "us", "a", Role::Site);
        join(&mut record, "eu", "a", Role::Site);
        let tokens =
            [(3, vec![]), (4, vec!["eu/".to_owned()])].map(|(hash, prefixes)| Invitation {
                hash: vec![hash],
                kept_id: None,
                region: "eu".into(),
                role: Role::Gateway,
                expires: Invitation::NEVER,
                is_reusable: true,
                grant: Grant {
                    prefixes,
                    hosts: Vec::new(),
                },
            });
        record.invite(&tokens, 0).unwrap();
        record
    }

    #[test]
    fn reusable_token_outlives_a_removed_hub_unless_that_was_stolen() {
        let mut record = with_reusable_tokens();
        for (name, is_stolen) in [("b", false), ("c", false), ("d", true)] {
            remove(&mut record, "eu/a", is_stolen).unwrap();
            let new = machine("eu", name, Role::Gateway);
            let joined = record.admit(&new, &[3], "", 0, 999 * INVITATION_MS_MAX);
            assert_eq!(joined.is_err(), is_stolen);
        }
    }

    #[test]
    fn new_gateway_replaces_only_a_transient_one_with_the_same_rights() {
        let mut record = with_reusable_tokens();
        join(&mut record, "eu", "fixed", Role::Gateway);
        let gateway = |name| machine("eu", name, Role::Gateway);
        let mut first = gateway("b");
        first.grant.hosts.push("a.us".into());
        record.admit(&first, &[4], "", 0, 0).unwrap();
        assert_eq!(
            record.machine(&first.key).unwrap().grant,
            record.invitations[1].grant
        );
        for name in ["a", "fixed", "b"] {
            record.admit(&gateway(name), &[3], "", 0, 0).unwrap_err();
        }
        record.admit(&gateway("b"), &[4], "", 0, 0).unwrap();
        assert!(record.machine(&first.key).is_none());
        first.state.has_started = true;
        record.admit(&first, &[4], "", 0, 0).unwrap_err();
    }

    #[test]
    fn reusable_token_neither_fills_the_record_nor_ends_the_revocation_of_a_hub() {
        let mut record = with_reusable_tokens();
        remove(&mut record, "eu/a", false).unwrap();
        let gateway = |name| machine("eu", name, Role::Gateway);
        record.removed.resize(REMOVED_MAX, gateway("old"));
        record.admit(&gateway("b"), &[3], "", 0, 0).unwrap();
        remove(&mut record, "eu/b", false).unwrap();
        assert_eq!(record.removed.len(), REMOVED_MAX);
        assert_eq!(record.removed[0].role, Role::Site);

        record
            .machines
            .resize(MACHINES_MAX - MACHINES_RESERVED, gateway("other"));
        record.admit(&gateway("c"), &[3], "", 0, 0).unwrap_err();
        join(&mut record, "eu", "d", Role::Site);
    }

    #[test]
    fn token_grants_no_reserved_name() {
        let mut record = with_reusable_tokens();
        let mut token = record.invitations[0].clone();
        token.grant.hosts.push(crate::keys::HUB_NAME.into());
        record.invite(&[token], 0).unwrap_err();
    }

    #[test]
    fn certificate_is_renewed_after_30_days() {
        let key = Key::generate().unwrap();
        let now = meridian_runtime::unix_ms();
        let certificate = key
            .certify_node(&key.public(), "eu/a", &["a"], now)
            .unwrap();
        check_fresh(&certificate, "b", now).unwrap_err();
        // The clock was a year ahead when the certificate was made.
        check_fresh(&certificate, "a", now - 365 * 86_400_000).unwrap();
        check_fresh(&certificate, "a", now + 29 * 86_400_000).unwrap();
        check_fresh(&certificate, "a", now + 31 * 86_400_000).unwrap_err();
    }
}
