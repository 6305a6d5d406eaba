//! All prepared queries, ready to be found.
//!
//! Owns look-up by id, by name and by the longest prefix of a template. Invariant: names are found
//! whatever their case; of two definitions with one name, which no write makes, the older is kept. It
//! does not know how definitions are stored.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use super::{
    definition::Definition,
    template::{Names, Rendered, Template},
};
use crate::model::Indexes;

/// Longest name that a template is rendered for. A template can repeat the name many times.
const TEMPLATE_NAME_BYTES_MAX: usize = 512;

/// A definition with what was compiled of it.
#[derive(Debug)]
pub struct Prepared {
    /// As it is kept.
    pub definition: Definition,
    /// Its revisions.
    pub indexes: Indexes,
    template: Template,
}

impl Prepared {
    /// Prepares a definition as it was found in the store; none if no gateway would have written it.
    pub fn new(definition: Definition, indexes: Indexes) -> Option<Self> {
        let template = Template::new(&definition).ok()?;
        Some(Self {
            definition,
            indexes,
            template,
        })
    }
}

/// A query that was found, rendered if it is a template.
#[derive(Clone, Debug)]
pub struct Resolved {
    /// Where it is from.
    pub prepared: Arc<Prepared>,
    /// What it looks for; none: what the definition says.
    rendered: Option<Rendered>,
}

impl Resolved {
    /// What it looks for.
    pub fn service(&self) -> &Rendered {
        self.rendered
            .as_ref()
            .unwrap_or(&self.prepared.definition.service)
    }

    /// The definition with its template filled in, as explain shows it.
    pub fn definition(&self) -> Definition {
        Definition {
            service: self.service().clone(),
            ..self.prepared.definition.clone()
        }
    }
}

/// Why nothing is found.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ResolveError {
    /// There is none.
    #[error("Query not found")]
    NotFound,
    /// A template has no meaning without a name.
    #[error("prepared query templates can only be resolved up by name, not by ID")]
    TemplateById,
    /// Nothing was asked for.
    #[error("must provide a query ID or name")]
    EmptyName,
}

/// The queries of a replica.
#[derive(Clone, Debug, Default)]
pub struct QuerySet {
    by_id: BTreeMap<String, Arc<Prepared>>,
    /// Static queries and templates, by name in lower case. The catch-all is under the empty one.
    by_name: HashMap<String, Arc<Prepared>>,
    by_session: BTreeMap<String, BTreeSet<String>>,
    /// Lengths of template names in lower case, and how many have each: what prefixes to try.
    template_lengths: BTreeMap<usize, usize>,
}

impl QuerySet {
    /// Takes in a record, instead of what had its id; whether it is one that a gateway writes.
    pub fn put(&mut self, id: &str, value: &[u8], indexes: Indexes) -> bool {
        let decoded = serde_json::from_slice::<Definition>(value).ok();
        let prepared = decoded.and_then(|definition| {
            let id = id.to_lowercase();
            Prepared::new(Definition { id, ..definition }, indexes)
        });
        match prepared {
            Some(prepared) => self.insert(Arc::new(prepared)),
            None => self.remove(id),
        }
        self.by_id.contains_key(&id.to_lowercase())
    }

    /// Takes in a definition, instead of what had its id.
    pub(super) fn insert(&mut self, prepared: Arc<Prepared>) {
        let id = prepared.definition.id.clone();
        self.remove(&id);
        let Definition { name, session, .. } = &prepared.definition;
        let name = name.to_lowercase();
        if prepared.template.is_template() {
            *self.template_lengths.entry(name.len()).or_default() += 1;
        }
        if prepared.template.is_template() || !name.is_empty() {
            self.by_name.entry(name).or_insert(Arc::clone(&prepared));
        }
        if !session.is_empty() {
            let ids = self.by_session.entry(session.to_lowercase()).or_default();
            ids.insert(id.clone());
        }
        self.by_id.insert(id, prepared);
    }

    /// Forgets a definition.
    pub fn remove(&mut self, id: &str) {
        let id = id.to_lowercase();
        let Some(removed) = self.by_id.remove(&id) else {
            return;
        };
        let Definition { name, session, .. } = &removed.definition;
        let name = name.to_lowercase();
        if removed.template.is_template()
            && let Some(count) = self.template_lengths.get_mut(&name.len())
        {
            *count -= 1;
            if *count == 0 {
                self.template_lengths.remove(&name.len());
            }
        }
        if self
            .by_name
            .get(&name)
            .is_some_and(|entry| Arc::ptr_eq(entry, &removed))
        {
            self.by_name.remove(&name);
        }
        let session = session.to_lowercase();
        if let Some(ids) = self.by_session.get_mut(&session) {
            ids.remove(&id);
            if ids.is_empty() {
                self.by_session.remove(&session);
            }
        }
    }

    /// All, by id.
    pub fn all(&self) -> impl Iterator<Item = &Arc<Prepared>> {
        self.by_id.values()
    }

    /// The one with this id.
    pub fn by_id(&self, id: &str) -> Option<&Arc<Prepared>> {
        self.by_id.get(&id.to_lowercase())
    }

    /// The one with this name, static or template.
    pub fn by_name(&self, name: &str) -> Option<&Arc<Prepared>> {
        self.by_name.get(&name.to_lowercase())
    }

    /// The ids of those that end with a session.
    pub fn of_session(&self, session: &str) -> Vec<String> {
        let ids = self.by_session.get(&session.to_lowercase());
        ids.into_iter().flatten().cloned().collect()
    }

    /// Finds by id, by name, by the longest prefix, in this order.
    ///
    /// # Errors
    /// [`ResolveError`].
    pub fn resolve(&self, id_or_name: &str) -> Result<Resolved, ResolveError> {
        if id_or_name.is_empty() {
            return Err(ResolveError::EmptyName);
        }
        let lower = id_or_name.to_lowercase();
        if is_uuid(&lower)
            && let Some(prepared) = self.by_id.get(&lower)
        {
            return match prepared.template.is_template() {
                true => Err(ResolveError::TemplateById),
                false => Ok(Resolved {
                    prepared: Arc::clone(prepared),
                    rendered: None,
                }),
            };
        }
        let found = self
            .by_name
            .get(&lower)
            .filter(|found| !found.definition.name.is_empty());
        let found = found.or_else(|| self.longest_prefix(&lower));
        let prepared = Arc::clone(found.ok_or(ResolveError::NotFound)?);
        if prepared.template.is_template() && id_or_name.len() > TEMPLATE_NAME_BYTES_MAX {
            return Err(ResolveError::NotFound);
        }
        let names = Names {
            full: id_or_name,
            prefix: &prepared.definition.name,
        };
        let rendered = prepared.template.is_template().then(|| {
            prepared
                .template
                .render(&prepared.definition.service, names)
        });
        Ok(Resolved { prepared, rendered })
    }

    fn longest_prefix(&self, lower: &str) -> Option<&Arc<Prepared>> {
        let lengths = self.template_lengths.range(..=lower.len()).rev();
        lengths
            .filter_map(|(length, _)| lower.get(..*length))
            .find_map(|prefix| {
                let found = self.by_name.get(prefix)?;
                found.template.is_template().then_some(found)
            })
    }
}

/// Whether a text has the form of a UUID.
pub(crate) fn is_uuid(text: &str) -> bool {
    text.len() == 36
        && text.bytes().enumerate().all(|(at, byte)| match at {
            8 | 13 | 18 | 23 => byte == b'-',
            _ => byte.is_ascii_hexdigit(),
        })
}

#[cfg(test)]
mod tests;
