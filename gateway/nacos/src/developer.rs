//! What a password may do on the data page. The rules are those of `call`.

use std::collections::BTreeSet;

use meridian_catalog::{
    catalog::Instance,
    permissions::{Access, Resource, Rights, Token},
    store::Store,
};
use meridian_frontend::DeveloperLogin;
use meridian_history::{Operation, Permissions};

use crate::call::rule_name;

/// A valid password.
pub(crate) struct PasswordLogin {
    rights: Box<dyn Rights>,
    region: String,
    /// All regions share the configs, so a write needs the permission in each.
    all_regions: BTreeSet<String>,
}

impl PasswordLogin {
    /// Returns `None` for an unknown password, and while no logins are in use.
    pub(crate) fn find(store: &Store, password: &str) -> Option<Self> {
        let token = store
            .catalog
            .read(|index| index.is_loaded().then(|| index.token(Some(password))))?;
        match token {
            Token::Known(rights) => Some(Self {
                rights,
                region: store.region.clone(),
                all_regions: store.known_regions(),
            }),
            Token::NotNeeded | Token::Unknown => None,
        }
    }

    /// Nacos' clients see neither other regions, nor the nodes and checks of another protocol's instances.
    fn allows_instance(&self, instance: &Instance, access: Access) -> bool {
        let service = &instance.service;
        let name = &service.record.service;
        service.region == self.region
            && service.record.announcement.is_some()
            && self
                .rights
                .allows(&self.region, Resource::Service, name, access)
    }
}

impl Permissions for PasswordLogin {
    fn allows(&self, operation: Operation, name: &[u8]) -> bool {
        let Ok(name) = str::from_utf8(name) else {
            return false;
        };
        // A beta or a tagged variant has the rules of its config.
        let path = name.split_once('@').map_or(name, |(path, _)| path);
        let rule = rule_name(path);
        let allows_in =
            |region: &str, access: Access| self.rights.allows(region, Resource::Key, &rule, access);
        match operation {
            Operation::Read | Operation::List => allows_in(&self.region, Access::Read),
            Operation::Write => self
                .all_regions
                .iter()
                .all(|region| allows_in(region, Access::Write)),
        }
    }
}

impl DeveloperLogin for PasswordLogin {
    fn user(&self) -> &str {
        self.rights.user()
    }

    fn may_see(&self, instance: &Instance) -> bool {
        self.allows_instance(instance, Access::Read)
    }

    fn may_change(&self, instance: &Instance) -> bool {
        self.allows_instance(instance, Access::Write)
    }
}
