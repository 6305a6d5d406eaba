//! The top level of a configuration: loading it, and which tables may be combined.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use crate::{
    address::{Endpoint, Scheme, is_word},
    archive::Archive,
    audit::Audit,
    cluster::{ClientTls, Cluster},
    etcd::EtcdMembers,
    gateway::Gateway,
    link::{Hub, Link, Uplink, read_link},
    listener::{Admin, check_listeners},
    local_reads::LocalReads,
    mirror::{Mirror, Move},
    quota::{Quota, read_quotas},
    scope::Scope,
    section::{Environment, Fallback, KeyInfo, Reader, Section, TableInfo, tables},
    values::{Parser, endpoint, name, number, one_of, path, string_if, timeout},
};

const FILE_BYTES_MAX: u64 = 1 << 20;

/// The file in `node.installation` that the configuration file overrides.
pub const GENERATED_FILE: &str = "generated.toml";

/// Marks a file that a program has written. It may have the tables that `meridian init` and `join` generate.
const GENERATED_KEY: &str = "generated";
const GENERATED_TABLES: [&str; 4] = ["hub", "link", "move", "etcd"];

/// The keys that follow from the installation's list of machines. Not even a machine's own file may override them.
const MEMBERSHIP_KEYS: [(&str, &str); 6] = [
    ("move", "sites"),
    ("move", "first"),
    ("move", "arbiter"),
    ("link", "hubs"),
    ("etcd", "site"),
    ("etcd", "arbiter"),
];

/// The defaults of an installation, where they differ from those of the parser.
pub const INSTALLATION_DEFAULTS: [(&str, &str); 2] = [
    ("move.durability", "standby"),
    ("move.on_standby_loss", "continue"),
];

/// The validated configuration of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conf {
    /// The node's identity.
    pub node: Node,
    /// What the node does, and how it reaches the home.
    pub roles: Roles,
    /// The node's site.
    pub site: Site,
    /// The etcd members that the node runs.
    pub etcd: Option<EtcdMembers>,
    /// The archive that the node writes.
    pub archive: Option<Archive>,
    /// The quotas, by name.
    pub quotas: std::collections::BTreeMap<String, Quota>,
    /// The prefixes whose linearizable reads need no round trip.
    pub local_reads: Option<LocalReads>,
    /// The admin port.
    pub admin: Admin,
    /// The audit log.
    pub audit: Option<Audit>,
    /// Logging.
    pub log: Log,
    /// OpenTelemetry traces.
    pub tracing: Option<Tracing>,
    /// The configuration as TOML, with defaults and overrides applied and secrets hidden.
    pub effective: String,
}

tables! {
    /// A node's identity.
    pub struct Node {
        /// Name of the node, unique in its region.
        name: String = or_host_name(name()),
        /// The node's region.
        region: String = required(name()),
        /// How long a shutdown waits for requests in progress, and for other machines to take over.
        drain_timeout: Duration = or("10s", timeout()),
        /// The memory from which the node derives the size of its history and the limits on clients. Defaults to the limit of
        /// its cgroup, or else to the machine's memory, and to half of that beside a site's managed etcd.
        memory_bytes: Option<u64> = optional(number(256 << 20..=1 << 50)),
        /// The directory that `meridian init` or `join` has set up. Its `generated.toml` supplies the keys that this file omits.
        installation: Option<PathBuf> = optional(path()),
    }

    /// A site of an installation.
    pub struct Site {
        /// How many machines the site is meant to have. A machine that is stopped while this many others work leaves the
        /// installation. Without it, machines leave only by a command.
        size: Option<u64> = optional(number(1..=9)),
    }

    /// Logging.
    pub struct Log {
        /// Format of log lines.
        format: LogFormat = or("text", one_of(&[("text", LogFormat::Text), ("json", LogFormat::Json)])),
        /// Minimum level. `MERIDIAN_LOG` overrides it.
        level: String = or("info", log_level()),
    }

    /// OpenTelemetry traces.
    pub struct Tracing checked by check {
        /// The collector's OTLP/HTTP port, usually 4318.
        endpoint: Endpoint = required(endpoint()),
        /// Number of requests and log batches to trace, per million. A client's `traceparent` overrides it.
        samples_per_million: u64 = or(1000, number(0..=1_000_000)),
        /// TLS settings for an `https` endpoint.
        tls: Option<ClientTls> = optional_table(ClientTls::read),
    }
}

