//! Consul's ACLs: the records, their index, and the decisions for one token (decision 0027).
//!
//! Records contain their rules in parsed form, so a replica never parses a policy.

mod named_services;
mod rules;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use aws_lc_rs::constant_time::verify_slices_are_equal;
use meridian_catalog::permissions::{self, NamespaceLogin, Rights, Token};
use meridian_runtime::unix_time;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::model::{Indexes, Service};
use named_services::NamedServices;
pub(crate) use rules::{Access, Resource, Rules};

/// The id of the policy `global-management`.
pub(crate) const MANAGEMENT_ID: &str = "00000000-0000-0000-0000-000000000001";
const READ_ONLY_ID: &str = "00000000-0000-0000-0000-000000000002";
/// The accessor id of the anonymous token.
pub(crate) const ANONYMOUS_ID: &str = "00000000-0000-0000-0000-000000000002";
const ANONYMOUS_SECRET: &str = "anonymous";

/// A gateway's own ACL configuration.
#[derive(Clone, Default)]
pub(crate) struct AclConfig {
    /// Secrets that allow everything. They are never stored.
    pub(crate) tokens: Vec<String>,
    /// `None` if this gateway does not enable ACLs. Another one may.
    pub(crate) settings: Option<AclSettings>,
    /// The secret for requests that have none.
    pub(crate) default_token: Option<String>,
    /// The secret for DNS queries.
    pub(crate) dns_token: Option<String>,
}

impl AclConfig {
    /// Whether a secret is one of [`Self::tokens`].
    pub(crate) fn has_token(&self, secret: &str) -> bool {
        let matches =
            |token: &String| verify_slices_are_equal(token.as_bytes(), secret.as_bytes()).is_ok();
        self.tokens.iter().any(matches)
    }
}

impl std::fmt::Debug for AclConfig {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.settings.fmt(formatter)
    }
}

/// The settings that all gateways share through the home.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct AclSettings {
    /// The default policy.
    #[serde(rename = "AllowsByDefault")]
    pub(crate) allows_by_default: bool,
    /// Whether listing keys needs [`Access::List`].
    #[serde(rename = "ChecksKeyLists")]
    pub(crate) checks_key_lists: bool,
}

impl AclSettings {
    /// Returns the stricter value of each setting.
    pub(crate) fn tighten(self, other: Option<Self>) -> Self {
        let other = other.unwrap_or(self);
        Self {
            allows_by_default: self.allows_by_default && other.allows_by_default,
            checks_key_lists: self.checks_key_lists || other.checks_key_lists,
        }
    }
}

/// The kind of an [`AclRecord`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Token,
    Policy,
    Role,
}

impl Kind {
    pub(crate) const ALL: [Self; 3] = [Self::Token, Self::Policy, Self::Role];

    /// Returns the word in keys and URLs.
    pub(crate) fn as_str(self) -> &'static str {
        ["token", "policy", "role"][self as usize]
    }

    /// Returns the form in which a name is unique. Only secrets are case-sensitive.
    pub(crate) fn normalize(self, name: &str) -> String {
        match self {
            Self::Token => name.to_owned(),
            Self::Policy | Self::Role => name.to_lowercase(),
        }
    }

    /// Returns the built-in record with this id. A stored record replaces it.
    pub(crate) fn built_in(self, id: &str) -> Option<AclRecord> {
        let (name, description, access) = match (self, id) {
            (Self::Token, ANONYMOUS_ID) => (ANONYMOUS_SECRET, "Anonymous Token", None),
            (Self::Policy, MANAGEMENT_ID) => (
                "global-management",
                "Allows everything",
                Some((Access::Write, "write")),
            ),
            (Self::Policy, READ_ONLY_ID) => (
                "builtin/global-read-only",
                "Allows all reads",
                Some((Access::Read, "read")),
            ),
            _ => return None,
        };
        let mut rules = Rules::default();
        let mut text = String::new();
        if let Some((access, word)) = access {
            rules.add(Resource::Acl, "", false, access);
            rules.add(Resource::Operator, "", false, access);
            text += &format!("acl = \"{word}\"\noperator = \"{word}\"\n");
            for (name, resource) in Resource::NAMED {
                rules.add(resource, "", true, access);
                text += &format!("{name}_prefix \"\" {{\n  policy = \"{word}\"\n}}\n");
            }
        }
        Some(AclRecord {
            id: id.to_owned(),
            name: name.to_owned(),
            description: description.to_owned(),
            text,
            rules: vec![rules],
            ..AclRecord::default()
        })
    }
}

