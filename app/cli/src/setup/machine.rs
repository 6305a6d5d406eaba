//! `meridian init` and `meridian join`: check this machine, and fill its directory.
//!
//! The keys are written first and the configuration file last. An interrupted command therefore continues with the same
//! identity, and a finished one changes nothing.

use std::{
    fs::{self, File},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, ToSocketAddrs, UdpSocket},
    path::{Path, PathBuf, absolute},
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use meridian_admin::Level;
use meridian_installation::{
    ClientCa, Directory, HubRequest, Key, Machine, PublicKey, Record, Refusal, Restore, Role,
    Token, call_any, default_address, endorse, etcd,
};
use meridian_link::route;
use meridian_node::host;
use meridian_runtime::{
    TaskGroup,
    address::{Host, HostPort},
    unix_ms,
};
use serde_json::{Value, json};

use crate::{
    command::{Signals, become_owner, block_on, report, show_warning},
    doctor::probes::PATH_FIX,
    setup::{archive, name, service},
};

const HUB_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_DELAY: Duration = Duration::from_secs(1);
const ETCD_TIMEOUT: Duration = Duration::from_secs(10);

/// Tokens and certificates depend on the clocks. The decision who may serve does not.
const CLOCK_SKEW_MAX_MS: i64 = 60_000;

#[derive(Args)]
#[group(skip)]
pub(crate) struct Init {
    /// This machine's region
    #[arg(long, value_parser = name)]
    region: String,
    #[command(flatten)]
    machine: Options,
    /// An etcd user with the role root. Hubs log in as this user while authentication is enabled
    #[arg(long, requires = "password_file", help_heading = EXTERNAL)]
    user: Option<String>,
    /// File with the password of --user
    #[arg(long, value_name = "FILE", requires = "user", help_heading = EXTERNAL)]
    password_file: Option<PathBuf>,
    /// A CA whose client certificates the gateways accept too
    #[arg(long, value_name = "FILE", help_heading = OWN_CA)]
    client_ca: Option<PathBuf>,
    /// Your root or intermediate CA, followed by its issuers. Clients that trust it accept all machines
    #[arg(long, value_name = "FILE", requires = "issuer_key", help_heading = OWN_CA)]
    issuer_cert: Option<PathBuf>,
    /// The key of --issuer-cert. It signs once, and is not stored
    #[arg(long, value_name = "FILE", requires = "issuer_cert", help_heading = OWN_CA)]
    issuer_key: Option<PathBuf>,
    #[command(flatten)]
    archives: archive::Options,
}

impl Init {
    fn endorsement(&self, root: &PublicKey, me: &Machine) -> Result<Option<String>> {
        let files = self.issuer_cert.as_ref().zip(self.issuer_key.as_ref());
        let signed = files.map(|(cert, key)| endorse(root, &me.host, cert, key));
        signed
            .transpose()
            .context("cannot use --issuer-cert and --issuer-key")
    }
}

#[derive(Args)]
#[group(skip)]
pub(crate) struct Join {
    /// A token from `meridian token`, or - to read it from standard input
    #[arg(env = "MERIDIAN_TOKEN", hide_env_values = true)]
    token: String,
    #[command(flatten)]
    hubs: Hubs,
    #[command(flatten)]
    machine: Options,
}

/// The options of `meridian run` for a machine that may not have joined yet.
#[derive(Args)]
#[group(skip)]
#[command(next_help_heading = "Joining at the first start")]
pub(crate) struct Start {
    /// A token from `meridian token`. Without data, the machine joins with it, and waits until a hub responds
    #[arg(long, env = "MERIDIAN_TOKEN", hide_env_values = true)]
    token: Option<String>,
    #[command(flatten)]
    hubs: Hubs,
    #[command(flatten)]
    machine: Options,
}

#[derive(Args)]
struct Hubs {
    /// Where to find a hub besides those that the token names, such as a load balancer (repeatable)
    #[arg(long, value_name = "HOST[:PORT]", env = "MERIDIAN_HUB", value_delimiter = ',', value_parser = hub_address)]
    hub: Vec<HostPort>,
}

impl Hubs {
    fn add_to(&self, mut token: Token) -> Token {
        let first: Vec<_> = self.hub.iter().map(HostPort::to_string).collect();
        token.hubs.retain(|named| !first.contains(named));
        token.hubs.splice(..0, first);
        token
    }
}

fn host(text: &str) -> Result<Host, String> {
    let expected = "expected this machine's IP address or DNS name, without a port";
    text.parse().map_err(|_| expected.to_owned())
}