impl Tracing {
    fn check(&self, section: &mut Section<'_>) {
        if self.tls.is_some() && self.endpoint.scheme() == Scheme::Http {
            section.report(
                "tls",
                "has no effect without an https endpoint; use https:// or remove it",
            );
        }
    }
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// Plain text.
    Text,
    /// One JSON object per line.
    Json,
}

/// The valid combinations of tables. Each field is the table of that name.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, clippy::large_enum_variant, reason = "one per process")]
pub enum Roles {
    /// A gateway, a mirror or both, connected directly to the home.
    Direct {
        home: Cluster,
        gateway: Option<Gateway>,
        mirror: Option<Mirror>,
    },
    /// A hub. With `[move]`, its region is a site.
    Hub {
        home: Cluster,
        hub: Hub,
        link: Link,
        gateway: Option<Gateway>,
        moving: Option<Move>,
    },
    /// A gateway, a mirror or both, behind hubs.
    Region {
        link: Link,
        uplink: Uplink,
        gateway: Option<Gateway>,
        mirror: Option<Mirror>,
    },
    /// Only a member of the arbiter.
    Witness,
}

impl Roles {
    /// Returns `[home]`.
    pub fn home(&self) -> Option<&Cluster> {
        match self {
            Self::Direct { home, .. } | Self::Hub { home, .. } => Some(home),
            Self::Region { .. } | Self::Witness => None,
        }
    }

    /// Returns `[hub]`.
    pub fn hub(&self) -> Option<&Hub> {
        match self {
            Self::Hub { hub, .. } => Some(hub),
            Self::Direct { .. } | Self::Region { .. } | Self::Witness => None,
        }
    }

    /// Returns `[move]`.
    pub fn moving(&self) -> Option<&Move> {
        match self {
            Self::Hub { moving, .. } => moving.as_ref(),
            Self::Direct { .. } | Self::Region { .. } | Self::Witness => None,
        }
    }

    /// Returns `[link]`.
    pub fn link(&self) -> Option<&Link> {
        match self {
            Self::Hub { link, .. } | Self::Region { link, .. } => Some(link),
            Self::Direct { .. } | Self::Witness => None,
        }
    }

    /// Returns the keys of `[link]` that only a node behind hubs has.
    pub fn uplink(&self) -> Option<&Uplink> {
        match self {
            Self::Region { uplink, .. } => Some(uplink),
            Self::Direct { .. } | Self::Hub { .. } | Self::Witness => None,
        }
    }

    /// Returns `[gateway]`.
    pub fn gateway(&self) -> Option<&Gateway> {
        match self {
            Self::Direct { gateway, .. }
            | Self::Hub { gateway, .. }
            | Self::Region { gateway, .. } => gateway.as_ref(),
            Self::Witness => None,
        }
    }

    /// Returns `[mirror]`.
    pub fn mirror(&self) -> Option<&Mirror> {
        match self {
            Self::Direct { mirror, .. } | Self::Region { mirror, .. } => mirror.as_ref(),
            Self::Hub { .. } | Self::Witness => None,
        }
    }
}

/// An error from loading the configuration file at a path.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The file cannot be read.
    #[error("{0}: cannot be read ({1})")]
    Unreadable(PathBuf, io::Error),
    /// The file is not TOML. Has the line, the column and the parser's message.
    #[error("{0}:{1}:{2}: {3}")]
    Syntax(PathBuf, usize, usize, String),
    /// Keys are missing or invalid. Has one line for each problem.
    #[error("{}: invalid configuration:\n  {}", .0.display(), .1.join("\n  "))]
    Invalid(PathBuf, Vec<String>),
}

/// Loads the file at `path`, with overrides from this process's environment.
pub fn load(path: &Path) -> Result<Conf, LoadError> {
    let (text, environment) = read_file(path)?;
    let table = parse_toml(&text, path)?;
    let removed: Vec<String> = match installation_in(&table) {
        _ if table.contains_key(GENERATED_KEY) => Vec::new(),
        Some(_) => MEMBERSHIP_KEYS
            .iter()
            .filter(|(name, key)| table.get(*name).is_some_and(|it| it.get(key).is_some()))
            .map(|(name, key)| format!("{name}.{key}"))
            .collect(),
        None => GENERATED_TABLES
            .into_iter()
            .filter(|name| table.contains_key(*name))
            .map(str::to_owned)
            .collect(),
    };
    let problems = Vec::from_iter(removed.iter().map(|name| format!(
        "{name}: is no longer written by hand; remove it, set machines up with `meridian init` or `meridian join`, and \
         change settings with `meridian config set`"
    )));
    match problems.is_empty() {
        true => parse(&text, path, environment),
        false => Err(LoadError::Invalid(path.to_owned(), problems)),
    }
}

