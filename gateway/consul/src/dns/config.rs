//! The configuration of the DNS zone.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc, time::Duration};

use crate::acl::AclConfig;

/// Settings of the DNS zone.
#[derive(Clone, Debug)]
pub struct ZoneConfig {
    /// The domains to serve, such as `consul`. Reverse lookups return names in the first one.
    pub domains: Vec<String>,
    /// The gateway's region.
    pub region: String,
    /// The node that `_agent` resolves to.
    pub agent: String,
    /// Omits instances with a warning from answers, in addition to critical ones.
    pub only_passing: bool,
    /// Maximum number of answers over UDP without EDNS.
    pub udp_answer_limit: usize,
    /// Maximum number of address records. Zero means no limit.
    pub a_record_limit: usize,
    /// Sets the TC bit when answers are omitted.
    pub truncate: bool,
    /// Adds node metadata as TXT records.
    pub node_meta_txt: bool,
    /// The TTLs of records.
    pub ttls: Ttls,
    /// The addresses of `ns.<domain>`.
    pub name_servers: Vec<IpAddr>,
    /// Forwards queries for other domains.
    pub recursion: bool,
    /// Selects the token of DNS queries.
    pub(crate) acl: Arc<AclConfig>,
}

impl ZoneConfig {
    /// Returns Consul's defaults.
    pub fn new(region: &str, agent: &str) -> Self {
        Self {
            domains: vec!["consul".to_owned()],
            region: region.to_owned(),
            agent: agent.to_owned(),
            only_passing: false,
            udp_answer_limit: 3,
            a_record_limit: 0,
            truncate: false,
            node_meta_txt: true,
            ttls: Ttls::default(),
            name_servers: Vec::new(),
            recursion: false,
            acl: Arc::default(),
        }
    }
}

/// The TTLs of DNS records.
#[derive(Clone, Debug, Default)]
pub struct Ttls {
    /// For node records.
    pub node: Duration,
    /// By service name. A name that ends in `*` is a prefix.
    pub services: BTreeMap<String, Duration>,
}

impl Ttls {
    /// Returns the TTL for the exact name, or else for the longest matching prefix.
    pub(super) fn service(&self, name: &str) -> Duration {
        if self.services.is_empty() {
            return Duration::ZERO;
        }
        let name = name.to_ascii_lowercase();
        let matches = |pattern: &&String| {
            pattern
                .strip_suffix('*')
                .is_some_and(|prefix| name.starts_with(prefix))
        };
        let longest = || {
            self.services.get(
                self.services
                    .keys()
                    .filter(matches)
                    .max_by_key(|pattern| pattern.len())?,
            )
        };
        self.services
            .get(&name)
            .or_else(longest)
            .copied()
            .unwrap_or_default()
    }
}
