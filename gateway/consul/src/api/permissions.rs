//! What a request's token may do, by Consul's rules for each kind of record.

use std::{
    collections::BTreeSet,
    sync::{Arc, OnceLock, atomic::Ordering::Relaxed},
    time::Duration,
};

use meridian_catalog::owners::is_shared_node;
use meridian_engine::Level;

use super::request::ApiRequest;
use crate::{
    acl::{self, ANONYMOUS_ID, Access, AclSettings, Authorizer, Resource},
    draft::Draft,
    error::{ApiError, Result, api_error, ensure},
    model::{CheckRecord, NodeRecord, Service, ServiceRecord, or_default},
    query::Definition,
    records::{Records, kv_layout},
    registration::NodeRef,
    topics,
};

/// What a route requires. It is checked before the handler runs, and for a read again before the response is sent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Rule {
    /// Nothing. The token is ignored.
    Public,
    /// A valid token, which may be the anonymous one.
    AnyToken,
    /// Access to the name in the path.
    OnName(Resource, Access),
    /// Access to the name of the client's node.
    OnMachine(Resource, Access),
    /// Access to a resource without names.
    On(Resource, Access),
    /// The handler checks or filters each record. Until it calls [`ApiRequest::permissions`], it can neither write nor succeed.
    PerRecord,
}

impl Rule {
    /// Like [`Self::check`], but first makes sure that the replica can decide.
    pub(super) async fn admit(self, request: &ApiRequest) -> Result<()> {
        let store = &request.store;
        let config = &request.settings.acl;
        let is_configured = request
            .token()
            .is_some_and(|secret| config.has_token(secret));
        let is_exempt = is_configured || (self == Self::Public && config.tokens.is_empty());
        if !is_exempt && !store.catalog.read(|index| index.is_loaded()) {
            store.admit(Level::Serializable).await?;
        }
        if !is_configured && !config.tokens.is_empty() && request.acl_settings().is_none() {
            ensure!(request.token().is_some(), FORBIDDEN, "Permission denied");
            // ACLs may have just been enabled.
            store.try_catch_up(Level::Linearizable).await;
        }
        let result = self.check(request);
        // Another gateway may have just created the token.
        if result.is_err() && request.resolve(request.token()).is_err() {
            store.try_catch_up(Level::Linearizable).await;
            return self.check(request);
        }
        result
    }

    /// Fails unless the request's token satisfies the rule now.
    pub(super) fn check(self, request: &ApiRequest) -> Result<()> {
        let config = &request.settings.acl;
        if !config.tokens.is_empty() && request.acl_settings().is_none() {
            ensure!(
                request
                    .token()
                    .is_some_and(|secret| config.has_token(secret)),
                FORBIDDEN,
                "ACL not found"
            );
        }
        let permissions = || request.resolve(request.token());
        match self {
            Self::Public => {}
            Self::AnyToken => _ = permissions()?,
            Self::PerRecord => return permissions().map(drop),
            Self::OnName(resource, access) => {
                permissions()?.require(resource, &request.name, access)?
            }
            Self::OnMachine(resource, access) => {
                permissions()?.require(resource, &request.agent().name, access)?
            }
            Self::On(resource, access) => permissions()?.require(resource, "", access)?,
        }
        request.is_authorized.store(true, Relaxed);
        Ok(())
    }

    /// Returns when the token is deleted, expires or no longer satisfies the rule.
    pub(super) async fn revoked(self, request: &ApiRequest) -> ApiError {
        loop {
            let record = |permissions: Permissions<'_>| permissions.authorizer.token;
            let token = request.resolve(request.token()).ok().and_then(record);
            let (id, expires) = token
                .map(|token| (token.record.id.clone(), token.record.expires))
                .unwrap_or_default();
            let waiter = request
                .store
                .catalog
                .waiter([topics::permissions(), topics::token(&id)]);
            if let Err(error) = self.check(request) {
                return error;
            }
            let left = expires.map_or(Duration::MAX, |at| {
                Duration::from_nanos(at.saturating_sub(acl::now()))
            });
            let _ = tokio::time::timeout(left, waiter.changed()).await;
        }
    }
}