/// Like [`load`], as if [`GENERATED_FILE`] had the text `generated`.
pub fn load_over(generated: &str, path: &Path) -> Result<Conf, LoadError> {
    let (text, environment) = read_file(path)?;
    parse_toml(&text, path)?;
    parse_over(generated, &text, path, environment)
}

/// Returns `node.installation` in the file at `path`, even if other keys are invalid.
pub fn installation_of(path: &Path) -> Option<PathBuf> {
    let (text, environment) = read_file(path).ok()?;
    Some(environment.dir.join(installation_in(&text.parse().ok()?)?))
}

fn installation_in(table: &toml::Table) -> Option<&str> {
    table.get("node")?.get("installation")?.as_str()
}

pub(crate) fn read_file(path: &Path) -> Result<(String, Environment), LoadError> {
    let unreadable = |error| LoadError::Unreadable(path.to_owned(), error);
    if fs::metadata(path).map_err(unreadable)?.len() > FILE_BYTES_MAX {
        return Err(unreadable(io::ErrorKind::FileTooLarge.into()));
    }
    let text = fs::read_to_string(path).map_err(unreadable)?;
    // Absolute, so that the effective configuration works from any directory.
    let mut dir = std::path::absolute(path).map_err(unreadable)?;
    dir.pop();
    let variables = std::env::vars_os()
        .map(|(key, value)| (key.display().to_string(), value.display().to_string()));
    let environment = Environment {
        variables: variables.collect(),
        host_name: Some(meridian_runtime::os::host_name()),
        dir,
    };
    Ok((text, environment))
}

/// Parses any TOML. `path` is used only in errors, which never quote the text: it may contain a secret.
pub fn parse_toml(text: &str, path: &Path) -> Result<toml::Table, LoadError> {
    text.parse::<toml::Table>().map_err(|error| {
        let offset = error.span().map_or(0, |span| span.start);
        let before = text.get(..offset).unwrap_or(text);
        let line = before.matches('\n').count() + 1;
        let column = before.chars().rev().take_while(|c| *c != '\n').count() + 1;
        LoadError::Syntax(path.into(), line, column, error.message().trim().into())
    })
}

/// Parses a configuration. `path` is used only in errors.
pub fn parse(text: &str, path: &Path, environment: Environment) -> Result<Conf, LoadError> {
    let generated = installation_in(&parse_toml(text, path)?).map(|dir| {
        let file = environment.dir.join(dir).join(GENERATED_FILE);
        fs::read_to_string(&file).map_err(|error| LoadError::Unreadable(file, error))
    });
    parse_over(
        &generated.transpose()?.unwrap_or_default(),
        text,
        path,
        environment,
    )
}

fn parse_over(
    generated: &str,
    text: &str,
    path: &Path,
    environment: Environment,
) -> Result<Conf, LoadError> {
    let mut file = environment
        .merge_with(generated, text)
        .map_err(|error| LoadError::Invalid(path.to_owned(), vec![error.to_string()]))?;
    file.remove(GENERATED_KEY);
    let mut reader = Reader::new(environment);
    match reader.read(String::new(), "", file, read_root) {
        Some(conf) if reader.problems.is_empty() => Ok(Conf {
            effective: to_toml(&reader.tables[1..]),
            ..conf
        }),
        _ => Err(LoadError::Invalid(path.to_owned(), reader.problems)),
    }
}

/// Returns the tables and keys that an operator can set, with their defaults.
pub(crate) fn documented() -> Vec<TableInfo> {
    let mut tables = Reader::describe(read_root).split_off(1);
    for TableInfo { path, keys, .. } in &mut tables {
        keys.retain(|key| Scope::of(&format!("{path}.{}", key.name)) != Scope::Internal);
        for key in keys {
            let name = format!("{path}.{}", key.name);
            if let Some((_, value)) = INSTALLATION_DEFAULTS.iter().find(|(of, _)| *of == name) {
                key.value = Some((*value).into());
            }
        }
    }
    tables.retain(|table| !table.keys.is_empty() || Scope::of(&table.path) != Scope::Internal);
    tables
}