/// A token, policy or role.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct AclRecord {
    /// Its id in lower case; of a token, the accessor id.
    #[serde(rename = "ID")]
    pub(crate) id: String,
    /// Its unique name; of a token, **the secret**.
    #[serde(rename = "Name")]
    pub(crate) name: String,
    /// A text for people.
    #[serde(rename = "Description")]
    pub(crate) description: String,
    /// A policy's rules as the client wrote them.
    #[serde(rename = "Text")]
    pub(crate) text: String,
    /// The identities and templated policies, as the API shows them.
    #[serde(rename = "Identities")]
    pub(crate) identities: Map<String, Value>,
    /// The parsed `text` or `identities`.
    #[serde(rename = "Rules")]
    pub(crate) rules: Vec<Rules>,
    /// The ids of the linked policies. Those that no longer exist are ignored.
    #[serde(rename = "Policies")]
    pub(crate) policies: Vec<String>,
    /// Likewise for roles.
    #[serde(rename = "Roles")]
    pub(crate) roles: Vec<String>,
    /// The datacenter of a local token.
    #[serde(rename = "LocalTo")]
    pub(crate) local_to: Option<String>,
    /// When a token was created, in nanoseconds of Unix time.
    #[serde(rename = "Created")]
    pub(crate) created: u64,
    /// When it expires.
    #[serde(rename = "Expires")]
    pub(crate) expires: Option<u64>,
    /// The login that a token stands for. Its `rules` are then those of the login's namespaces.
    #[serde(rename = "Login", skip_serializing_if = "Option::is_none")]
    pub(crate) login: Option<Box<NamespaceLogin>>,
}

/// An indexed record.
#[derive(Debug)]
pub(crate) struct AclEntry {
    /// The decoded value.
    pub(crate) record: AclRecord,
    /// Its revisions.
    pub(crate) indexes: Indexes,
}

/// Returns the time in the unit of [`AclRecord::expires`].
pub(crate) fn now() -> u64 {
    unix_time().as_nanos() as u64
}

fn is_live(entry: &&Arc<AclEntry>) -> bool {
    entry.record.expires.is_none_or(|expires| now() < expires)
}

/// The ACL records of the replica. Lookups skip expired tokens.
#[derive(Debug)]
pub(crate) struct Acls {
    /// The settings at the home.
    pub(crate) recorded: Option<AclSettings>,
    /// Whether a management token has ever existed.
    pub(crate) is_bootstrapped: bool,
    /// The revision of the last change.
    pub(crate) index: u64,
    by_id: [BTreeMap<String, Arc<AclEntry>>; 3],
    by_name: [HashMap<String, Arc<AclEntry>>; 3],
    expirations: BTreeSet<(u64, String)>,
    /// The services that the records name, apart from logins.
    pub(crate) named_services: NamedServices,
}

impl Default for Acls {
    fn default() -> Self {
        let mut acls = Self {
            recorded: None,
            is_bootstrapped: false,
            index: 0,
            by_id: Default::default(),
            by_name: Default::default(),
            expirations: BTreeSet::new(),
            named_services: NamedServices::default(),
        };
        acls.set(Kind::Token, ANONYMOUS_ID, None);
        acls.set(Kind::Policy, MANAGEMENT_ID, None);
        acls.set(Kind::Policy, READ_ONLY_ID, None);
        acls
    }
}

impl Acls {
    pub(crate) fn set(&mut self, kind: Kind, id: &str, entry: Option<AclEntry>) {
        let by_id = &mut self.by_id[kind as usize];
        let by_name = &mut self.by_name[kind as usize];
        if let Some(old) = by_id.remove(id) {
            self.named_services.remove(&old.record);
            let name = kind.normalize(&old.record.name);
            // The same revision may have given the name to another record.
            if by_name
                .get(&name)
                .is_some_and(|owner| owner.record.id == id)
            {
                by_name.remove(&name);
            }
            self.expirations
                .remove(&(old.record.expires.unwrap_or(0), id.to_owned()));
        }
        let indexes = Indexes {
            create: 1,
            modify: 1,
        };
        let built_in = || kind.built_in(id).map(|record| AclEntry { record, indexes });
        if let Some(entry) = entry.or_else(built_in).map(Arc::new) {
            self.expirations
                .extend(entry.record.expires.map(|at| (at, id.to_owned())));
            self.named_services.add(&entry.record);
            by_name.insert(kind.normalize(&entry.record.name), Arc::clone(&entry));
            by_id.insert(id.to_owned(), entry);
        }
    }

    /// Finds a record by its id in lower case.
    pub(crate) fn get(&self, kind: Kind, id: &str) -> Option<&Arc<AclEntry>> {
        self.by_id[kind as usize].get(id).filter(is_live)
    }

    /// Finds a policy or role by its name, or a token by its secret.
    pub(crate) fn named(&self, kind: Kind, name: &str) -> Option<&Arc<AclEntry>> {
        self.by_name[kind as usize]
            .get(&kind.normalize(name))
            .filter(is_live)
    }

