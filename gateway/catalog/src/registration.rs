//! Writes and deletes catalog records. The catalog, agent and transaction endpoints share these rules.

use std::collections::BTreeSet;

use crate::{
    catalog::Catalog,
    draft::Draft,
    error::{Error, Result, ensure},
    keys,
    model::{CheckRecord, ServiceRecord, is_unspecified, or_default},
};

/// The node that an operation applies to.
#[derive(Clone, Copy)]
pub struct NodeRef<'a> {
    region: &'a str,
    /// The node's name.
    pub name: &'a str,
}

impl<'a> NodeRef<'a> {
    /// Refers to a node of a region.
    pub fn new(region: &'a str, name: &'a str) -> Self {
        Self { region, name }
    }

    /// Returns the node's key.
    pub fn key(self) -> Vec<u8> {
        keys::node(self.region, self.name)
    }

    /// Returns the key of one of its service instances.
    pub fn service_key(self, id: &str) -> Vec<u8> {
        keys::service(self.region, self.name, id)
    }

    /// Returns the key of one of its checks.
    pub fn check_key(self, id: &str) -> Vec<u8> {
        keys::check(self.region, self.name, id)
    }

    /// Fails unless the node exists.
    pub fn require(self, draft: &mut Draft) -> Result<()> {
        ensure!(draft.exists(&self.key()), Error::MissingNode);
        Ok(())
    }

    /// Validates and writes a service instance.
    pub fn put_service(self, draft: &mut Draft, mut service: ServiceRecord) -> Result<()> {
        self.require(draft)?;
        service.node = self.name.to_owned();
        service.announcement = None;
        service.id = or_default(&service.id, &service.service).to_owned();
        ensure!(!service.service.is_empty(), Error::UnnamedService);
        ensure!(!is_unspecified(&service.address), Error::WildcardAddress);
        draft.put_json(self.service_key(&service.id), &service);
        Ok(())
    }

    /// Writes a check, with the current name and tags of its service.
    pub fn put_check(self, draft: &mut Draft, mut check: CheckRecord) -> Result<()> {
        check.node = self.name.to_owned();
        check.overrides = None;
        check.check_id = or_default(&check.check_id, &check.name).to_owned();
        check.kind = or_default(&check.kind, check.definition.kind()).to_owned();
        ensure!(!check.check_id.is_empty(), Error::UnnamedCheck);
        self.require(draft)?;
        if !check.service_id.is_empty() {
            let missing = || Error::MissingService {
                node: self.name.to_owned(),
            };
            let service: ServiceRecord = draft
                .get_json(&self.service_key(&check.service_id))
                .ok_or_else(missing)?;
            (check.service_name, check.service_tags) = (service.service, service.tags);
        }
        draft.put_json(self.check_key(&check.check_id), &check);
        Ok(())
    }

    /// Deletes the node and everything that is registered on it.
    pub fn delete(self, draft: &mut Draft) {
        draft.delete(&self.key());
        draft.delete(&keys::coordinate(self.region, self.name));
        draft.delete_all(&self.service_key(""));
        draft.delete_all(&self.check_key(""));
    }

    /// Deletes a service instance and its checks.
    pub fn delete_service(self, draft: &mut Draft, id: &str) {
        let checks = match draft.catalog.clone() {
            Some(catalog) => self.service_checks(draft, &catalog, id),
            // Only the guard of a list notices a check that is added meanwhile.
            None => {
                let all = draft.list(&self.check_key("")).into_iter();
                all.filter_map(|(_, stored)| stored.decode()).collect()
            }
        };
        for check in checks {
            if check.service_id.eq_ignore_ascii_case(id) {
                draft.delete(&self.check_key(&check.check_id));
            }
        }
        draft.delete(&self.service_key(id));
    }

    /// Like [`Self::delete_service`], but does not read the node's other checks. Returns
    /// whether the service existed.
    pub fn delete_agent_service(self, draft: &mut Draft, catalog: &Catalog, id: &str) -> bool {
        // The result is unused. Listing these keys makes the draft conflict with a concurrent registration
        // of a check that has a default id (`service:ID...`).
        draft.list(&self.check_key(&format!("service:{id}")));
        for check in self.service_checks(draft, catalog, id) {
            draft.delete(&self.check_key(&check.check_id));
        }
        draft.delete(&self.service_key(id))
    }

    /// Reads only the checks of one service, because a node can have thousands.
    pub fn service_checks(
        self,
        draft: &mut Draft,
        catalog: &Catalog,
        id: &str,
    ) -> Vec<CheckRecord> {
        let prefix = self.check_key("");
        let belongs = |check: &CheckRecord| check.service_id.eq_ignore_ascii_case(id);
        // No guard notices a check that the replica lacks. But a check needs its service, whose absence has a guard.
        draft.lacks_guards |= draft.may_be_stored(&self.service_key(id));
        let mut keys: BTreeSet<_> = catalog.read(|index| {
            let checks = index.region(self.region).node(self.name).checks_of(id);
            let shown = checks.map(|check| self.check_key(&check.record.check_id));
            shown
                .chain(index.pending.hidden_checks(&prefix, id).cloned())
                .collect()
        });
        keys.extend(draft.written_under(&prefix).cloned());
        keys.iter()
            .filter_map(|key| draft.get_json(key))
            .filter(belongs)
            .collect()
    }
}

/// Deletes what is still registered on the nodes and service instances with the `removed` keys, unless they have returned.
pub(crate) fn delete_orphans(draft: &mut Draft, catalog: &Catalog, removed: &[Vec<u8>]) {
    for key in removed {
        match (keys::kind(key), &keys::names(key).unwrap_or_default()[..]) {
            (b"node", [region, node]) if !draft.exists(key) => {
                NodeRef::new(region.as_str(), node.as_str()).delete(draft);
            }
            (b"service", [region, node, id]) if !draft.exists(key) => {
                let node = NodeRef::new(region.as_str(), node.as_str());
                // An operator's values outlive their instance.
                for check in node.service_checks(draft, catalog, id.as_str()) {
                    if check.overrides.is_none() {
                        draft.delete(&node.check_key(&check.check_id));
                    }
                }
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use meridian_home::cluster::Guard;

    use super::*;
    use crate::testing::{Fixture, web};

    #[test]
    fn a_registration_depends_on_no_other_service_of_the_node() {
        let fixture = Fixture::new();
        for service in ["web", "db", "cache"] {
            fixture.register(crate::testing::TestInstance {
                service,
                ..web("us", "agent", "10.0.0.1")
            });
        }
        let mut draft = fixture.draft();
        let node = NodeRef::new("us", "agent");
        assert_eq!(
            node.service_checks(&mut draft, &fixture.catalog, "db-agent")
                .len(),
            1
        );
        let expected = node.check_key("check-db-agent");
        let (guards, _) = draft.into_transaction(&fixture.catalog).unwrap();
        assert!(
            matches!(&guards[..], [Guard::ModifiedAt { key, .. }] if *key == expected),
            "{guards:?}"
        );
    }
}