pub(crate) fn hub_address(text: &str) -> Result<HostPort, String> {
    let forms = [
        text.to_owned(),
        format!("{text}:{PORT}"),
        format!("[{text}]:{PORT}"),
    ];
    let address = forms.iter().find_map(|it| it.parse::<HostPort>().ok());
    address.ok_or_else(|| "expected a DNS name or an IP address, with an optional port".to_owned())
}

/// What `meridian run` does after [`Start::prepare`].
pub(crate) enum Prepared {
    Resumes,
    HasJoined,
    /// A signal has ended the wait for a hub.
    Stopped,
}

impl Start {
    /// The ids of the options that have no effect without a token. `MERIDIAN_HUB` may stay set when the token is deleted.
    pub(crate) const NEED_TOKEN: [&str; 11] = [
        "name",
        "address",
        "site_address",
        "port",
        "client_port",
        "admin_port",
        "etcd",
        "endpoints",
        "cacert",
        "cert",
        "key",
    ];

    pub(crate) fn is_dry_run(&self) -> bool {
        self.machine.dry_run
    }

    /// Returns `None` for an empty variable too, which templates often leave.
    pub(crate) fn token(&self) -> Option<&str> {
        self.token.as_deref().filter(|text| !text.is_empty())
    }

    /// Joins with `token` unless the directory is set up. It never founds an installation, and needs no hub to resume.
    pub(crate) fn prepare(&self, path: &Path, token: &str) -> Result<Prepared> {
        let dir = &Directory::new(path)?;
        let options = &self.machine;
        let token = self.hubs.add_to(token.parse()?);
        check_root(dir, &token.root)?;
        dir.clear_if_surplus()?;
        // A pod can get another address and keep its directory.
        if let Some(host) = &options.address {
            dir.clear_if_moved(host)?;
        }
        // The node reports a removal, with the exit code at which a service manager gives up.
        if dir.departure().is_some() {
            return Ok(Prepared::Resumes);
        }
        // Its ports and its etcd may have been chosen by an earlier `init` or `join`.
        if let Some(done) = existing(dir)? {
            let is_same = (done.role, &done.region) == (token.role, &token.region)
                && options.name.as_ref().is_none_or(|name| *name == done.name);
            ensure!(
                is_same,
                "{} belongs to {} {}, but the token or --name is for another machine. Correct that, or choose another --dir",
                path.display(),
                done.role,
                done.id()
            );
            become_owner(path)?;
            update(dir, done, Some(&token), options, "unchanged")?;
            return Ok(Prepared::Resumes);
        }
        let plan = Plan::for_token(dir, &token, options)?;
        become_owner(path)?;
        block_on(async |_| {
            let mut signals = Signals::listen()?;
            tokio::select! {
                joined = plan.join_patiently(dir, &token, options) => joined.map(|()| Prepared::HasJoined),
                _ = signals.next() => Ok(Prepared::Stopped),
            }
        })
    }

    /// Returns whether `dir` is set up. If so, its machine gets the addresses in these options, and a certificate that is
    /// also valid for `hosts`.
    pub(crate) fn resume_site(
        &self,
        dir: &Directory,
        region: &str,
        hosts: &[String],
    ) -> Result<bool> {
        dir.clear_if_surplus()?;
        let Some(done) = finished(dir, (Role::Site, region), &self.machine)? else {
            return Ok(false);
        };
        let (mut me, _) = update(dir, done, None, &self.machine, "unchanged")?;
        if me.grant.hosts != hosts {
            me.grant.hosts = hosts.to_vec();
            dir.set_address(&me)?;
        }
        Ok(true)
    }

    /// Makes one attempt to join with `token`.
    pub(crate) fn try_join(&self, dir: &Directory, token: Token) -> Result<()> {
        let token = self.hubs.add_to(token);
        check_root(dir, &token.root)?;
        let plan = Plan::for_token(dir, &token, &self.machine)?;
        block_on(async |_| plan.join(dir, &token, &self.machine, Duration::ZERO).await)
    }
}

pub(crate) const PORT: u16 = 7379;

const OWN_CA: &str = "Your own CA";
const EXTERNAL: &str = "Existing etcd cluster";

