//! One role of a cluster: read, made, given a permission or robbed of one.
//!
//! Invariant: each change is one call, sent once, and what is so already is no error. etcd puts these
//! calls in one order with writes, and checks a write where it is applied: no write that a permission
//! alone allowed is taken after the answer that it is revoked. They are no revisions. Only a user with
//! the role `root` may make them where authentication is enabled.

use std::collections::BTreeSet;

use meridian_etcd_api::{
    EtcdError, Method,
    authpb::{self, permission::Type},
    etcdserverpb::{
        AuthRoleAddRequest, AuthRoleAddResponse, AuthRoleGrantPermissionRequest,
        AuthRoleGrantPermissionResponse, AuthRoleRevokePermissionRequest,
        AuthRoleRevokePermissionResponse,
    },
};

use super::{Access, Cluster, Permission, auth::ignore_error};
use crate::CallError;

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

impl Cluster {
    /// A role's permissions, linearizable; none if there is no such role.
    ///
    /// # Errors
    /// A user that may not read it; a fault on the way.
    pub async fn role(&self, name: &str) -> Result<Option<BTreeSet<Permission>>, CallError> {
        self.role_permissions(name).await
    }

    /// Makes a role without permissions, unless it is there.
    ///
    /// # Errors
    /// A user that may not; a fault on the way, and then it may be made yet.
    pub async fn role_add(&self, name: &str) -> Result<(), CallError> {
        let request = AuthRoleAddRequest { name: name.into() };
        let response = self.call(Method::AuthRoleAdd, &request).await;
        let _: Option<AuthRoleAddResponse> = ignore_error(response, EtcdError::ROLE_EXISTS)?;
        Ok(())
    }

    /// Gives a role a permission.
    ///
    /// # Errors
    /// There is no such role; a user that may not; a fault on the way, and then it may be given yet.
    pub async fn role_grant(&self, name: &str, permission: &Permission) -> Result<(), CallError> {
        let perm_type = match permission.access {
            Access::Read => Type::Read,
            Access::Write => Type::Write,
            Access::ReadWrite => Type::Readwrite,
        };
        let request = AuthRoleGrantPermissionRequest {
            name: name.into(),
            perm: Some(authpb::Permission {
                perm_type: perm_type.into(),
                key: permission.key.clone().into(),
                range_end: permission.range_end.clone().into(),
            }),
        };
        let _: AuthRoleGrantPermissionResponse =
            self.call(Method::AuthRoleGrantPermission, &request).await?;
        Ok(())
    }

    /// Takes a permission from a role.
    ///
    /// # Errors
    /// There is no such role; a user that may not; a fault on the way, and then it may be taken yet.
    pub async fn role_revoke(&self, name: &str, permission: &Permission) -> Result<(), CallError> {
        let request = AuthRoleRevokePermissionRequest {
            role: name.into(),
            key: permission.key.clone().into(),
            range_end: permission.range_end.clone().into(),
        };
        let response = self.call(Method::AuthRoleRevokePermission, &request).await;
        let _: Option<AuthRoleRevokePermissionResponse> =
            ignore_error(response, EtcdError::PERMISSION_NOT_GRANTED)?;
        Ok(())
    }
}
