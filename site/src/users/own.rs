//! Keeps the etcd users with which Meridian's own nodes log in working, whatever clients do (decision 0037).
//!
//! A client with the role `root` could lock the nodes out of etcd: by enabling authentication before their users exist, or by
//! changing or deleting those users. So the hub passes each change of users through [`OwnUsers::admit`]. That creates the
//! *built-in* users, which Meridian manages itself, before authentication is enabled, and rejects a change that would break a
//! node's login.

use std::{collections::BTreeSet, sync::OnceLock};

use meridian_advice::Advice;
use meridian_home::{
    Call, CallError, Home, Method, Outcome,
    cluster::{BuiltinUser, Cluster, Credentials, Users},
};
use meridian_standby::users::{UserStore, UsersError};
use parking_lot::Mutex;
use tonic::Code;

/// The name of etcd's administrator, and of its role.
const ROOT: &str = "root";

/// Returns the key prefixes under which the frontends (Consul, ZooKeeper and Nacos) store their data, for each protocol that any gateway
/// of the installation serves.
pub type FrontendPrefixes = Box<dyn Fn() -> BTreeSet<String> + Send + Sync>;

pub(crate) struct OwnUsers {
    cluster: Cluster,
    /// The login of the hubs, and possibly the built-in login with which the frontends access their key prefixes. Empty outside an
    /// installation.
    pub(crate) logins: Mutex<Vec<Credentials>>,
    pub(crate) frontend_prefixes: OnceLock<FrontendPrefixes>,
    changing: tokio::sync::Mutex<()>,
}

impl OwnUsers {
    pub(crate) fn new(cluster: Cluster) -> Self {
        Self {
            cluster,
            logins: Mutex::default(),
            frontend_prefixes: OnceLock::new(),
            changing: Default::default(),
        }
    }

    /// Returns the built-in users with the passwords and permissions that they should have now.
    pub(crate) fn builtin(&self) -> Vec<BuiltinUser> {
        let prefixes = self
            .frontend_prefixes
            .get()
            .map(|read| read())
            .unwrap_or_default();
        let logins = self.logins.lock();
        let builtin = logins.iter().filter(|login| login.is_builtin());
        builtin
            .map(|login| BuiltinUser::new(login, &prefixes))
            .collect()
    }

    /// Creates or corrects the built-in users.
    pub(crate) async fn ensure(&self, store: &UserStore) -> Result<(), UsersError> {
        let _changing = self.changing.lock().await;
        for user in self.builtin() {
            let (_, users) = store.read().await?;
            self.cluster.ensure_builtin_user(&user, &users).await?;
        }
        Ok(())
    }

    /// Prepares a client's change of users. Fails if it would lock the nodes out.
    pub(crate) async fn admit(
        &self,
        call: &Call,
        etcd: &dyn Home,
        store: &UserStore,
    ) -> Result<(), CallError> {
        let logins = self.logins.lock().clone();
        let ended = logins.iter().find(|login| login.is_ended_by(call));
        if logins.is_empty() || ended.is_none() && call.method != Method::AuthEnable {
            return Ok(());
        }
        // Check the client's rights first, by listing the roles, which needs the same right as a change. Otherwise the response
        // would tell anyone whether they have guessed a node's password.
        let listing = Call {
            method: Method::AuthRoleList,
            message: Default::default(),
            ..call.clone()
        };
        etcd.unary(listing).await?;
        let refusal = match ended {
            Some(login) => store
                .observe()
                .await
                .map(|known| known.version.enabled.then(|| in_use(login))),
            None => self.prepare_enabling(&logins, store).await,
        };
        match refusal {
            // The change also passes unchecked if the hub cannot read the users: etcd 3.4 lacks the call (`Unsupported`), or etcd
            // already rejects the hub's login (`Denied`). etcd still checks the client's own rights when it receives the change.
            Ok(None) | Err(UsersError::Unsupported | UsersError::Denied(_)) => Ok(()),
            Ok(Some(text)) => Err(CallError::new(
                Code::InvalidArgument,
                text,
                Outcome::NotSent,
            )),
            Err(_) => Err(CallError::no_connection()),
        }
    }

    /// Creates the built-in users before authentication is enabled. Returns a reason instead if the hubs could not log in
    /// afterwards.
    async fn prepare_enabling(
        &self,
        logins: &[Credentials],
        store: &UserStore,
    ) -> Result<Option<String>, UsersError> {
        let mut users = Users::clone(&*store.read().await?.1);
        // Without the user `root`, etcd itself refuses to enable authentication. Assume that this user has the role `root`, because
        // etcdctl grants it when etcd asks for it.
        let Some(roles) = users.inventory.users.get_mut(ROOT) else {
            return Ok(None);
        };
        roles.insert(ROOT.to_owned());
        for login in logins.iter().filter(|login| !login.is_builtin()) {
            if !users.has_root_login(login).await {
                return Ok(Some(format!(
                    "meridian: the hubs could not log in as {:?} (home.user). Give that user the role root and the hubs' \
                     password, or run `{config_unset}`",
                    login.user(),
                    config_unset = Advice::ConfigUnset(&"home")
                )));
            }
        }
        self.ensure(store).await?;
        Ok(None)
    }
}

fn in_use(login: &Credentials) -> String {
    let fix = if login.is_builtin() {
        "Meridian manages it"
    } else {
        &format!(
            "First run `{}` with the new login",
            Advice::ConfigSetTo(&"home.user=USER home.password_file=FILE")
        )
    };
    format!(
        "meridian: the nodes log in as {:?}, and this change would lock them out. {fix}",
        login.user()
    )
}
