//! The `meridian` commands that messages advise.
//!
//! A message names a command by formatting an [`Advice`], and never spells it out. A test of the binary parses every
//! variant with the real command line, so a renamed command or option cannot leave wrong advice behind.

use std::fmt;

/// An argument of a command: a real value, or a placeholder in capitals.
pub type Argument<'a> = &'a (dyn fmt::Display + Sync);

/// A command for an operator. It is displayed as the operator types it, without quotes.
///
/// A variant without data may be incomplete, because a sentence can name a command without its arguments.
#[derive(Clone, Copy, strum::EnumCount)]
#[allow(
    missing_docs,
    reason = "each variant is named after the command that it displays"
)]
pub enum Advice<'a> {
    Config,
    ConfigSet,
    /// The argument is one or more `KEY=VALUE`.
    ConfigSetTo(Argument<'a>),
    ConfigShow,
    ConfigShowDefaults,
    ConfigUnset(Argument<'a>),
    Credentials(Argument<'a>),
    CredentialsList,
    CredentialsRenew(Argument<'a>),
    CredentialsRetireRoot,
    CredentialsRevoke(Argument<'a>),
    CredentialsRotateRoot,
    Dev,
    Doctor,
    Failover,
    FailoverDryRun(Argument<'a>),
    /// The argument is what a protocol can generate.
    Generate(Argument<'a>),
    History,
    Init,
    Join,
    Leave,
    LeaveAll,
    LoginsDelete(Argument<'a>),
    LoginsList,
    LoginsReview,
    LostWrites,
    LostWritesAcknowledge,
    LostWritesExport,
    LostWritesOf(Argument<'a>),
    MirrorBootstrap,
    MirrorPromote,
    MirrorVerify,
    Pause,
    Recover,
    RecoverDryRun,
    Remove,
    RemoveFormerStolen(Argument<'a>),
    RemoveMachine(Argument<'a>),
    RemoveStolen(Argument<'a>),
    RemoveToken(Argument<'a>),
    Restore,
    RestoreAllSites,
    Resume,
    Run,
    RunDryRun,
    RunIn(Argument<'a>),
    Status,
    StatusDetails,
    Switchover,
    SwitchoverDryRun,
    SwitchoverTo(Argument<'a>),
    Token,
    TokenForSite,
    TokenForWitness(Argument<'a>),
    /// The arguments are the witness's region and its host.
    TokenForWitnessAt(Argument<'a>, Argument<'a>),
    TokenList,
    TokenRevoke(Argument<'a>),
}

impl fmt::Display for Advice<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("meridian ")?;
        match self {
            Self::Config => write!(f, "config"),
            Self::ConfigSet => write!(f, "config set"),
            Self::ConfigSetTo(settings) => write!(f, "config set {settings}"),
            Self::ConfigShow => write!(f, "config show"),
            Self::ConfigShowDefaults => write!(f, "config show --defaults"),
            Self::ConfigUnset(key) => write!(f, "config unset {key}"),
            Self::Credentials(client) => write!(f, "credentials {client}"),
            Self::CredentialsList => write!(f, "credentials --list"),
            Self::CredentialsRenew(client) => write!(f, "credentials {client} --out DIR"),
            Self::CredentialsRetireRoot => write!(f, "credentials --retire-root"),
            Self::CredentialsRevoke(client) => write!(f, "credentials {client} --revoke"),
            Self::CredentialsRotateRoot => write!(f, "credentials --rotate-root"),
            Self::Dev => write!(f, "dev"),
            Self::Doctor => write!(f, "doctor"),
            Self::Failover => write!(f, "move failover"),
            Self::FailoverDryRun(region) => {
                write!(f, "move failover --to {region} --accept-loss any --dry-run")
            }
            Self::Generate(what) => write!(f, "generate {what}"),
            Self::History => write!(f, "history"),
            Self::Init => write!(f, "init"),
            Self::Join => write!(f, "join"),
            Self::Leave => write!(f, "leave"),
            Self::LeaveAll => write!(f, "leave --all"),
            Self::LoginsDelete(name) => write!(f, "logins delete {name}"),
            Self::LoginsList => write!(f, "logins list"),
            Self::LoginsReview => write!(f, "logins review"),
            Self::LostWrites => write!(f, "lost-writes"),
            Self::LostWritesAcknowledge => write!(f, "lost-writes --acknowledge"),
            Self::LostWritesExport => write!(f, "lost-writes --export"),
            Self::LostWritesOf(machine) => write!(f, "lost-writes --machine {machine}"),
            Self::MirrorBootstrap => write!(f, "mirror bootstrap"),
            Self::MirrorPromote => write!(f, "mirror promote"),
            Self::MirrorVerify => write!(f, "mirror verify"),
            Self::Pause => write!(f, "move pause"),
            Self::Recover => write!(f, "recover"),
            Self::RecoverDryRun => write!(f, "recover --dry-run"),
            Self::Remove => write!(f, "remove"),
            Self::RemoveFormerStolen(machine) => write!(f, "remove {machine} --former --stolen"),
            Self::RemoveMachine(machine) => write!(f, "remove {machine}"),
            Self::RemoveStolen(machine) => write!(f, "remove {machine} --stolen"),
            Self::RemoveToken(token) => write!(f, "remove --token {token} --stolen"),
            Self::Restore => write!(f, "restore"),
            Self::RestoreAllSites => write!(f, "restore --from URL --all-sites --yes"),
            Self::Resume => write!(f, "move resume"),
            Self::Run => write!(f, "run"),
            Self::RunDryRun => write!(f, "run --dry-run"),
            Self::RunIn(dir) => write!(f, "run --dir {dir}"),
            Self::Status => write!(f, "status"),
            Self::StatusDetails => write!(f, "status --details"),
            Self::Switchover => write!(f, "move switchover"),
            Self::SwitchoverDryRun => write!(f, "move switchover --dry-run"),
            Self::SwitchoverTo(region) => write!(f, "move switchover --to {region}"),
            Self::Token => write!(f, "token"),
            Self::TokenForSite => write!(f, "token --site REGION"),
            Self::TokenForWitness(region) => write!(f, "token --witness {region}"),
            Self::TokenForWitnessAt(region, host) => {
                write!(f, "token --witness {region} --host {host}")
            }
            Self::TokenList => write!(f, "token --list"),
            Self::TokenRevoke(id) => write!(f, "token --revoke {id}"),
        }
    }
}
