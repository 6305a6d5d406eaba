//! How long answers may be kept.

use std::{collections::BTreeMap, time::Duration};

/// Times to live and the numbers of the SOA.
#[derive(Clone, Debug)]
pub struct Ttls {
    /// Of nodes.
    pub node: Duration,
    /// Of services, by name; a name that ends in `*` is a prefix, and `*` is all.
    pub services: BTreeMap<String, Duration>,
    /// SOA: how often secondaries look.
    pub refresh: u32,
    /// SOA: how soon again after a failure.
    pub retry: u32,
    /// SOA: for how long they go on without us.
    pub expire: u32,
    /// Of negative answers.
    pub minimum: u32,
}

impl Default for Ttls {
    fn default() -> Self {
        Self {
            node: Duration::ZERO,
            services: BTreeMap::new(),
            refresh: 3600,
            retry: 600,
            expire: 86_400,
            minimum: 0,
        }
    }
}

impl Ttls {
    /// Of a service: by its name, else by the longest prefix.
    pub fn service(&self, name: &str) -> Duration {
        if self.services.is_empty() {
            return Duration::ZERO;
        }
        let name = name.to_ascii_lowercase();
        if let Some(exact) = self.services.get(&name) {
            return *exact;
        }
        let prefixes = self.services.iter().filter_map(|(pattern, ttl)| {
            let prefix = pattern.strip_suffix('*')?;
            name.starts_with(prefix).then_some((prefix.len(), *ttl))
        });
        prefixes
            .max_by_key(|(length, _)| *length)
            .map_or(Duration::ZERO, |(_, ttl)| ttl)
    }
}

/// As records have it.
pub(in crate::dns) fn seconds(ttl: Duration) -> u32 {
    u32::try_from(ttl.as_secs()).unwrap_or(u32::MAX)
}
