//! A cluster's users with their password hashes, and the changes that etcd accepts for them (decision 0020).
//!
//! Only a snapshot contains the hashes. [`UserCache`] therefore applies each change that this process makes to its
//! copy, and predicts etcd's auth revision. Another revision means that somebody else has made a change.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use meridian_etcd_api::{EtcdError, Method, authpb, etcdserverpb as pb};
use meridian_runtime::spawn_blocking;
use prost::Message;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::{Mutex, RwLock, RwLockWriteGuard, watch},
    time::timeout,
};

use super::{
    Cluster,
    auth::{Access, AuthInventory, Permission, ignore_error, permission},
    credentials::{BUILTIN_USERS, Credentials},
};
use crate::{Call, CallError, Home, Outcome, Reply, ResponseHeader};

/// The etcd role of clients that bypass the hub. Each site decides for itself whether it may write.
pub const DIRECT_ROLE: &str = "meridian-direct";

pub(super) const ROOT_ROLE: &str = "root";

/// `AuthStatus` is a raft proposal, which a leader change can drop.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// etcd rejects longer passwords.
const PASSWORD_BYTES_MAX: usize = 72;

/// About four seconds for one hash. This process computes none with a higher cost.
const BCRYPT_COST_MAX: u32 = 16;

/// Identifies one state of a cluster's users. Within a cluster, a later state is greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AuthVersion {
    /// The cluster.
    pub cluster_id: u64,
    /// etcd's auth revision. Enabling authentication does not change it.
    pub revision: u64,
    /// Whether authentication is enabled.
    pub enabled: bool,
}

impl AuthVersion {
    /// Whether the cluster has never had a user or a role.
    pub fn is_initial(self) -> bool {
        self.revision <= 1 && !self.enabled
    }
}

/// Everything that etcd knows about users, except for what [`DIRECT_ROLE`] may write. `Debug` omits the hashes.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Users {
    /// The users, roles and permissions.
    #[serde(rename = "inventory")]
    pub inventory: AuthInventory,
    /// The bcrypt hash, in Base64, of each user that has a password.
    #[serde(rename = "passwords")]
    pub passwords: BTreeMap<String, String>,
}

impl fmt::Debug for Users {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inventory.fmt(f)
    }
}

/// One change of [`Users`]. The first field is the name of the user or role.
#[derive(Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants are named after etcd's methods")]
pub enum UserChange {
    Enable,
    Disable,
    /// With a password's hash. That takes two calls, because etcd ignores a hash in `UserAdd`.
    AddUser(String, Option<String>),
    DeleteUser(String),
    SetPassword(String, String),
    GrantRole(String, String),
    RevokeRole(String, String),
    AddRole(String),
    DeleteRole(String),
    Grant(String, Permission),
    Revoke(String, Permission),
}

impl Users {
    /// Decodes the values of etcd's buckets `authUsers` and `authRoles`. `None` if one is malformed.
    pub fn from_stored(enabled: bool, users: &[Vec<u8>], roles: &[Vec<u8>]) -> Option<Self> {
        let mut all = Self::default();
        all.inventory.enabled = enabled;
        for user in users {
            let user = authpb::User::decode(user.as_slice()).ok()?;
            let name = String::from_utf8(user.name.into()).ok()?;
            if !user.options.is_some_and(|options| options.no_password) {
                all.passwords
                    .insert(name.clone(), STANDARD.encode(user.password));
            }
            let roles = user.roles.into_iter().collect();
            all.inventory.users.insert(name, roles);
        }
        for role in roles {
            let role = authpb::Role::decode(role.as_slice()).ok()?;
            let name = String::from_utf8(role.name.into()).ok()?;
            // etcd can store a range twice, and then allows what either entry does.
            let mut ranges = BTreeMap::new();
            let stored = role.key_permission.into_iter().filter_map(known_permission);
            for granted in stored.filter(|granted| is_shared(&name, granted)) {
                let access = ranges
                    .entry((granted.key, granted.range_end))
                    .or_insert(granted.access);
                if *access != granted.access {
                    *access = Access::ReadWrite;
                }
            }
            let permissions = ranges
                .into_iter()
                .map(|((key, range_end), access)| Permission {
                    access,
                    key,
                    range_end,
                })
                .collect();
            all.inventory.roles.insert(name, permissions);
        }
        Some(all)
    }

