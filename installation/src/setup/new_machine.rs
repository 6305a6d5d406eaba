//! [`NewMachine`]: a machine that `meridian init` or `meridian join` is about to set up.
//!
//! A join has these steps:
//!
//! 1. It checks the machine's ports, disk and etcd program.
//! 2. It sends the request to join as a dry run, and compares the clock and the etcd version with the hub's.
//! 3. It writes the machine's keys, so that a repeated command uses the same identity.
//! 4. It sends the real request, and stores the certificates and the record (the installation's list of machines) from the reply.
//! 5. It writes the configuration file, which marks the directory as complete.

use std::{
    fs::{self, File},
    net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket},
    path::{Path, PathBuf, absolute},
    time::Duration,
};

use meridian_advice::Advice;
use meridian_runtime::unix_ms;
use serde_json::{Value, json};

use super::{
    Setup,
    error::{Obstacle, SetupError, Warning},
    listen_address,
};
use crate::{
    default_route::default_address,
    directory::Directory,
    etcd::find_etcd,
    keys::Key,
    protocol::{HubRequest, Refusal, Token, call_any},
    record::{Machine, Record, Role},
};

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The largest accepted difference from the hub's clock. The expiry of tokens and certificates depends on the clocks,
/// although the decision which hub may serve does not.
const CLOCK_SKEW_MAX_MS: i64 = 60_000;

/// What a command is about to write into a directory that is not set up.
pub struct NewMachine<'a> {
    pub(super) setup: &'a Setup,
    pub(super) machine: Machine,
    node_key: Key,
    pub(super) ca_key: Key,
    /// The absolute path of the etcd program, if the operator has chosen one.
    etcd: Option<PathBuf>,
    config: Value,
    /// The names and contents of copies of the operator's files.
    pub(super) files: Vec<(&'static str, Vec<u8>)>,
}

impl<'a> NewMachine<'a> {
    /// Reads the operator's files, and the keys of an interrupted command. Writes nothing.
    pub fn new(setup: &'a Setup, role: Role, region: &str) -> Result<Self, SetupError> {
        let Setup { dir, options, .. } = setup;
        let key = |file| {
            if dir.path(file).exists() {
                dir.key(file)
            } else {
                Key::generate()
            }
        };
        let node_key = key(Directory::NODE_KEY).map_err(SetupError::failed)?;
        let ca_key = key(Directory::CA_KEY).map_err(SetupError::failed)?;
        let host = match &options.address {
            Some(host) => host.clone(),
            None => default_address().map_err(SetupError::NoAddress)?.into(),
        };
        let listen = listen_address(&host);
        let machine = Machine {
            region: region.to_owned(),
            name: options
                .name
                .clone()
                .unwrap_or_else(meridian_runtime::os::host_name),
            role,
            host,
            site_address: options.site_address.clone(),
            listen,
            port: options.port,
            client_port: options.client_port,
            is_external: !options.endpoints.is_empty(),
            key: node_key.public(),
            state: Default::default(),
            grant: Default::default(),
            token: String::new(),
        };
        machine.check().map_err(SetupError::failed)?;
        let admin = admin_address(&machine, options.admin_port);
        let mut config =
            json!({ "node": { "installation": dir.path("") }, "admin": { "listen": admin } });
        let mut files = Vec::new();
        if machine.is_external {
            config["home"] = options.home_settings::<SetupError>(|file, copy| {
                files.push((copy, read("a TLS file", file)?));
                Ok(dir.path(copy))
            })?;
        }
        let etcd = match &options.etcd {
            Some(binary) if role != Role::Gateway => {
                Some(absolute(binary).map_err(SetupError::failed)?)
            }
            Some(_) | None => None,
        };
        if let Some(binary) = &etcd {
            config["etcd"]["binary"] = json!(binary);
        }
        Ok(Self {
            setup,
            machine,
            node_key,
            ca_key,
            etcd,
            config,
            files,
        })
    }