/// These methods take the catalog's lock.
impl ApiRequest {
    /// Returns the token's current permissions: none, if it is gone. Call it again after waiting.
    pub(super) fn permissions(&self) -> Permissions<'_> {
        self.permissions_of(self.token())
            .unwrap_or_else(|_| self.with_authorizer(Authorizer::default()))
    }

    /// Returns the current permissions of a token, or an error if it does not exist.
    pub(super) fn permissions_of(&self, secret: Option<&str>) -> Result<Permissions<'_>> {
        self.is_authorized.store(true, Relaxed);
        self.resolve(secret)
    }

    /// Returns `None` if ACLs are disabled.
    pub(super) fn acl_settings(&self) -> Option<AclSettings> {
        self.store
            .catalog
            .read(|index| Records::of(index).acls.settings(&self.settings.acl))
    }

    fn resolve(&self, secret: Option<&str>) -> Result<Permissions<'_>> {
        if self.is_trusted {
            return Ok(self.with_authorizer(Authorizer::unrestricted()));
        }
        let (authorizer, is_bootstrapped) = self.store.catalog.read(|index| {
            (
                Records::of(index).acls.resolve(&self.settings.acl, secret),
                Records::of(index).acls.is_bootstrapped,
            )
        });
        ensure!(
            authorizer.is_some() || is_bootstrapped,
            FORBIDDEN,
            "ACL system must be bootstrapped before making any requests that require authorization: ACL not found"
        );
        let is_valid_here = |permissions: &Permissions<'_>| {
            let token = permissions.authorizer.token.as_ref();
            let local_to = token.and_then(|token| token.record.local_to.as_ref());
            local_to
                .is_none_or(|region| *region == self.store.region || *region == permissions.region)
        };
        let permissions = authorizer.map(|authorizer| self.with_authorizer(authorizer));
        permissions
            .filter(is_valid_here)
            .ok_or_else(|| api_error!(FORBIDDEN, "ACL not found"))
    }

    fn with_authorizer(&self, authorizer: Authorizer) -> Permissions<'_> {
        // The agent's endpoints ignore `dc`, so it must not select the rules either.
        let region = if self.path.starts_with("/v1/agent/") {
            None
        } else {
            self.region().ok()
        };
        Permissions {
            request: self,
            region: region.unwrap_or_else(|| self.store.region.clone()),
            sharing: OnceLock::new(),
            authorizer,
        }
    }
}

/// A token's permissions in the datacenter of a request.
pub(super) struct Permissions<'a> {
    request: &'a ApiRequest,
    region: String,
    /// The global prefixes of keys, and the datacenters that share them.
    sharing: OnceLock<(Arc<[String]>, BTreeSet<String>)>,
    pub(super) authorizer: Authorizer,
}

