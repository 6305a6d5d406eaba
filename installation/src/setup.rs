//! The logic of `meridian init` and `meridian join`: checks a machine, and fills its directory (decision 0022).
//!
//! 1. The command asks its [`Setup`] whether an earlier command has finished. If so, the command can change only the
//!    machine's address, its token, its issuer and its list of hubs.
//! 2. Otherwise the command creates a [`NewMachine`], and checks its ports, its disk and its etcd program.
//! 3. The machine either joins an installation, or is part of the [`Founding`] of a new installation.
//!
//! The keys are written first and the configuration file last. An interrupted command therefore continues with the same
//! identity, and repeating a finished command changes nothing.
//!
//! Only the constructors, [`Issuer::endorse`] and [`InstallationOptions::read_client_ca`] read the operator's files, and they
//! start no thread. So a command that runs as root can switch to the owner of the directory after calling them, and before
//! it calls an `async` method.

mod error;
mod founding;
mod new_machine;

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket},
    path::{Path, PathBuf},
    time::Duration,
};

use meridian_link::route;
use meridian_runtime::{
    TaskGroup,
    address::{Host, HostPort},
};
use serde::Serialize;
use serde_json::{Value, json};

pub use self::{
    error::{Cause, Obstacle, SetupError, Warning},
    founding::{Founding, InstallationOptions, Issuer, NewArchive, Restored},
    new_machine::NewMachine,
};
use crate::{
    directory::Directory,
    endorsement::has_same_issuer,
    keys::PublicKey,
    protocol::{HubRequest, Token},
    record::{Machine, Record, Role},
};

/// How long a command waits for a hub. That includes the time for the first hub to start.
pub const HUB_TIMEOUT: Duration = Duration::from_secs(20);

/// One command that sets up a machine.
pub struct Setup {
    /// The machine's directory.
    pub dir: Directory,
    /// What the operator has chosen.
    pub options: MachineOptions,
    /// The functions that the calling command provides.
    pub hooks: Hooks,
}

/// What the operator chooses for a machine.
pub struct MachineOptions {
    /// The machine's name. The default is the host name.
    pub name: Option<String>,
    /// The DNS name or IP address at which the machine's own region reaches it ([`Machine::host`]). The default is the address of the
    /// default route.
    pub address: Option<Host>,
    /// The address at which other regions reach the machine, if they do not use `address`. See [`Machine::site_address`].
    pub site_address: Option<HostPort>,
    /// The first of the machine's six ports. See [`Machine::port`].
    pub port: u16,
    /// The port for etcd clients.
    pub client_port: u16,
    /// The port for status, metrics and commands.
    pub admin_port: u16,
    /// The etcd program, unless it is the default program.
    pub etcd: Option<PathBuf>,
    /// Whether to run only the checks.
    pub is_dry_run: bool,
    /// The client URLs of the site's external cluster, if it has one.
    pub endpoints: Vec<String>,
    /// The CA of that cluster's server certificates.
    pub cacert: Option<PathBuf>,
    /// The client certificate for that cluster.
    pub cert: Option<PathBuf>,
    /// The key of `cert`.
    pub key: Option<PathBuf>,
}

/// The parts of a set-up that belong to the layers above this crate.
pub struct Hooks {
    /// Shows a warning to the operator.
    pub warn: fn(Warning),
    /// Returns why the node cannot use the disk of the directory, or `None` if it can.
    pub check_disk: fn(&Directory) -> Result<Option<String>, Cause>,
}

/// What a command has done.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The command has only run the checks.
    DryRun,
    /// The command has set the machine up.
    Created,
    /// The machine was set up already.
    Unchanged,
    /// The command has changed the machine's address.
    Moved,
    /// The command has given the installation another issuer.
    Endorsed,
    /// The command has replaced or removed the operator's own CA for client certificates.
    ChangedClientCa,
    /// The command has fetched a newer list of hubs.
    Updated,
}

/// What a node that is started with a token finds in its directory.
pub enum DirectoryState {
    /// The machine has to join.
    Empty,
    /// This machine has joined already.
    SetUp(Box<Machine>),
    /// The machine is no longer part of the installation.
    Departed,
}

impl MachineOptions {
    /// Returns the `[home]` settings for the external cluster. `path` gets each option's file and the name for its copy,
    /// and returns the path to put into the settings.
    pub fn home_settings<E>(
        &self,
        mut path: impl FnMut(&Path, &'static str) -> Result<PathBuf, E>,
    ) -> Result<Value, E> {
        let mut home = json!({ "endpoints": self.endpoints });
        for (key, file, copy) in [
            ("ca", &self.cacert, "external-ca.crt"),
            ("cert", &self.cert, "external.crt"),
            ("key", &self.key, "external.key"),
        ] {
            if let Some(file) = file {
                home["tls"][key] = json!(path(file, copy)?);
            }
        }
        Ok(home)
    }

    fn allows_name(&self, name: &str) -> bool {
        self.name.as_ref().is_none_or(|chosen| chosen == name)
    }
}

impl Setup {
    /// Fails if the directory belongs to an installation that does not have the root CA with the key `root`.
    pub fn check_root(&self, root: &PublicKey) -> Result<(), SetupError> {
        if self.dir.root().is_ok() && !self.dir.knows_root(root) {
            return Err(SetupError::OtherInstallation(self.dir.path("")));
        }
        Ok(())
    }