#[derive(Args)]
struct Options {
    /// This machine's name, unique in its region [default: the host name]
    #[arg(long, value_parser = name)]
    name: Option<String>,
    /// The IP address or DNS name at which other machines and clients reach this one [default: the address of the default route]
    #[arg(long, value_name = "HOST", value_parser = host)]
    address: Option<Host>,
    /// Where other regions reach this site or witness, such as a TCP load balancer [default: that of the site's other machines, or --address]
    #[arg(long, value_name = "HOST[:PORT]", value_parser = hub_address)]
    site_address: Option<HostPort>,
    /// The port for other regions. The next five are for this machine and its region
    #[arg(long, default_value_t = PORT)]
    port: u16,
    /// The port for etcd clients
    #[arg(long, value_name = "PORT", default_value_t = 2379)]
    client_port: u16,
    /// The port for status, metrics and commands, on 127.0.0.1 or on a loopback --address
    #[arg(long, value_name = "PORT", default_value_t = 19379)]
    admin_port: u16,
    /// The etcd program [default: the package's, or etcd in PATH]
    #[arg(long, value_name = "FILE")]
    etcd: Option<PathBuf>,
    /// Run the checks only; change nothing
    #[arg(long)]
    dry_run: bool,
    /// Use the cluster with these client URLs as this site's etcd, instead of running one
    #[arg(long, value_name = "URLS", value_delimiter = ',', help_heading = EXTERNAL)]
    endpoints: Vec<String>,
    /// The CA of the cluster's server certificates
    #[arg(long, value_name = "FILE", requires = "endpoints", help_heading = EXTERNAL)]
    cacert: Option<PathBuf>,
    /// A client certificate without a common name
    #[arg(long, value_name = "FILE", requires_all = ["endpoints", "key"], help_heading = EXTERNAL)]
    cert: Option<PathBuf>,
    /// The key of --cert
    #[arg(long, value_name = "FILE", requires = "cert", help_heading = EXTERNAL)]
    key: Option<PathBuf>,
}

