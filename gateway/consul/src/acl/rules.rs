//! The rules of a policy, and how a name is matched against them.

use std::{collections::BTreeMap, ops::Bound};

use meridian_catalog::permissions;
use serde::{Deserialize, Serialize};

/// What a rule applies to. `Acl` and `Operator` have only the empty name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Resource {
    #[serde(rename = "acl")]
    Acl,
    #[serde(rename = "operator")]
    Operator,
    #[serde(rename = "agent")]
    Agent,
    #[serde(rename = "event")]
    Event,
    #[serde(rename = "key")]
    Key,
    #[serde(rename = "node")]
    Node,
    #[serde(rename = "query")]
    Query,
    #[serde(rename = "service")]
    Service,
    #[serde(rename = "session")]
    Session,
}

impl Resource {
    /// The resources that have names, and their words in a policy.
    pub(crate) const NAMED: [(&str, Self); 7] = [
        ("agent", Self::Agent),
        ("event", Self::Event),
        ("key", Self::Key),
        ("node", Self::Node),
        ("query", Self::Query),
        ("service", Self::Service),
        ("session", Self::Session),
    ];

    /// Whether all spellings of a name refer to the same record.
    pub(super) fn ignores_case(self) -> bool {
        !matches!(self, Self::Key | Self::Event)
    }
}

impl From<permissions::Resource> for Resource {
    fn from(resource: permissions::Resource) -> Self {
        match resource {
            permissions::Resource::Key => Self::Key,
            permissions::Resource::Service => Self::Service,
        }
    }
}

/// What a rule grants. Of two rules for the same name, the later variant wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Access {
    #[serde(rename = "read")]
    Read,
    #[serde(rename = "list")]
    List,
    #[serde(rename = "write")]
    Write,
    #[serde(rename = "deny")]
    Deny,
}

impl Access {
    pub(super) fn includes(self, needed: Self) -> bool {
        self != Self::Deny && self >= needed
    }
}

impl From<permissions::Access> for Access {
    fn from(access: permissions::Access) -> Self {
        match access {
            permissions::Access::Read => Self::Read,
            permissions::Access::Write => Self::Write,
        }
    }
}

type RulesByName = BTreeMap<Resource, BTreeMap<String, Access>>;

/// A parsed policy or identity.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Rules {
    /// Where the rules apply. Empty for everywhere.
    #[serde(rename = "Datacenters")]
    pub(crate) datacenters: Vec<String>,
    #[serde(rename = "Exact")]
    exact: RulesByName,
    #[serde(rename = "Prefixes")]
    prefixes: RulesByName,
    /// The rules whose names have capitals, in lower case, for the resources that ignore case.
    #[serde(rename = "Lowered", skip_serializing_if = "Option::is_none")]
    lowered: Option<Box<Rules>>,
}

impl Rules {
    /// Adds a rule for a name, or for all names that start with it.
    pub(crate) fn add(&mut self, resource: Resource, name: &str, is_prefix: bool, access: Access) {
        let lower = name.to_lowercase();
        if resource.ignores_case() && lower != name {
            let lowered = self.lowered.get_or_insert_default();
            lowered.add(resource, &lower, is_prefix, access);
        }
        let rules = if is_prefix {
            &mut self.prefixes
        } else {
            &mut self.exact
        };
        let rule = rules.entry(resource).or_default().entry(name.to_owned());
        rule.and_modify(|old| *old = access.max(*old))
            .or_insert(access);
    }

    pub(super) fn apply_in(&self, region: &str) -> bool {
        self.datacenters.is_empty()
            || self
                .datacenters
                .iter()
                .any(|name| name.eq_ignore_ascii_case(region))
    }

    /// Returns the most specific rule for a name, and a number that orders rules by how specific they are.
    pub(super) fn find(&self, resource: Resource, name: &str) -> Option<(usize, Access)> {
        let exact = self.exact.get(&resource).and_then(|rules| rules.get(name));
        exact
            .map(|access| (usize::MAX, *access))
            .or_else(|| self.find_prefix(resource, name))
    }

    /// Like [`Self::find`] for a name in lower case, among the rules in any spelling.
    pub(super) fn find_any_case(&self, resource: Resource, lower: &str) -> Option<(usize, Access)> {
        let lowered = self.lowered.as_ref();
        self.find(resource, lower)
            .max(lowered.and_then(|rules| rules.find(resource, lower)))
    }

    /// Like [`Self::find`], among the prefix rules.
    pub(super) fn find_prefix(
        &self,
        resource: Resource,
        mut name: &str,
    ) -> Option<(usize, Access)> {
        let rules = self.prefixes.get(&resource)?;
        loop {
            let (rule, access) = rules
                .range::<str, _>((Bound::Unbounded, Bound::Included(name)))
                .next_back()?;
            if name.starts_with(rule) {
                return Some((rule.len(), *access));
            }
            // A matching rule sorts before this one, so it is a prefix of both.
            let common = name
                .bytes()
                .zip(rule.bytes())
                .take_while(|(a, b)| a == b)
                .count();
            name = &name[..name.floor_char_boundary(common)];
        }
    }

    /// Returns the names of the rules that grant exactly `access`, and whether each is a prefix rule.
    pub(super) fn granting(
        &self,
        resource: Resource,
        access: Access,
    ) -> impl Iterator<Item = (&str, bool)> {
        [(&self.exact, false), (&self.prefixes, true)]
            .into_iter()
            .flat_map(move |(rules, is_prefix)| {
                let own = rules.get(&resource).into_iter().flatten();
                own.filter(move |(_, granted)| **granted == access)
                    .map(move |(name, _)| (name.as_str(), is_prefix))
            })
    }

    /// Returns the names of the rules under a prefix, and whether each is a prefix rule.
    pub(super) fn names_under<'a>(
        &'a self,
        resource: Resource,
        prefix: &'a str,
    ) -> impl Iterator<Item = (&'a str, bool)> {
        [(&self.exact, false), (&self.prefixes, true)]
            .into_iter()
            .flat_map(move |(rules, is_prefix)| {
                let names = rules.get(&resource).into_iter().flat_map(BTreeMap::keys);
                names
                    .filter(move |name| name.starts_with(prefix))
                    .map(move |name| (name.as_str(), is_prefix))
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn the_longest_prefix_is_found(
            prefixes in proptest::collection::vec("[aäö]{0,4}", 0..12),
            name in "[aäö]{0,5}",
        ) {
            let mut rules = Rules::default();
            for prefix in &prefixes {
                rules.add(Resource::Key, prefix, true, Access::Read);
            }
            let longest = prefixes.iter().filter(|prefix| name.starts_with(*prefix)).map(String::len).max();
            assert_eq!(rules.find(Resource::Key, &name).map(|(length, _)| length), longest);
        }
    }
}