    /// Returns the changes that turn these users into `target`, in an order that etcd accepts.
    pub fn changes_to(&self, target: &Self) -> Vec<UserChange> {
        let old = &self.inventory;
        let new = &target.inventory;
        let mut changes = Vec::new();
        if old.enabled && !new.enabled {
            changes.push(UserChange::Disable);
        }
        // Whether a user has a password is fixed when it is added.
        let is_kept = |name: &String| {
            old.users.contains_key(name)
                && new.users.contains_key(name)
                && self.passwords.contains_key(name) == target.passwords.contains_key(name)
        };
        let deleted = old.users.keys().filter(|name| !is_kept(name));
        changes.extend(deleted.cloned().map(UserChange::DeleteUser));
        let no_permissions = BTreeSet::new();
        let no_roles = BTreeSet::new();
        for (name, wanted) in &new.roles {
            let granted = old.roles.get(name).unwrap_or_else(|| {
                changes.push(UserChange::AddRole(name.clone()));
                &no_permissions
            });
            let revoked = granted.difference(wanted);
            let added = wanted.difference(granted);
            changes.extend(revoked.map(|each| UserChange::Revoke(name.clone(), each.clone())));
            changes.extend(added.map(|each| UserChange::Grant(name.clone(), each.clone())));
        }
        for (name, wanted) in &new.users {
            let hash = target.passwords.get(name);
            let granted = if is_kept(name) {
                if let Some(hash) = hash
                    && self.passwords.get(name) != Some(hash)
                {
                    changes.push(UserChange::SetPassword(name.clone(), hash.clone()));
                }
                &old.users[name]
            } else {
                changes.push(UserChange::AddUser(name.clone(), hash.cloned()));
                &no_roles
            };
            let revoked = granted.difference(wanted);
            let added = wanted.difference(granted);
            changes.extend(revoked.map(|role| UserChange::RevokeRole(name.clone(), role.clone())));
            changes.extend(added.map(|role| UserChange::GrantRole(name.clone(), role.clone())));
        }
        // The role `root` works whether or not it is listed, and etcd refuses to delete it.
        let is_deleted = |name: &&String| *name != ROOT_ROLE && !new.roles.contains_key(*name);
        let deleted = old.roles.keys().filter(is_deleted);
        changes.extend(deleted.cloned().map(UserChange::DeleteRole));
        if new.enabled && !old.enabled {
            changes.push(UserChange::Enable);
        }
        changes
    }

    /// Applies a change that etcd has accepted, and returns by how much it has raised the auth revision. Returns
    /// `None`, and changes nothing, if the result is not certain.
    fn apply(&mut self, change: &UserChange) -> Option<u64> {
        let AuthInventory {
            enabled,
            users,
            roles,
        } = &mut self.inventory;
        let has_range_of =
            |a: &Permission, b: &Permission| (&a.key, &a.range_end) == (&b.key, &b.range_end);
        match change {
            UserChange::Enable => {
                *enabled = true;
                return Some(0);
            }
            UserChange::Disable => return Some(std::mem::take(enabled).into()),
            UserChange::AddUser(name, hash) => {
                users.insert(name.clone(), BTreeSet::new());
                self.passwords.extend(Some(name.clone()).zip(hash.clone()));
                return Some(1 + u64::from(hash.is_some()));
            }
            UserChange::DeleteUser(name) => {
                users.remove(name)?;
                self.passwords.remove(name);
            }
            UserChange::SetPassword(name, hash) => self.passwords.get_mut(name)?.clone_from(hash),
            UserChange::GrantRole(name, role) => {
                return Some(users.get_mut(name)?.insert(role.clone()).into());
            }
            UserChange::RevokeRole(name, role) => drop(users.get_mut(name)?.take(role)?),
            UserChange::AddRole(name) => drop(roles.insert(name.clone(), BTreeSet::new())),
            UserChange::DeleteRole(name) => {
                roles.remove(name)?;
                users.values_mut().for_each(|roles| drop(roles.take(name)));
            }
            UserChange::Grant(name, new) => {
                let granted = roles.get_mut(name)?;
                // Of several ranges with the same start, etcd replaces only the first in its own order.
                let may_have_others = name == DIRECT_ROLE
                    || granted.iter().filter(|old| old.key == new.key).count() > 1;
                if may_have_others && granted.iter().any(|old| has_range_of(old, new)) {
                    return None;
                }
                granted.retain(|old| !has_range_of(old, new));
                if is_shared(name, new) {
                    granted.insert(new.clone());
                }
            }
            UserChange::Revoke(name, range) => {
                roles.get_mut(name)?.retain(|old| !has_range_of(old, range));
            }
        }
        Some(1)
    }

