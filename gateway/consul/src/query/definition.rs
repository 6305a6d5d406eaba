//! What a prepared query says, as it is written, kept and shown.
//!
//! Owns the fields under Consul's names and the rules that hold for one definition alone. Invariant: a
//! [`Definition`] that passed [`Definition::validate`] can be rendered and run. Whether its name is free and
//! its session lives is judged where it is written.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};

use super::template::{Template, TemplateError};
use crate::model::duration;

/// A prepared query.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Definition {
    /// A UUID.
    #[serde(rename = "ID")]
    pub id: String,
    /// What it is executed by, or the prefix of that for a template.
    pub name: String,
    /// The session it ends with.
    pub session: String,
    /// What it is executed with instead of the caller's token.
    pub token: String,
    /// Whether and how the name is a template.
    pub template: TemplateRule,
    /// What is looked for.
    pub service: ServiceQuery,
    /// How DNS shows it.
    #[serde(rename = "DNS")]
    pub dns: DnsRule,
    /// What Consul lacks; left out when nothing is asked for.
    #[serde(skip_serializing_if = "Beyond::is_none")]
    pub meridian: Beyond,
}

/// `Template`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TemplateRule {
    /// Empty, or `name_prefix_match`.
    #[serde(rename = "Type")]
    pub kind: String,
    /// For `match(N)`, over the whole name.
    pub regexp: String,
    /// Tags that render to nothing are dropped.
    pub remove_empty_tags: bool,
}

/// `Service`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceQuery {
    /// The service.
    pub service: String,
    /// Enterprise's; refused unless empty.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub sameness_group: String,
    /// Where to look when there is none here.
    pub failover: Failover,
    /// Passing instances only, instead of all that are not critical.
    pub only_passing: bool,
    /// Checks that do not count.
    #[serde(rename = "IgnoreCheckIDs")]
    pub ignore_check_ids: Option<Vec<String>>,
    /// A node, `_agent` or `_ip`.
    pub near: String,
    /// All must be there; those with `!` must not.
    pub tags: Option<Vec<String>>,
    /// Must be the node's.
    pub node_meta: Option<BTreeMap<String, String>>,
    /// Must be the instance's.
    pub service_meta: Option<BTreeMap<String, String>>,
    /// Connect-capable endpoints.
    pub connect: bool,
    /// A cluster peer; there is none here.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub peer: String,
}

/// `Service.Failover`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Failover {
    /// So many of the other regions, the nearest first.
    pub nearest_n: i64,
    /// Then these.
    pub datacenters: Option<Vec<String>>,
    /// These, in this order.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub targets: Option<Vec<Target>>,
}

/// `Service.Failover.Targets[]`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Target {
    /// A cluster peer: nobody here, so it is passed over.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub peer: String,
    /// A region.
    pub datacenter: String,
    /// Enterprise's.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub partition: String,
    /// Enterprise's.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub namespace: String,
}

/// `DNS`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsRule {
    /// A duration in Go's notation.
    #[serde(rename = "TTL", default)]
    pub ttl: String,
}

/// `Meridian`: what users ask Consul for, all off unless it is there.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Beyond {
    /// `index` on execute blocks until an answer may be another.
    pub watch: bool,
    /// Instances of all candidate regions are answered together, not of the first that has any.
    pub merge: bool,
    /// The region that is asked looks only elsewhere.
    pub skip_local: bool,
}

impl Beyond {
    fn is_none(&self) -> bool {
        *self == Self::default()
    }
}