    /// Returns the machine, if an earlier command has set the directory up. Fails unless that command had the same options.
    pub fn finished(&self, role: Role, region: &str) -> Result<Option<Machine>, SetupError> {
        let Some(me) = self.existing()? else {
            return Ok(None);
        };
        let options = &self.options;
        let is_same = me.role == role
            && me.region == region
            && me.port == options.port
            && me.client_port == options.client_port
            && me.is_external != options.endpoints.is_empty()
            && options.allows_name(&me.name);
        if !is_same {
            return Err(SetupError::OtherOptions {
                dir: self.dir.path(""),
                role: me.role,
                id: me.id().to_string(),
                address: me.address(me.port),
            });
        }
        Ok(Some(me))
    }

    /// Examines the directory of a node that is started with `token`.
    ///
    /// If the machine has left as surplus, or is a transient gateway with a new address, this first deletes its identity so
    /// that it can join again. `typed_path` is the directory as the operator has named it.
    pub fn prepare_start(
        &self,
        token: &Token,
        typed_path: &Path,
    ) -> Result<DirectoryState, SetupError> {
        let dir = &self.dir;
        self.check_root(&token.root)?;
        dir.clear_if_surplus().map_err(SetupError::failed)?;
        // A pod can get another address and keep its directory.
        if let Some(host) = &self.options.address {
            dir.clear_if_moved(host).map_err(SetupError::failed)?;
        }
        if dir.departure().is_some() {
            return Ok(DirectoryState::Departed);
        }
        let Some(me) = self.existing()? else {
            return Ok(DirectoryState::Empty);
        };
        // Compare only the identity. The machine's ports and its etcd may have been chosen by an earlier `init` or `join`.
        if me.role != token.role || me.region != token.region || !self.options.allows_name(&me.name)
        {
            return Err(SetupError::OtherMachine {
                dir: typed_path.to_owned(),
                role: me.role,
                id: me.id().to_string(),
            });
        }
        Ok(DirectoryState::SetUp(Box::new(me)))
    }

    /// Returns whether the directory is set up for a site in `region`. If so, its machine gets the addresses in the
    /// options, and a certificate that is also valid for `hosts`.
    pub fn resume_site(&self, region: &str, hosts: &[String]) -> Result<bool, SetupError> {
        self.dir.clear_if_surplus().map_err(SetupError::failed)?;
        let Some(mut me) = self.finished(Role::Site, region)? else {
            return Ok(false);
        };
        self.change_address(&mut me)?;
        if me.grant.hosts != hosts {
            me.grant.hosts = hosts.to_vec();
            self.dir.set_address(&me).map_err(SetupError::failed)?;
        }
        Ok(true)
    }

    /// Handles an `init` on the machine `me`, which is set up. `endorsement` is the result of [`Issuer::endorse`].
    pub async fn repeat_init(
        &self,
        me: &mut Machine,
        endorsement: Option<String>,
    ) -> Result<Outcome, SetupError> {
        let outcome = match endorsement {
            Some(chain) if !self.options.is_dry_run => self.replace_issuer(chain).await?,
            Some(_) | None => Outcome::Unchanged,
        };
        Ok(self.change_address(me)?.unwrap_or(outcome))
    }

    /// Gives a running installation the result of [`InstallationOptions::read_client_ca`]. Returns the new record, or `None`
    /// if the installation has that CA already.
    pub async fn replace_client_ca(&self, pem: String) -> Result<Option<Record>, SetupError> {
        let (record, _) = self.dir.record().map_err(SetupError::failed)?;
        if self.options.is_dry_run || record.own_client_ca() == pem {
            return Ok(None);
        }
        let request = HubRequest::SetClientCa(pem);
        Ok(self.dir.call(&request, HUB_TIMEOUT).await?.record)
    }

    /// Handles a `join` on the machine `me`, which is set up. Fails if `token` would have given the machine other rights.
    pub async fn repeat_join(
        &self,
        me: &mut Machine,
        token: &Token,
    ) -> Result<Outcome, SetupError> {
        let checked = self.dir.check_grant(token).await;
        checked.map_err(SetupError::failed)?;
        self.resume(me, token).await
    }

