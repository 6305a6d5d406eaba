//! Authenticates a developer, and limits the request to what their own protocol allows (decision 0052).
//!
//! Anyone who reaches the admin port gets here. Whatever this file does not allow is refused.

use meridian_catalog::catalog::Instance;
use meridian_frontend::DeveloperLogin;
use meridian_history::{
    Error, Operation, Permissions,
    protocol::{CatalogView, Command, HistoryRequest, Names},
};
use meridian_home::cluster::{Access, Cluster, Credentials};
use meridian_keyspace::KeyRange;
use meridian_runtime::unescape;

use crate::node::Node;

/// How many keys or changes a developer gets with one request.
pub(crate) const LIMIT_MAX: usize = 1000;

/// A rejected user appears in the audit log.
const USER_BYTES_MAX: usize = 256;

const REJECTED_USER: &str =
    "authentication failed: etcd rejects this user or password, or its authentication is off";
const REJECTED_TOKEN: &str = "authentication failed: this node has no login with this secret";

/// An authenticated developer.
pub(crate) struct Developer {
    /// The home, with the login that the protocol's own port would use.
    pub(crate) cluster: Cluster,
    credential: Credential,
}

enum Credential {
    User(EtcdUser),
    Token(Box<dyn DeveloperLogin>),
    /// A token for the catalog, as each protocol that accepts it sees it. It has no right to any key.
    Services(Vec<Box<dyn DeveloperLogin>>),
}

/// The ranges that etcd has just reported for a user. etcd itself checks each write again.
struct EtcdUser {
    name: String,
    readable: Vec<KeyRange>,
    writable: Vec<KeyRange>,
}

impl Developer {
    /// Checks the credential that belongs to the request's names. The replica must have caught up, so that a
    /// deleted token is unknown.
    pub(crate) async fn log_in(node: &Node, request: &HistoryRequest) -> Result<Self, Error> {
        match (&request.names, &request.login, &request.token) {
            (Names::Etcd, Some((user, password)), None) => {
                Self::with_etcd_user(node, user, password).await
            }
            (Names::Protocol(protocol), None, Some(secret)) if !secret.is_empty() => {
                let login = node
                    .frontends
                    .iter()
                    .find(|(title, _)| title.eq_ignore_ascii_case(protocol))
                    .and_then(|(_, frontend)| frontend.log_in(secret))
                    .ok_or_else(|| Error::Login(REJECTED_TOKEN.to_owned()))?;
                Ok(Self {
                    cluster: node.engine.cluster().clone(),
                    credential: Credential::Token(login),
                })
            }
            (Names::Services, None, Some(secret)) if !secret.is_empty() => {
                let logins: Vec<_> = node
                    .frontends
                    .iter()
                    .filter_map(|(_, frontend)| frontend.log_in(secret))
                    .collect();
                if logins.is_empty() {
                    return Err(Error::Login(REJECTED_TOKEN.to_owned()));
                }
                Ok(Self {
                    cluster: node.engine.cluster().clone(),
                    credential: Credential::Services(logins),
                })
            }
            _ => Err(denied(
                "permission denied: etcd's keys need an etcd user, and other names need a token of their protocol",
            )),
        }
    }

    async fn with_etcd_user(node: &Node, name: &str, password: &str) -> Result<Self, Error> {
        if name.len() > USER_BYTES_MAX {
            return Err(Error::Login(REJECTED_USER.to_owned()));
        }
        let credentials = Credentials::new(name, password);
        let cluster = Cluster::new(node.engine.home().clone(), Some(credentials));
        match cluster.login_metadata().await {
            // While its authentication is off, etcd issues no token and would accept every call.
            Ok(metadata) if metadata.is_empty() => {
                return Err(Error::Login(REJECTED_USER.to_owned()));
            }
            Ok(_) => {}
            Err(error) if error.is_auth_required() => {
                return Err(Error::Login(REJECTED_USER.to_owned()));
            }
            Err(error) => return Err(error.into()),
        }
        let permissions = cluster.user_permissions(name).await?;
        let ranges_for = |access: Access| -> Vec<KeyRange> {
            permissions
                .iter()
                .filter(|permission| [access, Access::ReadWrite].contains(&permission.access))
                .map(|permission| KeyRange::from_wire(&permission.key, &permission.range_end))
                .collect()
        };
        let user = EtcdUser {
            name: name.to_owned(),
            readable: ranges_for(Access::Read),
            writable: ranges_for(Access::Write),
        };
        Ok(Self {
            cluster,
            credential: Credential::User(user),
        })
    }

