//! Users, roles and token checks. With authentication enabled, managing users and roles needs the role
//! `root`.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use futures_util::future::try_join_all;
use meridian_etcd_api::{
    EtcdError, Method,
    authpb::{
        permission::Type,
        {self},
    },
    etcdserverpb::{
        AuthRoleGetRequest, AuthRoleGetResponse, AuthRoleListRequest, AuthRoleListResponse,
        AuthUserGetRequest, AuthUserGetResponse, AuthUserListRequest, AuthUserListResponse,
        RangeRequest, RequestOp, TxnRequest, TxnResponse, request_op::Request,
    },
};
use prost::Message;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tonic::{Code, metadata::AsciiMetadataValue};

use super::{Cluster, ReadRange, decode};
use crate::{Call, CallError, Home, Outcome, Reply, ResponseHeader};

/// Maximum number of users or roles that are read concurrently.
const CONCURRENT_CALLS: usize = 64;

/// The deadline of a [`TokenCheck`] call. etcd blocks a call until its deadline if the token contains a
/// future raft index.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Users and roles of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthInventory {
    /// Whether authentication is enabled.
    #[serde(rename = "enabled")]
    pub enabled: bool,
    /// Each user's roles.
    #[serde(rename = "users")]
    pub users: BTreeMap<String, BTreeSet<String>>,
    /// Each role's permissions.
    #[serde(rename = "roles")]
    pub roles: BTreeMap<String, BTreeSet<Permission>>,
}

/// What a permission allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Access {
    /// Reads.
    #[serde(rename = "Read")]
    Read,
    /// Writes.
    #[serde(rename = "Write")]
    Write,
    /// Both.
    #[serde(rename = "ReadWrite")]
    ReadWrite,
}

/// One permission of a role.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Permission {
    /// What it allows.
    #[serde(rename = "access")]
    pub access: Access,
    /// The first key.
    #[serde(rename = "key")]
    pub key: Vec<u8>,
    /// The exclusive end; empty for a single key, one zero byte for no end.
    #[serde(rename = "range_end")]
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
    /// Lists all users and roles. This takes many calls, so a concurrent change may be included in part.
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
            let calls: Vec<_> = names.iter().map(|name| self.role(name)).collect();
            for (name, permissions) in names.iter().zip(try_join_all(calls).await?) {
                inventory.roles.extend(Some(name.clone()).zip(permissions));
            }
        }
        Ok(inventory)
    }

    /// Returns the permissions of all roles of a user. etcd allows this for a user's own name.
    pub async fn user_permissions(&self, name: &str) -> Result<Vec<Permission>, CallError> {
        let roles = Vec::from_iter(self.user_roles(name).await?.unwrap_or_default());
        if roles.iter().any(|role| role == "root") {
            return Ok(vec![Permission::all_keys()]);
        }
        let mut permissions = Vec::new();
        for roles in roles.chunks(CONCURRENT_CALLS) {
            let calls: Vec<_> = roles.iter().map(|role| self.role(role)).collect();
            permissions.extend(try_join_all(calls).await?.into_iter().flatten().flatten());
        }
        Ok(permissions)
    }

    /// Returns `None` if the user was deleted after it was listed.
    async fn user_roles(&self, name: &str) -> Result<Option<BTreeSet<String>>, CallError> {
        let request = AuthUserGetRequest { name: name.into() };
        let response = self.call(Method::AuthUserGet, &request).await;
        let user: Option<AuthUserGetResponse> = ignore_error(response, EtcdError::USER_NOT_FOUND)?;
        Ok(user.map(|user| user.roles.into_iter().collect()))
    }

    /// Returns a role's permissions, or `None` if it does not exist. Linearizable.
    pub async fn role(&self, role: &str) -> Result<Option<BTreeSet<Permission>>, CallError> {
        let request = AuthRoleGetRequest { role: role.into() };
        let response = self.call(Method::AuthRoleGet, &request).await;
        let role: Option<AuthRoleGetResponse> = ignore_error(response, EtcdError::ROLE_NOT_FOUND)?;
        Ok(role.map(|role| role.perm.into_iter().map(permission).collect()))
    }
}

