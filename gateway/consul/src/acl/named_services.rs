//! Indexes the services that tokens, policies and roles may write by name. A login may not register those (decision 0058).

use std::collections::HashMap;

use super::{Access, AclRecord, Resource};

/// How many rules have each name in lower case: as the exact name, and as a prefix.
#[derive(Debug, Default)]
pub(crate) struct NamedServices([HashMap<String, usize>; 2]);

impl NamedServices {
    pub(super) fn add(&mut self, record: &AclRecord) {
        for (name, is_prefix) in names(record) {
            *self.0[usize::from(is_prefix)].entry(name).or_default() += 1;
        }
    }

    pub(super) fn remove(&mut self, record: &AclRecord) {
        for (name, is_prefix) in names(record) {
            let counts = &mut self.0[usize::from(is_prefix)];
            match counts.get_mut(&name) {
                Some(count @ 2..) => *count -= 1,
                Some(_) | None => drop(counts.remove(&name)),
            }
        }
    }

    pub(crate) fn contains(&self, service: &str) -> bool {
        let [exact, prefixes] = &self.0;
        let service = service.to_lowercase();
        let mut starts = (1..=service.len()).filter_map(|end| service.get(..end));
        exact.contains_key(&service) || starts.any(|start| prefixes.contains_key(start))
    }
}

/// A rule for all services names none of them.
fn names(record: &AclRecord) -> impl Iterator<Item = (String, bool)> {
    let own = record.login.is_none().then_some(&record.rules);
    let all = own.into_iter().flatten();
    all.flat_map(|rules| rules.granting(Resource::Service, Access::Write))
        .filter(|(name, _)| !name.is_empty())
        .map(|(name, is_prefix)| (name.to_lowercase(), is_prefix))
}