    /// Whether these credentials are those of a user with the role `root`.
    pub async fn has_root_login(&self, credentials: &Credentials) -> bool {
        self.is_root(&credentials.user)
            && self
                .has_password(&credentials.user, credentials.password())
                .await
    }

    /// Whether `user` exists and has the role `root`.
    pub fn is_root(&self, user: &str) -> bool {
        let roles = self.inventory.users.get(user);
        roles.is_some_and(|roles| roles.contains(ROOT_ROLE))
    }

    pub(super) async fn has_password(&self, user: &str, password: Arc<String>) -> bool {
        let stored = self.passwords.get(user).and_then(|hash| parse_hash(hash));
        let Some((hash, _)) = stored.filter(|(_, cost)| *cost <= BCRYPT_COST_MAX) else {
            return false;
        };
        let verified = spawn_blocking(move || bcrypt::verify(&**password, &hash)).await;
        matches!(verified, Ok(Ok(true)))
    }

    /// Hashes a password as etcd would. No API reports `--bcrypt-cost`, so this uses the highest cost of any user.
    async fn hash(&self, password: String) -> Option<String> {
        let hashes = self
            .passwords
            .iter()
            .filter(|(name, _)| !BUILTIN_USERS.contains(&name.as_str()));
        let cost = hashes
            .filter_map(|(_, hash)| Some(parse_hash(hash)?.1))
            .max()?;
        if cost > BCRYPT_COST_MAX || !(1..=PASSWORD_BYTES_MAX).contains(&password.len()) {
            return None;
        }
        let hash = spawn_blocking(move || bcrypt::hash(password, cost)).await;
        Some(STANDARD.encode(hash.ok()?.ok()?))
    }
}

fn parse_hash(encoded: &str) -> Option<(String, u32)> {
    let hash = String::from_utf8(STANDARD.decode(encoded).ok()?).ok()?;
    let cost = hash.split('$').nth(2)?.parse().ok()?;
    Some((hash, cost))
}

fn is_shared(role: &str, permission: &Permission) -> bool {
    role != DIRECT_ROLE || permission.access == Access::Read
}

/// etcd stores a permission of an unknown type, which allows nothing.
fn known_permission(raw: authpb::Permission) -> Option<Permission> {
    authpb::permission::Type::try_from(raw.perm_type).ok()?;
    Some(permission(raw))
}