/// Why a definition is refused; the texts are those that Consul's clients match.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DefinitionError {
    /// Neither name nor session nor template.
    #[error("Must be bound to a session")]
    Unbound,
    /// No service.
    #[error("Must provide a Service name to query")]
    NoService,
    /// A negative number of regions.
    #[error("Bad NearestN '{0}', must be >= 0")]
    NearestN(i64),
    /// Two ways to name the regions.
    #[error("Targets cannot be populated with NearestN or Datacenters")]
    TwoFailovers,
    /// What only Consul Enterprise has.
    #[error("{0} is a Consul Enterprise feature and has no meaning here")]
    Enterprise(&'static str),
    /// A node's meta cannot have that key.
    #[error("Bad NodeMeta: {0}")]
    NodeMeta(String),
    /// No duration.
    #[error("Bad DNS TTL '{ttl}': {problem}")]
    Ttl {
        /// As given.
        ttl: String,
        /// What is wrong.
        problem: String,
    },
    /// A hidden token cannot be written back.
    #[error(
        "Bad Token '<hidden>', it looks like a query definition with a redacted token was submitted"
    )]
    HiddenToken,
    /// The template does not compile or render.
    #[error("Bad Template: {0}")]
    Template(#[from] TemplateError),
}

/// What is shown of a token to those who may not see it.
pub const HIDDEN: &str = "<hidden>";

/// Longest key of a node's meta.
const META_KEY_MAX: usize = 128;

impl Definition {
    /// Whether it is found by the prefix of a name.
    pub fn is_template(&self) -> bool {
        !self.template.kind.is_empty()
    }

    /// Checks all that can be judged from the definition alone, and prepares it for rendering.
    ///
    /// # Errors
    /// [`DefinitionError`], with Consul's texts.
    pub fn validate(&self) -> Result<Template, DefinitionError> {
        if self.name.is_empty() && self.session.is_empty() && !self.is_template() {
            return Err(DefinitionError::Unbound);
        }
        if self.token == HIDDEN {
            return Err(DefinitionError::HiddenToken);
        }
        self.service.validate()?;
        self.dns.parse().map_err(|problem| DefinitionError::Ttl {
            ttl: self.dns.ttl.clone(),
            problem,
        })?;
        let template = Template::new(self)?;
        template.trial(&self.name)?;
        Ok(template)
    }
}

impl ServiceQuery {
    fn validate(&self) -> Result<(), DefinitionError> {
        if self.service.is_empty() {
            return Err(DefinitionError::NoService);
        }
        if !self.sameness_group.is_empty() {
            return Err(DefinitionError::Enterprise("SamenessGroup"));
        }
        let Failover {
            nearest_n,
            datacenters,
            targets,
        } = &self.failover;
        if *nearest_n < 0 {
            return Err(DefinitionError::NearestN(*nearest_n));
        }
        let targets = targets.as_deref().unwrap_or_default();
        let named = datacenters.as_ref().is_some_and(|list| !list.is_empty());
        if !targets.is_empty() && (*nearest_n > 0 || named) {
            return Err(DefinitionError::TwoFailovers);
        }
        for target in targets {
            if !target.partition.is_empty() || !target.namespace.is_empty() {
                return Err(DefinitionError::Enterprise("a target's Partition or Namespace"));
            }
        }
        for key in self.node_meta.iter().flat_map(BTreeMap::keys) {
            meta_key(key).map_err(DefinitionError::NodeMeta)?;
        }
        Ok(())
    }
}

fn meta_key(key: &str) -> Result<(), String> {
    if key.is_empty() {
        return Err("Key cannot be blank".to_owned());
    }
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
    if !key.chars().all(allowed) {
        return Err(format!(
            "Couldn't load metadata pair ('{key}', ''): Key contains invalid characters"
        ));
    }
    if key.len() > META_KEY_MAX {
        return Err(format!(
            "Couldn't load metadata pair ('{key}', ''): Key is too long (limit: {META_KEY_MAX} characters)"
        ));
    }
    Ok(())
}

impl DnsRule {
    /// The time to live it asks for, if it does.
    ///
    /// # Errors
    /// What is wrong with it.
    pub fn parse(&self) -> Result<Option<Duration>, String> {
        if self.ttl.is_empty() {
            return Ok(None);
        }
        let nanos = duration::parse(&self.ttl)?;
        let nanos = u64::try_from(nanos).map_err(|_| "must be >=0".to_owned())?;
        Ok(Some(Duration::from_nanos(nanos)))
    }
}

#[cfg(test)]
mod tests;