    /// Returns the entry with which the machine will be listed.
    pub fn machine(&self) -> &Machine {
        &self.machine
    }

    /// Returns the etcd program that the node will run, unless that is the default program.
    pub fn etcd_program(&self) -> Option<&Path> {
        self.etcd.as_deref()
    }

    /// Checks the machine and joins the installation. Waits for a hub for up to `limit`.
    pub async fn join(&self, token: &Token, limit: Duration) -> Result<(), SetupError> {
        let Setup { dir, options, .. } = self.setup;
        self.check().await?;
        let hubs: Vec<_> = token.hubs.iter().map(|hub| (hub.clone(), None)).collect();
        let request = HubRequest::Join {
            secret: token.secret.clone(),
            machine: self.machine.clone(),
            client_ca: self.ca_key.client_ca().map_err(SetupError::failed)?,
            format: Record::FORMAT,
        };
        let call =
            async |request| call_any(&self.node_key, &token.root, &hubs, &request, limit).await;
        let checked = call(HubRequest::DryRun(Box::new(request.clone()))).await?;
        let skew_ms = (checked.time - unix_ms()).abs();
        if skew_ms > CLOCK_SKEW_MAX_MS {
            let seconds = skew_ms / 1000;
            return Err(SetupError::ClockSkew { seconds });
        }
        if let Some(theirs) = checked.etcd_version {
            self.compare_etcd(theirs).await?;
        }
        if options.is_dry_run {
            return Ok(());
        }
        let _lock = self.write_keys()?;
        dir.install(call(request).await?)
            .map_err(SetupError::failed)?;
        dir.keep_token(&token.secret).map_err(SetupError::failed)?;
        self.write_config()
    }

