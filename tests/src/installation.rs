//! The harness for everything with a hub: an installation that is set up as a user would, with `init`, `token` and `join`.
//!
//! A machine is a directory and a loopback address, with the default ports. It is named `REGION/NAME`. Dropping the
//! installation kills all machines. Set `MERIDIAN_KEEP_LOGS` to keep their directories.

mod balancers;
mod machine;
pub(crate) mod network;
mod plan;
mod regions;
mod sites;

use std::{
    collections::{BTreeMap, btree_map::Entry},
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use meridian_testkit::Identity;
use tempfile::TempDir;

pub use self::{
    balancers::Balancers,
    machine::{CommandOutput, Machine, PRIVATE_PORT, Role},
    network::Network,
    plan::{ASYNCHRONOUS, Group, Hosts, Plan, REGIONS, SITES, SYNCHRONOUS, TOLERANT},
    regions::compare_replicas,
    sites::{Roles, has_diverged},
};
use crate::{
    client::{Client, PASSWORD},
    cluster::Cluster,
    node::NodeProcess,
    ports,
    process::stdout_of,
    release::Release,
    tls_proxy::TlsProxies,
    wait::poll,
    wan::Mesh,
};

pub const CLIENT_PORT: u16 = 2379;
const ADMIN_PORT: u16 = 19379;

/// The default of `meridian init --port`, and the ports that follow from it.
pub const HUB_PORT: u16 = 7379;
pub const RELAY_PORT: u16 = 7380;
pub const SITE_ETCD_PORT: u16 = 7381;
pub const ARBITER_PORT: u16 = 7383;

/// The etcd user of the hubs, if the plan has users.
pub const NODE_USER: &str = "node";

/// The machines of each role in the order in which they joined, and the credentials of one client.
#[derive(Debug)]
pub struct Installation {
    pub gateways: Vec<Machine>,
    pub hubs: Vec<Machine>,
    pub witnesses: Vec<Machine>,
    /// The external cluster of each site, if the plan has them.
    pub clusters: Vec<Cluster>,
    /// Also applies to the machines that join later.
    pub plan: Plan,
    mesh: Mesh,
    proxies: TlsProxies,
    /// How many machines have been set up.
    count: usize,
    /// The second and third byte of all addresses.
    subnet: [u8; 2],
    // The processes end before their directory is deleted.
    dir: TempDir,
}

impl Installation {
    /// Starts everything in `plan`, and waits until all nodes are ready and the standbys follow.
    pub async fn start(plan: &Plan) -> Result<Self> {
        let mut installation = Self::launch(plan, sites::start_clusters(plan).await?).await?;
        let settled = installation.wait_started().await;
        installation.explain(settled)?;
        Ok(installation)
    }

    /// Sets up and starts the machines of `plan`, which may not be ready yet. Without `clusters`, etcd is managed.
    pub async fn launch(plan: &Plan, clusters: Vec<Cluster>) -> Result<Self> {
        let mut installation = Self::init(plan, clusters, &[]).await?;
        let first = installation.hubs[0].id.clone();
        for (index, group) in plan.groups.iter().enumerate() {
            for _ in usize::from(index == 0)..group.machines {
                let joined = installation.join(&first, group.role, group.region).await;
                installation.explain(joined)?;
            }
        }
        Ok(installation)
    }

    /// Returns an installation that has external `clusters`, but no machine yet.
    pub fn without_machines(plan: &Plan, clusters: Vec<Cluster>) -> Result<Self> {
        // No other test has this port, so none has the subnet.
        let [reserved] = ports::free()?;
        let mut dir = TempDir::with_prefix("meridian-installation-")?;
        dir.disable_cleanup(std::env::var_os("MERIDIAN_KEEP_LOGS").is_some());
        Ok(Self {
            gateways: Vec::new(),
            hubs: Vec::new(),
            witnesses: Vec::new(),
            clusters,
            plan: plan.clone(),
            mesh: Mesh::new(plan.seed),
            proxies: TlsProxies::default(),
            count: 0,
            subnet: reserved.port().to_be_bytes(),
            dir,
        })
    }

    /// Runs `meridian init` with further `options`, and starts only that machine.
    pub async fn init(plan: &Plan, clusters: Vec<Cluster>, options: &[&str]) -> Result<Self> {
        let region = plan.groups.first().context("the plan is empty")?.region;
        let mut installation = Self::without_machines(plan, clusters)?;
        let [password, out] =
            ["password", "client"].map(|name| installation.dir().join(name).display().to_string());
        let mut command = [&["init", "--region", region], options].concat();
        if plan.has_users {
            fs::write(&password, PASSWORD)?;
            command.extend(["--user", NODE_USER, "--password-file", &password]);
        }
        let first = installation
            .set_up(Role::Site, region, None, &command)
            .await?;
        if plan.is_plaintext {
            first
                .run(&["config", "set", "gateway.etcd.allow_plaintext=true"])
                .await?;
        }
        installation.add(first).await?;
        installation.hubs[0]
            .run(&["credentials", "client", "--out", &out])
            .await?;
        Ok(installation)
    }

    /// Adds and starts a machine with a token from `inviter`. Returns its id, such as `eu/eu-2` for the second in `eu`.
    pub async fn join(&mut self, inviter: &str, role: Role, region: &str) -> Result<String> {
        let options = Vec::from_iter(self.plan.has_reusable_tokens.then_some("--reusable"));
        let token = invite(self.machine(inviter), role, region, &options).await?;
        let machine = self.set_up(role, region, None, &["join", &token]).await?;
        let id = machine.id.clone();
        self.add(machine).await?;
        Ok(id)
    }

    /// Adds and starts a gateway with further `settings`. Returns its index. It may not be ready yet.
    pub async fn add_gateway(&mut self, region: &str, settings: &str) -> Result<usize> {
        let gateway = self.new_gateway(region, None, &[]).await?;
        gateway.set(settings)?;
        self.add(gateway).await
    }

    /// Returns a gateway that has joined but not started. `options` are for `meridian token`.
    pub async fn new_gateway(
        &mut self,
        region: &str,
        name: Option<&str>,
        options: &[&str],
    ) -> Result<Machine> {
        let inviter = self.hubs.iter().find(|hub| hub.is_started());
        let token = invite(
            inviter.context("no hub runs")?,
            Role::Gateway,
            region,
            options,
        )
        .await?;
        self.set_up(Role::Gateway, region, name, &["join", &token])
            .await
    }

    /// Starts a new machine, and returns its index among those of its role.
    pub async fn add(&mut self, mut machine: Machine) -> Result<usize> {
        machine.start()?;
        machine.wait_started().await?;
        let list = match machine.role {
            Role::Site => &mut self.hubs,
            Role::Witness => &mut self.witnesses,
            Role::Gateway => &mut self.gateways,
        };
        list.push(machine);
        Ok(list.len() - 1)
    }

    /// Waits until all hubs and gateways are ready.
    pub async fn ready(&mut self) -> Result<()> {
        for machine in self.hubs.iter_mut().chain(&mut self.gateways) {
            machine.process.ready().await?;
        }
        Ok(())
    }

    /// Waits until `/readyz` succeeds on all machines.
    pub async fn fully_ready(&mut self) -> Result<()> {
        for machine in self.machines_mut() {
            machine.process.fully_ready().await?;
        }
        Ok(())
    }

    /// Waits until machine `id` reports that a failover would be automatic and lose nothing.
    pub async fn wait_for_protection(&self, id: &str) -> Result<()> {
        poll("failover is automatic", || async {
            let verdict = &self.machine(id).overview().await?["verdict"];
            let is_protected = verdict["answer"] == "automatic" && verdict["lossless"] == true;
            ensure!(is_protected, "{verdict}");
            Ok(())
        })
        .await
    }

    /// From their next start on, all machines run with a reusable token for their region.
    pub async fn use_start_commands(&mut self) -> Result<()> {
        let mut tokens = BTreeMap::new();
        for Machine { role, region, .. } in self.machines() {
            if let Entry::Vacant(entry) = tokens.entry((*role, region.clone())) {
                entry.insert(invite(&self.hubs[0], *role, region, &["--reusable"]).await?);
            }
        }
        let etcd = &Release::newest()?.etcd;
        for machine in self.machines_mut() {
            machine.process.options = vec![
                format!(
                    "--token={}",
                    tokens[&(machine.role, machine.region.clone())]
                ),
                format!("--dir={}", machine.dir.display()),
                format!("--name={}", machine.name),
                format!("--address={}", machine.address),
                format!("--etcd={}", etcd.display()),
            ];
        }
        Ok(())
    }

    /// Returns the directory that contains those of the machines.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the machines in the order in which they joined.
    pub fn machines(&self) -> Vec<&Machine> {
        let lists = [&self.hubs, &self.witnesses, &self.gateways];
        let mut all: Vec<_> = lists.into_iter().flatten().collect();
        all.sort_by_key(|machine| machine.number);
        all
    }

    pub fn machines_mut(&mut self) -> impl Iterator<Item = &mut Machine> {
        let lists = [&mut self.hubs, &mut self.witnesses, &mut self.gateways];
        lists.into_iter().flatten()
    }

    /// Panics if there is no such machine.
    pub fn machine(&self, id: &str) -> &Machine {
        let found = self.machines().into_iter().find(|machine| machine.id == id);
        found.unwrap_or_else(|| panic!("there is no machine {id}"))
    }

    /// Panics if there is no such machine.
    pub fn machine_mut(&mut self, id: &str) -> &mut Machine {
        let found = self.machines_mut().find(|machine| machine.id == id);
        found.unwrap_or_else(|| panic!("there is no machine {id}"))
    }

    /// Returns a client of the gateway on machine `id`.
    pub fn client(&self, id: &str) -> Result<Client> {
        self.machine(id).connect()
    }

    /// Returns the CA and the certificate that `meridian credentials` has written.
    pub fn credentials(&self) -> (PathBuf, Identity) {
        let [ca, cert, key] =
            ["ca.crt", "client.crt", "client.key"].map(|name| self.dir().join("client").join(name));
        (ca, Identity { cert, key })
    }

    /// Returns an address at which clients without TLS reach a [`Machine::client_address`].
    pub async fn plaintext(&mut self, server: SocketAddr) -> Result<SocketAddr> {
        let (ca, identity) = self.credentials();

        self.proxies.add(server, &ca, Some(&identity)).await
    }

    /// Kills these machines at the same moment, so that none of them reacts to the loss of another.
    pub async fn kill(&mut self, ids: &[impl AsRef<str>]) -> Result<()> {
        for id in ids {
            self.machine(id.as_ref()).freeze()?;
        }
        for id in ids {
            self.machine_mut(id.as_ref()).kill().await?;
        }
        Ok(())
    }

    /// Kills all machines, and copies their disks.
    pub async fn save(&mut self) -> Result<Disks> {
        self.kill_all().await?;
        let disks = Disks(tempfile::tempdir()?);
        for machine in self.machines() {
            copy_into(&machine.dir, disks.0.path())?;
        }
        Ok(disks)
    }

    /// Kills all machines, and starts those in `disks` from that state, with empty logs.
    pub async fn restore(&mut self, disks: &Disks) -> Result<()> {
        self.kill_all().await?;
        for machine in self.machines() {
            fs::remove_dir_all(&machine.dir)?;
            fs::write(machine.log_file(), "")?;
        }
        let saved = |machine: &Machine| disks.0.path().join(&machine.name);
        for list in [&mut self.hubs, &mut self.witnesses, &mut self.gateways] {
            list.retain(|machine| saved(machine).exists());
        }
        self.count = self.machines().len();
        for machine in self.machines() {
            copy_into(&saved(machine), self.dir.path())?;
        }
        self.machines_mut().try_for_each(Machine::start)
    }

    /// Copies the logs to a directory that outlives the test, and returns it.
    pub fn keep_logs(&self) -> Result<PathBuf> {
        let kept = TempDir::with_prefix("meridian-logs-")?.keep();
        for machine in self.machines() {
            copy_into(&machine.log_file(), &kept)?;
        }
        Ok(kept)
    }

    pub async fn kill_all(&mut self) -> Result<()> {
        let ids: Vec<_> = self
            .machines()
            .iter()
            .map(|machine| machine.id.clone())
            .collect();
        self.kill(&ids).await
    }

    pub fn log_tails(&self) -> String {
        let machines = self.machines().into_iter();
        machines
            .map(|machine| machine.process.log_tail())
            .collect::<Vec<_>>()
            .join("\n")
    }

    /// Adds the end of each log to an error, and keeps the logs.
    pub fn explain<T>(&self, result: Result<T>) -> Result<T> {
        result.with_context(|| format!("{}\nthe logs: {:?}", self.log_tails(), self.keep_logs()))
    }

    /// Runs `init` or `join` on a new machine.
    async fn set_up(
        &mut self,
        role: Role,
        region: &str,
        name: Option<&str>,
        command: &[&str],
    ) -> Result<Machine> {
        let earlier = self
            .machines()
            .iter()
            .filter(|machine| machine.region == region)
            .count();
        let name = name.map_or_else(|| format!("{region}-{}", earlier + 1), str::to_owned);
        let host = self
            .plan
            .hosts
            .map(|_| network::host(region, earlier))
            .transpose()?;
        let address = match host {
            Some(host) => network::address(host),
            None => Ipv4Addr::new(
                127,
                self.subnet[0],
                self.subnet[1],
                u8::try_from(self.count + 1)?,
            ),
        };
        let admin = SocketAddr::from((address, ADMIN_PORT));
        let is_private = self.plan.has_balancers;
        let address = match host {
            Some(host) if is_private => network::private_address(host),
            Some(_) | None => address,
        };
        let id = format!("{region}/{name}");
        let dir = self.dir().join(&name);
        let site = if role == Role::Site {
            self.site_index(region)
        } else {
            None
        };
        let cluster = site.and_then(|site| self.clusters.get(site));
        let endpoints = match site.and_then(|site| self.plan.endpoints.get(site)) {
            Some(members) => Some(
                members
                    .iter()
                    .map(|member| format!("http://{member}"))
                    .collect::<Vec<_>>(),
            ),
            None => cluster.map(|cluster| cluster.endpoints()),
        };
        let mut machine = Machine {
            process: NodeProcess::installed(&id, admin, &dir, host),
            id,
            region: region.to_owned(),
            name,
            role,
            address,
            dir,
            host,
            number: self.count,
            credentials: (!self.plan.is_plaintext)
                .then(|| self.credentials().1.cert.with_extension("")),
            has_users: self.plan.has_users,
            external: endpoints.as_ref().map(|urls| urls[0].clone()),
            emulated: None,
        };
        if let Some(hosts) = self.plan.hosts {
            (hosts.prepare)(&machine)?;
        }
        let etcd = match self.plan.initial_etcd {
            Some(release) => machine.install_etcd(release)?,
            None => Release::newest()?.etcd.clone(),
        };
        let mut options = vec![
            format!("--name={}", machine.name),
            format!("--address={address}"),
            format!("--etcd={}", etcd.display()),
        ];
        // The other machines of a site get it from the first.
        if is_private && role != Role::Gateway && earlier == 0 {
            options.push(format!("--site-address={}", balancers::name(region)));
        }
        options.extend(endpoints.map(|urls| format!("--endpoints={}", urls.join(","))));
        let arguments = command
            .iter()
            .copied()
            .chain(options.iter().map(String::as_str));
        machine.run(&arguments.collect::<Vec<_>>()).await?;
        if is_private {
            machine.set(&format!("admin.listen = '{admin}'"))?;
        }
        if let Some(cluster) = cluster
            && self.plan.peer_ports
        {
            let peers: Vec<_> = (0..cluster.size()).map(|n| cluster.peer_url(n)).collect();
            machine.set(&format!("home.peers.endpoints = {peers:?}"))?;
        }
        for settings in &self.plan.settings {
            machine.set(settings)?;
        }
        if let Some(conditions) = self.plan.wan {
            let place = self.mesh.add(
                region,
                &machine.name,
                machine.process.pid.clone(),
                conditions,
            );
            machine.emulate(place).await?;
        }
        if let Some(hosts) = self.plan.hosts {
            (hosts.configure)(&machine)?;
        }
        self.count += 1;
        Ok(machine)
    }
}

async fn invite(inviter: &Machine, role: Role, region: &str, options: &[&str]) -> Result<String> {
    let flag = format!("--{role}");
    let printed = inviter
        .run_json(&[&["token", &flag, region], options].concat())
        .await?;
    let token = printed["tokens"][0]["token"].as_str();
    Ok(token
        .context("`meridian token` printed no token")?
        .to_owned())
}

/// A copy of the directories of all machines.
#[derive(Debug)]
pub struct Disks(TempDir);

/// etcd preallocates its log, so most of a directory is zeros.
fn copy_into(from: &Path, to: &Path) -> Result<()> {
    let mut copy = Command::new("cp");
    copy.args(["--archive", "--sparse=always"]);
    stdout_of(copy.arg(from).arg(to)).map(drop)
}