    /// Returns the name for the audit log and the history.
    pub(crate) fn name(&self) -> String {
        let user = match &self.credential {
            Credential::User(user) => user.name.as_str(),
            Credential::Token(login) => login.user(),
            Credential::Services(logins) => logins.first().map_or("", |login| login.user()),
        };
        format!("developer {user}").trim_end().to_owned()
    }

    /// Whether the permissions are etcd's own. A prefix may then contain keys that the login cannot read.
    pub(crate) fn is_etcd_user(&self) -> bool {
        matches!(self.credential, Credential::User(_))
    }

    /// Returns a key that an etcd user may read, because the start of a prefix need not be one.
    pub(crate) fn first_readable_key(&self) -> Option<&[u8]> {
        match &self.credential {
            Credential::User(user) => Some(user.readable.first()?.span().start),
            Credential::Token(_) | Credential::Services(_) => None,
        }
    }

    pub(crate) fn may_see(&self, instance: &Instance) -> bool {
        self.catalog_logins()
            .iter()
            .any(|login| login.may_see(instance))
    }

    pub(crate) fn may_change(&self, instance: &Instance) -> bool {
        self.catalog_logins()
            .iter()
            .any(|login| login.may_change(instance))
    }

    fn catalog_logins(&self) -> &[Box<dyn DeveloperLogin>] {
        match &self.credential {
            Credential::Services(logins) => logins,
            Credential::User(_) | Credential::Token(_) => &[],
        }
    }

    /// Refuses what only operators may ask for, and a request for one key without the permission.
    pub(crate) fn check(&self, request: &HistoryRequest) -> Result<(), Error> {
        let operations: &[Operation] = match &request.command {
            Command::Undo(undo) if undo.access => return Err(for_operators("access")),
            Command::List { .. }
            | Command::Search { .. }
            | Command::Export { .. }
            | Command::Read(_)
            | Command::History(_)
            | Command::Undo(_)
            | Command::Titles
            | Command::Get => &[Operation::Read],
            Command::Write(_) | Command::Import(_) => &[Operation::Read, Operation::Write],
            // These check each instance instead.
            Command::Catalog(CatalogView::Summary | CatalogView::Service)
            | Command::Instance(_) => &[],
            Command::Owners | Command::Listeners | Command::Catalog(CatalogView::Query) => {
                return Err(for_operators("command"));
            }
        };
        // The permissions are those in this node's region, and say nothing about Meridian's own keys.
        if request.datacenter.is_some() {
            return Err(for_operators("datacenter"));
        } else if request.reserved {
            return Err(for_operators("reserved"));
        } else if request.prefix {
            // The job checks each name under a prefix.
            return Ok(());
        }
        let name = unescape(&request.key);
        let missing = operations
            .iter()
            .find(|operation| !self.allows(**operation, &name));
        match missing {
            Some(Operation::Write) => Err(denied(
                "permission denied: this login may not write this key. Ask an operator for the permission",
            )),
            Some(Operation::Read | Operation::List) => Err(denied(
                "permission denied: this login may not read this key. Ask an operator for the permission",
            )),
            None => Ok(()),
        }
    }
}

impl Permissions for Developer {
    fn allows(&self, operation: Operation, name: &[u8]) -> bool {
        match &self.credential {
            Credential::User(user) => {
                let ranges = match operation {
                    Operation::Read | Operation::List => &user.readable,
                    Operation::Write => &user.writable,
                };
                ranges.iter().any(|range| range.contains(name))
            }
            Credential::Token(login) => login.allows(operation, name),
            Credential::Services(_) => false,
        }
    }

    fn value_bytes_max(&self) -> usize {
        match &self.credential {
            Credential::User(_) | Credential::Services(_) => usize::MAX,
            Credential::Token(login) => login.value_bytes_max(),
        }
    }
}

fn denied(text: &str) -> Error {
    Error::Denied(text.to_owned())
}

fn for_operators(field: &str) -> Error {
    Error::Denied(format!(
        "{field}: permission denied, because only operators may ask for this"
    ))
}
