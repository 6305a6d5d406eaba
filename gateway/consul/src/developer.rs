//! What a token may do on the data page. The rules are those of `/v1/kv` and `/v1/health`.

use std::collections::BTreeSet;

use meridian_catalog::permissions::{Rights, Token};
use meridian_frontend::DeveloperLogin;
use meridian_history::{Operation, Permissions};

use crate::{
    acl::{Access, AclConfig, Authorizer, Resource},
    catalog::Instance,
    kv::KvLayout,
    records::{Records, kv_layout},
    store::Store,
};

/// A valid token, in this gateway's datacenter.
pub(crate) struct TokenLogin {
    authorizer: Authorizer,
    region: String,
    layout: KvLayout,
    /// The datacenters that share the global keys.
    all_regions: BTreeSet<String>,
    value_bytes_max: usize,
}

impl TokenLogin {
    /// Returns `None` for an unknown secret, for a local token of another datacenter, and while no tokens are in use.
    pub(crate) fn find(
        store: &Store,
        config: &AclConfig,
        secret: &str,
        value_bytes_max: usize,
    ) -> Option<Self> {
        let authorizer = store.catalog.read(|index| {
            if !index.is_loaded() {
                return None;
            }
            let acls = &Records::of(index).acls;
            // Without ACLs, `resolve` allows everything to any secret.
            match acls.token(config, Some(secret)) {
                Token::Known(_) => acls.resolve(config, Some(secret)),
                Token::NotNeeded | Token::Unknown => None,
            }
        })?;
        let token = authorizer.token.as_ref();
        let local_to = token.and_then(|token| token.record.local_to.as_ref());
        if local_to.is_some_and(|region| *region != store.region) {
            return None;
        }
        Some(Self {
            authorizer,
            region: store.region.clone(),
            layout: kv_layout(store, &store.region),
            all_regions: store.known_regions(),
            value_bytes_max,
        })
    }

    fn allows_key(&self, name: &str, access: Access) -> bool {
        let vetoes = |region: &String| self.authorizer.vetoes_key(region, name, access);
        let is_vetoed =
            self.layout.is_global(name.as_bytes()) && self.all_regions.iter().any(vetoes);
        !is_vetoed
            && self
                .authorizer
                .allows(&self.region, Resource::Key, name, access)
    }
}

impl Permissions for TokenLogin {
    fn allows(&self, operation: Operation, name: &[u8]) -> bool {
        let access = match operation {
            Operation::List if self.authorizer.settings.checks_key_lists => Access::List,
            Operation::List | Operation::Read => Access::Read,
            Operation::Write => Access::Write,
        };
        str::from_utf8(name).is_ok_and(|name| self.allows_key(name, access))
    }

    fn value_bytes_max(&self) -> usize {
        self.value_bytes_max
    }
}

impl DeveloperLogin for TokenLogin {
    fn user(&self) -> &str {
        Rights::user(&self.authorizer)
    }

    fn may_see(&self, instance: &Instance) -> bool {
        self.authorizer.may_read(&instance.service)
    }
}