    /// Returns the records of a kind, ordered by id.
    pub(crate) fn all(&self, kind: Kind) -> impl Iterator<Item = &Arc<AclEntry>> {
        self.by_id[kind as usize].values().filter(is_live)
    }

    /// Returns the ids of the expired tokens.
    pub(crate) fn expired(&self) -> impl Iterator<Item = &String> {
        self.expirations
            .range(..(now(), String::new()))
            .map(|(_, id)| id)
    }

    /// Returns the roles of a record, and then its own policies and those of the roles.
    pub(crate) fn linked(&self, record: &AclRecord) -> [Vec<Arc<AclEntry>>; 2] {
        let roles: Vec<_> = record
            .roles
            .iter()
            .filter_map(|id| self.get(Kind::Role, id))
            .cloned()
            .collect();
        let ids = record
            .policies
            .iter()
            .chain(roles.iter().flat_map(|role| &role.record.policies));
        let policies = ids
            .collect::<BTreeSet<_>>()
            .into_iter()
            .filter_map(|id| self.get(Kind::Policy, id));
        let policies = policies.cloned().collect();
        [roles, policies]
    }

    /// Returns the settings that a gateway applies, or `None` if ACLs are disabled.
    pub(crate) fn settings(&self, config: &AclConfig) -> Option<AclSettings> {
        match config.settings {
            Some(own) => Some(own.tighten(self.recorded)),
            // Another gateway's default policy must not open a gateway that requires a token.
            None => self.recorded.map(|recorded| AclSettings {
                allows_by_default: recorded.allows_by_default && config.tokens.is_empty(),
                ..recorded
            }),
        }
    }

    /// Like [`Self::resolve`], for the client of another protocol. The anonymous token's secret is not a password.
    pub(crate) fn token(&self, config: &AclConfig, secret: Option<&str>) -> Token {
        let is_configured = secret.is_some_and(|secret| config.has_token(secret));
        let has_acls = self.settings(config).is_some();
        if !has_acls && config.tokens.is_empty() {
            return Token::NotNeeded;
        }
        let may_exist = is_configured || (has_acls && secret != Some(ANONYMOUS_SECRET));
        if !may_exist {
            return Token::Unknown;
        }
        let authorizer = self.resolve_any(config, secret);
        authorizer.map_or(Token::Unknown, |authorizer| {
            Token::Known(Box::new(authorizer))
        })
    }

    /// Returns the permissions of a secret, or `None` if no token has it. Without ACLs, any secret may do anything.
    ///
    /// The password of a login is no token for Consul's clients. As the default token, it leaves them the anonymous one.
    pub(crate) fn resolve(&self, config: &AclConfig, secret: Option<&str>) -> Option<Authorizer> {
        match self.resolve_any(config, secret)? {
            authorizer if !authorizer.is_login() => Some(authorizer),
            _ if secret.is_none() => self.resolve_any(config, Some(ANONYMOUS_SECRET)),
            _ => None,
        }
    }

    fn resolve_any(&self, config: &AclConfig, secret: Option<&str>) -> Option<Authorizer> {
        let secret = secret
            .or(config.default_token.as_deref())
            .unwrap_or(ANONYMOUS_SECRET);
        if config.has_token(secret) {
            return Some(Authorizer::unrestricted());
        }
        let Some(settings) = self.settings(config) else {
            return Some(Authorizer::unrestricted());
        };
        let authorize = |token: &Arc<AclEntry>| Authorizer {
            token: Some(Arc::clone(token)),
            linked: self.linked(&token.record).concat(),
            settings,
            ..Authorizer::default()
        };
        let token = self.named(Kind::Token, secret)?;
        let anonymous = || {
            self.get(Kind::Token, ANONYMOUS_ID)
                .map(authorize)
                .unwrap_or_default()
        };
        let elsewhere = token
            .record
            .local_to
            .as_ref()
            .map(|_| Box::new(anonymous()));
        Some(Authorizer {
            elsewhere,
            ..authorize(token)
        })
    }
}

/// The permissions of one token at one moment. The default allows nothing.
#[derive(Debug, Default)]
pub(crate) struct Authorizer {
    /// The token, if it is a stored one.
    pub(crate) token: Option<Arc<AclEntry>>,
    /// The settings that apply to it.
    pub(crate) settings: AclSettings,
    linked: Vec<Arc<AclEntry>>,
    /// Outside its datacenter, a local token counts as the anonymous one.
    elsewhere: Option<Box<Authorizer>>,
    is_unrestricted: bool,
}