/// What a command is about to write.
struct Plan {
    machine: Machine,
    node_key: Key,
    ca_key: Key,
    config: Value,
    /// The names and contents of copies of the operator's files.
    files: Vec<(&'static str, Vec<u8>)>,
}

/// Runs `meridian init`. `become_owner` is called when the operator's files have been read.
pub(super) fn init(
    dir: &Directory,
    init: &Init,
    become_owner: impl Fn() -> Result<()>,
) -> Result<()> {
    let options = &init.machine;
    if let Some(done) = finished(dir, (Role::Site, &init.region), options)? {
        init.archives.check_repeated(dir)?;
        let endorsement = init.endorsement(&dir.newest_root()?, &done)?;
        become_owner()?;
        let outcome = match endorsement {
            Some(chain) if !options.dry_run => replace_issuer(dir, chain)?,
            Some(_) | None => "unchanged",
        };
        let (me, outcome) = update(dir, done, None, options, outcome)?;
        return show_result(dir, &me, outcome);
    }
    let me = found(dir, init, become_owner)?;
    let outcome = if options.dry_run {
        "dry_run"
    } else {
        "created"
    };
    show_result(dir, &me, outcome)
}

/// Founds an installation in a directory that is not set up. See [`init`].
pub(crate) fn found(
    dir: &Directory,
    init: &Init,
    become_owner: impl Fn() -> Result<()>,
) -> Result<Machine> {
    let options = &init.machine;
    let mut plan = Plan::new(dir, (Role::Site, &init.region), options)?;
    let endorsement = init.endorsement(&plan.ca_key.public(), &plan.machine)?;
    let mut client_cas = Vec::new();
    if let Some(file) = &init.client_ca {
        meridian_runtime::tls::authorities(file)?;
        // The record goes to all machines, and the file may also contain a key.
        let text = fs::read_to_string(file)?;
        let blocks = text.split_inclusive("-----END CERTIFICATE-----");
        let blocks = blocks.filter_map(|block| {
            Some(format!(
                "{}\n",
                &block[block.find("-----BEGIN CERTIFICATE-----")?..]
            ))
        });
        client_cas.push(ClientCa::new(None, blocks.collect()));
    }
    let mut login = json!({});
    if let (Some(user), Some(file)) = (&init.user, &init.password_file) {
        plan.files
            .push((Directory::PASSWORD, read("--password-file", file)?));
        login = json!({ "user": user, "password_file": absolute(file)? });
    }
    let archives = init.archives.open(dir)?;
    if let Some(url) = &init.archives.archive {
        service::check_archive(dir, url);
    }
    if let Some(key) = &archives.key {
        plan.files.push((Directory::ARCHIVE_KEY, key.clone()));
    }
    let has_auth = options.check_external(&plan.machine, Some(login))?;
    become_owner()?;
    let restored = block_on(async |_| {
        plan.check(dir, options).await?;
        if archives.restores() {
            let binary = etcd::find_etcd(options.etcd.as_deref()).await?;
            binary.check_restore_tool().await?;
        }
        archives.read_and_check(plan.machine.is_external).await
    })?;
    match restored.as_ref().and_then(|it| it.backup.as_ref()) {
        Some(backup) => {
            check_root(dir, &backup.root()?)?;
            if let Some(key) = backup.inherited_key()? {
                show_warning(
                    "the chain of CAs is full, so this machine gets the key of an old hub. The old installation accepts its `meridian credentials NAME`",
                );
                plan.ca_key = key;
            }
        }
        None => check_root(dir, &plan.ca_key.public())?,
    }
    if options.dry_run {
        return Ok(plan.machine);
    }
    (
        plan.machine.state.has_started,
        plan.machine.state.founds_site,
    ) = (true, true);
    let _lock = plan.write_keys(dir)?;
    let own_ca = ClientCa::new(Some(plan.machine.key.clone()), plan.ca_key.client_ca()?);
    client_cas.insert(0, own_ca);
    let record = Record {
        first: init.region.clone(),
        machines: vec![plan.machine.clone()],
        client_cas,
        endorsement: endorsement.unwrap_or_default(),
        allows_password_clients: has_auth && options.cert.is_none(),
        user: init.user.clone(),
        archive: init.archives.archive.clone(),
        restore: restored.as_ref().map(|it| it.restore),
        ..Record::default()
    };
    match restored {
        Some(archive::Contents { backup, image, .. }) => {
            for warning in block_on(async |_| dir.restore(record, backup, image).await)? {
                show_warning(&warning);
            }
        }
        None => dir.create(record)?,
    }
    if let Some(pem) = &archives.ca {
        dir.set_archive_ca(pem)?;
    }
    plan.finish(dir)?;
    Ok(plan.machine)
}

/// Runs `meridian join`. `become_owner` is called when the operator's files have been read.
pub(super) fn join(
    dir: &Directory,
    join: &Join,
    become_owner: impl Fn() -> Result<()>,
) -> Result<()> {
    let token: Token = match join.token.as_str() {
        "-" => std::io::read_to_string(std::io::stdin())?.parse()?,
        text => text.parse()?,
    };
    let token = join.hubs.add_to(token);
    let options = &join.machine;
    check_root(dir, &token.root)?;
    if let Some(done) = finished(dir, (token.role, &token.region), options)? {
        become_owner()?;
        block_on(async |_| dir.check_grant(&token).await)?;
        let (me, outcome) = update(dir, done, Some(&token), options, "unchanged")?;
        return show_result(dir, &me, outcome);
    }
    let plan = Plan::for_token(dir, &token, options)?;
    become_owner()?;
    if let Err(error) = block_on(async |_| plan.join(dir, &token, options, HUB_TIMEOUT).await) {
        if let Some(Refusal::Unavailable(_)) = error.downcast_ref() {
            show_warning(
                "if the hubs are behind a load balancer or NAT, their site needs --site-address (docs/install.md). Then use a new token, or --hub",
            );
        }
        return Err(error);
    }
    if options.dry_run {
        return show_result(dir, &plan.machine, "dry_run");
    }
    let (_, me) = dir.record()?;
    block_on(async |tasks| check_paths(dir, &me, tasks).await)?;
    show_result(dir, &me, "created")
}

/// Handles a command for a machine that is set up. Only its address, its token and what it knows of the hubs can change.
/// Returns the machine and the outcome.
fn update(
    dir: &Directory,
    mut me: Machine,
    token: Option<&Token>,
    options: &Options,
    mut outcome: &'static str,
) -> Result<(Machine, &'static str)> {
    if let Some(token) = token.filter(|_| !options.dry_run) {
        dir.keep_token(&token.secret)?;
        match block_on(async |_| dir.find_hubs(token).await) {
            Ok(true) => outcome = "updated",
            Ok(false) => {}
            // An old token may name hubs that are gone.
            Err(error) => show_warning(&format!("cannot use the hubs in the token: {error:#}")),
        }
    }
    let host = options.address.clone().unwrap_or_else(|| me.host.clone());
    let site_address = options.site_address.clone().or(me.site_address.clone());
    if host == me.host && site_address == me.site_address {
        return Ok((me, outcome));
    }
    ensure!(
        me.role == Role::Site,
        "a {} cannot change its address. Run `meridian remove {}` on a hub if you have not yet, and join with a new token and an empty directory",
        me.role,
        me.id()
    );
    me.listen = listen_address(&host);
    me.host = host;
    me.site_address = site_address;
    me.check()?;
    if options.dry_run {
        return Ok((me, "dry_run"));
    }
    dir.set_address(&me)?;
    Ok((me, "moved"))
}

/// Gives a running installation another endorsement, and returns the outcome.
fn replace_issuer(dir: &Directory, chain: String) -> Result<&'static str> {
    if meridian_installation::has_same_issuer(dir.record()?.0.newest_endorsement(), &chain) {
        return Ok("unchanged");
    }
    block_on(async |_| {
        dir.call(&HubRequest::Endorse(chain), HUB_TIMEOUT).await?;
        Ok("endorsed")
    })
}

