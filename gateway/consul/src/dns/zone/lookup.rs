//! One look-up under a domain of ours.
//!
//! Invariant: records are made only for answers that may go out: a service of thousands of instances costs
//! what its reply holds.

use std::{collections::HashSet, net::IpAddr, sync::Arc, time::Duration};

use hickory_proto::{
    op::ResponseCode,
    rr::{Name, RData, Record, RecordType},
};

use super::{Domain, Zone, times::seconds};
use crate::{
    catalog::{HealthFilter, Instance},
    dns::{
        name::Subject,
        packet::{Answer, Reply, Request, Transport},
        records::{self, Location},
    },
    model::Node,
    query::{self, QueryOptions, ResolveError, StaleOutcome},
};

/// Aliases that are followed in our own domains: one may lead back to itself.
const ALIASES_MAX: u8 = 4;

/// What is being looked up.
pub(super) struct Lookup<'a> {
    pub(super) zone: &'a Zone,
    pub(super) request: &'a Request,
    pub(super) domain: &'a Domain,
    /// The region the name says, or ours.
    pub(super) region: &'a str,
    /// Who asks, for `_ip`.
    pub(super) from: IpAddr,
}

impl Lookup<'_> {
    /// The reply, and the kind of name it is about.
    pub(super) fn find(&self, subject: Subject<'_>) -> (&'static str, Reply) {
        match subject {
            Subject::Domain => ("domain", self.domain()),
            Subject::Parent if self.region_exists() => ("domain", self.found(Vec::new())),
            Subject::Parent => ("domain", self.missing()),
            Subject::NameServer => ("domain", self.name_server()),
            Subject::Service { name, tag, connect } => {
                ("service", self.service(name, tag.as_deref(), connect))
            }
            Subject::Node(name) => ("node", self.node(&name)),
            Subject::Query(name) => ("query", self.query(&name)),
            Subject::Address(address) => ("address", self.address(address)),
        }
    }

    fn region_exists(&self) -> bool {
        self.zone.regions.is_known(self.region)
            || self
                .zone
                .catalog
                .read(|index| index.region(self.region).is_some())
    }

    fn query_type(&self) -> RecordType {
        self.request.query.query_type()
    }

    fn wants(&self, kind: RecordType) -> bool {
        self.query_type() == kind || self.query_type() == RecordType::ANY
    }

    fn missing(&self) -> Reply {
        self.zone.negative(ResponseCode::NXDomain, self.domain)
    }

    /// Answers, or that there is none of the type.
    fn found(&self, answers: Vec<Answer>) -> Reply {
        if answers.is_empty() {
            return self.zone.negative(ResponseCode::NoError, self.domain);
        }
        let mut reply = Reply::new(ResponseCode::NoError);
        reply.answers = answers;
        reply
    }

    fn domain(&self) -> Reply {
        let mut answers = Vec::new();
        let glue: Vec<Record> = self.glue();
        if self.wants(RecordType::SOA) {
            answers.push(Answer {
                record: self.zone.soa(self.domain),
                extra: Vec::new(),
            });
        }
        if self.wants(RecordType::NS)
            && let Some(server) = records::name_server(&self.domain.name)
        {
            answers.push(Answer {
                record: records::ns(&self.domain.name, server),
                extra: glue,
            });
        }
        self.found(answers)
    }

    fn glue(&self) -> Vec<Record> {
        let Some(server) = records::name_server(&self.domain.name) else {
            return Vec::new();
        };
        let addresses = self.zone.config.name_servers.iter();
        addresses
            .map(|address| records::address(&server, *address, 0))
            .collect()
    }

    fn name_server(&self) -> Reply {
        let mut records = self.glue();
        records.retain(|record| self.wants(record.record_type()));
        let plain = |record| Answer {
            record,
            extra: Vec::new(),
        };
        self.found(records.into_iter().map(plain).collect())
    }

    fn address(&self, address: IpAddr) -> Reply {
        let ttl = seconds(self.zone.config.times.node);
        let record = records::address(self.request.query.name(), address, ttl);
        if self.wants(record.record_type()) {
            return self.found(vec![Answer {
                record,
                extra: Vec::new(),
            }]);
        }
        let mut reply = self.found(Vec::new());
        reply.extra.push(record);
        reply
    }

    fn node(&self, name: &str) -> Reply {
        let node: Option<Arc<Node>> = self.zone.catalog.read(|index| {
            let entry = index.region(self.region)?.node(name)?;
            entry.node().cloned()
        });
        let Some(node) = node else {
            return self.missing();
        };
        let ttl = seconds(self.zone.config.times.node);
        let owner = self.request.query.name();
        let location = Location::parse(&node.record.address);
        let record = location.record(owner, ttl, self.query_type());
        let (mut answers, alias) = record.map_or_else(Default::default, |found| self.with_alias_targets(found));
        let meta = records::meta(owner, &node.record.meta, ttl);
        let mut extra = Vec::new();
        match self.wants(RecordType::TXT) {
            true => answers.extend(meta.into_iter().map(|record| Answer {
                record,
                extra: Vec::new(),
            })),
            false if self.zone.config.node_meta_txt && !answers.is_empty() => extra = meta,
            false => {}
        }
        let mut reply = self.found(answers);
        reply.extra.extend(extra);
        reply.alias = alias;
        reply
    }

    /// A record, and, if it is an alias, what that leads to in our domains, or else the name it ends
    /// with.
    fn with_alias_targets(&self, record: Record) -> (Vec<Answer>, Option<Name>) {
        let alias = match &record.data {
            RData::CNAME(alias) => Some(alias.0.clone()),
            _ => None,
        };
        let mut answers = vec![Answer {
            record,
            extra: Vec::new(),
        }];
        let Some(alias) = alias.filter(|_| self.query_type() != RecordType::CNAME) else {
            return (answers, None);
        };
        if self.request.aliases >= ALIASES_MAX {
            return (answers, None);
        }
        match self.zone.follow_alias(&self.request.follow(&alias), self.from) {
            Some(reply) => {
                answers.extend(reply.answers);
                (answers, reply.alias)
            }
            None => (answers, Some(alias)),
        }
    }

    fn service(&self, name: &str, tag: Option<&str>, connect: bool) -> Reply {
        let zone = self.zone;
        let instances = match connect {
            true => zone.catalog.connect_instances(self.region, name).0,
            false => match zone.catalog.instances(self.region, name) {
                Some((instances, _)) => instances,
                None => return self.missing(),
            },
        };
        let healthy = match zone.config.only_passing {
            true => HealthFilter::Passing,
            false => HealthFilter::NotCritical,
        };
        let tagged = |instance: &Instance| {
            tag.is_none_or(|tag| {
                let tags = instance.service().record.tags.iter().flatten();
                tags.into_iter().any(|own| own.eq_ignore_ascii_case(tag))
            })
        };
        let mut selected: Vec<&Arc<Instance>> = instances
            .iter()
            .filter(|one| healthy.accepts(one.worst()) && tagged(one))
            .collect();
        if selected.is_empty() {
            return self.missing();
        }
        let limit = self.answers_max().min(selected.len());
        query::shuffle(&mut selected, limit);
        let ttl = zone.config.times.service(name);
        let mut reply = self.instances(&selected, ttl);
        reply.stale = zone
            .regions
            .stale_age(self.region)
            .map(|age| stale(self.region, age));
        reply
    }

    fn query(&self, name: &str) -> Reply {
        let zone = self.zone;
        let resolved = match zone.catalog.read(|index| index.queries().resolve(name)) {
            Ok(resolved) => resolved,
            Err(ResolveError::NotFound | ResolveError::EmptyName) => return self.missing(),
            Err(ResolveError::TemplateById) => return Reply::new(ResponseCode::ServFail),
        };
        if !self.region_exists() {
            return self.missing();
        }
        let options = QueryOptions {
            region: self.region,
            local_region: &zone.config.region,
            agent: &zone.config.agent,
            near: None,
            source: Some(self.from),
            limit: 0,
            connect: false,
        };
        let result = query::execute(&zone.catalog, &zone.regions, &resolved, options);
        if result.instances.is_empty() {
            return self.missing();
        }
        let ttl = match resolved.prepared.definition.dns.parse() {
            Ok(Some(ttl)) => ttl,
            Ok(None) | Err(_) => zone.config.times.service(&resolved.service().service),
        };
        let selected: Vec<&Arc<Instance>> = result.instances.iter().collect();
        let mut reply = self.instances(&selected, ttl);
        reply.by_subnet = true;
        reply.stale = result.stale_regions.iter().find_map(|passed| match passed.outcome {
            StaleOutcome::Served(age) => Some(stale(&passed.region, age)),
            StaleOutcome::Empty | StaleOutcome::Skipped(_) => None,
        });
        reply
    }

    /// More answers than this fit into no reply to this request.
    fn answers_max(&self) -> usize {
        // An address record takes 16 bytes at the least.
        match (self.request.transport, &self.request.edns) {
            (Transport::Tcp, _) => 4096 + 1,
            (Transport::Udp, None) => 8 + 1,
            (Transport::Udp, Some(_)) => self.request.bytes_max() / 16 + 1,
        }
    }

    /// The records of instances, in their order, each once.
    fn instances(&self, selected: &[&Arc<Instance>], ttl: Duration) -> Reply {
        let limit = self.answers_max();
        let ttl = seconds(ttl);
        let mut answers = Vec::with_capacity(limit.min(selected.len()));
        if self.wants(RecordType::SRV) {
            let mut seen = HashSet::new();
            for instance in selected {
                if answers.len() >= limit {
                    break;
                }
                let record = &instance.service().record;
                if seen.insert((&*record.node, instance.address(), record.port)) {
                    answers.extend(self.srv(instance, ttl));
                }
            }
        }
        let alias = match self.query_type() {
            RecordType::SRV => None,
            _ => self.addresses(selected, ttl, &mut answers),
        };
        let mut reply = self.found(answers);
        reply.alias = alias;
        reply
    }

    /// The addresses of instances; of those with a host's name one alias, as a name has no more, and
    /// only if no other has an address. Returns what [`Self::with_alias_targets`] does.
    fn addresses(
        &self,
        selected: &[&Arc<Instance>],
        ttl: u32,
        answers: &mut Vec<Answer>,
    ) -> Option<Name> {
        let limit = self.answers_max();
        let mut seen: HashSet<RData> = HashSet::new();
        let (mut host, mut has_address) = (None, false);
        let query_type = match self.query_type() {
            // As Consul does: whoever asks for text gets the addresses.
            RecordType::TXT => RecordType::ANY,
            other => other,
        };
        for instance in selected {
            if answers.len() >= limit {
                break;
            }
            let location = Location::parse(instance.address());
            let record = location.record(self.request.query.name(), ttl, query_type);
            if matches!(location, Location::Host(_)) {
                host = host.or(record);
                continue;
            }
            has_address |= matches!(location, Location::Ip(_));
            let Some(record) = record else {
                continue;
            };
            // A few are compared faster than hashed.
            if selected.len() == 1 || seen.insert(record.data.clone()) {
                answers.push(Answer {
                    record,
                    extra: Vec::new(),
                });
            }
        }
        let host = host.filter(|_| answers.is_empty() && !has_address)?;
        let (with_alias_targets, alias) = self.with_alias_targets(host);
        answers.extend(with_alias_targets);
        alias
    }

    fn srv(&self, instance: &Arc<Instance>, ttl: u32) -> Option<Answer> {
        let node = instance.node();
        let location = Location::parse(instance.address());
        let has_own_address = !instance.service().record.address.is_empty();
        let target = match (&location, has_own_address) {
            (Location::Ip(address), true) => {
                records::address_name(*address, &node.region, &self.domain.name)?
            }
            (Location::Host(host), true) => host.clone(),
            (Location::Ip(_) | Location::Host(_) | Location::None, _) => {
                records::node_name(&node.record.node, &node.region, &self.domain.name)?
            }
        };
        let mut extra = Vec::new();
        // A host that has a name of its own is no alias of itself.
        if !(has_own_address && matches!(location, Location::Host(_))) {
            extra.extend(location.record(&target, ttl, RecordType::ANY));
        }
        if self.zone.config.node_meta_txt && !has_own_address {
            extra.extend(records::meta(&target, &node.record.meta, ttl));
        }
        let record = records::srv(self.request.query.name(), ttl, instance, target);
        Some(Answer { record, extra })
    }
}

fn stale(region: &str, age: Duration) -> String {
    format!("region {region}: {} ms old", age.as_millis())
}