impl UserChange {
    /// Returns what a client's call does to `users`. `None` if only a snapshot can show that.
    async fn of(call: &Call, users: &Users) -> Option<Self> {
        fn read<M: Message + Default>(call: &Call) -> Option<M> {
            M::decode(call.message.clone()).ok()
        }
        Some(match call.method {
            Method::AuthEnable => Self::Enable,
            Method::AuthDisable => Self::Disable,
            Method::AuthUserAdd => {
                let add: pb::AuthUserAddRequest = read(call)?;
                if add.options.is_some_and(|options| options.no_password) {
                    Self::AddUser(add.name, None)
                } else {
                    Self::AddUser(add.name, Some(users.hash(add.password).await?))
                }
            }
            Method::AuthUserDelete => {
                Self::DeleteUser(read::<pb::AuthUserDeleteRequest>(call)?.name)
            }
            Method::AuthUserChangePassword => {
                let new: pb::AuthUserChangePasswordRequest = read(call)?;
                Self::SetPassword(new.name, users.hash(new.password).await?)
            }
            Method::AuthUserGrantRole => {
                let grant: pb::AuthUserGrantRoleRequest = read(call)?;
                Self::GrantRole(grant.user, grant.role)
            }
            Method::AuthUserRevokeRole => {
                let revoke: pb::AuthUserRevokeRoleRequest = read(call)?;
                Self::RevokeRole(revoke.name, revoke.role)
            }
            Method::AuthRoleAdd => Self::AddRole(read::<pb::AuthRoleAddRequest>(call)?.name),
            Method::AuthRoleDelete => {
                Self::DeleteRole(read::<pb::AuthRoleDeleteRequest>(call)?.role)
            }
            Method::AuthRoleGrantPermission => {
                let grant: pb::AuthRoleGrantPermissionRequest = read(call)?;
                Self::Grant(grant.name, known_permission(grant.perm?)?)
            }
            Method::AuthRoleRevokePermission => {
                let revoke: pb::AuthRoleRevokePermissionRequest = read(call)?;
                let range = Permission {
                    access: Access::ReadWrite,
                    key: revoke.key.into(),
                    range_end: revoke.range_end.into(),
                };
                Self::Revoke(revoke.role, range)
            }
            _ => return None,
        })
    }

    /// Returns the change's first call.
    fn call(&self) -> Call {
        match self.clone() {
            Self::Enable => Call::encode(Method::AuthEnable, &()),
            Self::Disable => Call::encode(Method::AuthDisable, &()),
            Self::AddUser(name, hash) => {
                let mut unknown = [0; 32];
                aws_lc_rs::rand::fill(&mut unknown).expect("the system has random numbers");
                let no_password = hash.is_none();
                let request = pb::AuthUserAddRequest {
                    name,
                    password: hash.map(|_| STANDARD.encode(unknown)).unwrap_or_default(),
                    options: Some(authpb::UserAddOptions { no_password }),
                    hashed_password: String::new(),
                };
                Call::encode(Method::AuthUserAdd, &request)
            }
            Self::DeleteUser(name) => {
                Call::encode(Method::AuthUserDelete, &pb::AuthUserDeleteRequest { name })
            }
            Self::SetPassword(name, hashed_password) => {
                let request = pb::AuthUserChangePasswordRequest {
                    name,
                    password: String::new(),
                    hashed_password,
                };
                Call::encode(Method::AuthUserChangePassword, &request)
            }
            Self::GrantRole(user, role) => {
                let request = pb::AuthUserGrantRoleRequest { user, role };
                Call::encode(Method::AuthUserGrantRole, &request)
            }
            Self::RevokeRole(name, role) => {
                let request = pb::AuthUserRevokeRoleRequest { name, role };
                Call::encode(Method::AuthUserRevokeRole, &request)
            }
            Self::AddRole(name) => {
                Call::encode(Method::AuthRoleAdd, &pb::AuthRoleAddRequest { name })
            }
            Self::DeleteRole(role) => {
                Call::encode(Method::AuthRoleDelete, &pb::AuthRoleDeleteRequest { role })
            }
            Self::Grant(name, granted) => {
                let perm_type = match granted.access {
                    Access::Read => authpb::permission::Type::Read,
                    Access::Write => authpb::permission::Type::Write,
                    Access::ReadWrite => authpb::permission::Type::Readwrite,
                };
                let perm = Some(authpb::Permission {
                    perm_type: perm_type.into(),
                    key: granted.key.into(),
                    range_end: granted.range_end.into(),
                });
                let request = pb::AuthRoleGrantPermissionRequest { name, perm };
                Call::encode(Method::AuthRoleGrantPermission, &request)
            }
            Self::Revoke(role, range) => {
                let request = pb::AuthRoleRevokePermissionRequest {
                    role,
                    key: range.key.into(),
                    range_end: range.range_end.into(),
                };
                Call::encode(Method::AuthRoleRevokePermission, &request)
            }
        }
    }

