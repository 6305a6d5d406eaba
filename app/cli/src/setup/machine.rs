//! The arguments and the output of `meridian init` and `meridian join`. [`meridian_installation::setup`] has their logic.
//!
//! This file also has the checks that need a node's own code: those of the disk and of an external cluster.

use std::{
    path::{Path, PathBuf, absolute},
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use meridian_admin::Level;
use meridian_advice::Advice;
use meridian_installation::{
    Directory, Machine, Refusal, Restore, Role, Token, bucket_address,
    setup::{
        Cause, DirectoryState, Founding, HUB_TIMEOUT, Hooks, InstallationOptions, Issuer,
        MachineOptions, NewMachine, Outcome, Setup, SetupError,
    },
};
use meridian_node::host;
use meridian_problems::PATH_FIX;
use meridian_runtime::{
    TaskGroup,
    address::{Host, HostPort},
};
use meridian_site::BucketAddress;
use serde_json::{Value, json};

use crate::{
    command::{Signals, become_owner, block_on, report, show_note, show_warning},
    setup::{archive, name, service, token, wait_for_machines},
};

const ETCD_TIMEOUT: Duration = Duration::from_secs(10);

const ARBITER: &str = "Automatic failover with two sites";

const CLIENT_CA_CHANGED: &str = "Changed your own CA for client certificates. Certificates from `meridian credentials` stay valid.";

/// What no probe of the arbiter's bucket can show.
pub(crate) const BUCKET_CAVEAT: &str = "The arbiter's bucket must be outside all sites, and must not be replicated \
    asynchronously. Meridian cannot detect either. The node on every machine of a site needs credentials for it.";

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
    /// A CA whose client certificates the gateways accept too. A repeated init replaces it, and an empty file removes it
    #[arg(long, value_name = "FILE", help_heading = OWN_CA)]
    client_ca: Option<PathBuf>,
    /// Your root or intermediate CA, followed by its issuers. Clients that trust it accept all machines
    #[arg(long, value_name = "FILE", requires = "issuer_key", help_heading = OWN_CA)]
    issuer_cert: Option<PathBuf>,
    /// The key of --issuer-cert. It signs once, and is not stored
    #[arg(long, value_name = "FILE", requires = "issuer_cert", help_heading = OWN_CA)]
    issuer_key: Option<PathBuf>,
    /// Use this bucket in place of a witness: s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH. It must be outside
    /// all sites, and must not be replicated asynchronously. Meridian cannot detect either
    #[arg(long, value_name = "URL", help_heading = ARBITER)]
    arbiter: Option<String>,
    /// The CA of that bucket's server, if it is a private one
    #[arg(long, value_name = "FILE", requires = "arbiter", help_heading = ARBITER)]
    arbiter_ca: Option<PathBuf>,
    #[command(flatten)]
    archives: archive::Options,
}

impl Init {
    /// Reads `--arbiter` and its CA.
    fn bucket(&self) -> Result<Option<BucketAddress>> {
        let Some(url) = &self.arbiter else {
            return Ok(None);
        };
        let read = |file: &PathBuf| {
            std::fs::read(file)
                .with_context(|| format!("cannot read --arbiter-ca {}", file.display()))
        };
        let ca_file = self.arbiter_ca.as_ref().map(read).transpose()?;
        let address = bucket_address(url, ca_file.as_deref());
        address.map(Some).context("cannot use --arbiter")
    }

    fn installation_options(&self) -> InstallationOptions {
        let issuer = self.issuer_cert.clone().zip(self.issuer_key.clone());
        InstallationOptions {
            login: self.user.clone().zip(self.password_file.clone()),
            client_ca: self.client_ca.clone(),
            issuer: issuer.map(|(cert, key)| Issuer { cert, key }),
        }
    }
}

