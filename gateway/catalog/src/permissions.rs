//! The tokens that protect the catalog. They apply to every protocol, so that none is a way around them.

use serde::{Deserialize, Serialize};

/// The problem that a frontend reports while ACLs are on, and [`Store::are_tokens_exposed`](crate::store::Store::are_tokens_exposed).
pub const TOKENS_EXPOSED: &str = "ACLs are enabled but etcd authentication is not, so any client that reaches etcd directly can \
    read all tokens and passwords. Enable etcd authentication (docs/security.md)";

/// The result of looking up a secret.
pub enum Token {
    /// No tokens are in use.
    NotNeeded,
    /// No token has this secret.
    Unknown,
    /// The token has these rights.
    Known(Box<dyn Rights>),
}

/// What a rule applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resource {
    /// A stored value.
    Key,
    /// The instances of a service.
    Service,
}

/// What a client wants to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Read or watch.
    Read,
    /// Create, change or delete.
    Write,
}

/// A rule for all names that start with a prefix. The rule with the longest prefix decides.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    /// What the names are.
    pub resource: Resource,
    /// The start of the names.
    pub prefix: String,
    /// `None` denies all access.
    pub access: Option<Access>,
}

/// A token that an operator has created for some namespaces. Its secret is the password.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NamespaceLogin {
    /// Identifies it in commands and in the audit log.
    #[serde(rename = "name")]
    pub name: String,
    /// The namespaces that it may read.
    #[serde(rename = "read")]
    pub read: Vec<String>,
    /// The namespaces that it may read and write.
    #[serde(rename = "write")]
    pub write: Vec<String>,
}

/// What an operator sees of a token that works only once it is confirmed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnconfirmedToken {
    /// Its set, a dot, and its accessor id.
    pub name: String,
    /// What its author wrote about it.
    pub description: String,
    /// When it was created, in the form of RFC 3339.
    pub created: String,
    /// Its roles, policies and identities.
    pub rights: Vec<String>,
}

/// The rights of one token at one moment.
pub trait Rights: Send + Sync {
    /// Names the token in the audit log. It is not a secret, and can be empty.
    fn user(&self) -> &str;

    /// Decides on access to a name in a region.
    fn allows(&self, region: &str, resource: Resource, name: &str, access: Access) -> bool;

    /// Whether the token is a [`NamespaceLogin`].
    fn is_login(&self) -> bool;
}
