//! The tokens that protect the catalog. They apply to every protocol, so that none is a way around them.

/// The problem that a frontend reports while ACLs are on and etcd's authentication is off.
pub const TOKENS_EXPOSED: &str = "ACLs are enabled but etcd authentication is not, so any etcd client can get all tokens and \
    passwords from a snapshot. Enable etcd authentication (docs/security.md)";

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

/// The rights of one token at one moment.
pub trait Rights: Send + Sync {
    /// Names the token in the audit log. It is not a secret, and can be empty.
    fn user(&self) -> &str;

    /// Decides on access to a name in a region.
    fn allows(&self, region: &str, resource: Resource, name: &str, access: Access) -> bool;
}
