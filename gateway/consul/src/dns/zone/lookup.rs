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
    catalog::{Healthy, Instance},
    dns::{
        name::What,
        packet::{Answer, Reply, Request, Transport},
        records::{self, Place},
    },
    model::Node,
    query::{self, Ask, ResolveError, Why},
};

/// Aliases that are followed in our own domains: one may lead back to itself.
const ALIASES_MAX: u8 = 4;

/// What is being looked up.
pub(super) struct Search<'a> {
    pub(super) zone: &'a Zone,
    pub(super) request: &'a Request,
    pub(super) domain: &'a Domain,
    /// The region the name says, or ours.
    pub(super) region: &'a str,
    /// Who asks, for `_ip`.
    pub(super) from: IpAddr,
}

impl Search<'_> {
    /// The reply, and the kind of name it is about.
    pub(super) fn find(&self, what: What<'_>) -> (&'static str, Reply) {
        match what {
            What::Domain => ("domain", self.domain()),
            What::Parent if self.region_exists() => ("domain", self.found(Vec::new())),
            What::Parent => ("domain", self.missing()),
            What::NameServer => ("domain", self.name_server()),
            What::Service { name, tag, connect } => {
                ("service", self.service(name, tag.as_deref(), connect))
            }
            What::Node(name) => ("node", self.node(&name)),
            What::Query(name) => ("query", self.query(&name)),
            What::Address(address) => ("address", self.address(address)),
        }
    }

    fn region_exists(&self) -> bool {
        self.zone.regions.is_known(self.region)
            || self
                .zone
                .catalog
                .read(|index| index.region(self.region).is_some())
    }

    fn asked(&self) -> RecordType {
        self.request.query.query_type()
    }

    fn asks(&self, kind: RecordType) -> bool {
        self.asked() == kind || self.asked() == RecordType::ANY
    }

    fn missing(&self) -> Reply {
        self.zone.negative(ResponseCode::NXDomain, self.domain)
    }

    /// Answers, or that there is none of the type.
    fn found(&self, answers: Vec<Answer>) -> Reply {
        if answers.is_empty() {
            return self.zone.negative(ResponseCode::NoError, self.domain);
        }
        let mut reply = Reply::of(ResponseCode::NoError);
        reply.answers = answers;
        reply
    }

    fn domain(&self) -> Reply {
        let mut answers = Vec::new();
        let glue: Vec<Record> = self.glue();
        if self.asks(RecordType::SOA) {
            answers.push(Answer {
                record: self.zone.soa(self.domain),
                extra: Vec::new(),
            });
        }
        if self.asks(RecordType::NS)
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
        records.retain(|record| self.asks(record.record_type()));
        let plain = |record| Answer {
            record,
            extra: Vec::new(),
        };
        self.found(records.into_iter().map(plain).collect())
    }

    fn address(&self, address: IpAddr) -> Reply {
        let ttl = seconds(self.zone.config.times.node);
        let record = records::address(self.request.query.name(), address, ttl);
        if self.asks(record.record_type()) {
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
        let asked = self.request.query.name();
        let place = Place::of(&node.record.address);
        let record = place.record(asked, ttl, self.asked());
        let (mut answers, alias) = record.map_or_else(Default::default, |found| self.named(found));
        let meta = records::meta(asked, &node.record.meta, ttl);
        let mut extra = Vec::new();
        match self.asks(RecordType::TXT) {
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
    fn named(&self, record: Record) -> (Vec<Answer>, Option<Name>) {
        let alias = match &record.data {
            RData::CNAME(alias) => Some(alias.0.clone()),
            _ => None,
        };
        let mut answers = vec![Answer {
            record,
            extra: Vec::new(),
        }];
        let Some(alias) = alias.filter(|_| self.asked() != RecordType::CNAME) else {
            return (answers, None);
        };
        if self.request.aliases >= ALIASES_MAX {
            return (answers, None);
        }
        match self.zone.own(&self.request.follow(&alias), self.from) {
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
            true => Healthy::Passing,
            false => Healthy::NotCritical,
        };
        let tagged = |instance: &Instance| {
            tag.is_none_or(|tag| {
                let tags = instance.service().record.tags.iter().flatten();
                tags.into_iter().any(|own| own.eq_ignore_ascii_case(tag))
            })
        };
        let mut wanted: Vec<&Arc<Instance>> = instances
            .iter()
            .filter(|one| healthy.admits(one.worst()) && tagged(one))
            .collect();
        if wanted.is_empty() {
            return self.missing();
        }
        let most = self.answers_max().min(wanted.len());
        query::shuffle(&mut wanted, most);
        let ttl = zone.config.times.service(name);
        let mut reply = self.instances(&wanted, ttl);
        reply.stale = zone
            .regions
            .too_old(self.region)
            .map(|age| stale(self.region, age));
        reply
    }

    fn query(&self, name: &str) -> Reply {
        let zone = self.zone;
        let resolved = match zone.catalog.read(|index| index.queries().resolve(name)) {
            Ok(resolved) => resolved,
            Err(ResolveError::NotFound | ResolveError::Nameless) => return self.missing(),
            Err(ResolveError::TemplateById) => return Reply::of(ResponseCode::ServFail),
        };
        if !self.region_exists() {
            return self.missing();
        }
        let ask = Ask {
            region: self.region,
            here: &zone.config.region,
            agent: &zone.config.agent,
            near: None,
            source: Some(self.from),
            limit: 0,
            connect: false,
        };
        let executed = query::execute(&zone.catalog, &zone.regions, &resolved, ask);
        if executed.instances.is_empty() {
            return self.missing();
        }
        let ttl = match resolved.prepared.definition.dns.parse() {
            Ok(Some(ttl)) => ttl,
            Ok(None) | Err(_) => zone.config.times.service(&resolved.service().service),
        };
        let wanted: Vec<&Arc<Instance>> = executed.instances.iter().collect();
        let mut reply = self.instances(&wanted, ttl);
        reply.by_subnet = true;
        reply.stale = executed.passed.iter().find_map(|passed| match passed.why {
            Why::Stale(age) => Some(stale(&passed.region, age)),
            Why::Empty | Why::Skipped(_) => None,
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
    fn instances(&self, wanted: &[&Arc<Instance>], ttl: Duration) -> Reply {
        let most = self.answers_max();
        let ttl = seconds(ttl);
        let mut answers = Vec::with_capacity(most.min(wanted.len()));
        if self.asks(RecordType::SRV) {
            let mut seen = HashSet::new();
            for instance in wanted {
                if answers.len() >= most {
                    break;
                }
                let record = &instance.service().record;
                if seen.insert((&*record.node, instance.address(), record.port)) {
                    answers.extend(self.srv(instance, ttl));
                }
            }
        }
        let alias = match self.asked() {
            RecordType::SRV => None,
            _ => self.addresses(wanted, ttl, &mut answers),
        };
        let mut reply = self.found(answers);
        reply.alias = alias;
        reply
    }

    /// The addresses of instances; of those with a host's name one alias, as a name has no more, and
    /// only if no other has an address. Returns what [`Self::named`] does.
    fn addresses(
        &self,
        wanted: &[&Arc<Instance>],
        ttl: u32,
        answers: &mut Vec<Answer>,
    ) -> Option<Name> {
        let most = self.answers_max();
        let mut seen: HashSet<RData> = HashSet::new();
        let (mut host, mut has_address) = (None, false);
        let asked = match self.asked() {
            // As Consul does: whoever asks for text gets the addresses.
            RecordType::TXT => RecordType::ANY,
            other => other,
        };
        for instance in wanted {
            if answers.len() >= most {
                break;
            }
            let place = Place::of(instance.address());
            let record = place.record(self.request.query.name(), ttl, asked);
            if matches!(place, Place::Host(_)) {
                host = host.or(record);
                continue;
            }
            has_address |= matches!(place, Place::Ip(_));
            let Some(record) = record else {
                continue;
            };
            // A few are compared faster than hashed.
            if wanted.len() == 1 || seen.insert(record.data.clone()) {
                answers.push(Answer {
                    record,
                    extra: Vec::new(),
                });
            }
        }
        let host = host.filter(|_| answers.is_empty() && !has_address)?;
        let (named, alias) = self.named(host);
        answers.extend(named);
        alias
    }

    fn srv(&self, instance: &Arc<Instance>, ttl: u32) -> Option<Answer> {
        let node = instance.node();
        let place = Place::of(instance.address());
        let own = !instance.service().record.address.is_empty();
        let target = match (&place, own) {
            (Place::Ip(address), true) => {
                records::address_name(*address, &node.region, &self.domain.name)?
            }
            (Place::Host(host), true) => host.clone(),
            (Place::Ip(_) | Place::Host(_) | Place::None, _) => {
                records::node_name(&node.record.node, &node.region, &self.domain.name)?
            }
        };
        let mut extra = Vec::new();
        // A host that has a name of its own is no alias of itself.
        if !(own && matches!(place, Place::Host(_))) {
            extra.extend(place.record(&target, ttl, RecordType::ANY));
        }
        if self.zone.config.node_meta_txt && !own {
            extra.extend(records::meta(&target, &node.record.meta, ttl));
        }
        let record = records::srv(self.request.query.name(), ttl, instance, target);
        Some(Answer { record, extra })
    }
}

fn stale(region: &str, age: Duration) -> String {
    format!("region {region}: {} ms old", age.as_millis())
}