impl Rights for Authorizer {
    fn user(&self) -> &str {
        let Some(token) = &self.token else {
            return "";
        };
        match &token.record.login {
            Some(login) => &login.name,
            None => &token.record.id,
        }
    }

    fn allows(
        &self,
        region: &str,
        resource: permissions::Resource,
        name: &str,
        access: permissions::Access,
    ) -> bool {
        let is_meant = resource != permissions::Resource::Key || self.is_meant_for(region, name);
        is_meant && Self::allows(self, region, resource.into(), name, access.into())
    }

    fn is_login(&self) -> bool {
        (self.token.as_ref()).is_some_and(|token| token.record.login.is_some())
    }
}

impl Authorizer {
    /// Allows everything.
    pub(crate) fn unrestricted() -> Self {
        Self {
            is_unrestricted: true,
            ..Self::default()
        }
    }

    /// Decides on access to a name in a region.
    pub(crate) fn allows(
        &self,
        region: &str,
        resource: Resource,
        name: &str,
        needed: Access,
    ) -> bool {
        if self.is_unrestricted {
            return true;
        }
        let rule = self.find(region, resource, name);
        // The catalog ignores case, so another spelling must not escape a more specific rule.
        let escapes = resource.ignores_case() && {
            let lower = name.to_lowercase();
            self.rules(region)
                .filter_map(|rules| rules.find_any_case(resource, &lower))
                .max()
                .is_some_and(|(length, access)| {
                    !access.includes(needed) && rule.is_none_or(|(own, _)| own < length)
                })
        };
        !escapes && self.decide(rule, resource, needed)
    }

    /// Whether a region's rules forbid access to a key that it shares with the region of a request. A write needs
    /// its permission. Only a `deny` of the token itself stops a read.
    pub(crate) fn vetoes_key(&self, region: &str, name: &str, needed: Access) -> bool {
        if needed == Access::Write {
            return !self.allows(region, Resource::Key, name, needed);
        }
        let rule = self.find(region, Resource::Key, name);
        self.elsewhere.is_none() && matches!(rule, Some((_, Access::Deny)))
    }

    /// Whether the token may reach another protocol's value, whose name starts with that protocol's folder.
    ///
    /// A rule for all keys, or the default policy, was meant for Consul's entries. That does not matter for a manager, who
    /// can grant itself any rule, nor for the anonymous token, which an open port of that protocol uses.
    fn is_meant_for(&self, region: &str, name: &str) -> bool {
        let folder = name.find('/').unwrap_or(name.len());
        let rule = self.find(region, Resource::Key, name);
        rule.is_some_and(|(length, _)| length >= folder)
            || (self.token.as_ref()).is_some_and(|token| token.record.id == ANONYMOUS_ID)
            || self.allows(region, Resource::Acl, "", Access::Write)
    }

    fn find(&self, region: &str, resource: Resource, name: &str) -> Option<(usize, Access)> {
        self.rules(region)
            .filter_map(|rules| rules.find(resource, name))
            .max()
    }

    /// Whether every possible name under a prefix may be written.
    pub(crate) fn may_write_tree(&self, region: &str, resource: Resource, prefix: &str) -> bool {
        let mut below = self
            .rules(region)
            .flat_map(|rules| rules.names_under(resource, prefix));
        let is_writable = |(name, is_prefix): (&str, bool)| {
            let find = if is_prefix {
                Rules::find_prefix
            } else {
                Rules::find
            };
            let rule = self
                .rules(region)
                .filter_map(|rules| find(rules, resource, name))
                .max();
            self.decide(rule, resource, Access::Write)
        };
        self.is_unrestricted || (is_writable((prefix, true)) && below.all(is_writable))
    }

    /// Whether a service instance and its node may be read.
    pub(crate) fn may_read(&self, service: &Service) -> bool {
        let region = &service.region;
        let record = &service.record;
        self.allows(region, Resource::Service, &record.service, Access::Read)
            && self.allows(region, Resource::Node, &record.node, Access::Read)
    }

    fn decide(&self, rule: Option<(usize, Access)>, resource: Resource, needed: Access) -> bool {
        let default = self.settings.allows_by_default && resource != Resource::Acl;
        rule.map_or(default, |(_, access)| access.includes(needed))
    }

    fn rules<'a>(&'a self, region: &'a str) -> impl Iterator<Item = &'a Rules> {
        let is_local = self
            .token
            .as_ref()
            .is_some_and(|token| token.record.local_to.as_deref() == Some(region));
        let valid = match self.elsewhere.as_deref() {
            Some(elsewhere) if !is_local => elsewhere,
            Some(_) | None => self,
        };
        let entries = valid.token.iter().chain(&valid.linked);
        entries
            .flat_map(|entry| &entry.record.rules)
            .filter(move |rules| rules.apply_in(region))
    }
}