    /// Gives the machine `me`, which is set up, the secret and the hubs of `token`, and the addresses in the options.
    pub async fn resume(&self, me: &mut Machine, token: &Token) -> Result<Outcome, SetupError> {
        let dir = &self.dir;
        let mut outcome = Outcome::Unchanged;
        if !self.options.is_dry_run {
            dir.keep_token(&token.secret).map_err(SetupError::failed)?;
            match dir.find_hubs(token).await {
                Ok(true) => outcome = Outcome::Updated,
                Ok(false) => {}
                // This is only a warning, because an old token may name hubs that are gone.
                Err(error) => self.warn(Warning::UnusableHubs(format!("{error:#}"))),
            }
        }
        Ok(self.change_address(me)?.unwrap_or(outcome))
    }

    /// Describes each hub or witness that the new machine `me` does not reach, or that does not reach it.
    pub async fn broken_paths(
        &self,
        me: &Machine,
        tasks: &TaskGroup,
    ) -> Result<Vec<String>, SetupError> {
        let router = self.dir.router().map_err(SetupError::failed)?;
        let listen = SocketAddr::new(me.listen, me.port);
        let is_listening =
            me.role != Role::Gateway && route::open_port(router, listen, tasks).is_ok();
        let paths = router.check_paths(is_listening).await.into_iter();
        Ok(paths.filter_map(|(_, result)| result.err()).collect())
    }

    /// Returns the machine, if an earlier command has set the directory up.
    fn existing(&self) -> Result<Option<Machine>, SetupError> {
        let dir = &self.dir;
        if dir.departure().is_some() {
            return Err(SetupError::RemovedMachine(dir.path("")));
        }
        let config = dir.path(Directory::CONFIG);
        if config.exists() {
            let found = dir.record();
            let (_, me) = found.map_err(|error| SetupError::ForeignConfig(config, error.into()))?;
            return Ok(Some(me));
        }
        // An interrupted command can leave these files without a configuration, but it writes the node's key first. So
        // without that key, the files belong to something else.
        let names = [
            "etcd",
            "site",
            Directory::CA_KEY,
            "node.crt",
            "clients-ca.crt",
        ];
        for data in names.map(|name| dir.path(name)) {
            if data.exists() && !dir.path(Directory::NODE_KEY).exists() {
                return Err(SetupError::ForeignData(data));
            }
        }
        if dir.has_run() {
            return Err(SetupError::MissingConfig(dir.path("")));
        }
        Ok(None)
    }

    /// Gives `me` the addresses in the options. Returns `None` if the machine already has those addresses.
    fn change_address(&self, me: &mut Machine) -> Result<Option<Outcome>, SetupError> {
        let options = &self.options;
        let host = options.address.clone().unwrap_or_else(|| me.host.clone());
        let site_address = options.site_address.clone().or(me.site_address.clone());
        if host == me.host && site_address == me.site_address {
            return Ok(None);
        }
        if me.role != Role::Site {
            return Err(SetupError::CannotMove {
                role: me.role,
                id: me.id().to_string(),
            });
        }
        me.listen = listen_address(&host);
        me.host = host;
        me.site_address = site_address;
        me.check().map_err(SetupError::failed)?;
        if options.is_dry_run {
            return Ok(Some(Outcome::DryRun));
        }
        self.dir.set_address(me).map_err(SetupError::failed)?;
        Ok(Some(Outcome::Moved))
    }

    /// Gives a running installation another endorsement.
    async fn replace_issuer(&self, chain: String) -> Result<Outcome, SetupError> {
        let (record, _) = self.dir.record().map_err(SetupError::failed)?;
        if has_same_issuer(record.newest_endorsement(), &chain) {
            return Ok(Outcome::Unchanged);
        }
        self.dir
            .call(&HubRequest::Endorse(chain), HUB_TIMEOUT)
            .await?;
        Ok(Outcome::Endorsed)
    }

    fn warn(&self, warning: Warning) {
        (self.hooks.warn)(warning);
    }
}

/// Returns the address to listen on: `host` if this machine has that address, and otherwise all addresses, as behind NAT or
/// a DNS name.
fn listen_address(host: &str) -> IpAddr {
    match host.parse::<IpAddr>() {
        Ok(ip) if UdpSocket::bind((ip, 0)).is_ok() => ip,
        Ok(IpAddr::V6(_)) => Ipv6Addr::UNSPECIFIED.into(),
        // A socket on all IPv6 addresses also accepts IPv4.
        Err(_) if may_have_ipv6(host) => Ipv6Addr::UNSPECIFIED.into(),
        Ok(IpAddr::V4(_)) | Err(_) => Ipv4Addr::UNSPECIFIED.into(),
    }
}

/// Whether `name` may resolve to an IPv6 address, and this machine supports IPv6. A name that does not resolve yet may get
/// any address.
fn may_have_ipv6(name: &str) -> bool {
    let found = (name, 0).to_socket_addrs();
    let has_only_ipv4 = found.is_ok_and(|mut all| all.all(|address| address.is_ipv4()));
    !has_only_ipv4 && UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok()
}
