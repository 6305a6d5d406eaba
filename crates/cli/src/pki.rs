//! `meridian pki`: an authority for development, and certificates for nodes.
//!
//! For production, any authority does that issues the same names: the URI
//! `meridian://REGION/NAME`, the DNS name `node.meridian.internal`, and `hub.meridian.internal` too
//! where the node may be a hub. Nothing is overwritten unless `--force` says so.

mod authority;
mod folder;

use std::{
    io,
    path::{Path, PathBuf, absolute},
};

use anyhow::{Context, Result};
use clap::{Args, Subcommand};
use meridian_delegate::NodeName;

pub(crate) use authority::{Privilege, Subject};
pub(crate) use folder::{Existing, CaDirectory, NodeFiles};

use crate::{Exit, show};

/// The folder that the examples name.
const DEFAULT_DIR: &str = ".meridian/pki";

/// Long enough not to be in the way of development, short enough to be renewed once by whoever
/// forgot it.
pub(crate) const NODE_DAYS: u32 = 365;

/// A node's certificate need not outlast its authority.
const NODE_DAYS_MAX: u32 = authority::AUTHORITY_DAYS;

/// Options of `pki`.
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

fn name(text: &str) -> Result<String, String> {
    meridian_conf::check_name(text).map(|()| text.to_owned())
}

fn node_name(text: &str) -> Result<NodeName, String> {
    let (region, name) = text
        .split_once('/')
        .ok_or("give REGION/NAME, as in eu/gateway-1")?;
    Ok(NodeName {
        region: self::name(region).map_err(|problem| format!("the region {problem}"))?,
        name: self::name(name).map_err(|problem| format!("the name {problem}"))?,
    })
}

pub(crate) fn execute(options: Options) -> Result<Exit> {
    let output = match options.command {
        Command::Init(options) => init(options)?,
        Command::Issue(options) => issue(options)?,
        Command::Revoke(options) => revoke(&options)?,
    };
    show(output.trim_end());
    Ok(Exit::Success)
}

fn init(options: Init) -> Result<String> {
    let Init {
        dir,
        nodes,
        hubs,
        force,
    } = options;
    let subjects = subjects(nodes, hubs);
    let existing = Existing::from_force(force);
    let dir = absolute(&dir).context("find --dir")?;
    CaDirectory::check_free(&dir, &subjects, existing)?;
    let ca = CaDirectory::create(&dir, existing)?;
    let mut output = format!(
        "wrote {}   the authority, which every node trusts\n\
         wrote {}   its key, which signs certificates: keep it off the nodes\n",
        display_path(&ca.ca()),
        display_path(&ca.ca_key()),
    );
    let issued = subjects.iter().map(|subject| {
        let files = ca.issue(subject, existing)?;
        Ok((subject, files))
    });
    let issued = issued.collect::<Result<Vec<_>>>()?;
    for (subject, files) in &issued {
        output += &describe_files(subject, files);
    }
    for (subject, files) in &issued {
        output += &config_snippet(subject, files);
    }
    Ok(output)
}

/// Who gets a certificate: the nodes of the examples, unless others are named.
fn subjects(nodes: Vec<NodeName>, hubs: Vec<NodeName>) -> Vec<Subject> {
    let subject = |node: NodeName, right| Subject {
        node,
        privilege: right,
        days: NODE_DAYS,
    };
    let of_examples = nodes.is_empty() && hubs.is_empty();
    if of_examples {
        let named = |region: &str, name: &str| NodeName {
            region: region.to_owned(),
            name: name.to_owned(),
        };
        return vec![
            subject(named("us", "hub-1"), Privilege::Hub),
            subject(named("eu", "gateway-1"), Privilege::Node),
        ];
    }
    let hubs = hubs.into_iter().map(|node| subject(node, Privilege::Hub));
    let nodes = nodes.into_iter().map(|node| subject(node, Privilege::Node));
    let mut subjects: Vec<Subject> = Vec::new();
    for one in hubs.chain(nodes) {
        // A hub that is named as a node too is a hub.
        if subjects.iter().all(|known| known.node != one.node) {
            subjects.push(one);
        }
    }
    subjects
}

fn issue(options: Issue) -> Result<String> {
    let Issue {
        dir,
        region,
        name,
        hub,
        prefixes,
        days,
        force,
    } = options;
    let subject = Subject {
        node: NodeName { region, name },
        privilege: match (hub, prefixes.is_empty()) {
            (true, _) => Privilege::Hub,
            (false, true) => Privilege::Node,
            (false, false) => Privilege::Restricted(prefixes),
        },
        days,
    };
    let dir = absolute(&dir).context("find --dir")?;
    let files = CaDirectory::open(&dir)?.issue(&subject, Existing::from_force(force))?;
    Ok(describe_files(&subject, &files) + &config_snippet(&subject, &files))
}

fn revoke(Revoke { dir, certificate }: &Revoke) -> Result<String> {
    let ca = CaDirectory::open(dir)?;
    ca.revoke(certificate)?;
    Ok(format!(
        "revoked {}\nCopy {} to the path in `link.crl` on every node. Nodes reload it within 3 seconds.",
        display_path(certificate),
        display_path(&ca.crl())
    ))
}

fn describe_files(subject: &Subject, files: &NodeFiles) -> String {
    let Subject { node, privilege: right, days } = subject;
    let right = match right {
        Privilege::Node => "",
        Privilege::Restricted(prefixes) => &format!(", restricted to {}", prefixes.join(" and ")),
        Privilege::Hub => ", may be a hub",
    };
    format!(
        "wrote {}   {node}{right}, good for {days} days\nwrote {}   its key\n",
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

/// A path as a person would type it here.
fn display_path(path: &Path) -> String {
    let here = std::env::current_dir();
    let short = |here: PathBuf| path.strip_prefix(here).map(Path::to_owned);
    match here.map(short) {
        Ok(Ok(short)) => short.display().to_string(),
        Ok(Err(_)) | Err(io::Error { .. }) => path.display().to_string(),
    }
}

#[cfg(test)]
mod tests;
