//! The etcd users that an installation creates for itself, and the calls that would lock it out (decision 0037).

use base64::{Engine as _, engine::general_purpose::STANDARD};
use meridian_etcd_api::{Method, etcdserverpb as pb};

use super::{
    Cluster, Credentials,
    users::{ROOT_ROLE, UserChange, Users},
};
use crate::{Call, CallError, call::decode};

/// The lowest cost is enough for a random password, and keeps the nodes' logins from loading etcd.
const BCRYPT_COST: u32 = 4;

impl Cluster {
    /// Creates or corrects a built-in user, unless it has its password and the role `root` among the cluster's `users`.
    pub async fn ensure_builtin_user(
        &self,
        login: &Credentials,
        users: &Users,
    ) -> Result<(), CallError> {
        if users.has_root_login(login).await {
            return Ok(());
        }
        let name = || login.user.clone();
        let hash = bcrypt::hash(&**login.password(), BCRYPT_COST).expect("the cost is valid");
        let encoded = STANDARD.encode(hash);
        let mut changes = match (
            users.inventory.users.get(&login.user),
            users.passwords.get(&login.user),
        ) {
            (None, _) => vec![UserChange::AddUser(name(), Some(encoded))],
            (Some(_), None) => vec![
                UserChange::DeleteUser(name()),
                UserChange::AddUser(name(), Some(encoded)),
            ],
            (Some(_), Some(_)) => vec![UserChange::SetPassword(name(), encoded)],
        };
        changes.push(UserChange::GrantRole(name(), ROOT_ROLE.to_owned()));
        for change in &changes {
            self.change_users(change).await?;
        }
        tracing::info!(user = login.user, "etcd user set up");
        Ok(())
    }
}

impl Credentials {
    /// Whether `call` would end this login, or take the role `root` from it.
    pub fn is_ended_by(&self, call: &Call) -> bool {
        let message = call.message.clone();
        match call.method {
            Method::AuthUserDelete => {
                decode::<pb::AuthUserDeleteRequest>(message).is_ok_and(|it| it.name == self.user)
            }
            Method::AuthUserRevokeRole => decode::<pb::AuthUserRevokeRoleRequest>(message)
                .is_ok_and(|it| it.name == self.user && it.role == ROOT_ROLE),
            Method::AuthUserChangePassword => decode::<pb::AuthUserChangePasswordRequest>(message)
                .is_ok_and(|it| it.name == self.user && it.password != *self.password()),
            _ => false,
        }
    }
}