#[derive(Args)]
#[group(skip)]
pub(crate) struct Join {
    /// A token from `meridian token`, or - to read it from standard input. Other users of the machine can read an argument
    #[arg(env = "MERIDIAN_TOKEN", hide_env_values = true, default_value = "-")]
    token: String,
    /// The rest of a wrapped token. The parser's own error would quote it.
    #[arg(hide = true)]
    rest: Vec<String>,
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
    let address = forms.iter().find_map(|form| form.parse::<HostPort>().ok());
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
        let setup = self.machine.setup(&Directory::new(path)?);
        let token = self.hubs.add_to(token.parse()?);
        match setup.prepare_start(&token, path)? {
            // The node reports a removal, with the exit code at which a service manager gives up.
            DirectoryState::Departed => Ok(Prepared::Resumes),
            DirectoryState::SetUp(mut me) => {
                become_owner(path)?;
                block_on(async |_| Ok(setup.resume(&mut me, &token).await?))?;
                Ok(Prepared::Resumes)
            }
            DirectoryState::Empty => {
                let new = joining_machine(&setup, &token)?;
                become_owner(path)?;
                block_on(async |_| {
                    let mut signals = Signals::listen()?;
                    tokio::select! {
                        joined = new.join_when_possible(&token) => Ok(joined.map(|()| Prepared::HasJoined)?),
                        _ = signals.next() => Ok(Prepared::Stopped),
                    }
                })
            }
        }
    }

    /// See [`Setup::resume_site`].
    pub(crate) fn resume_site(
        &self,
        dir: &Directory,
        region: &str,
        hosts: &[String],
    ) -> Result<bool> {
        Ok(self.machine.setup(dir).resume_site(region, hosts)?)
    }

    /// Makes one attempt to join with `token`.
    pub(crate) fn try_join(&self, dir: &Directory, token: Token) -> Result<()> {
        let token = self.hubs.add_to(token);
        let setup = self.machine.setup(dir);
        setup.check_root(&token.root)?;
        let new = joining_machine(&setup, &token)?;
        block_on(async |_| Ok(new.join(&token, Duration::ZERO).await?))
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

impl Options {
    fn setup(&self, dir: &Directory) -> Setup {
        Setup {
            dir: dir.clone(),
            options: MachineOptions {
                name: self.name.clone(),
                address: self.address.clone(),
                site_address: self.site_address.clone(),
                port: self.port,
                client_port: self.client_port,
                admin_port: self.admin_port,
                etcd: self.etcd.clone(),
                is_dry_run: self.dry_run,
                endpoints: self.endpoints.clone(),
                cacert: self.cacert.clone(),
                cert: self.cert.clone(),
                key: self.key.clone(),
            },
            hooks: Hooks {
                warn: |warning| show_warning(&warning.to_string()),
                check_disk,
            },
        }
    }
}

/// Runs `meridian init`. `become_owner` is called when the operator's files have been read.
pub(super) fn init(
    dir: &Directory,
    init: &Init,
    become_owner: impl Fn() -> Result<()>,
) -> Result<()> {
    let setup = init.machine.setup(dir);
    if let Some(mut me) = setup.finished(Role::Site, &init.region)? {
        init.archives.check_repeated(dir)?;
        if let Some(url) = &init.arbiter
            && dir.wanted_bucket()?.is_none_or(|bucket| bucket.url != *url)
        {
            bail!(
                "this machine is set up with another --arbiter. To change that, run `{}`",
                Advice::ConfigSetTo(&"arbiter.url=URL")
            );
        }
        let root = dir.newest_root()?;
        let options = init.installation_options();
        let client_ca = options.read_client_ca()?;
        let endorsement = options
            .issuer
            .map(|issuer| issuer.endorse(&root, &me))
            .transpose()?;
        become_owner()?;
        let outcome = block_on(async |_| {
            let outcome = setup.repeat_init(&mut me, endorsement).await?;
            let Some(pem) = client_ca else {
                return Ok(outcome);
            };
            let Some(record) = setup.replace_client_ca(pem).await? else {
                return Ok(outcome);
            };
            wait_for_machines(dir, &record, None).await?;
            if matches!(outcome, Outcome::Unchanged) {
                return Ok(Outcome::ChangedClientCa);
            }
            show_note(CLIENT_CA_CHANGED);
            Ok(outcome)
        })?;
        return show_result(dir, &me, outcome);
    }
    let me = found(dir, init, become_owner)?;
    let outcome = if init.machine.dry_run {
        Outcome::DryRun
    } else {
        Outcome::Created
    };
    show_result(dir, &me, outcome)
}

/// Founds an installation in a directory that is not set up. See [`init`].
pub(crate) fn found(
    dir: &Directory,
    init: &Init,
    become_owner: impl Fn() -> Result<()>,
) -> Result<Machine> {
    let setup = init.machine.setup(dir);
    let options = init.installation_options();
    let founding = Founding::new(new_machine(&setup, Role::Site, &init.region)?, &options)?;
    let mut login = json!({});
    if let Some((user, file)) = &options.login {
        login = json!({ "user": user, "password_file": absolute(file)? });
    }
    let arbiter = init.bucket()?;
    let archives = init.archives.open(dir)?;
    if let Some(url) = &init.archives.archive {
        service::check_archive(dir, url);
    }
    let has_auth = check_external(&setup.options, founding.machine(), Some(login))?;
    become_owner()?;
    block_on(async |_| {
        founding.check(archives.restores()).await?;
        if let Some(bucket) = &arbiter {
            let probed = bucket.probe().await.map_err(anyhow::Error::msg);
            probed.with_context(|| format!("cannot use --arbiter {}", bucket.url))?;
            show_note(BUCKET_CAVEAT);
        }
        let restored = archives
            .read_and_check(founding.machine().is_external)
            .await?;
        Ok(founding
            .finish(has_auth, arbiter, archives.new, restored)
            .await?)
    })
}

/// Runs `meridian join`. `become_owner` is called when the operator's files have been read.
pub(super) fn join(
    dir: &Directory,
    join: &Join,
    become_owner: impl Fn() -> Result<()>,
) -> Result<()> {
    ensure!(
        join.rest.is_empty(),
        "the token must be one argument. Remove the spaces in it, or pass it on standard input"
    );
    let token: Token = match join.token.as_str() {
        "-" => token::read_from_stdin()?,
        text => text.parse()?,
    };
    let token = join.hubs.add_to(token);
    let setup = join.machine.setup(dir);
    setup.check_root(&token.root)?;
    if let Some(mut me) = setup.finished(token.role, &token.region)? {
        become_owner()?;
        let outcome = block_on(async |_| Ok(setup.repeat_join(&mut me, &token).await?))?;
        return show_result(dir, &me, outcome);
    }
    let new = joining_machine(&setup, &token)?;
    become_owner()?;
    let joined = block_on(async |_| Ok(new.join(&token, HUB_TIMEOUT).await))?;
    if let Err(SetupError::Refused(Refusal::Unavailable(_))) = &joined {
        show_warning(
            "if a site is behind a load balancer or NAT, it needs --site-address (docs/install.md). Then use a new token, or --hub",
        );
    }
    joined?;
    if join.machine.dry_run {
        return show_result(dir, new.machine(), Outcome::DryRun);
    }
    let (_, me) = dir.record()?;
    for problem in block_on(async |tasks| Ok(setup.broken_paths(&me, tasks).await?))? {
        show_warning(&format!(
            "{problem}. {PATH_FIX} `{}` repeats this test.",
            Advice::Doctor
        ));
    }
    show_result(dir, &me, Outcome::Created)
}

fn new_machine<'a>(setup: &'a Setup, role: Role, region: &str) -> Result<NewMachine<'a>> {
    let new = NewMachine::new(setup, role, region)?;
    if let Some(program) = new.etcd_program() {
        service::check_program(&setup.dir, program);
    }
    Ok(new)
}

