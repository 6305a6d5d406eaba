//! Who may do what on a cluster: users, roles and permissions, as far as they can be read.
//!
//! Passwords cannot be read. Invariant: an inventory is complete or it is an error; it is read call
//! by call, so a change made meanwhile may be half in it. It changes nothing.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use futures_util::future::try_join_all;
use meridian_etcd_api::{
    EtcdError, Method,
    authpb::{self, permission::Type},
    etcdserverpb::{
        AuthRoleGetRequest, AuthRoleGetResponse, AuthRoleListRequest, AuthRoleListResponse,
        AuthUserGetRequest, AuthUserGetResponse, AuthUserListRequest, AuthUserListResponse,
    },
};
use tonic::Code;

use super::Cluster;
use crate::{CallError, Outcome};

/// Users or roles that are read concurrently.
const CONCURRENT_CALLS: usize = 64;

/// Users and roles of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuthInventory {
    /// Whether callers must be a user.
    pub enabled: bool,
    /// Each user's roles.
    pub users: BTreeMap<String, BTreeSet<String>>,
    /// Each role's permissions.
    pub roles: BTreeMap<String, BTreeSet<Permission>>,
}

/// What a permission allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Access {
    /// Reads.
    Read,
    /// Writes.
    Write,
    /// Both.
    ReadWrite,
}

/// One permission of a role. `range_end` as in etcd's requests: empty for the one key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Permission {
    /// What it allows.
    pub access: Access,
    /// The first key.
    pub key: Vec<u8>,
    /// Where the keys end.
    pub range_end: Vec<u8>,
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let access = match self.access {
            Access::Read => "read",
            Access::Write => "write",
            Access::ReadWrite => "readwrite",
        };
        write!(f, "{access} {}", self.key.escape_ascii())?;
        match self.range_end.as_slice() {
            [] => Ok(()),
            [0] => write!(f, " and every key after it"),
            end => write!(f, " to {}", end.escape_ascii()),
        }
    }
}

impl Cluster {
    /// Every user with its roles, every role with its permissions. A home that keeps no users (the
    /// embedded one) has none.
    ///
    /// # Errors
    /// Where authentication is enabled only a user with the role `root` may read this; else a fault
    /// on the way.
    pub async fn auth_inventory(&self) -> Result<AuthInventory, CallError> {
        let enabled = self.home().auth_enabled().await?;
        let listed = self
            .call(Method::AuthUserList, &AuthUserListRequest {})
            .await;
        let users: AuthUserListResponse = match listed {
            Err(error) if is_unimplemented(&error) => return Ok(AuthInventory::default()),
            listed => listed?,
        };
        let mut inventory = AuthInventory {
            enabled,
            ..AuthInventory::default()
        };
        for names in users.users.chunks(CONCURRENT_CALLS) {
            let calls: Vec<_> = names.iter().map(|name| self.user_roles(name)).collect();
            for (name, roles) in names.iter().zip(try_join_all(calls).await?) {
                inventory.users.extend(Some(name.clone()).zip(roles));
            }
        }
        let request = AuthRoleListRequest {};
        let roles: AuthRoleListResponse = self.call(Method::AuthRoleList, &request).await?;
        for names in roles.roles.chunks(CONCURRENT_CALLS) {
            let calls: Vec<_> = names.iter().map(|n| self.role_permissions(n)).collect();
            for (name, permissions) in names.iter().zip(try_join_all(calls).await?) {
                inventory.roles.extend(Some(name.clone()).zip(permissions));
            }
        }
        Ok(inventory)
    }

    /// None when it was removed after it was listed.
    async fn user_roles(&self, name: &str) -> Result<Option<BTreeSet<String>>, CallError> {
        let request = AuthUserGetRequest { name: name.into() };
        let response = self.call(Method::AuthUserGet, &request).await;
        let user: Option<AuthUserGetResponse> = ignore_error(response, EtcdError::USER_NOT_FOUND)?;
        Ok(user.map(|user| user.roles.into_iter().collect()))
    }

    pub(super) async fn role_permissions(
        &self,
        role: &str,
    ) -> Result<Option<BTreeSet<Permission>>, CallError> {
        let request = AuthRoleGetRequest { role: role.into() };
        let response = self.call(Method::AuthRoleGet, &request).await;
        let role: Option<AuthRoleGetResponse> = ignore_error(response, EtcdError::ROLE_NOT_FOUND)?;
        Ok(role.map(|role| role.perm.into_iter().map(permission).collect()))
    }
}

fn permission(raw: authpb::Permission) -> Permission {
    let access = match raw.perm_type() {
        Type::Read => Access::Read,
        Type::Write => Access::Write,
        Type::Readwrite => Access::ReadWrite,
    };
    Permission {
        access,
        key: raw.key.into(),
        range_end: raw.range_end.into(),
    }
}

fn is_unimplemented(error: &CallError) -> bool {
    error.outcome == Outcome::Rejected && error.code == Code::Unimplemented
}

pub(super) fn ignore_error<T>(
    response: Result<T, CallError>,
    ignored: EtcdError,
) -> Result<Option<T>, CallError> {
    match response {
        Err(error) if error.outcome == Outcome::Rejected && error.message == ignored.message() => Ok(None),
        response => response.map(Some),
    }
}
