//! The errors and warnings of `meridian init` and `meridian join`.

use std::{error::Error, fmt, io, net::SocketAddr, path::PathBuf};

use crate::{directory::Directory, protocol::Refusal, record::Role};
use meridian_advice::Advice;

/// A failure that describes itself, and that no caller has to distinguish from others.
pub type Cause = Box<dyn Error + Send + Sync>;

/// Why a machine cannot be set up. Machines are named as `REGION/NAME`.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the message of each variant describes it")]
pub enum SetupError {
    #[error("{} belongs to another installation. Choose another --dir", .0.display())]
    OtherInstallation(PathBuf),
    #[error("{} belongs to a removed machine. Move it away, or choose another --dir", .0.display())]
    RemovedMachine(PathBuf),
    #[error("{} exists. Move it away, or choose another --dir", .0.display())]
    ForeignData(PathBuf),
    #[error("{} exists, and is not overwritten", .0.display())]
    ForeignConfig(PathBuf, #[source] Cause),
    #[error(
        "{} has a node's data but no {}. Restore that file, or choose another --dir",
        .0.display(),
        Directory::CONFIG
    )]
    MissingConfig(PathBuf),
    #[error(
        "{} is already set up as {role} {id} at {address}, with other options. Repeat those, or choose another --dir",
        .dir.display()
    )]
    OtherOptions {
        dir: PathBuf,
        role: Role,
        id: String,
        address: String,
    },
    #[error(
        "{} belongs to {role} {id}, but the token or --name is for another machine. Correct that, or choose another --dir",
        .dir.display()
    )]
    OtherMachine {
        dir: PathBuf,
        role: Role,
        id: String,
    },
    #[error(
        "a {role} cannot change its address. Run `{remove_machine}` on a hub if you have not yet, and join with a new token and an empty directory", remove_machine = Advice::RemoveMachine(.id)
    )]
    CannotMove { role: Role, id: String },
    #[error("cannot find this machine's address. Pass --address")]
    NoAddress(#[source] io::Error),
    #[error("cannot read {what}: {problem}")]
    Unreadable { what: &'static str, problem: String },
    #[error("cannot use --issuer-cert and --issuer-key")]
    UnusableIssuer(#[source] Cause),
    /// The machine has failed these checks.
    #[error("{}", as_lines(.0))]
    Unfit(Vec<Obstacle>),
    #[error(
        "this machine's clock differs from the hub's by {seconds} s. Synchronize the clocks, for example with NTP"
    )]
    ClockSkew { seconds: i64 },
    #[error("cannot create {}", .0.display())]
    CannotCreate(PathBuf, #[source] io::Error),
    #[error("another command is setting up {}. Repeat this one afterwards", .0.display())]
    Locked(PathBuf),
    /// No hub has responded, or a hub has refused the request.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// A file, a key, an option or the etcd program is unusable.
    #[error(transparent)]
    Failed(Cause),
}

/// Why a node could not run on this machine.
#[derive(Debug, thiserror::Error)]
pub enum Obstacle {
    /// One of the machine's ports cannot be bound.
    #[error(
        "cannot bind {address}: {error}. Stop the process that uses it, or choose another {option}"
    )]
    Port {
        /// The option that has chosen the port.
        option: &'static str,
        /// The port, with the address on which the node listens.
        address: SocketAddr,
        /// Why the port cannot be bound.
        error: io::Error,
    },
    /// The machine's disk is full, or not writable.
    #[error("{0}. Fix that, or choose another --dir")]
    Disk(String),
    /// The machine's etcd program is missing, or has an unsupported version.
    #[error("{0}")]
    Etcd(String),
}

/// What the operator should know about a set-up that continues.
#[derive(Debug)]
pub enum Warning {
    /// The hubs that a token names have not sent their record, for this reason.
    UnusableHubs(String),
    /// No hub can admit the machine yet, for this reason.
    WaitingToJoin(String),
    /// The machine's etcd and the hub's differ in their minor version.
    OtherEtcdVersion {
        /// The version on this machine.
        own: String,
        /// The version on the hub.
        theirs: String,
        /// The machine's configuration file.
        config: PathBuf,
    },
    /// A restored installation uses the CA key of a hub of the old installation.
    InheritedKey,
    /// A restore has this consequence.
    Restore(String),
}

impl SetupError {
    pub(super) fn failed(cause: impl Into<Cause>) -> Self {
        Self::Failed(cause.into())
    }
}

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::UnusableHubs(reason) => write!(f, "cannot use the hubs in the token: {reason}"),
            Self::WaitingToJoin(reason) => write!(f, "waiting to join: {reason}"),
            Self::OtherEtcdVersion { own, theirs, config } => write!(
                f,
                "this machine has etcd {own}, but the hub has {theirs}. The older one cannot join a site or an arbiter that the newer one \
                 has created. Unless you are upgrading, install {theirs} and set etcd.binary in {} before you start the node",
                config.display()
            ),
            Self::InheritedKey => f.write_str(
                &format!("the chain of CAs is full, so this machine gets the key of an old hub. The old installation accepts its `{}`", Advice::Credentials(&"NAME")),
            ),
            Self::Restore(consequence) => f.write_str(consequence),
        }
    }
}

/// Joins the obstacles so that each appears on its own line, as a separate error.
fn as_lines(obstacles: &[Obstacle]) -> String {
    let lines: Vec<_> = obstacles.iter().map(Obstacle::to_string).collect();
    lines.join("\nerror: ")
}