impl Permissions<'_> {
    /// Switches to another datacenter.
    pub(super) fn at(self, region: &str) -> Self {
        Self {
            region: region.to_owned(),
            ..self
        }
    }

    pub(super) fn allows(&self, resource: Resource, name: &str, access: Access) -> bool {
        self.authorizer.allows(&self.region, resource, name, access)
            && self.veto(resource, name, access).is_none()
    }

    pub(super) fn require(&self, resource: Resource, name: &str, access: Access) -> Result<()> {
        let is_allowed = self.authorizer.allows(&self.region, resource, name, access);
        if is_allowed && (resource, access) == (Resource::Node, Access::Write) {
            self.require_if_shared(name)?;
        }
        self.verdict(is_allowed, resource, name, access)?;
        self.shared_verdict(self.veto(resource, name, access), resource, name, access)
    }

    /// Returns a datacenter that shares a key and forbids the access. The client chooses the request's datacenter, so
    /// its rules alone cannot protect such a key.
    fn veto(&self, resource: Resource, name: &str, access: Access) -> Option<&String> {
        if resource != Resource::Key || self.authorizer.token.is_none() {
            return None;
        }
        let (prefixes, regions) = self.sharing();
        let is_shared = prefixes
            .iter()
            .any(|prefix| name.starts_with(prefix.as_str()));
        regions
            .iter()
            .find(|region| is_shared && self.authorizer.vetoes_key(region, name, access))
    }

    fn sharing(&self) -> &(Arc<[String]>, BTreeSet<String>) {
        self.sharing.get_or_init(|| {
            let store = &self.request.store;
            (
                kv_layout(store, &store.region).global_prefixes,
                store.known_regions(),
            )
        })
    }

    pub(super) fn require_write(&self, resource: Resource, name: &str) -> Result<()> {
        self.require(resource, name, Access::Write)
    }

    /// Requires write access in all datacenters, for a record that they share.
    pub(super) fn require_everywhere(&self, resource: Resource, name: &str) -> Result<()> {
        self.require_write(resource, name)?;
        let allows = |region: &String| {
            self.authorizer
                .allows(region, resource, name, Access::Write)
        };
        let regions = self.request.store.known_regions();
        let other = regions.iter().find(|region| !allows(region));
        self.shared_verdict(other, resource, name, Access::Write)
    }

    /// Requires the right to write every key under a prefix, and the shared ones in all datacenters.
    pub(super) fn require_tree(&self, prefix: &str) -> Result<()> {
        let is_allowed = self
            .authorizer
            .may_write_tree(&self.region, Resource::Key, prefix);
        self.verdict(is_allowed, Resource::Key, prefix, Access::Write)?;
        let (globals, regions) = self.sharing();
        for global in globals.iter().map(String::as_str) {
            let shared = if global.starts_with(prefix) {
                global
            } else {
                prefix
            };
            if shared.starts_with(global) {
                let other = regions.iter().find(|region| {
                    !self
                        .authorizer
                        .may_write_tree(region, Resource::Key, shared)
                });
                self.shared_verdict(other, Resource::Key, shared, Access::Write)?;
            }
        }
        Ok(())
    }

    /// Whether the token may write every service that has the name of `query`, wherever that query is visible.
    pub(super) fn may_replace_services(&self, query: &Definition, is_global: bool) -> bool {
        let Self { authorizer, .. } = self;
        let allows = |region: &String| {
            if query.is_template() {
                authorizer.may_write_tree(region, Resource::Service, &query.name)
            } else {
                authorizer.allows(region, Resource::Service, &query.name, Access::Write)
            }
        };
        let regions = self.request.store.known_regions();
        allows(&self.region) && (!is_global || regions.iter().all(allows))
    }

    /// Whether the token may see secrets.
    pub(super) fn is_manager(&self) -> bool {
        self.require_everywhere(Resource::Acl, "").is_ok()
    }

    /// Returns `is_visible`. If it is false, the response says that results were filtered.
    pub(super) fn keep(&self, is_visible: bool) -> bool {
        if !is_visible {
            self.request.is_filtered.store(true, Relaxed);
        }
        is_visible
    }

    /// Whether a result may contain a name.
    pub(super) fn shows(&self, resource: Resource, name: &str) -> bool {
        self.keep(self.allows(resource, name, Access::Read))
    }

    pub(super) fn shows_instance(&self, service: &Service) -> bool {
        self.keep(self.authorizer.may_read(service))
    }

    pub(super) fn shows_check(&self, check: &CheckRecord) -> bool {
        self.shows(Resource::Node, &check.node)
            && (check.service_id.is_empty() || self.shows(Resource::Service, &check.service_name))
    }

    /// The agent API and transactions show a service's check without access to its node.
    pub(super) fn shows_own_check(&self, check: &CheckRecord) -> bool {
        if check.service_id.is_empty() {
            self.shows(Resource::Node, &check.node)
        } else {
            self.shows(Resource::Service, &check.service_name)
        }
    }

    /// Whoever writes a shared node, or takes an id on it, can fail or remove the instances of any service.
    fn require_if_shared(&self, node: &str) -> Result<()> {
        if is_shared_node(node) {
            self.require_write(Resource::Acl, "")?;
        }
        Ok(())
    }

    /// Requires the right to write a node, under its stored spelling too.
    pub(super) fn require_node(&self, draft: &mut Draft, node: NodeRef<'_>) -> Result<()> {
        self.require_write(Resource::Node, node.name)?;
        let stored = draft.get_json::<NodeRecord>(&node.key());
        stored.map_or(Ok(()), |stored| {
            self.require_write(Resource::Node, &stored.node)
        })
    }

    /// Requires the right to register a service, and to replace the one that has its id.
    pub(super) fn require_service(
        &self,
        draft: &mut Draft,
        node: NodeRef<'_>,
        service: &ServiceRecord,
    ) -> Result<()> {
        self.require_if_shared(node.name)?;
        self.require_write(Resource::Service, &service.service)?;
        if let Some(destination) = service.proxy_destination() {
            self.require_write(Resource::Service, destination)?;
        }
        self.require_stored_service(draft, node, or_default(&service.id, &service.service))
    }

    /// Requires the right to change the service with an id, if there is one.
    pub(super) fn require_stored_service(
        &self,
        draft: &mut Draft,
        node: NodeRef<'_>,
        id: &str,
    ) -> Result<()> {
        let stored = draft.get_json::<ServiceRecord>(&node.service_key(id));
        stored.map_or(Ok(()), |stored| {
            self.require_write(Resource::Service, &stored.service)
        })
    }

    /// Requires the right to register a check, and to replace the one that has its id. Put its service into the draft first.
    pub(super) fn require_check(
        &self,
        draft: &mut Draft,
        node: NodeRef<'_>,
        check: &CheckRecord,
    ) -> Result<()> {
        self.require_if_shared(node.name)?;
        match check.service_id.as_str() {
            "" => self.require_node(draft, node)?,
            id => self.require_stored_service(draft, node, id)?,
        }
        // An alias shows the output of other checks.
        let target = &check.definition.alias_node;
        let id = &check.definition.alias_service;
        if !target.is_empty() {
            self.require(Resource::Node, target, Access::Read)?;
        }
        if !id.is_empty() {
            let key = NodeRef::new(&self.region, or_default(target, node.name)).service_key(id);
            let stored = draft.get_json::<ServiceRecord>(&key);
            self.require(
                Resource::Service,
                stored.as_ref().map_or(id, |stored| &stored.service),
                Access::Read,
            )?;
        }
        self.require_stored_check(draft, node, or_default(&check.check_id, &check.name))
    }

    /// Requires the right to change the check with an id, if there is one.
    pub(super) fn require_stored_check(
        &self,
        draft: &mut Draft,
        node: NodeRef<'_>,
        id: &str,
    ) -> Result<()> {
        let stored = draft.get_json::<CheckRecord>(&node.check_key(id));
        stored.map_or(Ok(()), |stored| self.require_owner(&stored))
    }

    /// Requires the right to write the service or node of a stored check.
    pub(super) fn require_owner(&self, check: &CheckRecord) -> Result<()> {
        if check.service_id.is_empty() {
            self.require_write(Resource::Node, &check.node)
        } else {
            self.require_write(Resource::Service, &check.service_name)
        }
    }

    /// Fails if there is an `other` datacenter, which shares a record and forbids the access.
    fn shared_verdict(
        &self,
        other: Option<&String>,
        resource: Resource,
        name: &str,
        access: Access,
    ) -> Result<()> {
        let Some(other) = other else {
            return Ok(());
        };
        self.verdict(false, resource, name, access)
            .map_err(|error| {
                api_error!(
                    FORBIDDEN,
                    "{error} (in the datacenter {other}, which shares this record)"
                )
            })
    }

    /// Clients match the wording of this error.
    fn verdict(
        &self,
        is_allowed: bool,
        resource: Resource,
        name: &str,
        access: Access,
    ) -> Result<()> {
        if is_allowed && access == Access::Write {
            self.request.may_write.store(true, Relaxed);
        }
        if is_allowed {
            return Ok(());
        }
        let mut lack = format!(
            "lacks permission '{}'",
            format!("{resource:?}:{access:?}").to_lowercase()
        );
        if !matches!(resource, Resource::Acl | Resource::Operator) {
            lack += &format!(" on {name:?}");
        }
        Err(
            match self
                .authorizer
                .token
                .as_ref()
                .map(|token| token.record.id.as_str())
            {
                None => api_error!(FORBIDDEN, "ACL not found"),
                Some(ANONYMOUS_ID) => api_error!(
                    FORBIDDEN,
                    "Permission denied: anonymous token {lack}. The anonymous token is used implicitly when a request does not specify a token."
                ),
                Some(id) => api_error!(
                    FORBIDDEN,
                    "Permission denied: token with AccessorID '{id}' {lack}"
                ),
            },
        )
    }
}
