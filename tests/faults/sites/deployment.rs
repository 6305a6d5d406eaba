//! The installation of the campaigns: its machines, its users and the ports that clients use.
//!
//! A machine is named by its [`Machine::number`].

use std::{
    env,
    fs::{self, File},
    io::Write,
    iter::repeat_n,
    net::SocketAddr,
    ops::{Deref, DerefMut},
    os::unix::fs::PermissionsExt,
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use meridian_etcd_api::{
    EtcdError,
    authpb::{Permission, UserAddOptions, permission},
    etcdserverpb as pb,
};
use meridian_testkit::Identity;
use meridian_tests::{
    campaign::env_number,
    client::{Client, PASSWORD, as_root},
    consul::Consul,
    hostile::Target,
    installation::{
        Balancers, CLIENT_PORT, Group, Hosts, Installation, Machine, Network, Plan, Role,
        SITE_ETCD_PORT,
    },
    nacos::Nacos,
    request,
    runner::{World, disk},
    tls_proxy::TlsProxies,
    users,
    wait::{poll, within},
};
use tokio::time::sleep;

use super::requests::Size;

/// Those with an odd number have a certificate and no password.
pub(super) const USERS: usize = 20;

pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Long enough for a site to download all data, and for its members to join one by one.
const PROTECTION_TIMEOUT: Duration = Duration::from_secs(180);

/// A node answers from its cache for this long.
pub(super) const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// The test has its own `/run`.
const PASSWORD_FILE: &str = "/run/password";
const FIRST: &str = "us/us-1";
const CONSUL_PORT: u16 = 8500;
const DNS_PORT: u16 = 8600;
const ZOOKEEPER_PORT: u16 = 2181;
const NACOS_PORT: u16 = 8848;
const NACOS_GRPC_PORT: u16 = 9848;

/// Extends [`World`] with the ports of the clients, and with the roles of the sites.
pub(super) struct Deployment {
    world: World,
    pub(super) size: Size,
    pub(super) ports: Vec<Ports>,
    proxies: TlsProxies,
}

impl Deref for Deployment {
    type Target = World;

    fn deref(&self) -> &World {
        &self.world
    }
}

impl DerefMut for Deployment {
    fn deref_mut(&mut self) -> &mut World {
        &mut self.world
    }
}

impl AsMut<World> for Deployment {
    fn as_mut(&mut self) -> &mut World {
        &mut self.world
    }
}

/// The plaintext ends of the TLS proxies to one machine.
pub(super) struct Ports {
    etcd: SocketAddr,
    /// The URL with which each user is identified.
    pub(super) users: Vec<String>,
    /// The URL of the machine's member of its site's etcd.
    pub(super) member: String,
    pub(super) consul: Consul,
    pub(super) zookeeper: SocketAddr,
    pub(super) hostile: Target,
}

impl Ports {
    pub(super) fn anonymous(&self) -> String {
        format!("http://{}", self.etcd)
    }

    pub(super) fn root(&self) -> Result<Client> {
        Client::connect(&as_root(&self.anonymous()))
    }
}

/// Who does what while there is no fault.
#[derive(Clone, Debug)]
pub(super) struct Roles {
    pub(super) home: String,
    /// The machine of the home's elected hub.
    pub(super) hub: usize,
    /// The region that would take over. Empty if there is none.
    pub(super) successor: String,
    /// The machines with a seat at the arbiter.
    pub(super) seats: Vec<usize>,
    pub(super) epoch: u64,
}

impl Deployment {
    /// Starts the first machine, with further `options` for `meridian init`.
    pub(super) async fn init(network: Network, options: &[&str]) -> Result<Self> {
        fs::write(PASSWORD_FILE, PASSWORD)?;
        fs::set_permissions(PASSWORD_FILE, fs::Permissions::from_mode(0o600))?;
        let options = [
            &["--user", "hubs", "--password-file", PASSWORD_FILE],
            options,
        ]
        .concat();
        let mut balancers = None;
        if has_balancers() {
            Balancers::check_support().context("install HAProxy")?;
            balancers = Some(Balancers::start(&network, &groups()).await?);
        }
        let mut world = World::new(first_machine(&options).await?)?;
        world.network = Some(network);
        world.balancers = balancers;
        Ok(Self {
            world,
            size: Size::from_env(),
            ports: Vec::new(),
            proxies: TlsProxies::default(),
        })
    }

    /// Enables authentication, and lets the other machines join.
    pub(super) async fn grow(&mut self) -> Result<()> {
        let admin = self.installation.client(FIRST)?;
        poll("the first machine serves", || {
            admin.write("local/probe", "")
        })
        .await?;
        for n in 0..USERS {
            let prefixes = ["round/", "local/", &format!("data/{n}/")];
            self.add_user(&admin, &format!("user-{n}"), &prefixes, n % 2 == 1)
                .await?;
        }
        self.add_user(&admin, "hostile", &["hostile/"], true)
            .await?;
        users::add(&admin, "hubs", "root").await?;
        users::add(&admin, "frontends", "root").await?;
        users::enable_through(&admin).await?;
        self.join_others().await
    }

    /// Replaces the installation, which must be dead, with a first machine on an empty disk.
    pub(super) async fn start_over(&mut self, options: &[&str]) -> Result<()> {
        self.installation = first_machine(options).await?;
        self.lost.clear();
        Ok(())
    }

    /// The last one is the gateway.
    pub(super) async fn join_others(&mut self) -> Result<()> {
        let machines = groups()
            .into_iter()
            .flat_map(|group| repeat_n(group, group.machines));
        for Group { role, region, .. } in machines.skip(1) {
            self.installation.join(FIRST, role, region).await?;
        }
        self.ports.clear();
        for n in self.alive(|_| true) {
            let ports = self.open_ports(n).await?;
            self.ports.push(ports);
        }
        Ok(())
    }

    /// Connects to a machine that has new keys.
    pub(super) async fn reopen_ports(&mut self, n: usize) -> Result<()> {
        self.ports[n] = self.open_ports(n).await?;
        Ok(())
    }

    /// The machines that serve clients.
    pub(super) fn gateways(&self) -> Vec<usize> {
        self.alive(|machine| machine.role != Role::Witness)
    }

    /// The machines that store the data.
    pub(super) fn members(&self) -> Vec<usize> {
        self.alive(|machine| machine.role == Role::Site)
    }

    /// Repeats a write through machine `n` until it succeeds, and returns its revision.
    pub(super) async fn write(&self, n: usize, key: &str) -> Result<i64> {
        let client = Client::connect(&self.ports[n].users[1])?;
        let write =
            async || within(CALL_TIMEOUT, "a write", client.write(key.to_owned(), "")).await?;
        poll(
            &format!("a write at {} succeeds", self.machine(n).id),
            write,
        )
        .await
    }

    /// Waits until every machine writes, and protection is back as far as the remaining machines allow.
    pub(super) async fn settle(&self) -> Result<Roles> {
        let started = Instant::now();
        // Writes come first, because a takeover that is still due does not show in the status.
        let gateways = self.gateways().into_iter();
        try_join_all(gateways.map(|n| self.write(n, "local/probe"))).await?;
        loop {
            match self.roles().await {
                Err(_) if started.elapsed() < PROTECTION_TIMEOUT => sleep(SAMPLE_INTERVAL).await,
                result => return result.context("protection does not come back"),
            }
        }
    }

    async fn roles(&self) -> Result<Roles> {
        for n in self.members() {
            // Only a voter in a quorum gets as far as checking permissions.
            let member = Client::connect(&self.ports[n].member)?;
            let read = within(CALL_TIMEOUT, "a read", member.range(request::get("any"))).await;
            let votes = matches!(&read, Ok(Err(status)) if status.message() == EtcdError::PERMISSION_DENIED.message());
            ensure!(votes, "the etcd of {}: {read:?}", self.machine(n).id);
        }
        let overview = self.machine(self.ports.len() - 1).overview().await?;
        let verdict = &overview["verdict"];
        let explain = || format!("{verdict} {}", overview["attention"]);
        ensure!(verdict["transient"] == false, explain());
        let hub = self
            .alive(|machine| overview["home_hub"] == *machine.id)
            .pop();
        let hub = hub.with_context(explain)?;
        let mut roles = Roles {
            home: self.machine(hub).region.clone(),
            hub,
            successor: verdict["successor"].as_str().unwrap_or_default().to_owned(),
            seats: Vec::new(),
            epoch: overview["epoch"].as_u64().context("no epoch")?,
        };
        let mut machines = self.installation.machines().into_iter();
        if machines.any(|machine| self.region(&machine.region).is_empty()) {
            return Ok(roles);
        }
        ensure!(verdict["answer"] == "automatic", explain());
        ensure!(
            verdict["lossless"] == (durability() == "standby"),
            explain()
        );
        if self.bucket.is_some() {
            return Ok(roles);
        }
        let mut listed = self.machine(hub).listed_machines().await?;
        listed.retain(|entry| entry["state"]["in_arbiter"] == true);
        roles.seats =
            self.alive(|machine| listed.iter().any(|entry| entry["name"] == *machine.name));
        ensure!(
            roles.seats.len() == 3,
            "only {:?} have a seat at the arbiter",
            self.ids(&roles.seats)
        );
        for seat in roles.seats.iter().map(|n| self.machine(*n)) {
            let read = within(CALL_TIMEOUT, "a read", seat.arbiter()?.revision()).await;
            read.flatten()
                .with_context(|| format!("the arbiter on {}", seat.id))?;
        }
        Ok(roles)
    }

    /// Adds a user, and a role of the same name that may read and write under `prefixes`.
    async fn add_user(
        &self,
        admin: &Client,
        name: &str,
        prefixes: &[&str],
        has_certificate: bool,
    ) -> Result<()> {
        admin
            .role_add(pb::AuthRoleAddRequest { name: name.into() })
            .await?;
        for prefix in prefixes {
            let perm = Some(Permission {
                perm_type: permission::Type::Readwrite.into(),
                key: prefix.to_string().into(),
                range_end: request::prefix_end(prefix.as_bytes()),
            });
            let grant = pb::AuthRoleGrantPermissionRequest {
                name: name.into(),
                perm,
            };
            admin.role_grant_permission(grant).await?;
        }
        if !has_certificate {
            return users::add(admin, name, name).await;
        }
        let user = pb::AuthUserAddRequest {
            name: name.into(),
            options: Some(UserAddOptions { no_password: true }),
            ..Default::default()
        };
        admin.user_add(user).await?;
        let out = self.dir.path().join(name);
        let command = ["credentials", name, "--out", &out.to_string_lossy()];
        self.machine(0).run(&command).await?;
        users::grant_role(admin, name, name).await
    }

    async fn open_ports(&mut self, n: usize) -> Result<Ports> {
        let machine = self.world.machine(n);
        let ca = machine.dir.join("ca.crt");
        let files = |stem: &Path| Identity {
            cert: stem.with_extension("crt"),
            key: stem.with_extension("key"),
        };
        let user = |name: &str| Some(files(&self.world.dir.path().join(name).join("client")));
        let mut open = async |port, identity: Option<Identity>| {
            let server = SocketAddr::from((machine.address, port));
            self.proxies.add(server, &ca, identity.as_ref()).await
        };
        let etcd = open(CLIENT_PORT, None).await?;
        let mut users = Vec::new();
        for n in 0..USERS {
            let name = format!("user-{n}");
            users.push(match n % 2 {
                0 => format!("http://{name}:{PASSWORD}@{etcd}"),
                _ => format!("http://{}", open(CLIENT_PORT, user(&name)).await?),
            });
        }
        let member = open(SITE_ETCD_PORT, Some(files(&machine.dir.join("node")))).await?;
        let consul = Consul {
            address: open(CONSUL_PORT, None).await?,
        };
        let zookeeper = open(ZOOKEEPER_PORT, None).await?;
        let hostile = Target {
            etcd: open(CLIENT_PORT, user("hostile")).await?,
            logs_in: false,
            consul: Some(consul),
            dns: Some(dns_address(machine)),
            zookeeper: Some(zookeeper),
            nacos: Some(Nacos {
                http: open(NACOS_PORT, None).await?,
                grpc: open(NACOS_GRPC_PORT, None).await?,
            }),
            join: None,
        };
        Ok(Ports {
            etcd,
            users,
            member: format!("http://{member}"),
            consul,
            zookeeper,
            hostile,
        })
    }
}

async fn first_machine(options: &[&str]) -> Result<Installation> {
    let hosts = Hosts {
        prepare: disk::mount,
        configure,
    };
    let mut plan = Plan::new(&[Group::site("us", 1)]).with_hosts(hosts);
    plan.has_balancers = has_balancers();
    Installation::init(&plan, Vec::new(), options).await
}

fn groups() -> Vec<Group> {
    if has_bucket() {
        let all = Group::STANDARD.into_iter();
        all.filter(|group| group.role != Role::Witness).collect()
    } else if env_number("MERIDIAN_THREE_SITES").unwrap_or(false) {
        let [us, eu, ap] = ["us", "eu", "ap"].map(|region| Group::site(region, 1));
        vec![us, eu, ap, Group::gateways("sa", 1)]
    } else {
        Group::STANDARD.into()
    }
}

/// Whether an S3 server takes the place of the witness.
pub(super) fn has_bucket() -> bool {
    env_number("MERIDIAN_BUCKET").unwrap_or(false)
}

/// The `node.memory_bytes` of the machines that serve clients, if they have that setting.
pub(super) fn memory_mib() -> Option<u64> {
    env_number("MERIDIAN_MEMORY_MIB")
}

fn has_balancers() -> bool {
    env_number("MERIDIAN_BALANCERS").unwrap_or(false)
}

/// DNS has no TLS, so it uses the host's loopback address.
fn dns_address(machine: &Machine) -> SocketAddr {
    SocketAddr::new(machine.admin().ip(), DNS_PORT)
}

fn durability() -> String {
    env::var("MERIDIAN_DURABILITY").unwrap_or("standby".to_owned())
}

/// Turns on the other protocols, and both ways to identify a client.
fn configure(machine: &Machine) -> Result<()> {
    let Machine { address, dir, .. } = machine;
    let path = dir.join("meridian.toml");
    let written = fs::read_to_string(&path)?;
    let mut file = File::create(path)?;
    // At the default cost, the logins after a move would take the CPUs that all machines share.
    let etcd = "[etcd]\nflags = ['--bcrypt-cost=4']";
    writeln!(file, "{}", written.replace("[etcd]", etcd))?;
    writeln!(file, "[log]\nformat = 'text'")?;
    if machine.role == Role::Witness {
        return Ok(());
    }
    let tls = format!(
        "tls = {{ cert = {:?}, key = {:?} }}",
        dir.join("node.crt"),
        dir.join("node.key")
    );
    let dns = dns_address(machine);
    let frontend = format!("user = 'frontends'\npassword_file = '{PASSWORD_FILE}'\n{tls}");
    writeln!(
        file,
        "[gateway.etcd.tls]
         client_auth = 'optional'
         [gateway.auth]
         client_cert_auth = true
         [gateway.consul]
         http = '{address}:{CONSUL_PORT}'
         dns = '{dns}'
         global_prefixes = ['']
         allow_open = true
         {frontend}
         [gateway.nacos]
         listen = '{address}:{NACOS_PORT}'
         allow_open = true
         {frontend}
         [gateway.zookeeper]
         listen = '{address}:{ZOOKEEPER_PORT}'
         {frontend}"
    )?;
    if machine.role == Role::Site {
        writeln!(file, "[hub]\ncertificate_users = ['*=*']")?;
        writeln!(file, "[move]\ndurability = '{}'", durability())?;
    }
    if let Some(mib) = memory_mib() {
        machine.set(&format!("node.memory_bytes = {}", mib << 20))?;
    }
    Ok(())
}