/// Returns the reference of all tables and keys as Markdown.
pub fn reference() -> String {
    let mut text = String::new();
    // The first table with each list of keys.
    let mut described = std::collections::BTreeMap::new();
    for TableInfo { path, doc, keys } in documented() {
        let level = if path.contains('.') { "###" } else { "##" };
        text += &format!("\n{level} `[{path}]`\n\n{}\n", doc.trim());
        let is_own = |key: &KeyInfo| Scope::of(&format!("{path}.{}", key.name)) == Scope::Machine;
        let is_own_table = !keys.is_empty() && keys.iter().all(is_own);
        if is_own_table {
            text += "It belongs in the machine's own file.\n";
        }
        let rows = String::from_iter(
            keys.iter()
                .map(|key| row(key, is_own(key) && !is_own_table)),
        );
        match described.get(&rows) {
            _ if rows.is_empty() => {}
            Some(first) => text += &format!("It has the same keys as `[{first}]`.\n"),
            None => {
                text += &format!(
                    "\n| key | default | description | value |\n|---|---|---|---|\n{rows}"
                );
                described.insert(rows, path);
            }
        }
    }
    text
}

fn row(key: &KeyInfo, is_own: bool) -> String {
    let default = match (&key.fallback, &key.value) {
        (Fallback::Error, _) => "required".to_owned(),
        (_, Some(value)) => format!("`{value}`"),
        (_, None) => String::new(),
    };
    let place = if is_own {
        " It belongs in the machine's own file."
    } else {
        ""
    };
    let value = key.expected.replace('*', "\\*");
    format!(
        "| `{}` | {default} | {}{place} | {value} |\n",
        key.name,
        key.doc.trim()
    )
}

fn to_toml(tables: &[TableInfo]) -> String {
    let mut text = String::new();
    for table in tables.iter().filter(|table| !table.keys.is_empty()) {
        text += &format!("[{}]\n", table.path);
        for key in &table.keys {
            let Some(value) = &key.value else { continue };
            let quote = if key.name.contains('.') { "\"" } else { "" };
            text += &format!("{quote}{}{quote} = {value}\n", key.name);
        }
        text.push('\n');
    }
    text
}

pub(crate) fn read_root(root: &mut Section<'_>) -> Option<Conf> {
    check_combination(root);
    let is_hub = root.peek("hub").is_some();
    let node = root.key("node", "The node's identity.").table(Node::read);
    let doc = "The etcd cluster that accepts writes. On a site, it is the site's own cluster, even while \
               that is a standby. Nodes behind a hub omit it.";
    let home = root.key("home", doc).optional_table(Cluster::read);
    let doc = "The hubs of an installation.";
    let hub = root.key("hub", doc).optional_table(Hub::read);
    let link = root.key("link", "The links between an installation's machines.");
    let link = link.optional_table(|link| read_link(link, is_hub));
    let doc = "Makes this node a gateway, which serves clients.";
    let gateway = root.key("gateway", doc).optional_table(Gateway::read);
    let doc = "Copies the home into another cluster, in one direction. Use it for a migration, a partial \
               copy or a spare that you promote by hand. For switchover and failover, use an installation.";
    let mirror = root.key("mirror", doc).optional_table(Mirror::read);
    let doc = "Switchover and failover in an installation.";
    let moving = root.key("move", doc).optional_table(Move::read);
    let site = root
        .key("site", "A site of an installation.")
        .table(Site::read);
    let doc = "The etcd members that an installation runs.";
    let etcd = root.key("etcd", doc).optional_table(EtcdMembers::read);
    let doc = "Stores snapshots and the log continuously, for a restore to any revision.";
    let archive = root.key("archive", doc).optional_table(Archive::read);
    let doc = "Limits on what tenants store and write.";
    let quotas = root.key("quotas", doc).table(read_quotas);
    let doc = "Answers linearizable reads of some prefixes in every region, without a round trip. Only for an installation.";
    let local_reads = root
        .key("local_reads", doc)
        .optional_table(LocalReads::read);
    let doc = "The port for health probes, metrics, status and operator commands.";
    let admin = root.key("admin", doc).table(Admin::read);
    let doc = "Records writes, changes of users, denied requests and operator actions. Off without this table.";
    let audit = root.key("audit", doc).optional_table(Audit::read);
    let log = root.key("log", "Logging to stderr.").table(Log::read);
    let doc = "Sends OpenTelemetry traces to a collector. Without this table, nothing is traced.";
    let tracing = root.key("tracing", doc).optional_table(Tracing::read);

    if let (Some(node), Some(Some(moving))) = (&node, &moving)
        && !moving.sites.contains_key(&node.region)
    {
        root.report(
            "move.sites",
            format!(
                "lacks this node's region; add {} = [\"HOST:PORT\"]",
                node.region
            ),
        );
    }
    if let (Some(node), Some(Some(moving))) = (&node, &moving)
        && moving.sites.len() < 2
        && node.installation.is_none()
    {
        root.report(
            "move.sites",
            "has fewer than two sites; list each as REGION = [\"HOST:PORT\"]",
        );
    }
    if let (Some(Some(etcd)), Some(Some(home))) = (&etcd, &home)
        && let Some(member) = &etcd.site
    {
        let own = format!("https://{}", member.client);
        if !matches!(&home.endpoints[..], [only] if only.to_string() == own) {
            let problem = format!("must name only this node's member; set it to [\"{own}\"]");
            root.report("home.endpoints", problem);
        }
        if matches!(&moving, Some(Some(moving)) if !moving.repair_command.is_empty()) {
            root.report(
                "move.repair_command",
                "has no effect with [etcd.site]; remove it",
            );
        }
    }
    let mut listeners = Vec::from_iter(gateway.iter().flatten().flat_map(Gateway::listeners));
    if let Some(Admin {
        listen,
        metrics_listen,
        tls,
        ..
    }) = &admin
    {
        let fix = "add [admin.tls], or listen on 127.0.0.1 or on \"unix:PATH\"";
        listeners.push(("admin.listen", listen.tcp(), tls.is_none().then_some(fix)));
        listeners.push(("admin.metrics_listen", *metrics_listen, None));
    }
    check_listeners(root, listeners);

    let (gateway, mirror, moving) = (gateway?, mirror?, moving?);
    let roles = match (home?, hub?, link?) {
        (Some(home), None, None) => Roles::Direct {
            home,
            gateway,
            mirror,
        },
        (Some(home), Some(hub), Some((link, None))) => Roles::Hub {
            home,
            hub,
            link,
            gateway,
            moving,
        },
        (None, None, Some((link, Some(uplink)))) => Roles::Region {
            link,
            uplink,
            gateway,
            mirror,
        },
        (None, None, None) => Roles::Witness,
        // Reported by `check_combination`.
        _ => return None,
    };
    Some(Conf {
        node: node?,
        roles,
        site: site?,
        etcd: etcd?,
        archive: archive?,
        quotas: quotas?,
        local_reads: local_reads?,
        admin: admin?,
        audit: audit?,
        log: log?,
        tracing: tracing?,
        effective: String::new(),
    })
}

