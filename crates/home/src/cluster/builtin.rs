//! The etcd users that an installation creates for itself, and the calls that would lock it out (decision 0037).

use std::{collections::BTreeSet, sync::Arc};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use meridian_etcd_api::{Method, etcdserverpb as pb};
use meridian_keyspace::KeyRange;
use meridian_revlog::topology;

use super::{
    Access, Cluster, Credentials, FRONTEND_USER, Permission,
    users::{ROOT_ROLE, Users},
};
use crate::{Call, CallError, call::decode};

/// The lowest cost is enough for a random password, and keeps the nodes' logins from loading etcd.
const BCRYPT_COST: u32 = 4;

/// The keys that a frontend reads outside its prefixes: the one with which it probes the home, and the topology record.
const READ_BY_FRONTENDS: [&[u8]; 2] = [&[0], topology::KEY];

/// What a built-in user is to have in etcd.
#[derive(PartialEq)]
pub struct BuiltinUser {
    name: String,
    password: Arc<String>,
    role: &'static str,
    /// Those of `role`. `None` for `root`.
    permissions: Option<BTreeSet<Permission>>,
}

impl BuiltinUser {
    /// Describes the user of `login`. Gateways have the frontends' password, so that user gets only the keys with
    /// `frontend_prefixes`, through a role of the same name.
    pub fn new(login: &Credentials, frontend_prefixes: &BTreeSet<String>) -> Self {
        let data = frontend_prefixes.iter().map(|prefix| Permission {
            access: Access::ReadWrite,
            key: prefix.clone().into(),
            range_end: KeyRange::prefix(prefix.as_bytes()).to_wire().1.to_vec(),
        });
        let probes = READ_BY_FRONTENDS.map(|key| Permission {
            access: Access::Read,
            key: key.to_vec(),
            range_end: Vec::new(),
        });
        Self {
            name: login.user.clone(),
            password: login.password(),
            role: login.role(),
            permissions: (login.role() != ROOT_ROLE).then(|| data.chain(probes).collect()),
        }
    }

    /// Returns `users` with this one.
    async fn among(&self, users: &Users) -> Users {
        let mut wanted = users.clone();
        if !users.has_password(&self.name, self.password.clone()).await {
            let hash = bcrypt::hash(&**self.password, BCRYPT_COST).expect("the cost is valid");
            wanted
                .passwords
                .insert(self.name.clone(), STANDARD.encode(hash));
        }
        let role = self.role.to_owned();
        if let Some(permissions) = &self.permissions {
            wanted
                .inventory
                .roles
                .insert(role.clone(), permissions.clone());
        }
        wanted
            .inventory
            .users
            .insert(self.name.clone(), [role].into());
        wanted
    }
}

impl Cluster {
    /// Creates or corrects a built-in user, unless the cluster's `users` have it as it is described.
    pub async fn ensure_builtin_user(
        &self,
        user: &BuiltinUser,
        users: &Users,
    ) -> Result<(), CallError> {
        let changes = users.changes_to(&user.among(users).await);
        for change in &changes {
            self.change_users(change).await?;
        }
        if !changes.is_empty() {
            tracing::info!(user = user.name, "etcd user set up");
        }
        Ok(())
    }
}

impl Credentials {
    /// The role that a node with this login needs.
    fn role(&self) -> &'static str {
        if self.user == FRONTEND_USER {
            FRONTEND_USER
        } else {
            ROOT_ROLE
        }
    }

    /// Whether `call` would end this login, or take its role from it.
    pub fn is_ended_by(&self, call: &Call) -> bool {
        let message = call.message.clone();
        match call.method {
            Method::AuthUserDelete => decode::<pb::AuthUserDeleteRequest>(message)
                .is_ok_and(|request| request.name == self.user),
            Method::AuthUserRevokeRole => decode::<pb::AuthUserRevokeRoleRequest>(message)
                .is_ok_and(|request| request.name == self.user && request.role == self.role()),
            Method::AuthUserChangePassword => decode::<pb::AuthUserChangePasswordRequest>(message)
                .is_ok_and(|request| {
                    request.name == self.user && request.password != *self.password()
                }),
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn frontends_get_only_their_prefixes_whatever_they_had() {
        let mut users = Users::default();
        let roles = [ROOT_ROLE.to_owned()].into();
        users
            .inventory
            .users
            .insert(FRONTEND_USER.to_owned(), roles);
        let login = Credentials::new(FRONTEND_USER, "current\nformer");
        for prefix in ["a/", "b/"] {
            let user = BuiltinUser::new(&login, &[prefix.to_owned()].into());
            users = user.among(&users).await;
            assert!(users.changes_to(&user.among(&users).await).is_empty());
        }
        assert!(!users.has_root_login(&login).await);
        assert!(
            !users
                .has_password(FRONTEND_USER, "former".to_owned().into())
                .await
        );
        let granted = users.inventory.roles[FRONTEND_USER].iter();
        assert_eq!(
            granted.map(ToString::to_string).collect::<Vec<_>>(),
            [
                "read \\x00",
                "read meridian/v1/topology",
                "readwrite b/ to b0"
            ]
        );
    }
}