    fn second_call(&self) -> Option<Call> {
        match self {
            Self::AddUser(name, Some(hash)) => {
                Some(Self::SetPassword(name.clone(), hash.clone()).call())
            }
            _ => None,
        }
    }

    /// Whether the change can prevent `user` from logging in with the role `root`. `None` is a client without a login.
    pub fn can_lock_out(&self, user: Option<&str>) -> bool {
        match self {
            Self::Enable => true,
            Self::AddUser(name, _)
            | Self::DeleteUser(name)
            | Self::SetPassword(name, _)
            | Self::GrantRole(name, _)
            | Self::RevokeRole(name, _) => Some(name.as_str()) == user,
            Self::Disable
            | Self::AddRole(_)
            | Self::DeleteRole(_)
            | Self::Grant(..)
            | Self::Revoke(..) => false,
        }
    }
}

/// The last state of a cluster's users that this process has seen.
#[derive(Clone, Debug, Default)]
pub struct KnownUsers {
    /// The default until etcd has responded.
    pub version: AuthVersion,
    /// `None` until a snapshot has been read.
    pub users: Option<Arc<Users>>,
}

/// A copy of one cluster's users, which follows the changes that this process makes.
#[derive(Default)]
pub struct UserCache {
    /// Held during each change, so that etcd and the copy apply changes in the same order.
    order: Mutex<()>,
    /// Shared by the changes of clients. See [`UserCache::hold_changes`].
    forwarding: RwLock<()>,
    known: watch::Sender<KnownUsers>,
}

impl UserCache {
    /// Returns the copy, without asking etcd.
    pub fn known(&self) -> KnownUsers {
        self.known.borrow().clone()
    }

    /// Signals each change of the copy.
    pub fn subscribe(&self) -> watch::Receiver<KnownUsers> {
        self.known.subscribe()
    }

    /// Compares the copy with `cluster`, and drops its users if they are outdated. etcd 3.4 fails with `Unimplemented`.
    pub async fn observe(&self, cluster: &Cluster) -> Result<KnownUsers, CallError> {
        let version = cluster.auth_version().await?;
        let known = self.known();
        if known.version == version {
            return Ok(known);
        }
        // The difference may be a change that is still in progress.
        let _order = self.order.lock().await;
        let version = cluster.auth_version().await?;
        if self.known().version != version {
            let users = version.is_initial().then(Arc::default);
            self.known.send_replace(KnownUsers { version, users });
        }
        Ok(self.known())
    }

