//! `[gateway.acl]`: the tokens and logins that the protocols of the service catalog share.

use crate::{
    section::tables,
    values::{Secret, boolean, one_of, secret},
};

tables! {
    /// The ACLs of the service catalog's protocols. Of all gateways' `default_policy` and `enable_key_list_policy`, the
    /// strictest apply.
    pub struct Acl {
        /// What applies where a token has no rule.
        default_policy: DefaultPolicy = or("deny", one_of(DEFAULT_POLICIES)),
        /// Listing keys needs the `list` permission on the prefix.
        enable_key_list_policy: bool = or(false, boolean()),
        /// The token of requests that have none. Defaults to the anonymous token.
        default_token: Option<Secret> = optional(secret()),
        /// The token of DNS queries. Defaults to `default_token`.
        dns_token: Option<Secret> = optional(secret()),
    }
}

/// What applies where a token has no rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DefaultPolicy {
    /// Nothing is allowed.
    Deny,
    /// Everything is allowed, except access to the ACLs themselves.
    Allow,
}

const DEFAULT_POLICIES: &[(&str, DefaultPolicy)] = &[
    ("deny", DefaultPolicy::Deny),
    ("allow", DefaultPolicy::Allow),
];