    /// Like [`Self::join`], but retries until a hub accepts or rejects the request.
    pub async fn join_when_possible(&self, token: &Token) -> Result<(), SetupError> {
        let mut shown = String::new();
        loop {
            let problem = match self.join(token, Duration::ZERO).await {
                Err(SetupError::Refused(Refusal::Unavailable(problem))) => problem,
                decided => return decided,
            };
            if problem != shown {
                self.setup.warn(Warning::WaitingToJoin(problem.clone()));
                shown = problem;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Checks the ports, the disk and the etcd program, and reports all problems.
    pub(super) async fn check(&self) -> Result<(), SetupError> {
        let Setup {
            dir,
            options,
            hooks,
        } = self.setup;
        let mut obstacles = self.check_ports();
        let disk = (hooks.check_disk)(dir).map_err(SetupError::Failed)?;
        obstacles.extend(disk.map(Obstacle::Disk));
        if self.machine.role != Role::Gateway
            && let Err(error) = find_etcd(options.etcd.as_deref()).await
        {
            obstacles.push(Obstacle::Etcd(error.to_string()));
        }
        if obstacles.is_empty() {
            Ok(())
        } else {
            Err(SetupError::Unfit(obstacles))
        }
    }

    /// Creates the directory and writes the keys. Other commands are locked out while the result exists.
    pub(super) fn write_keys(&self) -> Result<File, SetupError> {
        let dir = &self.setup.dir;
        let path = dir.path("");
        fs::create_dir_all(&path).map_err(|error| SetupError::CannotCreate(path.clone(), error))?;
        let lock = File::open(&path).map_err(SetupError::failed)?;
        let is_locked = matches!(lock.try_lock(), Err(fs::TryLockError::WouldBlock));
        let is_taken = dir
            .key(Directory::NODE_KEY)
            .is_ok_and(|key| key.public() != self.machine.key);
        if is_locked || is_taken {
            return Err(SetupError::Locked(path));
        }
        let write = || {
            dir.write(Directory::NODE_KEY, self.node_key.to_pem())?;
            if self.machine.role == Role::Site {
                dir.write(Directory::CA_KEY, self.ca_key.to_pem())?;
            }
            self.files.iter().try_for_each(|(name, contents)| {
                if name.ends_with(".key") {
                    dir.write_key(name, contents)
                } else {
                    dir.write(name, contents)
                }
            })
        };
        write().map_err(SetupError::failed)?;
        Ok(lock)
    }

    /// Writes the configuration file, which completes the directory.
    pub(super) fn write_config(&self) -> Result<(), SetupError> {
        let dir = &self.setup.dir;
        let header = format!(
            "# This machine's addresses and paths. For everything else, run `{}`.\n\n",
            Advice::ConfigSetTo(&"KEY=VALUE")
        );
        // A machine that joins again keeps the configuration file that its operator has edited.
        let text = match dir.read(Directory::FORMER_CONFIG) {
            Ok(former) => former,
            Err(_) => header + &toml::to_string(&self.config).map_err(SetupError::failed)?,
        };
        dir.write(Directory::CONFIG, text)
            .map_err(SetupError::failed)?;
        let _ = fs::remove_file(dir.path(Directory::FORMER_CONFIG));
        Ok(())
    }

    fn check_ports(&self) -> Vec<Obstacle> {
        let Machine {
            role,
            listen,
            port,
            client_port,
            ..
        } = self.machine;
        let at = |port| SocketAddr::new(listen, port);
        let admin = admin_address(&self.machine, self.setup.options.admin_port);
        let mut tcp = vec![("--admin-port", admin)];
        let mut udp = Vec::new();
        if role == Role::Site {
            udp.push(at(port));
        }
        if role != Role::Witness {
            tcp.push(("--client-port", at(client_port)));
            udp.push(at(port + 1));
        }
        let offsets: &[u16] = match role {
            Role::Site => &[0, 2, 3, 4, 5],
            Role::Witness => &[0, 4, 5],
            Role::Gateway => &[1],
        };
        tcp.extend(offsets.iter().map(|offset| ("--port", at(port + offset))));
        let mut obstacles = Vec::new();
        let mut report = |option, address, error| {
            obstacles.push(Obstacle::Port {
                option,
                address,
                error,
            });
        };
        // The listeners stay open, so that options which overlap fail too.
        let mut listeners = Vec::new();
        for (option, address) in tcp {
            match TcpListener::bind(address) {
                Ok(listener) => listeners.push(listener),
                Err(error) => report(option, address, error),
            }
        }
        for address in udp {
            if let Err(error) = UdpSocket::bind(address) {
                report("--port", address, error);
            }
        }
        obstacles
    }

    /// Warns unless this machine's etcd has the same minor version as the hub's etcd. This is not an error, because
    /// versions differ during an upgrade.
    async fn compare_etcd(&self, theirs: String) -> Result<(), SetupError> {
        let Setup { dir, options, .. } = self.setup;
        let own = find_etcd(options.etcd.as_deref()).await;
        let own = own.map_err(SetupError::failed)?;
        if !own.has_minor_of(&theirs) {
            self.setup.warn(Warning::OtherEtcdVersion {
                own: own.version,
                theirs,
                config: dir.path(Directory::CONFIG),
            });
        }
        Ok(())
    }
}

/// Reads one of the operator's text files, and returns it as UTF-8. An error message calls the file `what`.
pub(super) fn read(what: &'static str, file: &Path) -> Result<Vec<u8>, SetupError> {
    meridian_runtime::text::read(file)
        .map(String::into_bytes)
        .map_err(|error| SetupError::Unreadable {
            what,
            problem: meridian_conf::values::unreadable(
                "".as_ref(),
                &file.to_string_lossy(),
                &error,
            ),
        })
}

/// Returns the address of the admin port. A node on a loopback address uses that address, so that several nodes on one
/// computer can all use the default port.
fn admin_address(machine: &Machine, port: u16) -> SocketAddr {
    if machine.listen.is_loopback() {
        SocketAddr::new(machine.listen, port)
    } else {
        SocketAddr::new(Ipv4Addr::LOCALHOST.into(), port)
    }
}
