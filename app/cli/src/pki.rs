//! `meridian pki`: a simple CA, and certificates for nodes.
//!
//! Any other CA works if it issues the same names: the URI `meridian://REGION/NAME`, the DNS name
//! `node.meridian.internal` and, for a hub, also `hub.meridian.internal`.

mod authority;
mod directory;

use std::path::{Path, PathBuf, absolute};

use anyhow::{Context, Result};
use clap::{Args, Subcommand};
use meridian_delegate::NodeName;
use serde_json::{Value, json};

pub(crate) use authority::{Privilege, Subject};
pub(crate) use directory::{CaDirectory, IfExists, NodeFiles};

use crate::command::{Exit, report, show_warning};

/// The directory that the example configurations use.
const DEFAULT_DIR: &str = ".meridian/pki";
pub(crate) const NODE_DAYS: u32 = 365;
const NODE_DAYS_MAX: u32 = authority::AUTHORITY_DAYS;

#[derive(Args)]
pub(crate) struct Options {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Create a CA and node certificates, by default for the nodes in conf/examples
    #[command(after_help = "\
Examples:
  # Create a CA and certificates for us/hub-1 (a hub) and eu/gateway-1
  meridian pki init
  meridian pki init --dir /etc/meridian/pki --hub us/hub-1 --node eu/gw-1")]
    Init(Init),
    /// Issue or renew a node certificate
    #[command(after_help = "\
Examples:
  meridian pki issue --region eu --name gateway-2
  # Renew a certificate; the node reloads it without a restart
  meridian pki issue --region us --name hub-1 --hub --force")]
    Issue(Issue),
    /// Add a node certificate to the revocation list
    #[command(after_help = "\
Examples:
  meridian pki revoke .meridian/pki/eu/gateway-2.crt")]
    Revoke(Revoke),
}

#[derive(Args)]
struct Init {
    /// Output directory
    #[arg(long, value_name = "DIR", default_value = DEFAULT_DIR)]
    dir: PathBuf,
    /// Non-hub node to issue a certificate for (repeatable)
    #[arg(long = "node", value_name = "REGION/NAME", value_parser = node_name)]
    nodes: Vec<NodeName>,
    /// Hub to issue a certificate for (repeatable)
    #[arg(long = "hub", value_name = "REGION/NAME", value_parser = node_name)]
    hubs: Vec<NodeName>,
    /// Create no node certificates
    #[arg(long, conflicts_with_all = ["nodes", "hubs"])]
    ca_only: bool,
    /// Replace an existing CA. Every node then needs a new certificate
    #[arg(long)]
    force: bool,
}

#[derive(Args)]
struct Issue {
    /// Directory of the certificate authority; the node's files are written below it
    #[arg(long, value_name = "DIR", default_value = DEFAULT_DIR)]
    dir: PathBuf,
    /// The node's region, as in its configuration
    #[arg(long, value_parser = name)]
    region: String,
    /// The node's name, as in its configuration
    #[arg(long, value_parser = name)]
    name: String,
    /// Allow the node to be a hub
    #[arg(long)]
    hub: bool,
    /// Restrict the node to keys with this prefix (repeatable)
    #[arg(long = "prefix", value_name = "PREFIX", conflicts_with = "hub",
          value_parser = clap::builder::NonEmptyStringValueParser::new())]
    prefixes: Vec<String>,
    /// DNS name or IP address for the node's client and admin ports (repeatable)
    #[arg(long = "host", value_name = "HOST", value_parser = authority::host)]
    hosts: Vec<rcgen::SanType>,
    /// Validity period
    #[arg(long, value_name = "DAYS", default_value_t = NODE_DAYS,
          value_parser = clap::value_parser!(u32).range(1..=i64::from(NODE_DAYS_MAX)))]
    days: u32,
    /// Overwrite the node's certificate and key
    #[arg(long)]
    force: bool,
}

#[derive(Args)]
struct Revoke {
    /// Directory of the certificate authority
    #[arg(long, value_name = "DIR", default_value = DEFAULT_DIR)]
    dir: PathBuf,
    /// PEM file of the certificate to revoke
    certificate: PathBuf,
}

pub(crate) fn name(text: &str) -> Result<String, String> {
    meridian_conf::check_name(text).map(|()| text.to_owned())
}

fn node_name(text: &str) -> Result<NodeName, String> {
    let (region, name) = text
        .split_once('/')
        .ok_or("expected REGION/NAME, such as eu/gateway-1")?;
    Ok(NodeName {
        region: self::name(region).map_err(|problem| format!("the region {problem}"))?,
        name: self::name(name).map_err(|problem| format!("the name {problem}"))?,
    })
}

pub(crate) fn execute(options: Options) -> Result<Exit> {
    let (text, value) = match options.command {
        Command::Init(options) => init(options)?,
        Command::Issue(options) => issue(options)?,
        Command::Revoke(options) => revoke(&options)?,
    };
    report(text.trim_end(), value);
    Ok(Exit::Success)
}