pub(super) fn permission(raw: authpb::Permission) -> Permission {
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
        Err(error) if error.is(ignored) => Ok(None),
        response => response.map(Some),
    }
}

impl Permission {
    /// Reads and writes of every key.
    pub fn all_keys() -> Self {
        Self {
            access: Access::ReadWrite,
            key: vec![0],
            range_end: vec![0],
        }
    }
}

/// Checks a client's token against etcd. The calls carry no other credential.
#[derive(Clone, Copy)]
pub struct TokenCheck<'a> {
    /// The cluster.
    pub home: &'a dyn Home,
    /// The token, as the client sent it.
    pub token: &'a [u8],
}

impl TokenCheck<'_> {
    /// Succeeds if etcd accepts the token. This also resets the idle timer of a simple token.
    pub async fn validate(self) -> Result<(), CallError> {
        // An empty transaction needs no permission, but a lagging member may answer it and accept a
        // token that is no longer valid. So also send a linearizable read. "Permission denied" for that
        // read counts as success, because etcd checks the token before the permission.
        let lowest_key = [ReadRange {
            key: vec![0],
            range_end: Vec::new(),
        }];
        let (empty, read) = tokio::join!(self.read_index(&[]), self.read_index(&lowest_key));
        empty?;
        is_permitted(read).map(drop)
    }

    /// Returns the cluster's revision if the token may read all of `ranges`. The call is
    /// linearizable unless `ranges` is empty. It reads no keys: etcd checks the permissions for both
    /// branches of a transaction, and runs only the empty one.
    pub async fn read_index(self, ranges: &[ReadRange]) -> Result<ResponseHeader, CallError> {
        let read = |range: &ReadRange| RequestOp {
            request: Some(Request::RequestRange(RangeRequest {
                key: range.key.clone().into(),
                range_end: range.range_end.clone().into(),
                ..Default::default()
            })),
        };
        let request = TxnRequest {
            failure: ranges.iter().map(read).collect(),
            ..Default::default()
        };
        let response: TxnResponse = decode(self.call(Method::KvTxn, request).await?.message)?;
        Ok(ResponseHeader::from_etcd(response.header))
    }

    /// Whether the token belongs to the user `name`, or to any user with the role `root`.
    pub async fn is_user_or_root(self, name: &str) -> Result<bool, CallError> {
        let request = AuthUserGetRequest { name: name.into() };
        is_permitted(self.call(Method::AuthUserGet, request).await)
    }

    /// Whether the token's user has `role` or the role `root`. False while authentication is off.
    pub async fn has_role_or_root(self, role: &str) -> Result<bool, CallError> {
        let request = AuthRoleGetRequest { role: role.into() };
        let permitted = match self.call(Method::AuthRoleGet, request).await {
            Err(error) if error.is(EtcdError::ROLE_NOT_FOUND) => true,
            outcome => is_permitted(outcome)?,
        };
        Ok(permitted && self.home.auth_enabled().await?)
    }

    async fn call(self, method: Method, request: impl Message) -> Result<Reply, CallError> {
        let token =
            AsciiMetadataValue::try_from(self.token).map_err(|_| EtcdError::INVALID_AUTH_TOKEN)?;
        let mut call = Call::new(method, request.encode_to_vec().into());
        call.metadata.insert("token", token);
        call.deadline = Some(Instant::now() + TIMEOUT);
        self.home.unary(call).await
    }
}

fn is_permitted<T>(outcome: Result<T, CallError>) -> Result<bool, CallError> {
    match outcome {
        Ok(_) => Ok(true),
        Err(error) if error.code == Code::PermissionDenied => Ok(false),
        Err(error) => Err(error),
    }
}