fn joining_machine<'a>(setup: &'a Setup, token: &Token) -> Result<NewMachine<'a>> {
    let new = new_machine(setup, token.role, &token.region)?;
    check_external(&setup.options, new.machine(), None)?;
    Ok(new)
}

/// See [`Hooks::check_disk`].
fn check_disk(dir: &Directory) -> Result<Option<String>, Cause> {
    let disk = host::check_disk(&format!("--dir {}", dir.path("").display()), &dir.path(""))?;
    match disk.level {
        Level::Critical => return Ok(Some(disk.report().text)),
        Level::Warning => show_warning(&disk.report().text),
        _ => {}
    }
    Ok(None)
}

/// Checks that a hub could use the external cluster, if there is one. Returns whether it has authentication enabled.
/// A machine that joins has no `login` yet, so only its connection is checked.
fn check_external(
    options: &MachineOptions,
    machine: &Machine,
    login: Option<Value>,
) -> Result<bool> {
    if options.endpoints.is_empty() {
        return Ok(false);
    }
    let mut home = options.home_settings(|file, _| absolute(file))?;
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

fn show_result(dir: &Directory, machine: &Machine, outcome: Outcome) -> Result<()> {
    let path = dir.path("").components().as_path().to_owned();
    let id = machine.id();
    let role = machine.role;
    let (start, option) = if path == Path::new("/var/lib/meridian") {
        ("systemctl enable --now meridian".to_owned(), String::new())
    } else {
        (
            Advice::RunIn(&path.display()).to_string(),
            format!(" --dir {}", path.display()),
        )
    };
    let what = format!("{role} {id} at {} in {}", machine.host, path.display());
    let mut text = match outcome {
        Outcome::DryRun => format!(
            "All checks passed. They do not test whether other machines reach this one. Without --dry-run, this sets up {what}."
        ),
        Outcome::Unchanged => format!("Nothing changed: {what} is set up."),
        Outcome::Moved => format!(
            "Changed the address: {what}. Restart the node if it runs, and point its clients there."
        ),
        Outcome::Endorsed => {
            "Changed the issuer. All running machines renew their certificates now.".to_owned()
        }
        Outcome::ChangedClientCa => CLIENT_CA_CHANGED.to_owned(),
        Outcome::Updated => {
            format!("Updated the addresses of the sites: {what}. Restart the node if it runs.")
        }
        Outcome::Created => format!("Set up {what}."),
    };
    let restore = dir.record().ok().and_then(|(record, _)| record.restore);
    if let Some(Restore { revision, .. }) = restore {
        text += &format!(" The installation was restored from revision {revision}.");
    }
    if !matches!(
        outcome,
        Outcome::DryRun | Outcome::Endorsed | Outcome::ChangedClientCa
    ) {
        text += &format!("\n{}\n\nStart the node:\n  {start}", open_ports(machine));
        if role == Role::Site {
            let has_bucket = dir.wanted_bucket().is_ok_and(|bucket| bucket.is_some());
            let witness = if has_bucket { "" } else { " --witness REGION" };
            text += &format!(
                "\nThen add machines, or connect a client:\n  {}{witness}{option}\n  {}{option}",
                Advice::TokenForSite,
                Advice::Credentials(&"NAME")
            );
            let key = dir.path(Directory::ARCHIVE_KEY);
            text += &if key.exists() {
                format!(
                    "\nKeep a copy of {} elsewhere. The archive cannot be restored without it.",
                    key.display()
                )
            } else {
                format!(
                    "\nNo archive is set up. For continuous backups, run `{}{option}`.",
                    Advice::ConfigSetTo(&"archive.url=URL")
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
            "restored_revision": restore.map(|restore| restore.revision),
        }),
    );
    Ok(())
}