fn init(options: Init) -> Result<(String, Value)> {
    let subjects = match options.ca_only {
        true => Vec::new(),
        false => subjects(options.nodes, options.hubs),
    };
    let if_exists = IfExists::from_force(options.force);
    let dir = absolute(&options.dir).context("invalid --dir")?;
    CaDirectory::check_no_overwrite(&dir, &subjects, if_exists)?;
    let ca = CaDirectory::create(&dir, if_exists)?;
    let mut output = format!(
        "wrote {}   CA certificate, for every node\n\
         wrote {}   CA key; do not copy it to the nodes\n",
        display_path(&ca.ca()),
        display_path(&ca.ca_key()),
    );
    let (mut snippets, mut nodes) = (String::new(), Vec::new());
    for subject in &subjects {
        let files = ca.issue(subject, if_exists)?;
        output += &describe_files(subject, &files);
        snippets += &config_snippet(subject, &files);
        nodes.push(files_to_json(subject, &files));
    }
    let value = json!({ "ca": ca.ca().to_string_lossy(), "ca_key": ca.ca_key().to_string_lossy(), "nodes": nodes });
    Ok((output + &snippets, value))
}

/// Defaults to the nodes of the example configurations.
fn subjects(mut nodes: Vec<NodeName>, mut hubs: Vec<NodeName>) -> Vec<Subject> {
    if nodes.is_empty() && hubs.is_empty() {
        hubs.extend(node_name("us/hub-1"));
        nodes.extend(node_name("eu/gateway-1"));
    }
    let hubs = hubs.into_iter().map(|node| (node, Privilege::Hub));
    let nodes = nodes.into_iter().map(|node| (node, Privilege::Node));
    let mut subjects: Vec<Subject> = Vec::new();
    for (node, privilege) in hubs.chain(nodes) {
        // A name that is listed as both is a hub.
        if subjects.iter().all(|known| known.node != node) {
            subjects.push(Subject {
                node,
                privilege,
                days: NODE_DAYS,
                hosts: Vec::new(),
            });
        }
    }
    subjects
}

fn issue(options: Issue) -> Result<(String, Value)> {
    let (region, name) = (options.region, options.name);
    let subject = Subject {
        node: NodeName { region, name },
        privilege: match (options.hub, options.prefixes.is_empty()) {
            (true, _) => Privilege::Hub,
            (false, true) => Privilege::Node,
            (false, false) => Privilege::Restricted(options.prefixes),
        },
        days: options.days,
        hosts: options.hosts,
    };
    let dir = absolute(&options.dir).context("invalid --dir")?;
    let ca = CaDirectory::open(&dir)?;
    let widens = ca.would_widen(&subject);
    let files = ca.issue(&subject, IfExists::from_force(options.force))?;
    if widens {
        show_warning(&format!(
            "the previous certificate of {} was restricted to key prefixes, and the new one allows more \
             keys. To keep the restriction, issue it again with the previous --prefix options",
            subject.node
        ));
    }
    let text = describe_files(&subject, &files) + &config_snippet(&subject, &files);
    Ok((text, files_to_json(&subject, &files)))
}

fn revoke(Revoke { dir, certificate }: &Revoke) -> Result<(String, Value)> {
    let ca = CaDirectory::open(dir)?;
    ca.revoke(certificate)?;
    let text = format!(
        "revoked {}\nCopy {} to the path in `link.crl` on every node. Nodes reload it within 3 seconds.",
        display_path(certificate),
        display_path(&ca.crl())
    );
    Ok((
        text,
        json!({ "revoked": certificate.to_string_lossy(), "crl": ca.crl().to_string_lossy() }),
    ))
}

fn files_to_json(subject: &Subject, files: &NodeFiles) -> Value {
    json!({
        "region": subject.node.region,
        "name": subject.node.name,
        "hub": matches!(subject.privilege, Privilege::Hub),
        "days": subject.days,
        "ca": files.ca.to_string_lossy(),
        "cert": files.cert.to_string_lossy(),
        "key": files.key.to_string_lossy(),
    })
}

fn describe_files(subject: &Subject, files: &NodeFiles) -> String {
    let Subject {
        node,
        privilege,
        days,
        ..
    } = subject;
    let privilege = match privilege {
        Privilege::Node => "",
        Privilege::Restricted(prefixes) => &format!(", restricted to {}", prefixes.join(" and ")),
        Privilege::Hub => ", may be a hub",
    };
    format!(
        "wrote {}   {node}{privilege}, valid for {days} days\nwrote {}   its key\n",
        display_path(&files.cert),
        display_path(&files.key)
    )
}

fn config_snippet(subject: &Subject, files: &NodeFiles) -> String {
    let hubs = match subject.privilege {
        Privilege::Node | Privilege::Restricted(_) => {
            "hubs = [\"127.0.0.1:7379\"]   # HOST:PORT of your hubs\n"
        }
        Privilege::Hub => "",
    };
    let NodeFiles { ca, cert, key } = files;
    let quoted = |path: &Path| format!("{:?}", path.display().to_string());
    let crl = ca.with_extension("crl");
    let crl = match crl.exists() {
        true => format!("crl = {}\n", quoted(&crl)),
        false => String::new(),
    };
    format!(
        "\nFor the configuration of {}:\n\n[link]\n{hubs}ca = {}\ncert = {}\nkey = {}\n{crl}",
        subject.node,
        quoted(ca),
        quoted(cert),
        quoted(key)
    )
}

/// Shortens paths under the current directory.
fn display_path(path: &Path) -> String {
    let here = std::env::current_dir().unwrap_or_default();
    path.strip_prefix(here)
        .unwrap_or(path)
        .display()
        .to_string()
}

#[cfg(test)]
mod tests;