    /// Delays [`Self::forward`] until the result is dropped. Otherwise every snapshot would be outdated on arrival, if
    /// clients change users more often than one can be read.
    pub async fn hold_changes(&self) -> RwLockWriteGuard<'_, ()> {
        self.forwarding.write().await
    }

    /// Stores the users from a snapshot, unless a later state has been seen.
    pub async fn insert(&self, revision: u64, users: Users) {
        let _order = self.order.lock().await;
        let mut version = self.known().version;
        (version.revision, version.enabled) = (revision, users.inventory.enabled);
        if version >= self.known().version {
            let users = Some(Arc::new(users));
            self.known.send_replace(KnownUsers { version, users });
        }
    }

    /// Drops the users, because etcd has shown that it has others.
    pub fn discard(&self) {
        self.known.send_modify(|known| known.users = None);
    }

    /// Sends a client's change of users to `home`, with the client's credentials. A password is hashed here, so that
    /// the copy has the hash that etcd stores.
    pub async fn forward(&self, home: &dyn Home, call: Call) -> Result<Reply, CallError> {
        let _forwarding = self.forwarding.read().await;
        let as_client = |other: Call| {
            home.unary(Call {
                method: other.method,
                message: other.message,
                ..call.clone()
            })
        };
        // Listing roles needs the same right as a change. Other clients must not cause hashing, or delay changes.
        let change = match self.known().users {
            Some(users)
                if as_client(Call::encode(Method::AuthRoleList, &()))
                    .await
                    .is_ok() =>
            {
                UserChange::of(&call, &users).await
            }
            _ => None,
        };
        let Some(change) = change else {
            return home.unary(call).await;
        };
        let _order = self.order.lock().await;
        let first = match change {
            UserChange::SetPassword(..) => change.call(),
            _ => call.clone(),
        };
        let reply = as_client(first).await?;
        // If the second call fails, the user has the same password with etcd's own hash.
        if let Some(second) = change.second_call()
            && let Err(error) = as_client(second).await
        {
            tracing::warn!(%error, "the standbys get a new user only after a snapshot of etcd");
        } else {
            self.apply(&change);
        }
        Ok(reply)
    }

    fn apply(&self, change: &UserChange) {
        self.known.send_if_modified(|known| {
            let Some(users) = known.users.as_mut().map(Arc::make_mut) else {
                return false;
            };
            known.version.revision += users.apply(change).unwrap_or(0);
            known.version.enabled = users.inventory.enabled;
            true
        });
    }
}

impl Cluster {
    async fn auth_version(&self) -> Result<AuthVersion, CallError> {
        let status = self.call::<pb::AuthStatusResponse>(Method::AuthStatus, &());
        let status = timeout(STATUS_TIMEOUT, status).await;
        let status = status.map_err(|_| CallError::deadline_exceeded(Outcome::Unknown))??;
        Ok(AuthVersion {
            cluster_id: ResponseHeader::from_etcd(status.header).cluster_id,
            revision: status.auth_revision,
            enabled: status.enabled,
        })
    }

    /// Makes one change. Never send a hash to etcd 3.4, which would set an empty password instead.
    pub async fn change_users(&self, change: &UserChange) -> Result<(), CallError> {
        let _order = self.users.order.lock().await;
        for call in [Some(change.call()), change.second_call()]
            .into_iter()
            .flatten()
        {
            self.call_encoded(call.method, call.message).await?;
        }
        self.users.apply(change);
        Ok(())
    }

    /// The user that this client logs in as.
    pub fn user(&self) -> Option<&str> {
        Some(&self.login.as_ref()?.credentials.user)
    }

    /// Whether this client could log in, with the role `root`, at a cluster that has these users.
    pub async fn is_root_among(&self, users: &Users) -> bool {
        let Some(credentials) = self.login.as_ref().map(|login| &login.credentials) else {
            return false;
        };
        let mut former = credentials.former_passwords();
        let mut is_root = users.has_root_login(credentials).await;
        while !is_root && let Some(password) = former.pop() {
            is_root = users
                .has_root_login(&Credentials::new(&credentials.user, &password))
                .await;
        }
        is_root
    }

    /// Creates a role without permissions, unless it exists.
    pub async fn role_add(&self, name: &str) -> Result<(), CallError> {
        let added = self.change_users(&UserChange::AddRole(name.into())).await;
        ignore_error(added, EtcdError::ROLE_EXISTS).map(drop)
    }

    /// Grants a permission to a role.
    pub async fn role_grant(&self, name: &str, permission: &Permission) -> Result<(), CallError> {
        self.change_users(&UserChange::Grant(name.into(), permission.clone()))
            .await
    }

    /// Revokes a permission, if the role has it. etcd checks permissions when it applies a write, so no write
    /// that needs this permission succeeds after the call returns.
    pub async fn role_revoke(&self, name: &str, permission: &Permission) -> Result<(), CallError> {
        let change = UserChange::Revoke(name.into(), permission.clone());
        let revoked = self.change_users(&change).await;
        ignore_error(revoked, EtcdError::PERMISSION_NOT_GRANTED).map(drop)
    }
}