/// Behind NAT or a DNS name, a node listens on all addresses.
fn listen_address(host: &str) -> IpAddr {
    match host.parse::<IpAddr>() {
        Ok(ip) if UdpSocket::bind((ip, 0)).is_ok() => ip,
        Ok(IpAddr::V6(_)) => Ipv6Addr::UNSPECIFIED.into(),
        // That socket also accepts IPv4.
        Err(_) if may_have_ipv6(host) => Ipv6Addr::UNSPECIFIED.into(),
        Ok(IpAddr::V4(_)) | Err(_) => Ipv4Addr::UNSPECIFIED.into(),
    }
}

/// A name that does not resolve yet may get any address.
fn may_have_ipv6(name: &str) -> bool {
    let found = (name, 0).to_socket_addrs();
    let has_only_ipv4 = found.is_ok_and(|mut all| all.all(|address| address.is_ipv4()));
    !has_only_ipv4 && UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok()
}

fn check_root(dir: &Directory, root: &PublicKey) -> Result<()> {
    let is_foreign = dir.root().is_ok() && !dir.knows_root(root);
    ensure!(
        !is_foreign,
        "{} belongs to another installation. Choose another --dir",
        dir.path("").display()
    );
    Ok(())
}

/// Returns the machine, if an earlier command has set the directory up.
fn existing(dir: &Directory) -> Result<Option<Machine>> {
    let path = dir.path("");
    ensure!(
        dir.departure().is_none(),
        "{} belongs to a removed machine. Move it away, or choose another --dir",
        path.display()
    );
    if !dir.path(Directory::CONFIG).exists() {
        // Only an interrupted command leaves these without a configuration, and it writes the key first.
        let names = [
            "etcd",
            "site",
            Directory::CA_KEY,
            "node.crt",
            "clients-ca.crt",
        ];
        for data in names.map(|name| dir.path(name)) {
            ensure!(
                !data.exists() || dir.path(Directory::NODE_KEY).exists(),
                "{} exists. Move it away, or choose another --dir",
                data.display()
            );
        }
        ensure!(
            !dir.has_run(),
            "{} has a node's data but no {}. Restore that file, or choose another --dir",
            path.display(),
            Directory::CONFIG
        );
        return Ok(None);
    }
    let (_, me) = dir.record().with_context(|| {
        format!(
            "{} exists, and is not overwritten",
            dir.path(Directory::CONFIG).display()
        )
    })?;
    Ok(Some(me))
}

/// Like [`existing`], but fails unless that command had the same options.
fn finished(dir: &Directory, place: (Role, &str), options: &Options) -> Result<Option<Machine>> {
    let Some(me) = existing(dir)? else {
        return Ok(None);
    };
    let path = dir.path("");
    let is_same = (me.role, me.region.as_str()) == place
        && (me.port, me.client_port, me.is_external)
            == (
                options.port,
                options.client_port,
                !options.endpoints.is_empty(),
            )
        && options.name.as_ref().is_none_or(|name| *name == me.name);
    ensure!(
        is_same,
        "{} is already set up as {} {} at {}, with other options. Repeat those, or choose another --dir",
        path.display(),
        me.role,
        me.id(),
        me.address(me.port)
    );
    Ok(Some(me))
}

