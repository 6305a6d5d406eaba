//! The top level of a configuration: loading it, and which tables may be combined.

use std::{
    any::Any,
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use crate::{
    acl::Acl,
    address::{Endpoint, Scheme, is_word},
    arbiter::Arbiter,
    archive::Archive,
    audit::Audit,
    cluster::{ClientTls, Cluster},
    etcd::ManagedEtcd,
    gateway::Gateway,
    input::{Environment, Inherited, LoadError, NodeKind},
    link::{Hub, Link},
    listener::{Admin, Listener, PORT_KEYS, check_listeners},
    local_reads::LocalReads,
    mirror::{Mirror, Move},
    protocol::{ProtocolSettings, scope_of},
    quota::{Quota, read_quotas},
    scope::Scope,
    section::{Fallback, KeyInfo, Read, Reader, Section, TableInfo, defaults, tables},
    values::{Parser, endpoint, name, number, one_of, path, string_if, timeout},
};
use meridian_advice::Advice;

const FILE_BYTES_MAX: u64 = 1 << 20;

/// The validated configuration of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conf {
    /// The node's identity.
    pub node: Node,
    /// The etcd cluster that the node uses directly. Gateways behind hubs and witnesses have none.
    pub home: Option<Cluster>,
    /// The frontends and the replica.
    pub gateway: Option<Gateway>,
    /// The mirror into a cluster outside the installation.
    pub mirror: Option<Mirror>,
    /// The node's hub, if it is a machine of a site.
    pub hub: Hub,
    /// Its links, if it is in an installation.
    pub link: Link,
    /// The table `[move]`.
    pub moving: Move,
    /// The bucket that is to be the arbiter. The installation's record says which arbiter is in use.
    pub arbiter: Option<Arbiter>,
    /// The node's site.
    pub site: Site,
    /// The etcd members that the node runs.
    pub etcd: ManagedEtcd,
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

impl Conf {
    /// Returns the settings of the protocols that the node serves besides etcd's.
    pub fn protocols(&self) -> impl Iterator<Item = &dyn ProtocolSettings> {
        self.gateway
            .iter()
            .flat_map(|gateway| gateway.protocols.iter())
    }

    /// Returns those of one protocol, if the node serves it.
    pub fn protocol<T: ProtocolSettings>(&self) -> Option<&T> {
        self.protocols()
            .find_map(|protocol| (protocol as &dyn Any).downcast_ref())
    }

    /// Returns `[gateway.acl]`, if the node has that table.
    pub fn acl(&self) -> Option<&Acl> {
        self.gateway.as_ref()?.acl.as_ref()
    }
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
        /// The memory from which the node derives the size of its history, the limits on clients, and how many keys it can hold. Defaults to the limit of
        /// its cgroup, or else to the machine's memory, and to half of that beside a site's managed etcd.
        memory_bytes: Option<u64> = optional(number(256 << 20..=1 << 50)),
        /// The directory that `meridian init` or `join` has set up. The installation supplies the keys that this file omits.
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

/// Loads the file at `path`, with overrides from this process's environment.
pub fn load(path: &Path, inherited: Inherited) -> Result<Conf, LoadError> {
    let (text, mut environment) = read_file(path)?;
    environment.inherited = inherited;
    parse(&text, path, environment)
}

/// Loads only `[admin]`, which an installation never supplies.
pub fn load_admin(path: &Path) -> Result<Admin, LoadError> {
    let (text, environment) = read_file(path)?;
    let mut file = environment.merge_with(&text, path)?;
    file.retain(|name, _| name == "admin");
    let mut reader = Reader::new(environment);
    let read = |root: &mut Section<'_>| root.key("admin", "").table(Admin::read);
    let admin = reader.read(String::new(), "", file, read);
    admin.ok_or(LoadError::Invalid(path.to_owned(), reader.problems))
}

/// Returns `node.installation` in the file at `path`, even if other keys are invalid.
pub fn installation_of(path: &Path) -> Option<PathBuf> {
    let (text, environment) = read_file(path).ok()?;
    let table: toml::Table = text.parse().ok()?;
    let dir = table.get("node")?.get("installation")?.as_str()?;
    Some(environment.dir.join(dir))
}

pub(crate) fn read_file(path: &Path) -> Result<(String, Environment), LoadError> {
    let unreadable = |error| LoadError::Unreadable(path.to_owned(), error);
    if fs::metadata(path).map_err(unreadable)?.len() > FILE_BYTES_MAX {
        return Err(unreadable(io::ErrorKind::FileTooLarge.into()));
    }
    let text = meridian_runtime::text::read(path).map_err(unreadable)?;
    // Absolute, so that the effective configuration works from any directory.
    let mut dir = std::path::absolute(path).map_err(unreadable)?;
    dir.pop();
    let variables = std::env::vars_os()
        .map(|(key, value)| (key.display().to_string(), value.display().to_string()));
    let environment = Environment {
        variables: variables.collect(),
        host_name: Some(meridian_runtime::os::host_name()),
        dir,
        inherited: Inherited::default(),
    };
    Ok((text, environment))
}

/// Parses a configuration. `path` is used only in errors.
pub fn parse(text: &str, path: &Path, environment: Environment) -> Result<Conf, LoadError> {
    let file = environment.merge_with(text, path)?;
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
        keys.retain(|key| scope_of(&format!("{path}.{}", key.name)) != Scope::Internal);
    }
    tables.retain(|table| !table.keys.is_empty() || scope_of(&table.path) != Scope::Internal);
    tables
}

/// Returns the reference of all tables and keys as Markdown.
pub fn reference() -> String {
    let mut text = String::new();
    // The first table with each list of keys.
    let mut described = std::collections::BTreeMap::new();
    let mut first_port = None;
    for TableInfo {
        path,
        doc,
        mut keys,
    } in documented()
    {
        let level = if path.contains('.') { "###" } else { "##" };
        text += &format!("\n{level} `[{path}]`\n\n{}\n", doc.trim());
        if keys.iter().any(|key| key.name == PORT_KEYS[0]) {
            let first = first_port.get_or_insert_with(|| path.clone());
            if *first != path {
                keys.retain(|key| !PORT_KEYS.contains(&&*key.name));
                text += &format!(
                    "As in `[{first}]`, it also has the keys `{}`.\n",
                    PORT_KEYS.join("`, `")
                );
            }
        }
        let is_own = |key: &KeyInfo| scope_of(&format!("{path}.{}", key.name)) == Scope::Machine;
        let is_own_table = !keys.is_empty() && keys.iter().all(is_own);
        if is_own_table {
            text += "It belongs in the machine's own file.\n";
        }
        let rows: String = keys
            .iter()
            .map(|key| row(key, is_own(key) && !is_own_table))
            .collect();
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
    let node = root.key("node", "The node's identity.").table(Node::read);
    let doc = "The etcd cluster that accepts writes. On a site, it is the site's own cluster, even while \
               that is a standby. Nodes behind a hub omit it.";
    let home = root.key("home", doc).optional_table(Cluster::read);
    let doc = "The hubs of an installation.";
    let hub = table_of(&[NodeKind::Site], root, "hub", doc, Hub::read);
    let doc = "The links between an installation's machines.";
    let linked = [NodeKind::Site, NodeKind::Gateway];
    let link = table_of(&linked, root, "link", doc, Link::read);
    let doc = "Makes this node a gateway, which serves clients.";
    let gateway = root.key("gateway", doc).optional_table(Gateway::read);
    let doc = "Copies the home into another cluster, in one direction. Use it for a migration, a partial \
               copy or a spare that you promote by hand. For switchover and failover, use an installation.";
    let mirror = root.key("mirror", doc).optional_table(Mirror::read);
    let doc = "Switchover and failover in an installation.";
    let moving = table_of(&[NodeKind::Site], root, "move", doc, Move::read);
    let doc = "Makes a bucket the arbiter, so that two sites fail over automatically without a witness. Only for an installation.";
    let arbiter = root.key("arbiter", doc).optional_table(Arbiter::read);
    let site = root
        .key("site", "A site of an installation.")
        .table(Site::read);
    let doc = "The etcd members that an installation runs.";
    let with_members = [NodeKind::Site, NodeKind::Witness];
    let etcd = table_of(&with_members, root, "etcd", doc, ManagedEtcd::read);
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

    let mut listeners: Vec<_> = gateway
        .iter()
        .flatten()
        .flat_map(Gateway::listeners)
        .collect();
    if let Some(Admin {
        listen,
        metrics_listen,
        tls,
        ..
    }) = &admin
    {
        let fix = "add [admin.tls], or listen on 127.0.0.1 or on \"unix:PATH\"";
        listeners.push(Listener::new(
            "admin.listen",
            listen.tcp(),
            tls.is_none().then_some(fix),
        ));
        listeners.push(Listener::new("admin.metrics_listen", *metrics_listen, None));
    }
    check_listeners(root, listeners);

    Some(Conf {
        node: node?,
        home: home?,
        gateway: gateway?,
        mirror: mirror?,
        hub: hub?,
        link: link?,
        moving: moving?,
        arbiter: arbiter?,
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

/// Reads a table that only machines of these `kinds` may have. The others get its defaults.
fn table_of<T>(
    kinds: &[NodeKind],
    root: &mut Section<'_>,
    name: &str,
    doc: &'static str,
    read: impl Read<T>,
) -> Option<T> {
    if kinds.contains(&root.node_kind()) {
        return root.key(name, doc).table(read);
    }
    root.forbid(name, &refusal(root.node_kind()));
    Some(defaults(read))
}

/// The problem with a table that a node of this `kind` cannot use.
fn refusal(kind: NodeKind) -> String {
    match kind {
        NodeKind::Standalone => {
            format!(
                "needs an installation; remove it, or set the machine up with `{}` or `{}`",
                Advice::Init,
                Advice::Join
            )
        }
        NodeKind::Site => "is not allowed on a machine of a site; move it to a gateway".to_owned(),
        NodeKind::Gateway => "applies only to a machine of a site; remove it".to_owned(),
        NodeKind::Witness => "has no effect on a witness; remove it".to_owned(),
    }
}

fn check_combination(root: &mut Section<'_>) {
    let kind = root.node_kind();
    let unusable: &[&str] = match kind {
        NodeKind::Standalone => &["arbiter", "local_reads"],
        NodeKind::Site => &["mirror"],
        NodeKind::Gateway => &["home", "arbiter", "local_reads"],
        NodeKind::Witness => &["home", "gateway", "mirror", "arbiter", "local_reads"],
    };
    for name in unusable {
        root.forbid(name, &refusal(kind));
    }
    if !unusable.contains(&"home") && root.peek("home").is_none() {
        root.report(
            "home",
            "is missing; add [home] with the endpoints of the etcd cluster",
        );
    }
    if kind != NodeKind::Standalone {
        return;
    }
    if root.peek("gateway").or(root.peek("mirror")).is_none() {
        root.report(
            "gateway",
            "is missing, so this node has no role; add [gateway.etcd] or [mirror]",
        );
    }
    if root
        .peek("home")
        .and_then(|home| home.get("peers"))
        .is_some()
    {
        root.report(
            "home.peers",
            "has no effect outside a site; remove it (a mirror uses [mirror.standby.peers])",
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
