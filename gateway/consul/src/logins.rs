//! What a node does with the ACLs whether or not it serves Consul's clients (decision 0053).
//!
//! A login is one token that contains its rules. **The caller must have checked that an operator asks.**

use std::{sync::Arc, time::Duration};

use anyhow::{Result, ensure};
use aws_lc_rs::digest::{SHA256, digest};
use meridian_catalog::permissions::{NamespaceLogin, Rule};
use meridian_engine::Level;
use meridian_runtime::Backoff;

use crate::{
    acl::{self, Access, AclConfig, AclRecord, Kind, Resource, Rules},
    api::acl::write::{name_key, remove},
    draft::Draft,
    error::Background,
    keys,
    model::{random_uuid, uuid},
    records::Records,
    store::{Caller, Store},
    topics,
};

/// The first attempt usually fails because the replica is loading, and other gateways stay open until one succeeds.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(20);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);

/// An operator at the admin port. ACLs do not apply to operators.
pub(crate) struct Operator;

impl Caller for Operator {
    type Error = anyhow::Error;

    fn is_authorized(&self) -> bool {
        true
    }
}

/// Stores a login that has only the rights of `rules`. Returns its password, or `None` if its name is in use.
pub async fn create(
    store: &Store,
    login: NamespaceLogin,
    rules: Vec<Rule>,
) -> Result<Option<String>> {
    let token = AclRecord {
        id: token_id(&login.name),
        name: random_uuid(),
        description: format!("Login {}", login.name),
        rules: vec![compile(&rules)],
        created: acl::now(),
        login: Some(Box::new(login)),
        ..AclRecord::default()
    };
    let key = keys::acl(&[Kind::Token.as_str(), token.id.as_str()]);
    let config = store
        .catalog
        .read(|index| Records::of(index).acl_config.clone());
    let plan = |draft: &mut Draft| {
        if draft.exists(&key) {
            return Ok(None);
        }
        draft.put_json(key.clone(), &token);
        draft.put_json(name_key(Kind::Token, &token.name), &token.id);
        // Otherwise the first client of a Consul port could bootstrap, and read all passwords.
        draft.put_json(keys::acl(&["bootstrap"]), &true);
        // An operator who has a password expects all gateways to check it, even if this one has only just started.
        tighten_settings(draft, &config);
        Ok(Some(token.name.clone()))
    };
    store.write(&Operator, plan).await
}

/// Returns all logins, ordered by name.
pub async fn list(store: &Store) -> Result<Vec<NamespaceLogin>> {
    store.admit(Level::Linearizable).await?;
    let mut logins: Vec<NamespaceLogin> = store.catalog.read(|index| {
        let tokens = Records::of(index).acls.all(Kind::Token);
        tokens
            .filter_map(|token| token.record.login.as_deref().cloned())
            .collect()
    });
    logins.sort_by(|left, right| left.name.cmp(&right.name));
    Ok(logins)
}

/// Deletes a login. Returns whether it existed.
pub async fn delete(store: &Store, name: &str) -> Result<bool> {
    let id = token_id(name);
    let plan = |draft: &mut Draft| Ok(remove(draft, Kind::Token, &id));
    store.write(&Operator, plan).await
}

/// Deletes the settings that make all gateways enforce the ACLs. A gateway with `[gateway.acl]` stores them again.
pub async fn disable(store: &Store) -> Result<()> {
    let is_configured = store
        .catalog
        .read(|index| Records::of(index).acl_config.settings.is_some());
    ensure!(
        !is_configured,
        "gateway.acl is set on this node, which would turn logins on again. Unset it for all regions first"
    );
    let plan = |draft: &mut Draft| {
        draft.delete(&keys::acl(&["settings"]));
        Ok(())
    };
    store.write(&Operator, plan).await
}

/// Returns whether this gateway enforces the ACLs.
pub fn are_enabled(store: &Store) -> bool {
    store.catalog.read(|index| Records::of(index).has_acls())
}

/// Keeps the settings at the home at least as strict as this gateway's, so that no other gateway serves without them.
/// Never returns.
pub async fn record_settings(store: Arc<Store>) {
    let config = store
        .catalog
        .read(|index| Records::of(index).acl_config.clone());
    let waiter = store.catalog.waiter([topics::permissions()]);
    let mut has_warned = false;
    let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
    loop {
        let (wanted, recorded, is_bootstrapped) = store.catalog.read(|index| {
            let acls = &Records::of(index).acls;
            (
                config.settings.map(|own| own.tighten(acls.recorded)),
                acls.recorded,
                acls.is_bootstrapped,
            )
        });
        // Otherwise anyone could bootstrap at a gateway that has no configured tokens.
        let closes_bootstrap = wanted.or(recorded).is_some() && !config.tokens.is_empty();
        if (wanted.is_none() || wanted == recorded) && (is_bootstrapped || !closes_bootstrap) {
            waiter.changed().await;
            continue;
        }
        let plan = |draft: &mut Draft| {
            tighten_settings(draft, &config);
            if closes_bootstrap {
                draft.put_json(keys::acl(&["bootstrap"]), &true);
            }
            Ok(())
        };
        if let Err(error) = store.write(&Background, plan).await
            && !has_warned
            && error.status != http::StatusCode::SERVICE_UNAVAILABLE
        {
            has_warned = true;
            tracing::warn!(%error, "cannot store the ACL settings; other gateways may not enforce them");
        }
        let _ = tokio::time::timeout(backoff.next(), waiter.changed()).await;
    }
}

/// Makes the stored settings at least as strict as this gateway's, if it has any.
fn tighten_settings(draft: &mut Draft, config: &AclConfig) {
    if let Some(own) = config.settings {
        let key = keys::acl(&["settings"]);
        let settings = own.tighten(draft.get_json(&key));
        draft.put_json(key, &settings);
    }
}

/// Returns the accessor id of a login's token. It follows from the name, so that two logins cannot have one name.
fn token_id(name: &str) -> String {
    let hash = digest(&SHA256, format!("login/{name}").as_bytes());
    let bytes: &[u8] = hash.as_ref();
    uuid(u128::from_be_bytes(
        *bytes.first_chunk().expect("SHA-256 has 32 bytes"),
    ))
}

/// Converts the rules of a login, and denies everything else. Otherwise the default policy "allow" would open all
/// namespaces to it.
fn compile(granted: &[Rule]) -> Rules {
    let mut rules = Rules::default();
    for rule in granted {
        let access = rule.access.map_or(Access::Deny, Access::from);
        rules.add(rule.resource.into(), &rule.prefix, true, access);
    }
    for (_, resource) in Resource::NAMED {
        let has_rule_for_all = granted
            .iter()
            .any(|rule| rule.prefix.is_empty() && Resource::from(rule.resource) == resource);
        if !has_rule_for_all {
            rules.add(resource, "", true, Access::Deny);
        }
    }
    rules.add(Resource::Operator, "", false, Access::Deny);
    rules
}