fn check_combination(root: &mut Section<'_>) {
    let [home, hub, link, gateway, mirror, site] =
        ["home", "hub", "link", "gateway", "mirror", "move"].map(|key| root.peek(key).is_some());
    let has = |table, key: &str| root.peek(table).and_then(|table| table.get(key)).is_some();
    let (hubs, peers) = (has("link", "hubs"), has("home", "peers"));
    let (member, etcd) = (has("etcd", "site"), root.peek("etcd").is_some());
    if member && !hub {
        root.report(
            "etcd.site",
            "requires a hub; add [hub], or remove [etcd.site]",
        );
    }
    let is_witness = etcd && !home && !hub && !gateway && !mirror;
    if !home && (hub || !link) && !is_witness {
        root.report(
            "home",
            "is missing; add [home] with the endpoints of the etcd cluster",
        );
    }
    if home && hubs && !hub {
        root.report("home", "conflicts with link.hubs; remove [home] to use the hubs, or [link] to connect directly");
    }
    if hub && !link {
        root.report(
            "link",
            "is missing; a hub needs [link] with ca, cert and key",
        );
    }
    if !hub && !gateway && !mirror && !is_witness {
        root.report(
            "gateway",
            "is missing, so this node has no role; add [gateway.etcd] or [mirror]",
        );
    }
    if !site && root.peek("local_reads").is_some() {
        root.report(
            "local_reads",
            "needs an installation; remove it, or run `meridian init`",
        );
    }
    if site && !hub {
        root.report("move", "applies only to a machine of a site; remove it");
    }
    if peers && !site {
        root.report(
            "home.peers",
            "has no effect without [move]; remove it (a mirror uses [mirror.standby.peers])",
        );
    }
    if hub && mirror {
        root.report(
            "mirror",
            "is not allowed on a hub; run it on a node next to the standby",
        );
    }
}

fn log_level() -> Parser<String> {
    const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];
    let expected = format!(
        "{}, optionally per target: \"info,meridian_engine=debug\"",
        LEVELS.join(", ")
    );
    string_if(&expected, |text| {
        text.split(',').all(|part| match part.split_once('=') {
            Some((target, level)) => is_word(target, "_:-") && LEVELS.contains(&level),
            None => LEVELS.contains(&part),
        })
    })
}