impl Options {
    /// Returns `[home]` for the external cluster. `path` maps an option's file and the name of its copy to a path.
    fn home(
        &self,
        mut path: impl FnMut(&PathBuf, &'static str) -> Result<PathBuf>,
    ) -> Result<Value> {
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

    /// Checks that a hub could use the external cluster, if there is one. Returns whether it has authentication enabled.
    /// A machine that joins has no `login` yet, so only its connection is checked.
    fn check_external(&self, machine: &Machine, login: Option<Value>) -> Result<bool> {
        if self.endpoints.is_empty() {
            return Ok(false);
        }
        let mut home = self.home(|file, _| Ok(absolute(file)?))?;
        login
            .iter()
            .filter_map(Value::as_object)
            .flatten()
            .for_each(|(key, value)| home[key] = value.clone());
        let conf = json!({ "node": { "name": machine.name, "region": machine.region }, "home": home, "gateway": { "etcd": {} } });
        let conf = meridian_conf::parse(
            &toml::to_string(&conf)?,
            "--endpoints".as_ref(),
            Default::default(),
        )?;
        let spec = meridian_node::NodeSpec::standalone(conf);
        if let Some(problem) = meridian_node::file_problems(&spec).first() {
            bail!("cannot use --cacert, --cert, --key or --password-file: {problem}");
        }
        let check = async |tasks: &TaskGroup| {
            let cluster = meridian_node::HomeClient::open(&spec, tasks)?.home;
            let has_auth = async {
                match login {
                    Some(_) => cluster.auth_inventory().await.map(|users| users.enabled),
                    None => cluster.home().auth_enabled().await,
                }
            };
            let has_auth = tokio::time::timeout(ETCD_TIMEOUT, has_auth).await;
            let endpoints = cluster.home().describe().endpoints;
            if !matches!(has_auth, Ok(Ok(_)))
                && endpoints.iter().all(|endpoint| !endpoint.healthy)
                && let Some(first) = endpoints.first()
                && let Some(error) = &first.last_error
            {
                bail!("{}: {error}", first.url);
            }
            anyhow::Ok(has_auth.context("it does not respond")??)
        };
        block_on(check).context("cannot use the cluster at --endpoints. Check the URLs, the TLS options, and that --user has the role root")
    }
}

impl Plan {
    fn new(dir: &Directory, (role, region): (Role, &str), options: &Options) -> Result<Self> {
        let key = |file| {
            if dir.path(file).exists() {
                dir.key(file)
            } else {
                Key::generate()
            }
        };
        let node_key = key(Directory::NODE_KEY)?;
        let ca_key = key(Directory::CA_KEY)?;
        let host = match &options.address {
            Some(host) => host.clone(),
            None => default_address()
                .context("cannot find this machine's address. Pass --address")?
                .into(),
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
        machine.check()?;
        let mut config = json!({ "node": { "installation": dir.path("") }, "admin": { "listen": admin_address(&machine, options) } });
        let mut files = Vec::new();
        if machine.is_external {
            config["home"] = options.home(|file, copy| {
                files.push((copy, read("a TLS file", file)?));
                Ok(dir.path(copy))
            })?;
        }
        if let Some(binary) = options.etcd.as_ref().filter(|_| role != Role::Gateway) {
            let binary = absolute(binary)?;
            service::check_program(dir, &binary);
            config["etcd"]["binary"] = json!(binary);
        }
        Ok(Self {
            machine,
            node_key,
            ca_key,
            config,
            files,
        })
    }

    fn for_token(dir: &Directory, token: &Token, options: &Options) -> Result<Self> {
        let plan = Self::new(dir, (token.role, &token.region), options)?;
        options.check_external(&plan.machine, None)?;
        Ok(plan)
    }

    /// Joins the installation, and waits for a hub for up to `limit`.
    async fn join(
        &self,
        dir: &Directory,
        token: &Token,
        options: &Options,
        limit: Duration,
    ) -> Result<()> {
        self.check(dir, options).await?;
        let hubs: Vec<_> = token.hubs.iter().map(|hub| (hub.clone(), None)).collect();
        let request = HubRequest::Join {
            secret: token.secret.clone(),
            machine: self.machine.clone(),
            client_ca: self.ca_key.client_ca()?,
            format: Record::FORMAT,
        };
        let call =
            async |request| call_any(&self.node_key, &token.root, &hubs, &request, limit).await;
        let checked = call(HubRequest::DryRun(Box::new(request.clone()))).await?;
        let skew = checked.time - unix_ms();
        ensure!(
            skew.abs() <= CLOCK_SKEW_MAX_MS,
            "this machine's clock differs from the hub's by {} s. Synchronize the clocks, for example with NTP",
            skew.abs() / 1000
        );
        if let Some(theirs) = &checked.etcd_version {
            compare_etcd(dir, options, theirs).await?;
        }
        if options.dry_run {
            return Ok(());
        }
        let _lock = self.write_keys(dir)?;
        dir.install(call(request).await?)?;
        dir.keep_token(&token.secret)?;
        self.finish(dir)
    }

    /// Like [`Self::join`], until a hub decides.
    async fn join_patiently(
        &self,
        dir: &Directory,
        token: &Token,
        options: &Options,
    ) -> Result<()> {
        let mut shown = String::new();
        loop {
            let Err(error) = self.join(dir, token, options, Duration::ZERO).await else {
                return Ok(());
            };
            let Some(Refusal::Unavailable(problem)) = error.downcast_ref() else {
                return Err(error);
            };
            if *problem != shown {
                show_warning(&format!("waiting to join: {problem}"));
                shown.clone_from(problem);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Checks the ports, the disk and the etcd program, and reports all problems.
    async fn check(&self, dir: &Directory, options: &Options) -> Result<()> {
        let Machine {
            role,
            listen,
            port,
            client_port,
            ..
        } = self.machine;
        let at = |port| SocketAddr::new(listen, port);
        let mut tcp = vec![("--admin-port", admin_address(&self.machine, options))];
        let mut udp = Vec::from_iter((role == Role::Site).then_some(at(port)));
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
        // The listeners stay open, so that options which overlap fail too.
        let tcp: Vec<_> = tcp
            .into_iter()
            .map(|(option, address)| (option, address, TcpListener::bind(address)))
            .collect();
        let errors = tcp
            .into_iter()
            .map(|(option, address, bound)| (option, address, bound.err()));
        let errors = errors.chain(
            udp.into_iter()
                .map(|address| ("--port", address, UdpSocket::bind(address).err())),
        );
        let mut problems: Vec<_> = errors.filter_map(|(option, address, error)| {
            Some(format!("cannot bind {address}: {}. Stop the process that uses it, or choose another {option}", error?))
        }).collect();
        let disk = host::check_disk(&format!("--dir {}", dir.path("").display()), &dir.path(""))?;
        match disk.level {
            Level::Critical => {
                problems.push(format!("{}. Fix that, or choose another --dir", disk.text))
            }
            Level::Warning => show_warning(&disk.text),
            _ => {}
        }
        if role != Role::Gateway {
            problems.extend(
                etcd::find_etcd(options.etcd.as_deref())
                    .await
                    .err()
                    .map(|error| error.to_string()),
            );
        }
        ensure!(problems.is_empty(), "{}", problems.join("\nerror: "));
        Ok(())
    }

    /// Creates the directory and writes the keys. Other commands are locked out while the result exists.
    fn write_keys(&self, dir: &Directory) -> Result<File> {
        let path = dir.path("");
        fs::create_dir_all(&path).with_context(|| format!("cannot create {}", path.display()))?;
        let lock = File::open(&path)?;
        let is_locked = matches!(lock.try_lock(), Err(fs::TryLockError::WouldBlock));
        let is_taken = dir
            .key(Directory::NODE_KEY)
            .is_ok_and(|key| key.public() != self.machine.key);
        ensure!(
            !is_locked && !is_taken,
            "another command is setting up {}. Repeat this one afterwards",
            path.display()
        );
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
        })?;
        Ok(lock)
    }

    fn finish(&self, dir: &Directory) -> Result<()> {
        let header = "# This machine's addresses and paths. For everything else, run `meridian config set KEY=VALUE`.\n\n";
        // A machine that joins again keeps what its operator has written there.
        let text = match dir.read(Directory::FORMER_CONFIG) {
            Ok(former) => former,
            Err(_) => header.to_owned() + &toml::to_string(&self.config)?,
        };
        dir.write(Directory::CONFIG, text)?;
        let _ = fs::remove_file(dir.path(Directory::FORMER_CONFIG));
        Ok(())
    }
}

/// Warns unless this machine's etcd has the minor version of the hub's. Versions differ during an upgrade, so that is no error.
async fn compare_etcd(dir: &Directory, options: &Options, theirs: &str) -> Result<()> {
    let own = etcd::find_etcd(options.etcd.as_deref()).await?;
    if !own.has_minor_of(theirs) {
        show_warning(&format!(
            "this machine has etcd {}, but the hub has {theirs}. The older one cannot join a site or an arbiter that the newer one \
             has created. Unless you are upgrading, install {theirs} and set etcd.binary in {} before you start the node",
            own.version,
            dir.path(Directory::CONFIG).display()
        ));
    }
    Ok(())
}

fn read(what: &str, file: &Path) -> Result<Vec<u8>> {
    fs::read(file).with_context(|| format!("cannot read {what}, {}", file.display()))
}

/// Nodes on different loopback addresses can all use the default port.
fn admin_address(machine: &Machine, options: &Options) -> SocketAddr {
    let ip = Some(machine.listen).filter(IpAddr::is_loopback);
    SocketAddr::new(ip.unwrap_or(Ipv4Addr::LOCALHOST.into()), options.admin_port)
}

fn open_ports(machine: &Machine) -> String {
    let port = machine.port;
    let outside = match &machine.site_address {
        Some(shared) => format!("Other regions must reach its TCP port {port} through {shared}."),
        None => format!("Other regions must reach its TCP port {port}."),
    };
    match machine.role {
        Role::Site => format!(
            "{outside} UDP on that port is optional. Its own region needs ports {port} to {}.",
            port + 3
        ),
        Role::Witness => outside,
        Role::Gateway => format!("Its own region must reach its port {}.", port + 1),
    }
}

/// Warns of each hub or witness that the new machine does not reach, or that does not reach it.
async fn check_paths(dir: &Directory, me: &Machine, tasks: &TaskGroup) -> Result<()> {
    let router = dir.router()?;
    let listen = SocketAddr::new(me.listen, me.port);
    let is_listening = me.role != Role::Gateway && route::open_port(router, listen, tasks).is_ok();
    for problem in router
        .check_paths(is_listening)
        .await
        .into_iter()
        .filter_map(|(_, result)| result.err())
    {
        show_warning(&format!(
            "{problem}. {PATH_FIX} `meridian doctor` repeats this test."
        ));
    }
    Ok(())
}

fn show_result(dir: &Directory, machine: &Machine, outcome: &str) -> Result<()> {
    let path = dir.path("").components().as_path().to_owned();
    let id = machine.id();
    let role = machine.role;
    let (start, option) = if path == Path::new("/var/lib/meridian") {
        ("systemctl enable --now meridian".to_owned(), String::new())
    } else {
        (
            format!("meridian run --dir {}", path.display()),
            format!(" --dir {}", path.display()),
        )
    };
    let what = format!("{role} {id} at {} in {}", machine.host, path.display());
    let mut text = match outcome {
        "dry_run" => format!(
            "All checks passed. They do not test whether other machines reach this one. Without --dry-run, this sets up {what}."
        ),
        "unchanged" => format!("Nothing changed: {what} is set up."),
        "moved" => format!(
            "Changed the address: {what}. Restart the node if it runs, and point its clients there."
        ),
        "endorsed" => {
            "Changed the issuer. All running machines renew their certificates now.".to_owned()
        }
        "updated" => format!("Updated the list of hubs: {what}. Restart the node if it runs."),
        _ => format!("Set up {what}."),
    };
    let restore = dir.record().ok().and_then(|(record, _)| record.restore);
    if let Some(Restore { revision, .. }) = restore {
        text += &format!(" The installation was restored from revision {revision}.");
    }
    if !matches!(outcome, "dry_run" | "endorsed") {
        text += &format!("\n{}\n\nStart the node:\n  {start}", open_ports(machine));
        if role == Role::Site {
            text += &format!(
                "\nThen add machines, or connect a client:\n  meridian token{option} --site REGION --witness REGION\n  meridian credentials{option} NAME"
            );
            let key = dir.path(Directory::ARCHIVE_KEY);
            text += &if key.exists() {
                format!(
                    "\nKeep a copy of {} elsewhere. The archive cannot be restored without it.",
                    key.display()
                )
            } else {
                format!(
                    "\nNo archive is set up. For continuous backups, run `meridian config set{option} archive.url=URL`."
                )
            };
        }
    }
    let scheme = dir.client_scheme(machine)?;
    let endpoint = (role != Role::Witness)
        .then(|| format!("{scheme}://{}", machine.address(machine.client_port)));
    report(
        &text,
        json!({
            "outcome": outcome, "region": machine.region, "name": machine.name, "role": role, "address": machine.host,
            "dir": path, "config": dir.path(Directory::CONFIG), "endpoint": endpoint, "next": start,
            "restored_revision": restore.map(|it| it.revision),
        }),
    );
    Ok(())
}
